//! What the handlers of IAM's actions share: finding the entity that a request names, and paging.

use std::borrow::Cow;

use kodiak_aws::{S3Error, Xml};
use kodiak_store::policy::{MEMBER_PATH, PolicyKind, minify};

use super::{check_limit, conflict, no_such};
use crate::records::{Kind, Record, Records};
use crate::wire::{ARN_LENGTH, Params, compile, invalid, required};
use crate::{Issuers, Keys, Result};

const MAX_DOCUMENT: usize = 128 << 10;
const MAX_PATH: usize = 512;

pub struct Request<'a> {
    /// The kind of the entity that the action applies to.
    pub kind: Kind,
    /// A copy from the first change on. It is discarded if the action fails.
    pub records: Cow<'a, Records>,
    pub params: &'a Params,
    pub now: u64,
    pub keys: &'a Keys,
    pub issuers: Option<&'a dyn Issuers>,
}

/// The size that counts towards a policy's limit.
pub(super) fn policy_size(document: &str) -> usize {
    minify(document).chars().count()
}

impl<'a> Request<'a> {
    /// The value of a parameter such as `UserName` or, with the prefix `New`, `NewUserName`.
    pub(super) fn optional_name(&self, prefix: &str, kind: Kind) -> Result<Option<&'a str>> {
        let max = if matches!(kind, Kind::User | Kind::Role) { 64 } else { 128 };
        self.params.name(&format!("{prefix}{}Name", kind.word()), 1..=max)
    }

    pub(super) fn name(&self, kind: Kind) -> Result<&'a str> {
        required(&format!("{}Name", kind.word()), self.optional_name("", kind)?)
    }

    /// The entity of this kind that the request names.
    pub(super) fn find(&self, kind: Kind) -> Result<&Record> {
        if matches!(kind, Kind::Policy | Kind::Provider) {
            let arn = self.params.required_text(&format!("{}Arn", kind.word()), ARN_LENGTH)?;
            return self.records.with_arn(kind, arn).ok_or_else(|| no_such(kind.noun(), arn));
        }
        let name = self.name(kind)?;
        self.records.named(kind, name).ok_or_else(|| no_such(kind.noun(), name))
    }

    pub(super) fn subject(&self) -> Result<&Record> {
        self.find(self.kind)
    }

    pub(super) fn subject_mut(&mut self) -> Result<&mut Record> {
        let id = self.subject()?.id.clone();
        self.records
            .to_mut()
            .entities
            .get_mut(&id)
            .ok_or_else(|| S3Error::denied("A built-in policy cannot be changed."))
    }

    pub(super) fn check_unused(&self, name: &str) -> Result {
        match self.records.named(self.kind, name) {
            Some(other) => Err(conflict(
                "EntityAlreadyExists",
                format!("The {} {} already exists.", self.kind.noun(), other.name),
            )),
            None => Ok(()),
        }
    }

    /// A new entity with the request's tags, for [`Request::insert`].
    pub(super) fn new_record(&self, name: &str, path: &str) -> Result<Record> {
        let kind = self.kind;
        let tags = if kind == Kind::Group { Vec::new() } else { self.params.tags("InvalidInput")? };
        let tags = tags.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        Ok(Record {
            kind,
            id: kind.new_id(),
            name: name.into(),
            path: path.into(),
            created: self.now,
            tags,
            ..Record::default()
        })
    }

    pub(super) fn insert(&mut self, record: Record) -> Result {
        self.check_unused(&record.name)?;
        self.records.to_mut().entities.insert(record.id.clone(), record);
        super::check_count(&self.records, self.kind)
    }

    pub(super) fn path(&self, parameter: &str) -> Result<Option<&'a str>> {
        let Some(path) = self.params.text(parameter, 1..=MAX_PATH)? else { return Ok(None) };
        if !(path.starts_with('/')
            && path.ends_with('/')
            && path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b':'))
        {
            return Err(invalid(format!(
                "{parameter} must begin and end with / and contain only printable ASCII without colons."
            )));
        }
        if self.kind == Kind::User && path.to_ascii_lowercase().starts_with(MEMBER_PATH) {
            return Err(invalid(format!(
                "The path {MEMBER_PATH} is reserved for configured and Keystone users."
            )));
        }
        Ok(Some(path))
    }

    /// A valid policy of at most `max` characters.
    pub(super) fn document(&self, parameter: &str, kind: PolicyKind, max: usize) -> Result<String> {
        let document = self.params.required_text(parameter, 1..=MAX_DOCUMENT)?.trim_start_matches('\u{feff}');
        check_limit(policy_size(document), max, "characters for this policy, not counting white space")?;
        compile(document, kind).map(|_| document.to_owned())
    }

    /// The entities under the request's `PathPrefix`, each with its marker.
    pub(super) fn under_path<'r>(
        &self,
        records: impl Iterator<Item = &'r Record>,
    ) -> Result<Vec<(String, &'r Record)>> {
        let prefix = self.params.text("PathPrefix", 1..=MAX_PATH)?.unwrap_or("/");
        if !prefix.starts_with('/') {
            return Err(invalid("PathPrefix must begin with /."));
        }
        let marked =
            |record: &'r Record| (format!("{} {}", record.name.to_ascii_lowercase(), record.id), record);
        Ok(records.filter(|record| record.path.starts_with(prefix)).map(marked).collect())
    }

    /// Selects the requested page of items by their markers, and writes whether more follow.
    pub(super) fn select<K: AsRef<str>, T>(
        &self,
        xml: &mut Xml,
        items: impl IntoIterator<Item = (K, T)>,
    ) -> Result<Vec<(K, T)>> {
        let after = self.params.text("Marker", 1..=320)?.unwrap_or("");
        let max = self.params.number("MaxItems", 1..=1000)?.unwrap_or(100) as usize;
        let mut items: Vec<(K, T)> =
            items.into_iter().filter(|(marker, _)| marker.as_ref() > after).collect();
        items.sort_by(|a, b| a.0.as_ref().cmp(b.0.as_ref()));
        xml.value("IsTruncated", items.len() > max);
        if items.len() > max {
            items.truncate(max);
            xml.element("Marker", items[max - 1].0.as_ref());
        }
        Ok(items)
    }

    pub(super) fn page<K: AsRef<str>, T>(
        &self,
        xml: &mut Xml,
        name: &str,
        items: impl IntoIterator<Item = (K, T)>,
        write: impl Fn(&mut Xml, (K, T)),
    ) -> Result {
        let items = self.select(xml, items)?;
        super::render::members(xml, name, items, write);
        Ok(())
    }

    pub(super) fn page_of_entities<'r>(
        &self,
        xml: &mut Xml,
        name: &str,
        records: impl Iterator<Item = &'r Record>,
    ) -> Result {
        self.page(xml, name, self.under_path(records)?, |xml, (_, record)| {
            super::render::entity(xml, &self.records, record)
        })
    }
}
