//! The XML of IAM's entities.

use kodiak_aws::Xml;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::records::{Kind, Record, Records};
use crate::wire::date;

pub(super) fn members<T>(
    xml: &mut Xml,
    name: &str,
    items: impl IntoIterator<Item = T>,
    write: impl Fn(&mut Xml, T),
) {
    xml.within(name, |xml| items.into_iter().for_each(|item| xml.within("member", |xml| write(xml, item))));
}

/// IAM returns policies percent-encoded.
pub(super) fn document(xml: &mut Xml, name: &str, document: &str) {
    xml.value(name, utf8_percent_encode(document, NON_ALPHANUMERIC));
}

pub(super) fn tag(xml: &mut Xml, (key, value): (&String, &String)) {
    xml.element("Key", key);
    xml.element("Value", value);
}

pub(super) fn tags(xml: &mut Xml, record: &Record) {
    if !record.tags.is_empty() {
        members(xml, "Tags", &record.tags, tag);
    }
}

pub(super) fn name_and_id(xml: &mut Xml, record: &Record) {
    xml.element(&format!("{}Name", record.kind.word()), &record.name);
    xml.element(&format!("{}Id", record.kind.word()), &record.id);
}

/// A user, group, role or policy with its tags, in the element of its kind.
pub(super) fn details(xml: &mut Xml, records: &Records, record: &Record) {
    xml.within(record.kind.word(), |xml| {
        entity(xml, records, record);
        tags(xml, record);
    });
}

/// The fields that a listing shows.
pub(super) fn entity(xml: &mut Xml, records: &Records, record: &Record) {
    name_and_id(xml, record);
    xml.element("Path", &record.path);
    xml.element("Arn", &records.arn(record));
    xml.element("CreateDate", &date(record.created));
    if !record.description.is_empty() {
        xml.element("Description", &record.description);
    }
    if record.kind == Kind::Role {
        document(xml, "AssumeRolePolicyDocument", &record.role.trust);
        xml.value("MaxSessionDuration", record.role.max_session);
    }
    if let Some((_, latest)) = record.versions.all.last_key_value() {
        xml.value("DefaultVersionId", format_args!("v{}", record.versions.default));
        xml.value("AttachmentCount", records.referring_to(&record.id).count());
        xml.value("PermissionsBoundaryUsageCount", 0);
        xml.value("IsAttachable", true);
        xml.element("UpdateDate", &date(latest.created));
    }
}
