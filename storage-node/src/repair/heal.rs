//! Bringing the replicas of one partition together.
//!
//! What differs is found by buckets and then item by item. Blocks never change: who lacks one gets it. Of
//! rows the newer wins, directories merge. An object is a register (`docs/design/replication.md`): a version that
//! a majority holds at one ballot has taken effect, and who lags learns it. One that fewer hold may be a
//! write under way, or one that was given up; it is not passed on as it is, but completed as any
//! coordinator would: at a new ballot that a majority promises first. In a policy that is `available` the
//! newest version simply goes to all. A row that fewer than a majority hold is left to its writer as well, for as long:
//! only replicas that are being filled get it at once.

mod chosen;
mod directories;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use kodiak_storage_api::jobs::{Pace, yielding};
use kodiak_storage_api::{
    BUCKETS, BlockWrite, BucketSet, Clock, Digest, DirectoryKey, Item, ItemCopy, ItemKey, Map, Mode,
    NodeError, ObjectKey, ObjectWrite, Partition, Replica, Row, RowDurability, ScanPage, ScanQuery, Stamp,
    Tree, Version,
};
use tokio::sync::Mutex;

/// Buckets of the largest partitions whose items are compared at once: an eighth.
pub(super) const BUCKETS_AT_ONCE: usize = BUCKETS / 8;
/// With no more items than this several partitions are compared at once …
const FEW: usize = 1 << 14;
/// … and with no more than this one, as a whole: that takes some 50 MiB.
const MANY: usize = 1 << 17;
/// Items of one page of a scan.
pub const PAGE: usize = 4096;
/// … if it is for the directories that come first.
const DIRECTORIES_PAGE: usize = 256;
/// Rows that go in one needle.
pub(super) const ROWS_AT_ONCE: usize = 500;
/// … and such needles that are on their way at once: they share a device's syncs.
const NEEDLES_AT_ONCE: usize = 8;
/// Items that are asked for at once.
const COPIES_AT_ONCE: usize = 64;

/// A partition of a tree.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Slice {
    /// The tree.
    pub tree: Tree,
    /// The partition.
    pub partition: Partition,
}

/// What was done.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Healed {
    /// Items that a replica got.
    pub copied: u64,
    /// Bytes of them.
    pub bytes: u64,
    /// Versions that no majority held, completed at a new ballot.
    pub settled: u64,
    /// Items that could not be brought together now.
    pub failed: u64,
    /// Versions of objects that no majority holds and that are too young to be completed by anyone but their writer. Such rows
    /// do not count: whoever is being filled gets them, and under load a listing always has some.
    pub young: u64,
    /// Blocks of which those who were asked have too few fragments to compute another.
    pub short: u64,
    /// Replicas that did not answer.
    pub away: usize,
}

impl Healed {
    /// Whether every primary now has everything that any of them had.
    pub fn is_whole(&self) -> bool {
        // What was completed at a new ballot went to those who promised it.
        (self.failed, self.young, self.settled, self.away) == (0, 0, 0, 0)
    }

    /// Both together.
    pub fn add(&mut self, other: Healed) {
        self.copied += other.copied;
        self.bytes += other.bytes;
        self.settled += other.settled;
        self.failed += other.failed;
        self.young += other.young;
        self.short += other.short;
        self.away += other.away;
    }
}

/// Heals partitions.
pub struct Healer {
    /// Where things lie.
    pub map: Arc<Map>,
    /// Issues ballots.
    pub clock: Arc<Clock>,
    /// Bytes a second that are copied.
    pub pace: Arc<Pace>,
    /// A version or a row that no majority holds is left alone for so long: its writer may be about to finish it.
    pub quiet: Duration,
    /// Whose turn it is to heal what differs, of several devices that find it; none: whoever finds it does.
    pub turn: Option<u64>,
    /// Held by who compares many items.
    pub many: Mutex<()>,
}

/// What some replicas have of an item, by replica.
pub(super) type Held = Vec<Option<Item>>;

/// The replicas of a partition that answer.
pub(super) struct Members {
    /// Those that ought to hold it, and perhaps one that ought not: it only gives.
    pub(super) replicas: Vec<Replica>,
    /// How many of the first are primaries.
    pub(super) primaries: usize,
    /// How many primaries there are with those that do not answer.
    pub(super) of: usize,
    /// The policy is `available`: of an object's versions the newest wins.
    newest_wins: bool,
    /// Of the primaries, in the order of `replicas`: those that have to be filled. Not asked for blocks.
    lacking: Vec<bool>,
}

impl Members {
    pub(super) fn majority(&self) -> usize {
        self.of / 2 + 1
    }

    /// Whether the newest version of an object goes to these primaries as it is. It does if a majority holds it, since it
    /// has taken effect then; to those that are being filled, who have no vote before they have compared themselves with
    /// all; and where so many are being filled that nobody can complete anything.
    fn take_as_it_is(&self, targets: &[usize]) -> bool {
        let held = self.primaries - targets.len();
        let sure = self.lacking.iter().filter(|lacking| !**lacking).count();
        held >= self.majority()
            || self.newest_wins
            || targets.iter().all(|target| self.lacking[*target])
            || self.lacking.len() == self.of && sure <= self.of - self.majority()
    }
}

impl Healer {
    /// Brings the primaries of a partition together, and gives them what `extra` has: a device that holds
    /// it for them.
    pub async fn heal(&self, slice: Slice, extra: Option<&Replica>) -> Result<Healed, NodeError> {
        self.heal_among(slice, None, extra).await
    }

    /// Like [`Healer::heal`]. Primaries that are not in `only` are treated as unreachable.
    pub(super) async fn heal_among(
        &self,
        slice: Slice,
        only: Option<&[Replica]>,
        extra: Option<&Replica>,
    ) -> Result<Healed, NodeError> {
        let mut healed = Healed::default();
        let (members, differing) = self.gather(slice, only, extra, &mut healed).await?;
        let has_directories = matches!(slice.tree, Tree::Accounts | Tree::Containers);
        if has_directories && !differing.is_empty() {
            // A row needs its directory, which may be in another bucket. What fails now is tried again at the end.
            let failed = healed.failed;
            self.heal_directories(slice, &members, &differing, &mut healed).await?;
            healed.failed = failed;
        }
        self.heal_items(slice, &members, &differing, &mut healed).await?;
        if has_directories && !differing.is_empty() {
            // Those that are deleted go after their rows.
            self.heal_directories(slice, &members, &differing, &mut healed).await?;
        }
        Ok(healed)
    }

    /// Each scan goes over the whole partition, so all its buckets are looked at together where they have few items. Of
    /// those with many one is healed at a time, and of the largest ones some buckets at a time.
    async fn heal_items(
        &self,
        slice: Slice,
        members: &Members,
        differing: &[u8],
        healed: &mut Healed,
    ) -> Result<(), NodeError> {
        let (replicas, all) = (&members.replicas, set_of(differing));
        let no_directory = |(key, _): &(ItemKey, Held)| !is_directory(key);
        if let Some(items) = self.items(slice, replicas, (all, FEW)).await? {
            self.bring_together(members, items.into_iter().filter(no_directory), healed).await;
            return Ok(());
        }
        let _alone = self.many.lock().await;
        if let Some(items) = self.items(slice, replicas, (all, MANY)).await? {
            self.bring_together(members, items.into_iter().filter(no_directory), healed).await;
            return Ok(());
        }
        for some in differing.chunks(BUCKETS_AT_ONCE) {
            let items = self.items(slice, replicas, (set_of(some), usize::MAX)).await?.unwrap_or_default();
            self.bring_together(members, items.into_iter().filter(no_directory), healed).await;
        }
        Ok(())
    }

    async fn heal_directories(
        &self,
        slice: Slice,
        members: &Members,
        differing: &[u8],
        healed: &mut Healed,
    ) -> Result<(), NodeError> {
        let mut all: BTreeMap<ItemKey, Held> = BTreeMap::new();
        for (index, replica) in members.replicas.iter().enumerate() {
            let page = (set_of(differing), DIRECTORIES_PAGE);
            scan(replica, slice, page, |item| {
                // They come before all rows.
                if !is_directory(&item.key) {
                    return ControlFlow::Break(());
                }
                note(&mut all, members.replicas.len(), index, item);
                ControlFlow::Continue(())
            })
            .await?;
        }
        self.bring_together(members, all.into_iter(), healed).await;
        Ok(())
    }

    /// Asks all for their buckets; answers who they are and in which buckets somebody differs.
    async fn gather(
        &self,
        slice: Slice,
        only: Option<&[Replica]>,
        extra: Option<&Replica>,
        healed: &mut Healed,
    ) -> Result<(Members, Vec<u8>), NodeError> {
        let Slice { tree, partition } = slice;
        let primaries = self.map.replicas(tree, partition)?;
        let of = primaries.len();
        let mut members =
            Members { replicas: Vec::new(), primaries: 0, of, newest_wins: false, lacking: Vec::new() };
        if let Tree::Objects(policy) = tree {
            members.newest_wins = self.map.mode(policy)? == Mode::Available;
        }
        let mut all: Vec<Vec<Digest>> = Vec::new();
        for (index, replica) in primaries.iter().chain(extra).enumerate() {
            if index < of && only.is_some_and(|only| !only.iter().any(|it| it.is(replica))) {
                healed.away += 1;
                continue;
            }
            match yielding(|| replica.node.buckets(replica.device, tree, partition)).await {
                Ok(buckets) => {
                    members.primaries += usize::from(index < of);
                    members.replicas.push(replica.clone());
                    all.push(buckets);
                }
                Err(error) if index < of => {
                    tracing::debug!(?slice, %error, "failed to query a replica's contents");
                    healed.away += 1;
                }
                Err(error) => return Err(error),
            }
        }
        let first = all.first().cloned().unwrap_or_default();
        let differs = |bucket: &u8| {
            let at = usize::from(*bucket);
            all.iter().any(|buckets| buckets.get(at) != first.get(at))
        };
        let differing: Vec<u8> = (0..=u8::MAX).filter(differs).collect();
        if !matches!(tree, Tree::Blocks(_)) && !differing.is_empty() {
            for replica in &members.replicas[..members.primaries] {
                let missing = replica.node.missing(replica.device).await?;
                members.lacking.push(missing.contains(&(tree, partition)));
            }
        }
        Ok((members, differing))
    }

    /// All items of some buckets, with what each replica has. None if one of them has more than `most`.
    pub(super) async fn items(
        &self,
        slice: Slice,
        replicas: &[Replica],
        (buckets, most): (BucketSet, usize),
    ) -> Result<Option<BTreeMap<ItemKey, Held>>, NodeError> {
        let scans: Vec<_> =
            replicas.iter().map(|replica| items_of(replica, slice, (buckets, most))).collect();
        let mut all: BTreeMap<ItemKey, Held> = BTreeMap::new();
        for (index, items) in try_join_all(scans).await?.into_iter().enumerate() {
            if items.len() > most {
                return Ok(None);
            }
            items.into_iter().for_each(|item| note(&mut all, replicas.len(), index, item));
        }
        Ok(Some(all))
    }

    async fn bring_together(
        &self,
        members: &Members,
        items: impl Iterator<Item = (ItemKey, Held)>,
        healed: &mut Healed,
    ) {
        let differing =
            items.filter(|(_, held)| held[..members.primaries].iter().any(|item| differs(item, held)));
        let mut rows: BTreeMap<(usize, usize, DirectoryKey, bool), Vec<ItemKey>> = BTreeMap::new();
        let mut copies: BTreeMap<(usize, usize), Vec<ItemKey>> = BTreeMap::new();
        let mut chosen = Vec::new();
        for (key, held) in differing {
            let Some(newest) = newest(&held) else { continue };
            let source = held.iter().position(|item| item.as_ref() == Some(&newest)).unwrap_or_default();
            let lags = |index: &usize| held[*index].as_ref().is_none_or(|item| item.digest != newest.digest);
            let targets: Vec<usize> = (0..members.primaries).filter(lags).collect();
            match &key {
                ItemKey::Directory(directory) => self.merge(members, *directory, &held, healed).await,
                ItemKey::Row(directory, _) => {
                    let known = members.is_chosen_without(&targets);
                    let left = !known && self.is_young(&newest);
                    targets.iter().filter(|target| !left || members.lacking[**target]).for_each(|target| {
                        rows.entry((source, *target, *directory, known)).or_default().push(key.clone());
                    });
                }
                ItemKey::Block(_) => targets.iter().for_each(|target| {
                    copies.entry((source, *target)).or_default().push(key.clone());
                }),
                ItemKey::Object(object) => {
                    chosen.extend(members.is_chosen_without(&targets).then_some((*object, newest.timestamp)));
                    if members.take_as_it_is(&targets) {
                        targets.iter().for_each(|target| {
                            copies.entry((source, *target)).or_default().push(key.clone());
                        });
                    } else if self.is_young(&newest) {
                        healed.young += 1;
                    } else {
                        let settled = self.settle(members, *object, source).await;
                        healed.settled += u64::from(settled.is_ok());
                        count(settled, healed);
                    }
                }
            }
        }
        for ((source, target, directory, known), keys) in rows {
            let way = (&members.replicas[source], &members.replicas[target]);
            let durability = if known { RowDurability::Known } else { RowDurability::Copied };
            let needles = keys.chunks(ROWS_AT_ONCE);
            let copies: Vec<_> =
                needles.map(|keys| self.copy_rows(way, directory, keys.to_vec(), durability)).collect();
            drop(keys);
            let mut copies = stream::iter(copies).buffer_unordered(NEEDLES_AT_ONCE);
            while let Some(copied) = copies.next().await {
                healed.add(copied);
            }
        }
        for ((source, target), keys) in copies {
            let (from, to) = (&members.replicas[source], &members.replicas[target]);
            let copied = self.copy(from, to, keys.clone()).await;
            if copied == Err(NodeError::Full) {
                members.mark_chosen(&std::mem::take(&mut chosen)).await;
            }
            healed_by(copied, keys.len(), healed);
        }
    }

    /// Whether the writer may still be about to finish it.
    fn is_young(&self, item: &Item) -> bool {
        item.timestamp.micros() + self.quiet.as_micros() as u64 > self.clock.wall_micros()
    }

    async fn copy_rows(
        &self,
        way: (&Replica, &Replica),
        directory: DirectoryKey,
        keys: Vec<ItemKey>,
        durability: RowDurability,
    ) -> Healed {
        let (of, mut healed) = (keys.len(), Healed::default());
        healed_by(self.copy_needle(way, directory, keys, durability).await, of, &mut healed);
        healed
    }

    async fn copy_needle(
        &self,
        (from, to): (&Replica, &Replica),
        directory: DirectoryKey,
        mut left: Vec<ItemKey>,
        durability: RowDurability,
    ) -> Result<(u64, u64), NodeError> {
        let mut rows: Vec<Row> = Vec::with_capacity(left.len());
        while !left.is_empty() {
            let copies = read_items(from, &left).await?;
            if copies.is_empty() {
                return Err(NodeError::Unavailable("a replica returned no items".into()));
            }
            left.drain(..copies.len().min(left.len()));
            for copy in copies {
                if let Some(ItemCopy::Row(row)) = copy? {
                    rows.push(row);
                }
            }
        }
        let bytes = rows.iter().map(|row| 200 + row.name.len()).sum();
        self.pace.take(bytes).await;
        let count = rows.len() as u64;
        let write = |durability| to.node.write_rows(to.device, directory, rows.clone(), durability);
        if yielding(|| write(durability)).await.is_err() && durability == RowDurability::Known {
            // A node of the version before does not know the word.
            yielding(|| write(RowDurability::Copied)).await?;
        }
        Ok((count, bytes as u64))
    }

    /// Copies records that have taken effect, and blocks.
    pub(super) async fn copy(
        &self,
        from: &Replica,
        to: &Replica,
        mut keys: Vec<ItemKey>,
    ) -> Result<(u64, u64), NodeError> {
        let (mut copied, mut bytes, mut damage) = (0, 0, None);
        while !keys.is_empty() {
            let some: Vec<ItemKey> = keys.iter().take(COPIES_AT_ONCE).cloned().collect();
            let copies = read_items(from, &some).await?;
            if copies.is_empty() {
                return Err(NodeError::Unavailable("a replica returned no items".into()));
            }
            let asked: Vec<ItemKey> = keys.drain(..copies.len().min(keys.len())).collect();
            let writes = asked.into_iter().zip(copies).map(|(key, copy)| self.put(to, key, copy));
            for written in futures_util::future::join_all(writes).await {
                let written = match written {
                    // One damaged item must not keep the others from being copied.
                    Err(error @ NodeError::Corrupt(_)) => {
                        damage = Some(error);
                        continue;
                    }
                    written => written?,
                };
                copied += u64::from(written > 0);
                bytes += written;
            }
        }
        damage.map_or(Ok((copied, bytes)), Err)
    }

    pub(super) async fn put(
        &self,
        to: &Replica,
        key: ItemKey,
        copy: Result<Option<ItemCopy>, NodeError>,
    ) -> Result<u64, NodeError> {
        let Some(copy) = copy? else { return Ok(0) };
        let bytes = copy.size();
        self.pace.take(bytes).await;
        match (key, copy) {
            (ItemKey::Object(key), ItemCopy::Object { path, version, stamp, inline }) => {
                let write = object_write(key, &path, version, stamp, inline);
                yielding(|| to.node.learn_object(to.device, write.clone())).await?;
            }
            (ItemKey::Block(key), ItemCopy::Block { info, data }) => {
                if *blake3::hash(&data).as_bytes() != info.digest {
                    return Err(NodeError::Corrupt("block does not match its digest".into()));
                }
                let write = BlockWrite { key, owner: info.owner, digest: info.digest, data: vec![data] };
                yielding(|| to.node.write_block(to.device, write.clone())).await?;
            }
            _ => return Err(NodeError::Corrupt("a replica returned the wrong item".into())),
        }
        Ok(bytes as u64)
    }
}

fn differs(item: &Option<Item>, held: &Held) -> bool {
    let digest = item.as_ref().map(|item| item.digest);
    held.iter().any(|other| other.as_ref().is_some_and(|other| Some(other.digest) != digest))
}

fn newest(held: &Held) -> Option<Item> {
    held.iter().flatten().max_by_key(|item| (item.timestamp, item.deleted)).cloned()
}

pub(super) fn object_write(
    key: ObjectKey,
    path: &kodiak_storage_api::ObjectPath,
    version: Version,
    stamp: Stamp,
    inline: bytes::Bytes,
) -> ObjectWrite {
    let inline = if inline.is_empty() { Vec::new() } else { vec![inline] };
    ObjectWrite { key, path: path.clone(), version, stamp, expect: None, inline, row: None }
}

fn count(done: Result<(u64, u64), NodeError>, healed: &mut Healed) {
    match done {
        Ok((items, bytes)) => {
            healed.copied += items;
            healed.bytes += bytes;
        }
        Err(error) => {
            tracing::debug!(%error, "item repair failed; will retry in the next pass");
            healed.failed += 1;
        }
    }
}

fn healed_by(done: Result<(u64, u64), NodeError>, of: usize, healed: &mut Healed) {
    let failed = done.is_err();
    count(done, healed);
    if failed {
        healed.failed += of as u64 - 1;
    }
}

async fn page(replica: &Replica, query: &ScanQuery) -> Result<ScanPage, NodeError> {
    yielding(|| replica.node.scan(replica.device, query.clone())).await
}

/// As [`kodiak_storage_api::StorageNode::read_items`]; waits while clients need the device.
pub(super) async fn read_items(
    replica: &Replica,
    keys: &[ItemKey],
) -> Result<Vec<Result<Option<ItemCopy>, NodeError>>, NodeError> {
    yielding(|| replica.node.read_items(replica.device, keys.to_vec())).await
}

/// Visits the items of some buckets on one replica, with pages of so many, until it is told to stop.
pub async fn scan(
    replica: &Replica,
    slice: Slice,
    (buckets, limit): (BucketSet, usize),
    mut visit: impl FnMut(Item) -> ControlFlow<()>,
) -> Result<(), NodeError> {
    let Slice { tree, partition } = slice;
    let mut query = ScanQuery { tree, partition, buckets, after: None, limit };
    loop {
        let page = page(replica, &query).await?;
        if page.items.into_iter().try_for_each(&mut visit).is_break() {
            return Ok(());
        }
        match page.next {
            Some(next) => query.after = Some(next),
            None => return Ok(()),
        }
    }
}

/// Stops when there is one more than `most`.
pub(super) async fn items_of(
    replica: &Replica,
    slice: Slice,
    (buckets, most): (BucketSet, usize),
) -> Result<Vec<Item>, NodeError> {
    let mut items = Vec::new();
    scan(replica, slice, (buckets, PAGE), |item| {
        items.push(item);
        if items.len() > most { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })
    .await?;
    Ok(items)
}

fn note(all: &mut BTreeMap<ItemKey, Held>, replicas: usize, index: usize, item: Item) {
    let held = all.entry(item.key.clone()).or_insert_with(|| vec![None; replicas]);
    held[index] = Some(item);
}

fn is_directory(key: &ItemKey) -> bool {
    matches!(key, ItemKey::Directory(_))
}

pub(super) fn set_of(buckets: &[u8]) -> BucketSet {
    let mut set = BucketSet::default();
    buckets.iter().for_each(|bucket| set.insert(*bucket));
    set
}
