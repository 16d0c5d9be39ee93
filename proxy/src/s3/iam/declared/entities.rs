//! Creates, updates and removes the declared users, groups, roles, policies and providers.

use kodiak_iam::HOUR;
use kodiak_iam::api::{MAX_DESCRIPTION, MAX_VERSIONS};
use kodiak_iam::records::{Kind, Record};
use kodiak_iam::wire::{Params, compile};

use super::parts::Part;
use super::{Merge, SECTIONS, declared_name, document_of, label};
use crate::policy::{PolicyKind, minify};
use crate::s3::apply::ledger::{Origin, OwnedEntity};
use crate::s3::apply::node::Node;
use crate::s3::apply::report::Action;
use crate::s3::error::S3Error;
use crate::s3::iam::Result;

/// A field that has one value.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Attribute {
    Path,
    Description,
    MaxSession,
    Trust,
    Document,
}

impl Attribute {
    pub(super) fn of(kind: Kind) -> &'static [Attribute] {
        use Attribute::*;
        match kind {
            Kind::User | Kind::Group => &[Path],
            Kind::Role => &[Path, Description, MaxSession, Trust],
            Kind::Policy => &[Path, Description, Document],
            Kind::Provider => &[],
        }
    }

    pub(super) fn field(self) -> &'static str {
        ["path", "description", "max_session_seconds", "trust", "document"][self as usize]
    }

    /// Its name in the action that creates an entity.
    fn parameter(self) -> &'static str {
        ["Path", "Description", "MaxSessionDuration", "AssumeRolePolicyDocument", "PolicyDocument"]
            [self as usize]
    }

    /// `None` for a required field.
    pub(super) fn default_value(self) -> Option<String> {
        match self {
            Attribute::Path => Some("/".into()),
            Attribute::Description => Some(String::new()),
            Attribute::MaxSession => Some(HOUR.to_string()),
            Attribute::Trust | Attribute::Document => None,
        }
    }

    pub(super) fn stored(self, record: &Record) -> String {
        match self {
            Attribute::Path => record.path.clone(),
            Attribute::Description => record.description.clone(),
            Attribute::MaxSession => record.role.max_session.to_string(),
            Attribute::Trust => minify(&record.role.trust),
            Attribute::Document => minify(document_of(record)),
        }
    }

    fn declared(self, entity: &Node, stored: Option<&str>) -> Result<Option<String>> {
        let value = entity.get(self.field());
        match self {
            Attribute::Trust => {
                policy_text(entity.require(self.field())?, PolicyKind::Trust, stored).map(Some)
            }
            Attribute::Document => {
                policy_text(entity.require(self.field())?, PolicyKind::Identity, stored).map(Some)
            }
            Attribute::MaxSession => {
                Ok(value.map(Node::number).transpose()?.map(|seconds| seconds.to_string()))
            }
            Attribute::Path | Attribute::Description => {
                Ok(value.map(Node::text).transpose()?.map(str::to_owned))
            }
        }
    }
}

/// The JSON of a valid policy, or `stored` if that is the same policy.
pub(super) fn policy_text(node: &Node, kind: PolicyKind, stored: Option<&str>) -> Result<String> {
    match stored.filter(|stored| node.is_policy(stored)) {
        Some(stored) => Ok(stored.to_owned()),
        None => node.parse_policy(|json| compile(&json, kind).map(|_| json)),
    }
}

impl Merge<'_> {
    pub(super) fn entities(&mut self) -> Result {
        let file = self.file;
        self.ledger.entities.clear();
        // Deleting a principal rewrites the trust policies that name it, so it precedes the declared ones.
        self.remove_undeclared("users", Kind::User)?;
        self.remove_undeclared("roles", Kind::Role)?;
        for (section, kind) in SECTIONS {
            for (name, node) in file.root.map(section)? {
                self.entity(kind, name, node).map_err(|error| node.blame(error))?;
            }
        }
        self.remove_undeclared("groups", Kind::Group)?;
        self.remove_undeclared("policies", Kind::Policy)?;
        self.remove_undeclared("providers", Kind::Provider)
    }

    fn find(&self, kind: Kind, name: &str) -> Option<Record> {
        self.records
            .entities
            .values()
            .find(|record| record.kind == kind && declared_name(record) == name)
            .cloned()
    }

    fn entity(&mut self, kind: Kind, name: &str, node: &Node) -> Result {
        let mut fields: Vec<&str> = Attribute::of(kind).iter().map(|attribute| attribute.field()).collect();
        fields.extend(Part::of(kind).iter().map(|part| part.field()));
        fields.extend((kind == Kind::User).then_some("keys"));
        node.allow_only(&fields)?;

        let mut owned = OwnedEntity { origin: Origin::Created, ..OwnedEntity::default() };
        if let Some(record) = self.find(kind, name) {
            owned = self.before.declared.entities.get(&record.id).cloned().unwrap_or_default();
            for &attribute in Attribute::of(kind) {
                let at = node.get(attribute.field()).unwrap_or(node);
                self.update(&record, attribute, node, owned.origin).map_err(|error| at.blame(error))?;
            }
        } else {
            self.create(kind, name, node)?;
        }

        let record = self.find(kind, name).ok_or_else(S3Error::internal)?;
        for &part in Part::of(kind) {
            let earlier = owned.parts.remove(part.field()).unwrap_or_default();
            let items = self.part(&record, part, node, &earlier)?;
            if !items.is_empty() {
                owned.parts.insert(part.field().to_owned(), items);
            }
        }
        owned.name = record.name;
        self.ledger.entities.insert(record.id, owned);
        Ok(())
    }

    fn create(&mut self, kind: Kind, name: &str, node: &Node) -> Result {
        let subject = if kind == Kind::Provider { "Url".to_owned() } else { format!("{}Name", kind.word()) };
        let mut values = vec![(subject.as_str(), name.to_owned())];
        for attribute in Attribute::of(kind) {
            values.extend(attribute.declared(node, None)?.map(|value| (attribute.parameter(), value)));
        }
        let parameters: Vec<(&str, &str)> =
            values.iter().map(|(name, value)| (*name, value.as_str())).collect();
        self.report.add(Action::Create, format!("{} {name}", kind.noun()));
        self.call(&format!("Create{}", kind.word()), &parameters).map_err(|error| {
            let named = Attribute::of(kind).iter().find(|it| error.message().starts_with(it.parameter()));
            named.and_then(|attribute| node.get(attribute.field())).unwrap_or(node).blame(error)
        })
    }

    fn update(&mut self, record: &Record, attribute: Attribute, node: &Node, origin: Origin) -> Result {
        let stored = attribute.stored(record);
        let default = attribute.default_value().filter(|_| origin == Origin::Created);
        let wanted = attribute.declared(node, Some(&stored))?.or(default);
        let Some(wanted) = wanted.filter(|wanted| *wanted != stored) else { return Ok(()) };
        let value = wanted.as_str();
        match (attribute, record.kind) {
            // It is part of the ARN, so a `Deny` that names the entity would stop matching.
            (Attribute::Path, _) => {
                return Err(S3Error::invalid_request(format!(
                    "The path is {stored}, and the file cannot change it."
                )));
            }
            // IAM has no action for this.
            (Attribute::Description, Kind::Policy) => {
                let params = Params::parse(&[("Description".into(), wanted.clone())], &[])?;
                params.text("Description", 0..=MAX_DESCRIPTION)?;
                self.record_mut(&record.id)?.description = wanted.clone();
            }
            (Attribute::Description | Attribute::MaxSession, _) => {
                self.call_on(record, "UpdateRole", &[(attribute.parameter(), value)])?;
            }
            (Attribute::Trust, _) => {
                self.call_on(record, "UpdateAssumeRolePolicy", &[("PolicyDocument", value)])?
            }
            (Attribute::Document, _) => {
                // Replacing the version keeps the records from growing, which a full store would refuse. An adopted
                // policy keeps its versions while it has space for more.
                let versions = &mut self.record_mut(&record.id)?.versions;
                if origin == Origin::Created || versions.all.len() >= MAX_VERSIONS {
                    versions.all.remove(&versions.default);
                }
                self.call_on(
                    record,
                    "CreatePolicyVersion",
                    &[("PolicyDocument", value), ("SetAsDefault", "true")],
                )?;
            }
        }
        self.report.set(format!("{}: {}", label(record), attribute.field()), Some(stored), wanted);
        Ok(())
    }

    fn remove_undeclared(&mut self, section: &str, kind: Kind) -> Result {
        let before = self.before;
        for record in before.all(kind) {
            let Some(owned) = before.declared.entities.get(&record.id) else { continue };
            if self.is_declared(section, record) {
                continue;
            }
            let user = self.records.referring_to(&record.id).next().map(label);
            if owned.name != record.name {
                self.report
                    .warnings
                    .push(format!("{} was renamed by hand, and is no longer the file's.", label(record)));
            } else if owned.origin == Origin::Adopted {
                self.report.keep_adopted(&label(record));
                for &part in Part::of(kind) {
                    for (key, origin) in owned.parts.get(part.field()).into_iter().flatten() {
                        self.withdraw(record, part, key, *origin)?;
                    }
                }
            } else if let Some(user) = user {
                // It could hold a `Deny`.
                self.report.warnings.push(format!("{} stays while the {user} uses it.", label(record)));
                self.ledger.entities.insert(record.id.clone(), owned.clone());
            } else {
                self.delete(record)?;
            }
        }
        Ok(())
    }

    pub(super) fn is_declared(&self, section: &str, record: &Record) -> bool {
        self.file.root.get(section).is_some_and(|entries| entries.get(declared_name(record)).is_some())
    }

    fn delete(&mut self, record: &Record) -> Result {
        self.report.add(Action::Remove, label(record));
        for key in record.keys.keys().filter(|key| !self.before.declared.keys.contains_key(*key)) {
            self.report.add(Action::Remove, format!("{}: key {key}", label(record)));
        }
        // IAM deletes only an entity that has nothing left.
        let Record { kind, id, name, path, .. } = record.clone();
        *self.record_mut(&record.id)? = Record { kind, id, name, path, ..Record::default() };
        self.call_on(record, "Delete*", &[])
    }
}
