//! The state of a rolled-back device until it is backfilled or accepted.
//!
//! It may hold deleted objects whose tombstones have been reclaimed. It therefore hides each partition from repair
//! until `repair/purge.rs` has dropped those.

use std::collections::{BTreeSet, HashSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kodiak_storage_api::{Partition, Place, Tree, checked_json};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use crate::engine::fault::{self, StateFile};
use crate::engine::folder::Folder;
use crate::replica::held::Held;

const FILE: &str = "rolled-back.json";

#[derive(Clone, Default, Serialize, Deserialize)]
struct Marker {
    /// Set if only the container listings are affected, because they depend on the log of this other device.
    source: Option<String>,
    /// The partitions that were complete in the snapshot, with their power.
    complete: Vec<(Tree, u8, BTreeSet<u32>)>,
    /// Its partitions have been marked as missing.
    is_withdrawn: bool,
    #[serde(skip)]
    purged: HashSet<(Tree, Partition)>,
}

impl Marker {
    fn affects(&self, tree: Tree) -> bool {
        self.source.is_none() || tree == Tree::Containers
    }
}

/// Whether one device is rolled back, and how far it has recovered.
pub struct Rollback {
    folder: Arc<Folder>,
    held: Arc<Held>,
    /// Never locked during I/O.
    marker: RwLock<Option<Marker>>,
    /// Whether there is a marker: the check of every read.
    is_marked: AtomicBool,
    changing: Mutex<()>,
}

impl Rollback {
    pub fn open(folder: Arc<Folder>, held: Arc<Held>) -> io::Result<Rollback> {
        let marker: Option<Marker> = match fault::read_state(folder.disk.as_ref(), &folder.path.join(FILE))? {
            StateFile::Intact(marker) => Some(marker),
            // A read error does not show that the file exists.
            StateFile::Damaged(_) => folder.path.join(FILE).try_exists()?.then(Marker::default),
            StateFile::Missing => None,
        };
        let interrupted = marker.clone().filter(|marker| !marker.is_withdrawn);
        let is_marked = AtomicBool::new(marker.is_some());
        let rollback =
            Rollback { folder, held, marker: RwLock::new(marker), is_marked, changing: Mutex::default() };
        if let Some(marker) = interrupted {
            rollback.withdraw(marker)?;
        }
        Ok(rollback)
    }

    /// The rolled-back device: this one, or one whose log its listings depend on.
    pub fn cause(&self) -> Option<String> {
        let marker = self.marker.read();
        Some(marker.as_ref()?.source.as_ref().unwrap_or(&self.folder.name).clone())
    }

    /// Takes away the device's vote because of the device `cause`. On stable storage when this returns.
    pub fn begin(&self, cause: &str) -> io::Result<()> {
        let _changing = self.changing.lock();
        let earlier = self.marker.read().clone();
        let mut marker =
            earlier.unwrap_or_else(|| Marker { source: Some(cause.into()), ..Marker::default() });
        if cause == self.folder.name {
            marker.source = None;
        }
        marker.purged.clear();
        let assigned = self.held.assigned().into_iter();
        marker.complete.extend(assigned.map(|(tree, power, whole, _)| (tree, power, whole)));
        self.withdraw(marker)
    }

    fn withdraw(&self, marker: Marker) -> io::Result<()> {
        self.save(Marker { is_withdrawn: false, ..marker.clone() })?;
        match marker.source {
            Some(_) => self.held.doubt_tree(Tree::Containers)?,
            None => self.held.lose_all()?,
        }
        self.save(Marker { is_withdrawn: true, ..marker })
    }

    fn save(&self, marker: Marker) -> io::Result<()> {
        self.folder.disk.replace(&self.folder.path.join(FILE), &checked_json::to_vec(&marker)?)?;
        *self.marker.write() = Some(marker);
        self.is_marked.store(true, Ordering::Release);
        Ok(())
    }

    /// Whether the records in the partition of a place must not be shown. Blocks are harmless without their records.
    pub fn hides(&self, tree: Tree, place: Place) -> bool {
        if !self.is_marked.load(Ordering::Acquire) {
            return false;
        }
        let marker = self.marker.read();
        let Some(marker) = marker.as_ref().filter(|marker| marker.affects(tree)) else { return false };
        let is_complete = self.held.is_replica(tree, place) && !self.held.is_missing(&[tree], place);
        let is_purged = |power| marker.purged.contains(&(tree, place.partition(power)));
        !matches!(tree, Tree::Blocks(_)) && !is_complete && !(0..=kodiak_ring::MAX_PART_POWER).any(is_purged)
    }

    /// See [`Rollback::hides`].
    pub fn hides_partition(&self, tree: Tree, partition: Partition) -> bool {
        self.hides(tree, *partition.places().start())
    }

    pub fn mark_purged(&self, tree: Tree, partition: Partition) {
        if let Some(marker) = self.marker.write().as_mut() {
            marker.purged.insert((tree, partition));
        }
    }

    /// Ends the state if the backfill is complete. No partition may be hidden.
    pub fn end_if_backfilled(&self) -> io::Result<()> {
        let _changing = self.changing.lock();
        if self.held.missing().is_empty() { self.end() } else { Ok(()) }
    }

    /// Gives the device its vote in those of the `needed` partitions that were complete in the snapshot.
    pub fn accept(&self, needed: &[(Tree, Partition)]) -> io::Result<()> {
        let _changing = self.changing.lock();
        let Some(marker) = self.marker.read().clone() else { return Ok(()) };
        self.folder.set_unchecked(true);

        for (tree, power, numbers) in &marker.complete {
            let mut missing = needed.to_vec();
            missing.retain(|(of, partition)| {
                of == tree && numbers.contains(&partition.places().start().partition(*power).number())
            });
            let partitions: Vec<Partition> = missing.into_iter().map(|(_, partition)| partition).collect();
            self.held.filled(*tree, &partitions)?;
        }
        self.end()
    }

    fn end(&self) -> io::Result<()> {
        match self.folder.disk.remove(&self.folder.path.join(FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => self.folder.disk.sync_folder(&self.folder.path)?,
        }
        *self.marker.write() = None;
        self.is_marked.store(false, Ordering::Release);
        Ok(())
    }
}
