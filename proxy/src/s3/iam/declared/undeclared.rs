//! The entities, attachments and keys that the file does not declare: lists them, or removes them for `--prune`.

use kodiak_iam::records::Records;

use super::parts::Part;
use super::{Merge, label};
use crate::s3::apply::ledger::{Origin, OwnedEntity};
use crate::s3::apply::report::Action;

/// The records as if a file had created everything in them. A merge then removes what its file lacks.
pub(super) fn take_over(records: &Records) -> Records {
    let mut taken = records.clone();
    for record in records.entities.values() {
        let mut owned =
            OwnedEntity { name: record.name.clone(), origin: Origin::Created, ..OwnedEntity::default() };
        for part in Part::of(record.kind) {
            let items = part.stored(record).into_keys().map(|key| (key, Origin::Created));
            owned.parts.insert(part.field().to_owned(), items.collect());
        }
        taken.declared.entities.insert(record.id.clone(), owned);
    }
    for key in taken.declared.keys.values_mut() {
        key.origin = Origin::Created;
    }
    taken
}

impl Merge<'_> {
    /// Call it after the declared keys are merged.
    pub(super) fn prune_keys(&mut self) {
        for key in self.ledger.keys.values_mut() {
            key.origin = Origin::Created;
        }
        for user in self.records.entities.values_mut() {
            let name = label(user);
            for (id, _) in user.keys.extract_if(.., |id, _| !self.ledger.keys.contains_key(id)) {
                self.report.add(Action::Remove, format!("{name}: key {id}"));
            }
        }
    }

    /// Call it last.
    pub(super) fn list_undeclared(&mut self) {
        let mut found = Vec::new();
        for record in self.records.entities.values() {
            let Some(owned) = self.ledger.entities.get(&record.id) else {
                found.push(label(record));
                continue;
            };
            for &part in Part::of(record.kind) {
                let declared = owned.parts.get(part.field());
                for key in part.stored(record).keys() {
                    if declared.is_none_or(|items| !items.contains_key(key)) {
                        found.push(self.item_label(record, part, key));
                    }
                }
            }
            let keys = record.keys.keys().filter(|id| !self.ledger.keys.contains_key(*id));
            found.extend(keys.map(|id| format!("{}: key {id}", label(record))));
        }
        found.sort();
        self.report.undeclared.extend(found);
    }
}
