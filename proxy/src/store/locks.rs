//! One commit of a name at a time.

use kodiak_ring::KeyHash;
use tokio::sync::{Mutex, MutexGuard};

/// Locks that names share by their hash: enough that two busy names seldom meet.
const STRIPES: usize = 4096;

/// Spares this process's writers of a name from conflicting with each other. It protects nothing from other nodes.
pub(super) struct KeyLocks {
    stripes: Vec<Mutex<()>>,
}

impl KeyLocks {
    pub(super) fn new() -> KeyLocks {
        KeyLocks {
            stripes: (0..kodiak_storage_api::budget::grown(STRIPES)).map(|_| Mutex::new(())).collect(),
        }
    }

    pub(super) async fn lock(&self, hash: KeyHash) -> MutexGuard<'_, ()> {
        let [.., high, low] = hash.0;
        self.stripes[usize::from(u16::from_be_bytes([high, low])) % self.stripes.len()].lock().await
    }
}
