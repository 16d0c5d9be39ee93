//! The inline and attached policies of users, groups and roles.

use kodiak_aws::Xml;
use kodiak_store::policy::PolicyKind;

use super::policies::wants_boundaries;
use super::request::policy_size;
use super::{Request, WITH_POLICIES, check_limit, no_such, render};
use crate::Result;
use crate::records::Kind;

const MAX_ATTACHED: usize = 10;

/// The name and document of the inline policy that the request names.
fn inline<'r>(request: &'r Request<'_>) -> Result<(&'r String, &'r String)> {
    let name = request.name(Kind::Policy)?;
    request
        .subject()?
        .inline
        .iter()
        .find(|(stored, _)| stored.eq_ignore_ascii_case(name))
        .ok_or_else(|| no_such("inline policy", name))
}

pub(super) fn put_inline(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let max = match request.kind {
        Kind::User => 2048,
        Kind::Group => 5120,
        _ => 10_240,
    };
    let (name, document) =
        (request.name(Kind::Policy)?, request.document("PolicyDocument", PolicyKind::Identity, max)?);
    let policies = &mut request.subject_mut()?.inline;
    policies.retain(|stored, _| !stored.eq_ignore_ascii_case(name));
    policies.insert(name.to_owned(), document);
    check_limit(
        policies.values().map(|document| policy_size(document)).sum(),
        max,
        "characters for all inline policies together",
    )
}

pub(super) fn get_inline(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let (name, document) = inline(request)?;
    xml.element(&format!("{}Name", request.kind.word()), &request.subject()?.name);
    xml.element("PolicyName", name);
    render::document(xml, "PolicyDocument", document);
    Ok(())
}

pub(super) fn list_inline(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    request.page(xml, "PolicyNames", &request.subject()?.inline, |xml, (name, _)| xml.text(name))
}

pub(super) fn delete_inline(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let name = inline(request)?.0.clone();
    request.subject_mut()?.inline.remove(&name);
    Ok(())
}

pub(super) fn attach(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let (policy, attached) = (request.find(Kind::Policy)?.id.clone(), &mut request.subject_mut()?.attached);
    attached.insert(policy);
    check_limit(attached.len(), MAX_ATTACHED, "attached policies")
}

pub(super) fn detach(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let policy = request.find(Kind::Policy)?;
    let (id, missing) = (policy.id.clone(), no_such("attached policy", &policy.name));
    if request.subject_mut()?.attached.remove(&id) { Ok(()) } else { Err(missing) }
}

pub(super) fn list_attached(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let policies =
        request.under_path(request.subject()?.attached.iter().filter_map(|id| request.records.get(id)))?;
    request.page(xml, "AttachedPolicies", policies, |xml, (_, policy)| {
        xml.element("PolicyName", &policy.name);
        xml.element("PolicyArn", &request.records.arn(policy));
    })
}

pub(super) fn list_holders(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let (only, boundaries) =
        (request.params.choice("EntityFilter", &["User", "Group", "Role"])?, wants_boundaries(request)?);
    let holders = request.records.referring_to(&request.subject()?.id);
    let holders = holders.filter(|holder| !boundaries && only.is_none_or(|word| word == holder.kind.word()));
    let page = request.select(xml, request.under_path(holders)?)?;
    for kind in WITH_POLICIES {
        let of_kind = page.iter().map(|(_, holder)| *holder).filter(|holder| holder.kind == *kind);
        render::members(xml, &format!("Policy{}s", kind.word()), of_kind, render::name_and_id);
    }
    Ok(())
}
