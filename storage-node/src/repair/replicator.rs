//! One pass over a device: every partition that it holds is compared with the others that hold it.
//!
//! Partitions that it ought not to hold (it stands in for a device that was away, or they have moved) are
//! given to their primaries, and dropped when all of these have them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use kodiak_storage_api::jobs::{Job, JobKind, Jobs, Tally};
use kodiak_storage_api::{Digest, Map, NodeError, Partition, Partitions, PolicyIndex, Replica, Tree};
use parking_lot::Mutex;

use super::fill;
use super::heal::{Healed, Healer, Slice};
use super::quarantined::QuarantineRepair;
use super::sequential::{Backfill, is_in_log, warn_of_fallback};
pub use super::tombstones::reclaim;
use crate::node::Node;

/// Partitions that are compared by one message.
pub(super) const PARTITIONS_AT_ONCE: u32 = 1 << 14;
/// Partitions that are healed at once: their writes share a device's syncs.
pub(super) const HEALED_AT_ONCE: usize = 16;

/// What a pass has found and done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Pass {
    /// Partitions compared.
    pub partitions: u64,
    /// Those that differed.
    pub differing: u64,
    /// Items of partitions that the device ought not to hold: dropped.
    pub handed_back: u64,
    /// … and those that had to stay.
    pub waiting: u64,
    /// What was copied.
    pub healed: Healed,
    /// Partitions that the device lacked and has got whole.
    pub filled: u64,
    /// … and those that it still lacks.
    pub missing: u64,
    /// Everything the device holds for others was compared with a majority of those.
    pub complete: bool,
}

/// Who is told how far a pass is.
pub struct PassJobs {
    heal: Arc<Job>,
    fragments: Arc<Job>,
    hand_back: Arc<Job>,
    /// The device's node, if its idle devices skip passes. Other nodes then do so too.
    pub(super) node: Option<Arc<Node>>,
    /// The missing partitions that have had their sequential backfill.
    prefilled: Mutex<HashSet<(Tree, Partition)>>,
}

impl PassJobs {
    /// Those of a device.
    pub fn of(jobs: &Jobs, device: &str, rate: u64) -> PassJobs {
        PassJobs {
            heal: jobs.job(JobKind::Heal, device, rate),
            fragments: jobs.job(JobKind::Fragments, device, rate),
            hand_back: jobs.job(JobKind::HandBack, device, rate),
            node: None,
            prefilled: Mutex::default(),
        }
    }

    pub(super) fn begin(&self, map: &Map) -> Result<(), NodeError> {
        let (mut whole, mut cut) = (0, 0);
        for tree in map.trees() {
            *(if is_cut(map, tree)? { &mut cut } else { &mut whole }) += map.partitions(tree)?.len() as u64;
        }
        self.heal.begin(Some(whole));
        self.fragments.begin(Some(cut));
        self.hand_back.begin(None);
        Ok(())
    }

    /// The pass has ended; early, if there is an error.
    pub fn end(&self, error: Option<String>) {
        [&self.heal, &self.fragments, &self.hand_back].into_iter().for_each(|job| job.end(error.clone()));
    }

    /// Runs the sequential backfill, once for each missing partition.
    async fn prefill(
        &self,
        healer: &Healer,
        local: &Replica,
        missing: &HashSet<(Tree, Partition)>,
    ) -> Result<Healed, NodeError> {
        let mut wanted = missing - &self.prefilled.lock();
        wanted.retain(|(tree, _)| is_in_log(*tree));
        let healed = match &self.node {
            Some(node) if !wanted.is_empty() => {
                Backfill { healer, local, node }.run(wanted, &self.heal).await
            }
            _ => Ok(Healed::default()),
        };
        if healed == Err(NodeError::OldMap) {
            return healed;
        }
        self.prefilled.lock().clone_from(missing);
        Ok(healed.inspect_err(warn_of_fallback).unwrap_or_default())
    }

    async fn repair_quarantined(&self, repair: QuarantineRepair, healer: &Healer, local: &Replica) -> Healed {
        let Some(node) = &self.node else { return Healed::default() };
        let healed = repair.run(healer, local, node).await;
        self.fragments.count(tally(&healed));
        healed
    }

    /// Asks for a search for lost objects.
    async fn request_check(&self, local: &Replica) -> Result<(), NodeError> {
        let Some(node) = &self.node else { return Ok(()) };
        node.at(local.device)?
            .blocking(|device| {
                device.folder.set_unchecked(true);
                Ok(())
            })
            .await
    }

    /// Whether the device was rolled back, and the other primaries have not yet vouched for the partition.
    fn is_hidden(&self, local: &Replica, tree: Tree, partition: Partition) -> bool {
        let device = self.node.as_ref().and_then(|node| node.at(local.device).ok());
        device.is_some_and(|device| device.rollback.hides_partition(tree, partition))
    }

    fn healing(&self, map: &Map, tree: Tree) -> Result<&Job, NodeError> {
        Ok(if is_cut(map, tree)? { &self.fragments } else { &self.heal })
    }
}

/// Whether a tree's blocks are fragments.
pub(super) fn is_cut(map: &Map, tree: Tree) -> Result<bool, NodeError> {
    match tree {
        Tree::Blocks(policy) => Ok(map.codec(policy)?.is_some()),
        Tree::Accounts | Tree::Containers | Tree::Objects(_) => Ok(false),
    }
}

pub(super) fn tally(healed: &Healed) -> Tally {
    Tally {
        changed: healed.copied + healed.settled,
        failed: healed.failed + healed.short,
        waiting: healed.young,
    }
}

/// The partitions of one message.
#[derive(Default)]
struct Compared {
    /// Partitions the device is a primary of, in which somebody differs, and which are its turn to heal.
    differing: Vec<Partition>,
    /// Those that are others' turn.
    left: u64,
    /// … and in which everybody answered and nobody differs.
    equal: Vec<Partition>,
    /// Partitions it holds and ought not to.
    foreign: Vec<Partition>,
    partitions: u64,
    away: usize,
    /// The other replicas of partitions that differ, each with one of these.
    involved: Vec<(Replica, Partition)>,
}

/// One pass. With `give`, foreign partitions are given to their primaries. Without it, only items that the primaries
/// already have are dropped. The caller ends the jobs.
pub async fn pass(healer: &Healer, local: &Replica, give: bool, jobs: &PassJobs) -> Result<Pass, NodeError> {
    let (mut pass, mut quarantine) =
        (Pass { complete: true, ..Pass::default() }, QuarantineRepair::default());
    jobs.begin(&healer.map)?;
    let missing = local.node.missing(local.device).await?;
    let mut unvouched = fill::unvouched(&healer.map, local, &missing).await?;
    let missing: HashSet<(Tree, Partition)> = missing.into_iter().collect();
    for tree in healer.map.trees() {
        if tree == Tree::Objects(PolicyIndex(0)) {
            pass.healed.add(jobs.prefill(healer, local, &missing).await?);
        }
        let job = jobs.healing(&healer.map, tree)?;
        for some in healer.map.partitions(tree)?.chunks(PARTITIONS_AT_ONCE) {
            let found = compare(healer, (local, &missing), tree, some.clone()).await?;
            for (replica, partition) in found.involved.iter().filter(|_| jobs.node.is_some()) {
                // This wakes a replica that skips its passes because it has missed the write.
                let _ = replica.node.buckets(replica.device, tree, *partition).await;
            }
            // Those that differ are done when they are healed.
            job.advance((some.len() - found.differing.len()) as u64);
            pass.partitions += found.partitions;
            pass.healed.away += found.away;
            pass.differing += found.differing.len() as u64 + found.left;
            let mut whole = found.equal;
            let heals = stream::iter(found.differing).map(|partition| async move {
                (partition, heal(healer, local, Slice { tree, partition }, &[]).await)
            });
            let mut heals = std::pin::pin!(heals.buffer_unordered(HEALED_AT_ONCE));
            while let Some((partition, healed)) = heals.next().await {
                job.advance(1);
                quarantine.attempted.insert(Slice { tree, partition });
                match healed {
                    Ok(healed) => {
                        if healed.is_whole() {
                            whole.push(partition);
                        }
                        if healed.short > 0 {
                            unvouched.insert((tree, partition));
                        }
                        job.count(tally(&healed));
                        pass.healed.add(healed);
                    }
                    Err(error) => failed(&mut pass, job, &error),
                }
            }
            // Whatever was acknowledged before this device was a replica, one of the others had when it was
            // compared: see `docs/design/rings.md`.
            whole.retain(|it| missing.contains(&(tree, *it)) && !jobs.is_hidden(local, tree, *it));
            let slices: Vec<_> = whole.iter().map(|partition| (tree, *partition)).collect();
            unvouched.extend(fill::unvouched(&healer.map, local, &slices).await?);
            let (doubtful, whole): (Vec<_>, Vec<_>) =
                whole.into_iter().partition(|partition| unvouched.contains(&(tree, *partition)));
            fill::filled(local, tree, whole, &mut pass).await?;
            if !doubtful.is_empty() {
                jobs.request_check(local).await?;
                fill::inherit(healer, local, (tree, &some), &doubtful, (&mut pass, job)).await?;
            }
            for slice in found.foreign.into_iter().map(|partition| Slice { tree, partition }) {
                if give {
                    foreign(healer, local, slice, (&mut pass, &jobs.hand_back)).await;
                } else {
                    let (gone, stay) = healer.hand_back(slice, local).await.unwrap_or((0, 1));
                    pass.handed_back += gone as u64;
                    pass.waiting += stay as u64;
                    pass.complete &= stay == 0;
                }
            }
        }
    }
    pass.healed.add(jobs.repair_quarantined(quarantine, healer, local).await);
    pass.missing = missing.len() as u64 - pass.filled;
    Ok(pass)
}

/// Brings the primaries together, and gives them what `others` hold for them.
pub(super) async fn heal(
    healer: &Healer,
    local: &Replica,
    slice: Slice,
    others: &[Replica],
) -> Result<Healed, NodeError> {
    if let Tree::Blocks(policy) = slice.tree
        && let Some(codec) = healer.map.codec(policy)?
    {
        return healer.heal_fragments(&codec, slice, local, others, false).await;
    }
    let mut healed = healer.heal(slice, others.first()).await?;
    for other in others.iter().skip(1) {
        healed.add(healer.heal(slice, Some(other)).await?);
    }
    Ok(healed)
}

fn failed(pass: &mut Pass, job: &Job, error: &NodeError) {
    tracing::debug!(%error, "partition repair failed; will retry in the next pass");
    pass.healed.failed += 1;
    job.count(Tally { failed: 1, ..Tally::default() });
}

async fn foreign(healer: &Healer, local: &Replica, slice: Slice, (pass, job): (&mut Pass, &Job)) {
    job.advance(1);
    let of = healer.map.replicas(slice.tree, slice.partition).map_or(0, |replicas| replicas.len());
    match heal(healer, local, slice, std::slice::from_ref(local)).await {
        Ok(healed) => {
            pass.complete &= healed.away < of.div_ceil(2);
            let all = healed.away == 0;
            pass.healed.add(healed);
            if !all {
                pass.waiting += 1;
                job.count(Tally { waiting: 1, ..Tally::default() });
                return;
            }
        }
        Err(error) => {
            pass.complete = false;
            return failed(pass, job, &error);
        }
    }
    match healer.hand_back(slice, local).await {
        Ok((gone, stay)) => {
            pass.handed_back += gone as u64;
            pass.waiting += stay as u64;
            job.count(Tally { changed: gone as u64, waiting: stay as u64, failed: 0 });
        }
        Err(error) => failed(pass, job, &error),
    }
}

/// What the other replicas say, each asked once.
struct Peers {
    tree: Tree,
    some: Partitions,
    known: Vec<Peer>,
}

struct Peer {
    replica: Replica,
    /// None if it does not answer.
    digests: Option<HashMap<Partition, Digest>>,
    /// What it has to be filled with: asked only if something differs.
    missing: Option<HashSet<(Tree, Partition)>>,
}

impl Peers {
    async fn peer(&mut self, replica: &Replica) -> &mut Peer {
        let known = self.known.iter().position(|known| known.replica.is(replica));
        let index = match known {
            Some(index) => index,
            None => {
                let digests = digests(replica, self.tree, &self.some).await.ok();
                self.known.push(Peer { replica: replica.clone(), digests, missing: None });
                self.known.len() - 1
            }
        };
        &mut self.known[index]
    }

    /// Whether it is this device's turn to heal a partition in which somebody differs. Whoever lacks it fills itself,
    /// by a comparison of its own; otherwise one of those that answer heals it, another one from time to time, since a cut
    /// may keep one of them from another.
    async fn is_turn(
        &mut self,
        (local, missing): (&Replica, &HashSet<(Tree, Partition)>),
        (partition, replicas): (Partition, &[Replica]),
        turn: u64,
    ) -> bool {
        let slice = (self.tree, partition);
        let mut answering = Vec::new();
        let mut is_filled = false;
        for replica in replicas {
            if replica.is(local) {
                answering.push(replica);
                continue;
            }
            let peer = self.peer(replica).await;
            if peer.digests.is_none() {
                continue;
            }
            if peer.missing.is_none() {
                let missing = peer.replica.node.missing(peer.replica.device).await;
                peer.missing = Some(missing.unwrap_or_default().into_iter().collect());
            }
            is_filled |= peer.missing.as_ref().is_some_and(|missing| missing.contains(&slice));
            answering.push(replica);
        }
        let chosen = turn as usize % answering.len().max(1);
        missing.contains(&slice) || !is_filled && answering.get(chosen).is_some_and(|one| one.is(local))
    }
}

pub(super) async fn digests(
    replica: &Replica,
    tree: Tree,
    some: &Partitions,
) -> Result<HashMap<Partition, Digest>, NodeError> {
    Ok(replica.node.digests(replica.device, tree, some.clone()).await?.into_iter().collect())
}

async fn compare(
    healer: &Healer,
    (local, missing): (&Replica, &HashSet<(Tree, Partition)>),
    tree: Tree,
    some: Partitions,
) -> Result<Compared, NodeError> {
    let mine = digests(local, tree, &some).await?;
    let (mut compared, is_cut) = (Compared::default(), is_cut(&healer.map, tree)?);
    let mut peers = Peers { tree, some: some.clone(), known: Vec::new() };
    for partition in some {
        let replicas = healer.map.replicas(tree, partition)?;
        if !replicas.iter().any(|replica| replica.is(local)) {
            if mine.contains_key(&partition) {
                compared.foreign.push(partition);
            }
            continue;
        }
        compared.partitions += 1;
        // Digests do not tell fragments apart: what is left from another place in the partition looks like its own.
        let mut differs = is_cut && missing.contains(&(tree, partition)) && mine.contains_key(&partition);
        let mut all_answered = true;
        for replica in replicas.iter().filter(|replica| !replica.is(local)) {
            match &peers.peer(replica).await.digests {
                Some(theirs) => differs |= theirs.get(&partition) != mine.get(&partition),
                None => all_answered = false,
            }
        }
        if differs {
            for replica in replicas.iter().filter(|replica| !replica.is(local)) {
                if peers.peer(replica).await.digests.is_some()
                    && !compared.involved.iter().any(|(known, _)| known.is(replica))
                {
                    compared.involved.push((replica.clone(), partition));
                }
            }
            let is_turn = match healer.turn {
                Some(turn) => peers.is_turn((local, missing), (partition, &replicas), turn).await,
                None => true,
            };
            if is_turn { compared.differing.push(partition) } else { compared.left += 1 }
        } else if all_answered {
            compared.equal.push(partition);
        }
    }
    compared.away = peers.known.iter().filter(|peer| peer.digests.is_none()).count();
    Ok(compared)
}
