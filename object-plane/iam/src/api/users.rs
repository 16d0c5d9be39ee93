//! The access keys and groups of users.

use kodiak_aws::Xml;
use kodiak_listener::audit;

use super::{Request, check_limit, no_such, render};
use crate::Result;
use crate::records::{AccessKey, Kind, new_access_key};
use crate::wire::{date, required};

const MAX_KEYS: usize = 2;
const MAX_GROUPS: usize = 10;

fn write_key(xml: &mut Xml, user: &str, (id, key): (&String, &AccessKey)) {
    xml.element("UserName", user);
    xml.element("AccessKeyId", id);
    xml.element("Status", if key.active { "Active" } else { "Inactive" });
    xml.element("CreateDate", &date(key.created));
}

pub(super) fn create_key(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let (id, key) = (
        new_access_key(&request.records.account),
        AccessKey {
            created: request.now,
            active: true,
            key_version: request.keys.version.clone(),
            imported: None,
        },
    );
    let (secrets, user) = (request.keys, request.subject_mut()?);
    let generated = user.keys.values().filter(|key| key.imported.is_none()).count();
    check_limit(generated + 1, MAX_KEYS, "access keys for a user")?;
    xml.within("AccessKey", |xml| {
        write_key(xml, &user.name, (&id, &key));
        xml.element("SecretAccessKey", secrets.secret_of(&id, &user.id).expose());
    });
    audit::detail("AccessKeyId", &id);
    user.keys.insert(id, key);
    Ok(())
}

pub(super) fn list_keys(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let user = request.subject()?;
    request.page(xml, "AccessKeyMetadata", &user.keys, |xml, key| write_key(xml, &user.name, key))
}

pub(super) fn update_key(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let id = request.params.required_text("AccessKeyId", 1..=128)?;
    let status = required("Status", request.params.choice("Status", &["Active", "Inactive"])?)?;
    request.subject_mut()?.keys.get_mut(id).ok_or_else(|| no_such("access key", id))?.active =
        status == "Active";
    audit::detail("AccessKeyId", id);
    Ok(())
}

pub(super) fn delete_key(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let id = request.params.required_text("AccessKeyId", 1..=128)?;
    request.subject_mut()?.keys.remove(id).ok_or_else(|| no_such("access key", id))?;
    audit::detail("AccessKeyId", id);
    Ok(())
}

pub(super) fn get_group(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    let group = request.subject()?;
    render::details(xml, &request.records, group);
    request.page_of_entities(xml, "Users", request.records.referring_to(&group.id))
}

pub(super) fn join(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let (group, groups) = (request.find(Kind::Group)?.id.clone(), &mut request.subject_mut()?.groups);
    groups.insert(group);
    check_limit(groups.len(), MAX_GROUPS, "groups for a user")
}

pub(super) fn leave(request: &mut Request<'_>, _: &mut Xml) -> Result {
    let group = request.find(Kind::Group)?.id.clone();
    request.subject_mut()?.groups.remove(&group);
    Ok(())
}

pub(super) fn list_groups(request: &mut Request<'_>, xml: &mut Xml) -> Result {
    request.page_of_entities(
        xml,
        "Groups",
        request.subject()?.groups.iter().filter_map(|id| request.records.get(id)),
    )
}
