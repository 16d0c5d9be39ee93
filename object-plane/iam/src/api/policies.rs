//! Managed policies and their versions.

use kodiak_aws::Xml;
use kodiak_store::policy::PolicyKind;

use super::{Request, check_limit, conflict, no_such, render};
use crate::Result;
use crate::records::{Kind, Version};
use crate::wire::{date, invalid};

pub(super) const MAX_MANAGED_SIZE: usize = 6144;
pub const MAX_VERSIONS: usize = 5;

/// Whether a listing asks for permissions boundaries, of which there are none.
pub(super) fn wants_boundaries(request: &Request<'_>) -> Result<bool> {
    Ok(request.params.choice("PolicyUsageFilter", &["PermissionsPolicy", "PermissionsBoundary"])?
        == Some("PermissionsBoundary"))
}

pub(super) fn list(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let scope = request.params.choice("Scope", &["All", "AWS", "Local"])?.unwrap_or("All");
    let (only_attached, boundaries) = (request.params.flag("OnlyAttached")?, wants_boundaries(request)?);
    let policies = request.records.all(Kind::Policy).filter(|policy| {
        !boundaries
            && (scope == "All" || policy.is_built_in() == (scope == "AWS"))
            && (!only_attached || request.records.referring_to(&policy.id).next().is_some())
    });
    request.page_of_entities(xml, "Policies", policies)
}

fn write_version(xml: &mut Xml, default: u64, (number, version): (&u64, &Version)) {
    xml.value("VersionId", format_args!("v{number}"));
    xml.value("IsDefaultVersion", *number == default);
    xml.element("CreateDate", &date(version.created));
}

/// The version that the request names, and its number.
fn version<'r>(request: &'r Request<'_>) -> Result<(&'r u64, &'r Version)> {
    let id = request.params.required_text("VersionId", 1..=64)?;
    let number = id.strip_prefix('v').and_then(|digits| digits.parse().ok());
    let number: u64 = number.ok_or_else(|| invalid(format!("VersionId must be like v1, not {id}.")))?;
    request.subject()?.versions.all.get_key_value(&number).ok_or_else(|| no_such("policy version", id))
}

pub(super) fn create_version(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let document = request.document("PolicyDocument", PolicyKind::Identity, MAX_MANAGED_SIZE)?;
    let (version, is_default) =
        (Version { document, created: request.now }, request.params.flag("SetAsDefault")?);
    let versions = &mut request.subject_mut()?.versions;
    versions.last += 1;
    if is_default {
        versions.default = versions.last;
    }
    xml.within("PolicyVersion", |xml| write_version(xml, versions.default, (&versions.last, &version)));
    versions.all.insert(versions.last, version);
    check_limit(versions.all.len(), MAX_VERSIONS, "versions of a policy")
}

pub(super) fn get_version(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let (default, version) = (request.subject()?.versions.default, version(request)?);
    xml.within("PolicyVersion", |xml| {
        write_version(xml, default, version);
        render::document(xml, "Document", &version.1.document);
    });
    Ok(())
}

pub(super) fn list_versions(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let versions = &request.subject()?.versions;
    let newest_first = versions.all.iter().map(|version| ((u64::MAX - version.0).to_string(), version));
    request.page(xml, "Versions", newest_first, |xml, (_, version)| {
        write_version(xml, versions.default, version)
    })
}

pub(super) fn delete_version(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let (number, versions) = (*version(request)?.0, &mut request.subject_mut()?.versions);
    if number == versions.default {
        return Err(conflict(
            "DeleteConflict",
            format!("v{number} is the default version. Set another one first."),
        ));
    }
    versions.all.remove(&number);
    Ok(())
}

pub(super) fn set_default(request: &mut Request<'_>, _: &mut Xml) -> Result {
    request.subject_mut()?.versions.default = *version(request)?.0;
    Ok(())
}
