//! A device's position, which grows with its writes. A disk that lacks a position it once announced was rolled back.
//!
//! Each opening of a device begins a run with a random ID, and `position.json` keeps the last position of each recent
//! run. A restored disk continues in a new run, so later writes never hide the gap.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::checked_json;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::engine::fault::{self, StateFile};
use crate::engine::folder::Folder;
use crate::engine::log_identity::LogId;

const FILE: &str = "position.json";
const MAX_RUNS: usize = 32;
/// For this many updates after a write, a device follows its siblings. Updates can overlap, and a sibling can be slow.
const RECENT_UPDATES: usize = 4;
/// An update is skipped if the previous one takes longer, so that threads do not pile up behind a slow disk.
const SAVE_TIMEOUT: Duration = Duration::from_millis(500);

/// A point in the history of a device. It is on stable storage before it is announced.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Position {
    /// When the history began. It tells a disk from the one that it has replaced.
    origin: u64,
    /// Follows the clock, but grows even if the clock is set back.
    micros: u64,
    pub(crate) run: u64,
}

/// The positions of one node's devices, by name.
pub type Positions = BTreeMap<String, Position>;

/// The end of a device's log and its count of ballots. Every write and every promise changes one of them.
pub type Activity = ((u32, u64), u64);

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Stored {
    origin: u64,
    /// Positions up to this time prove nothing. They belong to a dropped run or a known rollback.
    floor: u64,
    /// Oldest first.
    runs: Vec<Position>,
    /// The node's other devices, in case the data directory is rolled back with one of them.
    siblings: Positions,
    /// Releases up to 0.4.0 did not write it.
    #[serde(default)]
    log: Option<LogId>,
}

/// The positions that one device has passed.
pub struct History {
    folder: Arc<Folder>,
    run: u64,
    /// Never locked during I/O.
    stored: Mutex<Stored>,
    /// The activity at the recent updates, newest first. Locked while the file is written.
    saving: Mutex<[Option<Activity>; RECENT_UPDATES]>,
}

impl History {
    /// A used disk without the file is from an earlier release, so it has passed no position.
    pub fn open(folder: Arc<Folder>, log: Option<LogId>, is_new: bool, now: u64) -> io::Result<History> {
        let file = folder.path.join(FILE);
        let mut stored = match fault::read_state::<Stored>(folder.disk.as_ref(), &file)? {
            // Its siblings would make the node's other disks look rolled back.
            StateFile::Intact(stored) if stored.log.zip(log).is_some_and(|(found, own)| found != own) => {
                tracing::warn!(file = %file.display(), "ignored the positions of another disk");
                Stored { origin: now, ..Stored::default() }
            }
            StateFile::Intact(stored) => stored,
            StateFile::Missing if !is_new => Stored::default(),
            StateFile::Missing | StateFile::Damaged(_) => Stored { origin: now, ..Stored::default() },
        };
        stored.log = log.or(stored.log);
        Ok(History { folder, run: rand::random(), stored: Mutex::new(stored), saving: Mutex::default() })
    }

    pub fn position(&self) -> Option<Position> {
        self.stored.lock().runs.last().copied()
    }

    pub fn siblings(&self) -> Positions {
        self.stored.lock().siblings.clone()
    }

    /// Whether the device has announced this position, but the disk has not passed it.
    pub fn lacks(&self, position: Position) -> bool {
        let stored = self.stored.lock();
        let has_passed = |last: &Position| last.run == position.run && last.micros >= position.micros;
        (position.origin, position.micros) > (stored.origin, stored.floor)
            && !stored.runs.iter().any(has_passed)
    }

    /// Whether the position is from the time since the device was opened, and since its last rollback.
    pub fn is_of_this_run(&self, position: Position) -> bool {
        position.run == self.run && position.micros > self.stored.lock().floor
    }

    /// Moves the position if the device was active. The next calls still save the positions that the siblings have
    /// reached by the same writes. After that, an idle disk is left alone.
    pub fn advance(&self, activity: Activity, siblings: Positions, now: u64) -> io::Result<()> {
        let Some(mut seen) = self.saving.try_lock_for(SAVE_TIMEOUT) else { return Ok(()) };
        if *seen == [Some(activity); RECENT_UPDATES] {
            return Ok(());
        }

        let mut next = self.stored.lock().clone();
        next.siblings.extend(siblings);
        next.siblings.remove(&self.folder.name);
        if seen[0] != Some(activity) {
            self.step(&mut next, now);
        }
        self.save(next)?;
        seen.rotate_right(1);
        seen[0] = Some(activity);
        Ok(())
    }

    /// Makes the next update move the position, after a change outside the log such as a vote on the cluster map.
    pub fn touch(&self) {
        *self.saving.lock() = [None; RECENT_UPDATES];
    }

    /// Records that the loss of a position has been dealt with, so that no other witness reports it again.
    pub fn skip_past(&self, lost: Position, now: u64) -> io::Result<()> {
        let _saving = self.saving.lock();
        let mut next = self.stored.lock().clone();
        next.origin = next.origin.max(lost.origin);
        next.floor = next.floor.max(lost.micros).max(now);
        self.step(&mut next, now);
        self.save(next)
    }

    fn step(&self, stored: &mut Stored, now: u64) {
        let last = stored.runs.last().map_or(0, |last| last.micros).max(stored.floor);
        stored.runs.retain(|position| position.run != self.run);
        stored.runs.push(Position {
            origin: stored.origin,
            micros: now.max(last.saturating_add(1)),
            run: self.run,
        });
        if stored.runs.len() > MAX_RUNS {
            let dropped = stored.runs.remove(0);
            stored.floor = stored.floor.max(dropped.micros);
        }
    }

    fn save(&self, next: Stored) -> io::Result<()> {
        if next == *self.stored.lock() {
            return Ok(());
        }
        // A snapshot that was just mounted at this path must not get the current history.
        self.folder.check_presence();
        if !self.folder.health.is_ok() {
            return Err(io::Error::other("the device has failed"));
        }

        self.folder.disk.replace(&self.folder.path.join(FILE), &checked_json::to_vec(&next)?)?;
        *self.stored.lock() = next;
        Ok(())
    }
}
