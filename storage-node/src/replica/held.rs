//! Where a device keeps which partitions it holds whole: see [`Share`].

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kodiak_storage_api::{
    Assignment, Begins, NodeError, Numbers, Partition, Place, Share, Tree, checked_json,
};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use super::cuts::Cuts;
use crate::engine::disk::Disk;
use crate::engine::fault::{self, StateFile};
use crate::engine::folder::REPLICATED;

const FILE: &str = "held.json";
const FORMAT: u32 = 2;

/// A device's share of the rings, on stable storage.
pub struct Held {
    disk: Arc<dyn Disk>,
    file: PathBuf,
    share: RwLock<Share>,
    /// Whether anything is missing: the check of every read.
    filling: AtomicBool,
    /// The trees that have no other replica.
    alone: RwLock<Vec<Tree>>,
    /// The assignments in force, once there are any. Locked during a change, so that readers of `share` never
    /// wait for the disk.
    adopted: Mutex<Option<Vec<Assignment>>>,
    cuts: Cuts,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Stored {
    format: u32,
    held: Vec<(Tree, Numbers)>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    doubt: bool,
}

impl Held {
    /// What the device in `folder` holds. A damaged file counts as nothing held.
    pub fn open(disk: Arc<dyn Disk>, folder: &Path) -> io::Result<Held> {
        let file = folder.join(FILE);
        let read = match fault::read_state(disk.as_ref(), &file)? {
            StateFile::Intact(Stored { format: FORMAT, held, doubt }) => {
                Ok(Some((held.into_iter().collect(), doubt)))
            }
            StateFile::Intact(stored) => Err(format!("unknown format {}", stored.format)),
            StateFile::Damaged(error) => Err(error),
            StateFile::Missing => Ok(None),
        };
        let share = read.map_or_else(
            |error| {
                tracing::error!(file = %file.display(), error, "cannot read the partition state: backfilling every partition");
                Share::damaged()
            },
            |stored| {
                let (whole, doubt) = stored.unzip();
                let share = Share::restored(whole);
                if doubt == Some(true) { share.doubted() } else { share }
            },
        );
        Ok(Held {
            cuts: Cuts::open(disk.as_ref(), folder)?,
            disk,
            file,
            share: RwLock::new(share),
            filling: AtomicBool::new(false),
            alone: RwLock::default(),
            adopted: Mutex::default(),
        })
    }

    /// See [`Share::doubted`]. On stable storage when this returns.
    pub fn doubt(&self) -> io::Result<()> {
        let adopted = self.adopted.lock();
        let doubted = self.share.read().doubted();
        self.replace(match &*adopted {
            // The device is being reopened, and the rings will not be adopted again.
            Some(assignments) => doubted.adopt(assignments),
            None => doubted,
        })
    }

    /// Like [`Held::doubt`], but also for the trees that have no other replica.
    pub fn lose_all(&self) -> io::Result<()> {
        let adopted = self.adopted.lock();
        let mut nothing = Vec::new();
        for (tree, power, ..) in self.assigned() {
            nothing.push(Assignment {
                tree,
                power,
                partitions: Vec::new(),
                begins: Begins::Lacking,
                alone: false,
            });
        }
        let empty = Share::default().adopt(&nothing).doubted();
        self.replace(match &*adopted {
            Some(assignments) => empty.adopt(assignments),
            None => empty,
        })
    }

    /// Like [`Held::doubt`], for one tree that has other replicas.
    pub fn doubt_tree(&self, tree: Tree) -> io::Result<()> {
        let adopted = self.adopted.lock();
        let share = self.share.read().clone();
        // A device that doubts everything already needs no more.
        let Some(mut whole) = share.whole().filter(|_| !share.is_doubtful()).cloned() else { return Ok(()) };

        // An absent tree would count as new, and could begin complete.
        let Some((_, power, ..)) = share.assigned().into_iter().find(|(it, ..)| *it == tree) else {
            return Ok(());
        };
        let nothing =
            Assignment { tree, power, partitions: Vec::new(), begins: Begins::Lacking, alone: false };
        whole.extend(Share::default().adopt(&[nothing]).whole().cloned().unwrap_or_default());
        let reduced = Share::restored(Some(whole));
        self.replace(match &*adopted {
            Some(assignments) => reduced.adopt(assignments),
            None => reduced,
        })
    }

    /// Makes the next [`Held::adopt`] mark the trees of all new `cuts` incomplete. It never waits for the disk.
    pub(crate) fn expect_cuts(&self, cuts: &[(Tree, u64)]) {
        self.cuts.expect(cuts);
    }

    pub(crate) fn has_unconfirmed_cuts(&self) -> bool {
        self.cuts.has_staged()
    }

    /// See [`crate::Node::confirm_cuts`].
    pub(crate) fn confirm_cuts(&self) {
        self.cuts.mark_applied(self.disk.as_ref());
    }

    /// See [`Share::adopt`]. On stable storage when this returns.
    pub fn adopt(&self, assignments: &[Assignment]) -> io::Result<()> {
        let mut adopted = self.adopted.lock();
        self.mark_replicated(assignments)?;

        // A partition that the device loses and regains is incomplete.
        let cuts = self.cuts.pending();
        let mut kept = assignments.to_vec();
        for assignment in kept.iter_mut().filter(|it| cuts.iter().any(|(tree, _)| *tree == it.tree)) {
            assignment.partitions.clear();
        }
        let next = self.share.read().adopt(&kept).adopt(assignments);
        self.replace(next)?;
        self.cuts.stage(cuts);

        *adopted = Some(assignments.to_vec());
        *self.alone.write() = assignments.iter().filter(|it| it.alone).map(|it| it.tree).collect();
        Ok(())
    }

    /// Creates or removes the file [`REPLICATED`].
    fn mark_replicated(&self, assignments: &[Assignment]) -> io::Result<()> {
        let marker = self.file.with_file_name(REPLICATED);
        let is_replicated = !assignments.is_empty() && assignments.iter().all(|it| !it.alone);
        let is_missing = self.disk.read(&marker).is_err_and(|error| error.kind() == io::ErrorKind::NotFound);

        if is_replicated && is_missing {
            // A missing marker is safe, and a full disk must still take the rings.
            let _ = self.disk.replace(&marker, b"");
        } else if !is_replicated && !is_missing {
            // The new tree changes `held.json` next, which syncs the folder.
            self.disk.remove(&marker)?;
        }
        Ok(())
    }

    /// See [`Share::filled`]. On stable storage when this returns.
    pub fn filled(&self, tree: Tree, partitions: &[Partition]) -> io::Result<()> {
        let _changing = self.adopted.lock();
        let Some(next) = self.share.read().filled(tree, partitions) else { return Ok(()) };
        self.replace(next)
    }

    fn replace(&self, next: Share) -> io::Result<()> {
        let differs =
            |share: &Share| (share.whole(), share.is_doubtful()) != (next.whole(), next.is_doubtful());
        if differs(&self.share.read()) {
            self.save(&next)?;
        }
        let mut share = self.share.write();
        self.filling.store(!next.is_whole(), Ordering::Release);
        *share = next;
        Ok(())
    }

    /// See [`Share::was_assigned`].
    pub fn was_assigned(&self, tree: Tree) -> bool {
        self.share.read().was_assigned(tree)
    }

    /// See [`Share::assigned`].
    pub fn assigned(&self) -> Vec<(Tree, u8, BTreeSet<u32>, BTreeSet<u32>)> {
        self.share.read().assigned()
    }

    /// What is missing.
    pub fn missing(&self) -> Vec<(Tree, Partition)> {
        self.share.read().missing()
    }

    /// Whether the partition of a place is missing in one of these trees.
    pub fn is_missing(&self, trees: &[Tree], place: Place) -> bool {
        self.filling.load(Ordering::Acquire) && self.share.read().is_missing(trees, place)
    }

    /// Whether any tree has one replica.
    pub fn has_only_replicas(&self) -> bool {
        !self.alone.read().is_empty()
    }

    /// Whether the tree has one replica.
    pub fn is_only_replica(&self, tree: Tree) -> bool {
        self.alone.read().contains(&tree)
    }

    /// See [`Share::is_replica`].
    pub fn is_replica(&self, tree: Tree, place: Place) -> bool {
        self.share.read().is_replica(tree, place)
    }

    /// Refuses a vote about what is in a partition that is missing.
    pub fn vote(&self, trees: &[Tree], place: Place) -> Result<(), NodeError> {
        if self.is_missing(trees, place) { Err(Share::no_vote()) } else { Ok(()) }
    }

    fn save(&self, share: &Share) -> io::Result<()> {
        // A device that was never told of any ring has nothing to doubt.
        let Some(whole) = share.whole() else { return Ok(()) };
        let held = whole.iter().map(|(tree, partitions)| (*tree, partitions.clone())).collect();
        let stored = Stored { format: FORMAT, held, doubt: share.is_doubtful() };
        self.disk.replace(&self.file, &checked_json::to_vec(&stored)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::disk::SystemDisk;
    use kodiak_storage_api::PolicyIndex;

    const TREE: Tree = Tree::Containers;

    fn open(folder: &Path) -> Held {
        Held::open(Arc::new(SystemDisk), folder).expect("opened")
    }

    const POWER: u8 = 8;

    fn assigned(partitions: &[u32], begins: Begins) -> Vec<Assignment> {
        at_power(POWER, partitions, begins)
    }

    fn at_power(power: u8, partitions: &[u32], begins: Begins) -> Vec<Assignment> {
        let partitions = partitions.iter().map(|number| Partition::new(power, *number)).collect();
        vec![Assignment { tree: TREE, power, partitions, begins, alone: false }]
    }

    fn place(number: u32) -> Place {
        Place(number << 24 | 0xff_0000)
    }

    fn missing(held: &Held) -> Vec<u32> {
        held.missing().into_iter().map(|(_, partition)| partition.number()).collect()
    }

    #[test]
    fn a_device_that_knows_of_no_ring_and_one_of_a_fresh_ring_hold_everything() {
        let folder = tempfile::tempdir().expect("folder");
        let held = open(folder.path());
        assert!(!held.is_missing(&[TREE], place(1)));
        held.adopt(&assigned(&[1, 2], Begins::Whole)).expect("saved");
        assert!(held.vote(&[TREE], place(1)).is_ok());
    }

    #[test]
    fn what_a_ring_adds_is_missing_until_it_is_filled_across_starts() {
        let folder = tempfile::tempdir().expect("folder");
        open(folder.path()).adopt(&assigned(&[1, 2], Begins::Whole)).expect("saved");
        let held = open(folder.path());
        held.adopt(&assigned(&[1, 2, 3, 4], Begins::Lacking)).expect("saved");
        assert_eq!(missing(&held), [3, 4]);
        assert!(held.vote(&[Tree::Accounts, TREE], place(3)).is_err());
        assert!(held.vote(&[Tree::Accounts], place(3)).is_ok());
        held.filled(TREE, &[Partition::new(POWER, 3)]).expect("saved");
        let again = open(folder.path());
        again.adopt(&assigned(&[1, 2, 3, 4], Begins::Lacking)).expect("saved");
        assert_eq!(missing(&again), [4]);
    }

    #[test]
    fn a_partition_that_went_and_came_back_is_missing() {
        let folder = tempfile::tempdir().expect("folder");
        let held = open(folder.path());
        held.adopt(&assigned(&[1, 2], Begins::Whole)).expect("saved");
        held.adopt(&assigned(&[1], Begins::Lacking)).expect("saved");
        held.adopt(&assigned(&[1, 2], Begins::Whole)).expect("saved");
        assert_eq!(missing(&held), [2]);
    }

    #[test]
    fn what_a_partition_has_its_halves_have_across_starts() {
        let folder = tempfile::tempdir().expect("folder");
        let held = open(folder.path());
        held.adopt(&assigned(&[1, 2], Begins::Whole)).expect("saved");
        held.adopt(&assigned(&[1, 2, 3], Begins::Lacking)).expect("saved");
        let halves = [2, 3, 4, 5, 6, 7];
        held.adopt(&at_power(POWER + 1, &halves, Begins::Lacking)).expect("saved");
        assert_eq!(missing(&held), [6, 7]);
        assert!(held.vote(&[TREE], place(2)).is_ok() && held.vote(&[TREE], place(3)).is_err());
        // What was filled by the ring before says nothing of this one's partitions.
        held.filled(TREE, &[Partition::new(POWER, 6)]).expect("nothing to save");
        held.filled(TREE, &[Partition::new(POWER + 1, 7)]).expect("saved");
        let again = open(folder.path());
        again.adopt(&at_power(POWER + 1, &halves, Begins::Lacking)).expect("saved");
        assert_eq!(missing(&again), [6]);
        again.adopt(&at_power(POWER + 3, &[8, 11, 24, 27, 28, 31], Begins::Lacking)).expect("saved");
        assert_eq!(missing(&again), [24, 27]);
        // A ring whose power has shrunk is another one.
        again.adopt(&assigned(&[1], Begins::Lacking)).expect("saved");
        assert_eq!(missing(&again), [1]);
    }

    #[test]
    fn a_new_device_of_an_old_ring_and_one_whose_file_is_damaged_hold_nothing() {
        let folder = tempfile::tempdir().expect("folder");
        let held = open(folder.path());
        held.adopt(&assigned(&[5], Begins::Lacking)).expect("saved");
        assert_eq!(missing(&held), [5]);
        std::fs::write(folder.path().join(FILE), b"{").expect("written");
        let held = open(folder.path());
        held.adopt(&assigned(&[5], Begins::Whole)).expect("saved");
        assert_eq!(missing(&held), [5]);
    }

    #[test]
    fn a_policy_that_begins_in_a_running_cluster_is_whole_but_on_a_disk_that_was_wiped() {
        let folder = tempfile::tempdir().expect("folder");
        let of_policy = |begins| {
            let begun =
                Assignment { tree: Tree::Objects(PolicyIndex(1)), ..assigned(&[7], begins).remove(0) };
            [assigned(&[1], Begins::Lacking), vec![begun]].concat()
        };
        // The disk was empty when it was told of the policy: it may have had what it does not know of.
        let held = open(folder.path());
        held.adopt(&of_policy(Begins::WholeUnlessWiped)).expect("saved");
        assert_eq!(missing(&held), [1, 7]);
        // It was in use before the policy began, whether it hears of it at once or after a restart.
        std::fs::remove_file(folder.path().join(FILE)).expect("wiped");
        open(folder.path()).adopt(&assigned(&[1], Begins::Lacking)).expect("saved");
        let held = open(folder.path());
        held.adopt(&of_policy(Begins::WholeUnlessWiped)).expect("saved");
        assert_eq!(missing(&held), [1]);
        // The partitions have moved since: others may have what it lacks.
        let folder = tempfile::tempdir().expect("folder");
        let held = open(folder.path());
        held.adopt(&assigned(&[1], Begins::Whole)).expect("saved");
        held.adopt(&of_policy(Begins::Lacking)).expect("saved");
        assert_eq!(missing(&held), [7]);
        // What is known to be held cannot be read.
        std::fs::write(folder.path().join(FILE), b"{").expect("written");
        let held = open(folder.path());
        held.adopt(&of_policy(Begins::WholeUnlessWiped)).expect("saved");
        assert_eq!(missing(&held), [1, 7]);
    }
}
