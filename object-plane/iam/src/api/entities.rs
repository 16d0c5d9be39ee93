//! Creates, changes, tags and deletes entities.

use kodiak_aws::Xml;
use kodiak_store::policy::PolicyKind;
use serde_json::Value;

use super::policies::MAX_MANAGED_SIZE;
use super::{Request, check_limit, conflict, render};
use crate::Result;
use crate::records::{Kind, Record, Records, Versions};
use crate::session_request::{HOUR, MAX_DURATION};
use crate::wire::{MAX_TAGS, invalid};

const MAX_TRUST_SIZE: usize = 4096;
pub const MAX_DESCRIPTION: usize = 1000;

pub(super) fn create(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let (kind, params) = (request.kind, request.params);
    let mut record = request.new_record(request.name(kind)?, request.path("Path")?.unwrap_or("/"))?;
    if matches!(kind, Kind::Role | Kind::Policy) {
        record.description = params.text("Description", 0..=MAX_DESCRIPTION)?.unwrap_or("").to_owned();
    }
    if kind == Kind::Role {
        if record.name.eq_ignore_ascii_case("self") {
            return Err(invalid(
                "The role name self is reserved for callers that narrow their own permissions.",
            ));
        }
        record.role.trust =
            request.document("AssumeRolePolicyDocument", PolicyKind::Trust, MAX_TRUST_SIZE)?;
        record.role.max_session = params.number("MaxSessionDuration", HOUR..=MAX_DURATION)?.unwrap_or(HOUR);
    } else if kind == Kind::Policy {
        record.versions = Versions::first(
            request.document("PolicyDocument", PolicyKind::Identity, MAX_MANAGED_SIZE)?,
            request.now,
        );
    }
    render::details(xml, &request.records, &record);
    request.insert(record)
}

pub(super) fn get(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    render::details(xml, &request.records, request.subject()?);
    Ok(())
}

pub(super) fn list(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    request.page_of_entities(xml, &format!("{}s", request.kind.word()), request.records.all(request.kind))
}

/// Replaces a principal in the account's trust policies, so that a later entity with the ARN `old` is not trusted.
fn replace_trusted(records: &mut Records, old: &str, new: &str) {
    fn items(value: Option<&mut Value>) -> &mut [Value] {
        match value {
            Some(Value::Array(items)) => items,
            Some(single) => std::slice::from_mut(single),
            None => &mut [],
        }
    }
    for Record { role, .. } in records.entities.values_mut() {
        let Ok(before) = serde_json::from_str::<Value>(&role.trust) else { continue };
        let mut trust = before.clone();
        for statement in items(trust.get_mut("Statement")) {
            for element in ["/Principal/AWS", "/NotPrincipal/AWS"] {
                items(statement.pointer_mut(element))
                    .iter_mut()
                    .filter(|arn| **arn == old)
                    .for_each(|arn| *arn = new.into());
            }
        }
        if trust != before {
            role.trust = trust.to_string();
        }
    }
}

pub(super) fn rename(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let old = request.subject()?;
    let name = request.optional_name("New", request.kind)?.unwrap_or(&old.name).to_owned();
    let path = request.path("NewPath")?.unwrap_or(&old.path).to_owned();
    if !name.eq_ignore_ascii_case(&old.name) {
        request.check_unused(&name)?;
    }
    let renamed = Record { name, path, ..old.clone() };
    let (old_arn, new_arn) = (request.records.arn(old), request.records.arn(&renamed));
    *request.subject_mut()? = renamed;
    replace_trusted(request.records.to_mut(), &old_arn, &new_arn);
    Ok(())
}

pub(super) fn delete(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let id = request.subject_mut()?.id.clone();
    let record = request.subject()?;
    let referrers = if record.kind == Kind::Group { "members" } else { "attachments" };
    let dependents = [
        (record.keys.len(), "access keys"),
        (record.inline.len(), "inline policies"),
        (record.attached.len(), "attached policies"),
        (record.groups.len(), "group memberships"),
        (request.records.referring_to(&id).count(), referrers),
        (record.versions.all.len().saturating_sub(1), "other versions"),
    ];
    if let Some((_, what)) = dependents.iter().find(|(count, _)| *count > 0) {
        return Err(conflict(
            "DeleteConflict",
            format!("The {} {} has {what}. Remove them first.", record.kind.noun(), record.name),
        ));
    }
    let arn = request.records.arn(record);
    replace_trusted(request.records.to_mut(), &arn, &id);
    request.records.to_mut().entities.remove(&id);
    Ok(())
}

pub(super) fn update_role(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let (params, record) = (request.params, request.subject_mut()?);
    if let Some(description) = params.text("Description", 0..=MAX_DESCRIPTION)? {
        record.description = description.to_owned();
    }
    if let Some(seconds) = params.number("MaxSessionDuration", HOUR..=MAX_DURATION)? {
        record.role.max_session = seconds;
    }
    Ok(())
}

pub(super) fn update_description(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    request.subject_mut()?.description =
        request.params.required_text("Description", 0..=MAX_DESCRIPTION)?.to_owned();
    get(request, xml)
}

pub(super) fn update_trust(request: &mut Request<'_>, _: &mut Xml) -> Result {
    request.subject_mut()?.role.trust =
        request.document("PolicyDocument", PolicyKind::Trust, MAX_TRUST_SIZE)?;
    Ok(())
}

pub(super) fn tag(request: &mut Request<'_>, _: &mut Xml) -> Result {
    request.params.require_list("Tags")?;
    let (params, tags) = (request.params, &mut request.subject_mut()?.tags);
    for (key, value) in params.tags("InvalidInput")? {
        tags.retain(|old, _| old.to_lowercase() != key.to_lowercase());
        tags.insert(key.to_owned(), value.to_owned());
    }
    check_limit(tags.len(), MAX_TAGS, "tags")
}

pub(super) fn untag(request: &mut Request<'_>, _: &mut Xml) -> Result {
    request.params.require_list("TagKeys")?;
    let keys: Vec<String> =
        request.params.list("TagKeys", "", MAX_TAGS, 1..=128)?.into_iter().map(str::to_lowercase).collect();
    request.subject_mut()?.tags.retain(|key, _| !keys.contains(&key.to_lowercase()));
    Ok(())
}

pub(super) fn list_tags(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    request.page(xml, "Tags", &request.subject()?.tags, render::tag)
}
