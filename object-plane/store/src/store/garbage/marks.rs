//! The blocks of one device that were found orphaned and wait for their deletion, and the file that keeps them.

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use kodiak_storage_api::jobs::Cursor;
use kodiak_storage_api::{BlockKey, DataId, KeyHash};
use serde::{Deserialize, Serialize};

/// Marks of one device. They take about 5 MiB of memory, and further orphans wait until there is a free one.
pub(super) const MAX_MARKS: usize = 1 << 16;
/// More on one device is implausible at any share.
const MANY_UPLOADS: usize = 1000;
/// The largest plausible share of a device's blocks in one policy.
const MAX_PERCENT: usize = 10;

const FILE: &str = "garbage-marks";

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum State {
    /// Is deleted after the wait, unless a cleanup is held.
    Marked,
    /// Part of an implausible share, and reported to the operator.
    Held,
    /// Was held, and the operator has released it.
    Confirmed,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Mark {
    /// The time of the first check, in microseconds.
    since: u64,
    len: u32,
    state: State,
}

/// The size of a set of marked blocks.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Orphans {
    /// Blocks, or their fragments.
    pub blocks: usize,
    /// The uploads that they belong to.
    pub uploads: usize,
    /// Their size.
    pub bytes: u64,
}

/// What a sample of a device's blocks consists of.
#[derive(Clone, Copy, Default)]
pub(super) struct Proportion {
    pub orphaned: usize,
    pub in_use: usize,
}

#[derive(Default)]
pub(super) struct Marks(BTreeMap<BlockKey, Mark>);

impl Marks {
    /// Keeps an earlier mark of the block, unless it is dated in the future.
    pub fn add(&mut self, key: BlockKey, len: u32, now: u64) {
        if self.0.len() < MAX_MARKS || self.0.contains_key(&key) {
            let mark = self.0.entry(key).or_insert(Mark { since: now, len, state: State::Marked });
            mark.since = mark.since.min(now);
        }
    }

    pub fn remove(&mut self, key: &BlockKey) {
        self.0.remove(key);
    }

    pub fn keys(&self) -> Vec<BlockKey> {
        self.0.keys().copied().collect()
    }

    pub fn state(&self, key: &BlockKey) -> Option<State> {
        self.0.get(key).map(|mark| mark.state)
    }

    pub fn has(&self, state: State) -> bool {
        self.0.values().any(|mark| mark.state == state)
    }

    /// The blocks in a state whose mark is at least `age` old.
    pub fn older_than(&self, state: State, age: Duration, now: u64) -> Vec<BlockKey> {
        let is_old = |mark: &Mark| now.checked_sub(mark.since).is_some_and(|it| it >= age.as_micros() as u64);
        self.0.iter().filter(|(_, mark)| mark.state == state && is_old(mark)).map(|(key, _)| *key).collect()
    }

    pub fn count(&self, state: State) -> Orphans {
        let marks = || self.0.iter().filter(|(_, mark)| mark.state == state);
        Orphans {
            blocks: marks().count(),
            uploads: marks().map(|(key, _)| key.data).collect::<HashSet<_>>().len(),
            bytes: marks().map(|(_, mark)| u64::from(mark.len)).sum(),
        }
    }

    /// The upload and the size of each block that the operator has not confirmed.
    pub fn unconfirmed(&self) -> impl Iterator<Item = (DataId, u32)> {
        self.0
            .iter()
            .filter(|(_, mark)| mark.state != State::Confirmed)
            .map(|(key, mark)| (key.data, mark.len))
    }

    /// Holds every marked block if the marks are implausible, given a sample of one policy.
    pub fn judge(&mut self, sample: Proportion, node_has_few: bool) {
        let is_many = self.count(State::Marked).uploads > MANY_UPLOADS || self.0.len() >= MAX_MARKS;
        let is_large_share = sample.orphaned * 100 > (sample.orphaned + sample.in_use) * MAX_PERCENT;
        if self.has(State::Held) || is_many || is_large_share && !node_has_few {
            self.change(State::Marked, State::Held);
        }
    }

    /// Releases the held blocks, and returns their size.
    pub fn confirm(&mut self) -> Orphans {
        let held = self.count(State::Held);
        self.change(State::Held, State::Confirmed);
        held
    }

    fn change(&mut self, from: State, to: State) {
        self.0.values_mut().filter(|mark| mark.state == from).for_each(|mark| mark.state = to);
    }
}

#[derive(Serialize, Deserialize)]
struct Stored {
    device: KeyHash,
    /// Seconds since 1970.
    saved: u64,
    marks: Vec<(BlockKey, Mark)>,
}

/// The marks in a device's folder. Whatever is wrong with the file, the device starts without marks.
pub(super) struct MarksFile {
    cursor: Cursor<Stored>,
    path: Option<PathBuf>,
    /// Identifies the store, the node and the device.
    device: KeyHash,
}

impl MarksFile {
    pub fn new(folder: Option<&Path>, device: KeyHash) -> MarksFile {
        let path = folder.map(|folder| folder.join(format!("{FILE}.json")));
        MarksFile { cursor: Cursor::new(folder, FILE), path, device }
    }

    /// Ignores a file from before the end of the `last_pass`, which may have found an owner and removed a mark.
    pub fn load(&self, last_pass: u64) -> Marks {
        let stored = self.cursor.load().filter(|it| it.device == self.device && it.saved >= last_pass);
        Marks(stored.into_iter().flat_map(|it| it.marks).take(MAX_MARKS).collect())
    }

    /// A file that cannot be replaced is outdated, and is deleted. That works on a full disk too.
    pub async fn save(&self, marks: &parking_lot::Mutex<Marks>, now: u64) {
        let marks = Vec::from_iter(marks.lock().0.clone());
        if !marks.is_empty() {
            match self.cursor.save(&Stored { device: self.device, saved: now, marks }).await {
                Ok(()) => return,
                Err(error) => tracing::warn!(%error, "a restart will forget which blocks are orphaned"),
            }
        }
        if let Some(path) = self.path.clone() {
            // Usually there is no file.
            let _ = tokio::task::spawn_blocking(move || std::fs::remove_file(path)).await;
        }
    }
}
