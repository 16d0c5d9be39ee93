//! The cuts of replica counts for which a device has given up its votes.
//!
//! A cut is a tree and the epoch of the cluster map that lowered its count. Every later map repeats it, so a device
//! that was away still learns of it. The file `cuts.json` keeps the device from giving up its votes a second time.

use std::io;
use std::path::{Path, PathBuf};

use kodiak_storage_api::{Tree, checked_json};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::engine::disk::Disk;
use crate::engine::fault::{self, StateFile};

const FILE: &str = "cuts.json";

/// The cuts of one device. Its locks are never held during I/O.
pub(super) struct Cuts {
    file: PathBuf,
    expected: Mutex<Vec<(Tree, u64)>>,
    /// Those for which the last adoption has given up the votes.
    staged: Mutex<Vec<(Tree, u64)>>,
    applied: Mutex<Vec<(Tree, u64)>>,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    applied: Vec<(Tree, u64)>,
}

impl Cuts {
    /// A damaged file counts as empty, which costs only a backfill.
    pub(super) fn open(disk: &dyn Disk, folder: &Path) -> io::Result<Cuts> {
        let file = folder.join(FILE);
        let applied = match fault::read_state(disk, &file)? {
            StateFile::Intact(Stored { applied }) => applied,
            StateFile::Damaged(_) | StateFile::Missing => Vec::new(),
        };
        Ok(Cuts { file, expected: Mutex::default(), staged: Mutex::default(), applied: Mutex::new(applied) })
    }

    pub(super) fn expect(&self, cuts: &[(Tree, u64)]) {
        self.staged.lock().clear();
        if !cuts.is_empty() {
            *self.expected.lock() = cuts.to_vec();
        }
    }

    /// The expected cuts that have not been applied.
    pub(super) fn pending(&self) -> Vec<(Tree, u64)> {
        let applied = self.applied.lock();
        self.expected.lock().iter().filter(|cut| !applied.contains(cut)).copied().collect()
    }

    /// To be called once the loss of the votes is on stable storage.
    pub(super) fn stage(&self, cuts: Vec<(Tree, u64)>) {
        *self.staged.lock() = cuts;
    }

    pub(super) fn has_staged(&self) -> bool {
        !self.staged.lock().is_empty()
    }

    pub(super) fn mark_applied(&self, disk: &dyn Disk) {
        let cuts = std::mem::take(&mut *self.staged.lock());
        if cuts.is_empty() {
            return;
        }
        let applied = {
            let mut applied = self.applied.lock();
            applied.retain(|(tree, _)| cuts.iter().all(|(cut, _)| cut != tree));
            applied.extend(cuts);
            applied.clone()
        };

        // A full disk must still take the rings.
        let save = || disk.replace(&self.file, &checked_json::to_vec(&Stored { applied })?);
        if let Err(error) = save() {
            tracing::warn!(file = %self.file.display(), %error, "failed to save a file; the next start repeats a backfill");
        }
    }
}
