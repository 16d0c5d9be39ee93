//! Parses, validates and writes a `ReplicationConfiguration` document.

use std::cmp::Reverse;
use std::collections::HashSet;

use http::StatusCode;
use kodiak_transfer::{Address, Rule, Rules};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::s3::access::split_qualified;
use crate::s3::call::{MAX_KEY, valid_bucket_name};
use crate::s3::error::S3Error;
use crate::s3::storage_class::STANDARD;
use crate::s3::tags;
use crate::s3::xml::{self, Xml};

const ROOT: &str = "ReplicationConfiguration";
const MAX_RULES: usize = 1000;
const MAX_ID: usize = 255;
/// The document is part of the bucket's record.
const MAX_STORED: usize = 256 << 10;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Configuration {
    role: String,
    #[serde(rename = "Rule")]
    rules: Vec<RuleXml>,
}

/// A rule with a `Filter` follows version 2 of the schema.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct RuleXml {
    #[serde(rename = "ID", default)]
    id: String,
    priority: Option<u32>,
    prefix: Option<String>,
    filter: Option<Filter>,
    status: Status,
    destination: Destination,
    delete_marker_replication: Option<Switch>,
    existing_object_replication: Option<Switch>,
    #[serde(default)]
    source_selection_criteria: Selection,
    /// MinIO's extension for deletions of versions.
    delete_replication: Option<Switch>,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(try_from = "String")]
enum Status {
    Enabled,
    Disabled,
}

impl TryFrom<String> for Status {
    type Error = String;

    fn try_from(text: String) -> Result<Status, String> {
        match text.trim() {
            "Enabled" => Ok(Status::Enabled),
            "Disabled" => Ok(Status::Disabled),
            _ => Err(text),
        }
    }
}

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Switch {
    status: Status,
}

const ON: Option<Switch> = Some(Switch { status: Status::Enabled });
const OFF: Option<Switch> = Some(Switch { status: Status::Disabled });

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Filter {
    prefix: Option<String>,
    tag: Option<Tag>,
    and: Option<And>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct And {
    prefix: Option<String>,
    #[serde(default)]
    tag: Vec<Tag>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Tag {
    key: String,
    #[serde(default)]
    value: String,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Selection {
    sse_kms_encrypted_objects: Option<Switch>,
    replica_modifications: Option<Switch>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Destination {
    bucket: String,
    storage_class: Option<String>,
    account: Option<IgnoredAny>,
    access_control_translation: Option<IgnoredAny>,
    encryption_configuration: Option<IgnoredAny>,
    replication_time: Option<IgnoredAny>,
    metrics: Option<IgnoredAny>,
}

/// A rule without an ID gets a random one. The caller sets `is_kodiak` and `approval`.
pub(in crate::s3) fn parse(text: &[u8]) -> Result<Rules, S3Error> {
    let Configuration { role, mut rules } = xml::parse_root(text, ROOT)?;
    let first = rules.first().ok_or_else(S3Error::malformed_xml)?;
    let target = address(role.trim(), first.destination.bucket.trim())?;
    if rules.len() > MAX_RULES {
        return Err(S3Error::invalid_request(format!(
            "A bucket can have at most {MAX_RULES} replication rules."
        )));
    }
    let (mut ids, mut xml) = (HashSet::new(), Xml::root(ROOT));
    xml.element("Role", role.trim());
    for rule in &mut rules {
        if rule.id.is_empty() {
            rule.id = hex::encode(rand::random::<[u8; 16]>());
        }
        if rule.id.chars().count() > MAX_ID || !ids.insert(rule.id.clone()) {
            let message = format!("Each rule needs its own ID of at most {MAX_ID} characters.");
            return Err(invalid("ID", &rule.id, message));
        }
        rule.check()?;
        xml.within("Rule", |xml| rule.write(xml));
    }
    xml.close(ROOT);
    let document = xml.finish();
    if document.len() > MAX_STORED {
        return Err(S3Error::too_long("replication configuration", MAX_STORED));
    }
    for (index, rule) in rules.iter().enumerate() {
        if let Some(conflict) = rules[..index].iter().find_map(|earlier| rule.conflict(earlier)) {
            return Err(S3Error::invalid_request(format!("Rule {}: {conflict}", rule.id)));
        }
    }
    rules.retain(|rule| rule.status == Status::Enabled);
    rules.sort_by_key(|rule| Reverse(rule.priority));
    Ok(Rules {
        target,
        is_kodiak: false,
        rules: rules.iter().map(RuleXml::compile).collect(),
        document,
        approval: None,
    })
}

fn address(role: &str, destination: &str) -> Result<Address, S3Error> {
    let remote =
        role.strip_prefix("arn:aws:iam:::role/").filter(|name| !name.is_empty()).ok_or_else(|| {
            let message =
                "The Role must be arn:aws:iam:::role/REMOTE, where REMOTE names a remote of this store.";
            invalid("Role", role, message.into())
        })?;
    let is_valid = |name: &&str| valid_bucket_name(split_qualified(name).map_or(name, |(_, bucket)| bucket));
    let bucket = destination.strip_prefix("arn:aws:s3:::").filter(is_valid).ok_or_else(|| {
        invalid("Bucket", destination, "The destination must be arn:aws:s3:::BUCKET.".into())
    })?;
    Ok(Address { remote: Some(remote.to_owned()), bucket: bucket.to_owned() })
}

fn invalid(name: &str, value: &str, message: String) -> S3Error {
    S3Error::invalid_argument(message).with("ArgumentName", name).with("ArgumentValue", value)
}

impl RuleXml {
    fn conditions(&self) -> (Option<&str>, &[Tag]) {
        match &self.filter {
            Some(Filter { and: Some(and), .. }) => (and.prefix.as_deref(), &and.tag),
            Some(filter) => (filter.prefix.as_deref(), filter.tag.as_slice()),
            None => (self.prefix.as_deref(), &[]),
        }
    }

    fn compile(&self) -> Rule {
        let (prefix, tags) = self.conditions();
        Rule {
            prefix: prefix.unwrap_or("").to_owned(),
            tags: tags.iter().map(|tag| (tag.key.clone(), tag.value.clone())).collect(),
            // Version 1 replicates delete markers without being asked.
            delete_markers: self.delete_marker_replication != OFF,
            existing: self.existing_object_replication == ON,
        }
    }

    fn check(&self) -> Result<(), S3Error> {
        if let Some(element) = self.unsupported() {
            let message = format!("Replication does not support this {element}. Remove it from the rule.");
            return Err(S3Error::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", message));
        }
        if let Some(Filter { prefix, tag, and }) = &self.filter {
            let given = [prefix.is_some(), tag.is_some(), and.is_some()].into_iter().filter(|given| *given);
            if given.count() > 1 || self.prefix.is_some() {
                let message = "A rule has a Prefix or a Filter with one condition. Combine several with And.";
                return Err(S3Error::new(StatusCode::BAD_REQUEST, "MalformedXML", message));
            }
            if self.delete_marker_replication.is_none() {
                return Err(S3Error::invalid_request("A rule with a Filter needs DeleteMarkerReplication."));
            }
        }
        let rule = self.compile();
        if rule.prefix.len() > MAX_KEY {
            return Err(S3Error::invalid_request(format!("A prefix can have at most {MAX_KEY} bytes.")));
        }
        if rule.delete_markers && !rule.tags.is_empty() {
            return Err(S3Error::invalid_request(
                "A rule that filters by tag cannot replicate delete markers.",
            ));
        }
        tags::stored(&rule.tags, tags::MAX_OBJECT).map(drop)
    }

    fn unsupported(&self) -> Option<&'static str> {
        let (destination, selection) = (&self.destination, &self.source_selection_criteria);
        let options = [
            ("DeleteReplication", self.delete_replication == ON),
            ("ReplicaModifications", selection.replica_modifications == ON),
            ("SseKmsEncryptedObjects", selection.sse_kms_encrypted_objects == OFF),
            (
                "StorageClass",
                destination.storage_class.as_ref().is_some_and(|class| class.trim() != STANDARD),
            ),
            ("Account", destination.account.is_some()),
            ("AccessControlTranslation", destination.access_control_translation.is_some()),
            ("EncryptionConfiguration", destination.encryption_configuration.is_some()),
            ("ReplicationTime", destination.replication_time.is_some()),
            ("Metrics", destination.metrics.is_some()),
        ];
        options.into_iter().find_map(|(name, is_set)| is_set.then_some(name))
    }

    fn conflict(&self, other: &RuleXml) -> Option<&'static str> {
        let [own, others] = [self, other].map(|rule| rule.conditions().0.unwrap_or(""));
        if self.destination.bucket.trim() != other.destination.bucket.trim() {
            Some("all rules of a bucket must have the same destination.")
        } else if self.filter.is_some() != other.filter.is_some() {
            Some("either all rules have a Filter, or none.")
        } else if self.filter.is_some() {
            (self.priority.unwrap_or(0) == other.priority.unwrap_or(0))
                .then_some("each rule needs its own Priority.")
        } else {
            (own.starts_with(others) || others.starts_with(own))
                .then_some("overlapping prefixes need a Filter and a Priority.")
        }
    }

    fn write(&self, xml: &mut Xml) {
        xml.element("ID", &self.id);
        self.priority.iter().for_each(|priority| xml.value("Priority", priority));
        let (prefix, tags) = self.conditions();
        let conditions = |xml: &mut Xml| {
            prefix.iter().for_each(|prefix| xml.element("Prefix", prefix));
            for tag in tags {
                xml.within("Tag", |xml| {
                    xml.element("Key", &tag.key);
                    xml.element("Value", &tag.value);
                });
            }
        };
        match &self.filter {
            Some(Filter { and: Some(_), .. }) => xml.within("Filter", |xml| xml.within("And", conditions)),
            Some(_) => xml.within("Filter", conditions),
            None => conditions(xml),
        }
        xml.value("Status", format_args!("{:?}", self.status));
        let Selection { sse_kms_encrypted_objects, replica_modifications } = self.source_selection_criteria;
        if sse_kms_encrypted_objects.or(replica_modifications).is_some() {
            xml.within("SourceSelectionCriteria", |xml| {
                write_switch(xml, "SseKmsEncryptedObjects", sse_kms_encrypted_objects);
                write_switch(xml, "ReplicaModifications", replica_modifications);
            });
        }
        write_switch(xml, "ExistingObjectReplication", self.existing_object_replication);
        xml.within("Destination", |xml| {
            xml.element("Bucket", self.destination.bucket.trim());
            self.destination.storage_class.iter().for_each(|class| xml.element("StorageClass", class.trim()));
        });
        write_switch(xml, "DeleteMarkerReplication", self.delete_marker_replication);
        write_switch(xml, "DeleteReplication", self.delete_replication);
    }
}

fn write_switch(xml: &mut Xml, name: &str, switch: Option<Switch>) {
    if let Some(Switch { status }) = switch {
        xml.within(name, |xml| xml.value("Status", format_args!("{status:?}")));
    }
}
