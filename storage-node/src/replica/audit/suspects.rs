//! Items that a read has failed on. The auditor verifies them ahead of their turn, so that no client waits for that.

use std::collections::BTreeSet;

use kodiak_storage_api::{ItemKey, NodeError};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Further items are left to their next read, or to the auditor's round.
const MAX_WAITING: usize = 4096;

/// The suspects of one device.
#[derive(Default)]
pub struct Suspects {
    /// Items that may have to be quarantined.
    pub failed: Queue,
    /// Items that a read was refused. They may be intact again.
    pub quarantined: Queue,
}

impl Suspects {
    /// Notes a read of a quarantined item, and returns its response.
    pub fn refuse(&self, key: ItemKey) -> NodeError {
        self.quarantined.add(key);
        NodeError::Corrupt("the replica is quarantined".into())
    }
}

/// A bounded set of items with one consumer.
#[derive(Default)]
pub struct Queue {
    keys: Mutex<BTreeSet<ItemKey>>,
    added: Notify,
}

impl Queue {
    /// Does not block.
    pub fn add(&self, key: ItemKey) {
        let mut keys = self.keys.lock();
        if keys.len() < MAX_WAITING && keys.insert(key) {
            self.added.notify_one();
        }
    }

    /// Waits until an item has been added, and takes all.
    pub async fn take(&self) -> BTreeSet<ItemKey> {
        self.added.notified().await;
        std::mem::take(&mut *self.keys.lock())
    }
}
