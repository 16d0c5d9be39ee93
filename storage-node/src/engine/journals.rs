//! Finds the journal records of versioned keys whose coordinator may have crashed.
//!
//! Nearly all are replaced within milliseconds, so they are tracked in memory, and a checkpoint queues only those that
//! are left. After a crash before that checkpoint, the replay tracks them again.

use std::collections::BTreeMap;

use kodiak_storage_api::{NodeError, ObjectKey, ObjectPath, Pending, Timestamp};
use parking_lot::Mutex;

use crate::engine::apply::{Applier, NewVersion, Unlisted};
use crate::engine::index::WriteBatch;

/// The path and ballot of each journal record that was indexed since the last checkpoint, and not replaced.
#[derive(Default)]
pub(super) struct Journals(Mutex<BTreeMap<ObjectKey, (ObjectPath, Timestamp)>>);

impl Journals {
    pub(super) fn track(&self, new: &NewVersion<'_>) {
        if new.version.live().is_some_and(|record| Pending::of(&record.listing).is_some()) {
            self.0.lock().insert(*new.key, (new.path.clone(), new.stamp.ballot));
        } else if new.old.is_some() {
            self.0.lock().remove(new.key);
        }
    }
}

impl Applier {
    /// Hands the tracked records to the proxy's worker. Call it before the flush of a checkpoint.
    pub(super) fn queue_journals(&self) -> Result<(), NodeError> {
        let mut journals = self.journals.0.lock();
        if journals.is_empty() {
            return Ok(());
        }

        let mut batch = WriteBatch::default();
        for (key, (path, ballot)) in journals.iter() {
            self.queue_look(&mut batch, path.as_str(), *ballot, &Unlisted::Copied(path.clone(), key.policy));
        }
        self.index.write(batch)?;
        journals.clear();
        Ok(())
    }
}
