//! The lists and maps of a declared entity. Items that were added by hand stay, unless the run prunes.

use std::collections::BTreeMap;

use kodiak_iam::records::{Kind, Record};

use super::entities::policy_text;
use super::{Merge, label};
use crate::policy::{PolicyKind, minify};
use crate::s3::apply::ledger::Origin;
use crate::s3::apply::node::Node;
use crate::s3::apply::report::Action;
use crate::s3::iam::Result;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Part {
    Policies,
    Groups,
    ClientIds,
    Inline,
    Tags,
}

struct Item<'a> {
    /// Its name, or the unique ID of the policy or group.
    key: String,
    /// Empty in a list.
    value: String,
    node: &'a Node,
}

impl Part {
    pub(super) fn of(kind: Kind) -> &'static [Part] {
        use Part::*;
        match kind {
            Kind::User => &[Policies, Groups, Inline, Tags],
            Kind::Group => &[Policies, Inline],
            Kind::Role => &[Policies, Inline, Tags],
            Kind::Policy => &[Tags],
            Kind::Provider => &[ClientIds, Tags],
        }
    }

    pub(super) fn field(self) -> &'static str {
        ["policies", "groups", "client_ids", "inline_policies", "tags"][self as usize]
    }

    fn noun(self) -> &'static str {
        ["policy", "group", "client ID", "inline policy", "tag"][self as usize]
    }

    /// The key and value of each item.
    pub(super) fn stored(self, record: &Record) -> BTreeMap<String, String> {
        let list = match self {
            Part::Policies => &record.attached,
            Part::Groups => &record.groups,
            Part::ClientIds => &record.provider.client_ids,
            Part::Inline => {
                return record.inline.iter().map(|(name, json)| (name.clone(), minify(json))).collect();
            }
            Part::Tags => return record.tags.clone(),
        };
        list.iter().map(|key| (key.clone(), String::new())).collect()
    }

    fn remove(self, record: &mut Record, key: &str) -> bool {
        match self {
            Part::Policies => record.attached.remove(key),
            Part::Groups => record.groups.remove(key),
            Part::ClientIds => record.provider.client_ids.remove(key),
            Part::Inline => record.inline.remove(key).is_some(),
            Part::Tags => record.tags.remove(key).is_some(),
        }
    }
}

impl Merge<'_> {
    /// Returns the origin of each declared item.
    pub(super) fn part(
        &mut self,
        record: &Record,
        part: Part,
        entity: &Node,
        earlier: &BTreeMap<String, Origin>,
    ) -> Result<BTreeMap<String, Origin>> {
        let stored = part.stored(record);
        let items = self.items(part, entity, &stored)?;
        let differs = |item: &Item<'_>| stored.get(&item.key) != Some(&item.value);

        // Old values go first, so that they do not count towards the limits.
        for (key, origin) in earlier.iter().filter(|(key, _)| items.iter().all(|item| item.key != **key)) {
            self.withdraw(record, part, key, *origin)?;
        }
        for item in items.iter().filter(|item| differs(item)) {
            part.remove(self.record_mut(&record.id)?, &item.key);
        }

        let mut owned: BTreeMap<String, Origin> = BTreeMap::new();
        for item in items {
            let name = self.item_label(record, part, &item.key);
            if owned.keys().any(|key| key.to_lowercase() == item.key.to_lowercase()) {
                return Err(item.node.error(format!("The {name} appears twice.")));
            }
            let mut origin = earlier.get(&item.key).copied().unwrap_or_default();
            if differs(&item) {
                self.add_item(record, part, &item).map_err(|error| item.node.blame(error))?;
                self.report.set(name, stored.get(&item.key).cloned(), item.value);
                origin = Origin::after_write(Some(origin), stored.contains_key(&item.key));
            }
            owned.insert(item.key, origin);
        }
        Ok(owned)
    }

    /// Handles an item that has left the file.
    pub(super) fn withdraw(&mut self, record: &Record, part: Part, key: &str, origin: Origin) -> Result {
        let name = self.item_label(record, part, key);
        if origin == Origin::Created && part.remove(self.record_mut(&record.id)?, key) {
            self.report.add(Action::Remove, name);
        } else if part.stored(record).contains_key(key) {
            self.report.keep_adopted(&name);
        }
        Ok(())
    }

    pub(super) fn item_label(&self, record: &Record, part: Part, key: &str) -> String {
        let name = self.records.get(key).map_or(key, |target| &target.name);
        format!("{}: {} {name}", label(record), part.noun())
    }

    fn items<'n>(
        &self,
        part: Part,
        entity: &'n Node,
        stored: &BTreeMap<String, String>,
    ) -> Result<Vec<Item<'n>>> {
        let mut items = Vec::new();
        if matches!(part, Part::Inline | Part::Tags) {
            for (key, node) in entity.map(part.field())? {
                let value = match part {
                    Part::Inline => {
                        policy_text(node, PolicyKind::Identity, stored.get(key).map(String::as_str))?
                    }
                    _ => node.text()?.to_owned(),
                };
                items.push(Item { key: key.clone(), value, node });
            }
        } else {
            for node in entity.list(part.field())? {
                let key = if part == Part::ClientIds { node.text()? } else { &self.target(part, node)?.id };
                items.push(Item { key: key.to_owned(), value: String::new(), node });
            }
        }
        Ok(items)
    }

    /// The policy or group that `node` names, unless this run removes it.
    fn target(&self, part: Part, node: &Node) -> Result<&Record> {
        let name = node.text()?;
        let kind = if part == Part::Groups { Kind::Group } else { Kind::Policy };
        let stays = |record: &&Record| {
            let owned = self.before.declared.entities.get(&record.id);
            owned.is_none_or(|owned| owned.origin == Origin::Adopted)
                || self.is_declared(part.field(), record)
        };
        let found = self.records.all(kind).find(|record| record.name == name);
        let found = found.or_else(|| self.records.with_arn(kind, name)).filter(stays);
        found.ok_or_else(|| {
            node.error(format!("Unknown {} {name:?}. Declare it under {}.", part.noun(), part.field()))
        })
    }

    fn add_item(&mut self, record: &Record, part: Part, item: &Item<'_>) -> Result {
        let key = item.key.as_str();
        let value = item.value.as_str();
        match part {
            Part::Policies => {
                let arn = self.records.arn(self.target(part, item.node)?);
                self.call_on(record, "Attach*Policy", &[("PolicyArn", arn.as_str())])
            }
            Part::Groups => {
                let name = self.target(part, item.node)?.name.clone();
                self.call_on(record, "AddUserToGroup", &[("GroupName", name.as_str())])
            }
            Part::ClientIds => self.call_on(record, "AddClientIDTo*", &[("ClientID", key)]),
            Part::Inline => {
                self.call_on(record, "Put*Policy", &[("PolicyName", key), ("PolicyDocument", value)])
            }
            Part::Tags => {
                self.call_on(record, "Tag*", &[("Tags.member.1.Key", key), ("Tags.member.1.Value", value)])
            }
        }
    }
}
