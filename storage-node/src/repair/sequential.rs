//! Backfills a device in the order of its peers' logs.
//!
//! A partition's items are scattered over the whole log, so copying by partitions takes a seek for each. Here a few
//! peers, the *guides*, list their logs instead. All logs are roughly in the order of the writes, so the other sources
//! read sequentially too. This is only a head start: the usual comparison follows, and ends the backfill.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_storage_api::jobs::{Job, yielding};
use kodiak_storage_api::{
    BlockChecksums, BlockKey, BucketSet, Codec, Item, ItemCopy, ItemKey, NodeError, Partition, Replica,
    ScanCursor, ScanQuery, Tree,
};

use tokio::sync::{Mutex, MutexGuard};

use super::fragments::{Fragment, rebuild, verify};
use super::heal::{Healed, Healer, PAGE, read_items};
use super::replicator::tally;
use crate::engine::device::Device;
use crate::replica::log_order;

/// A log is worth reading if at least one in so many of its partitions is wanted.
const SPARSEST: usize = 8;

const MAX_GUIDES: usize = 8;
const GUIDE_RETRIES: u32 = 3;
/// Concurrent writes share a sync.
const CONCURRENT_WRITES: usize = 512;
/// Listing, reading, decoding and writing overlap.
const CONCURRENT_BATCHES: usize = 4;

type Slices = HashSet<(Tree, Partition)>;

/// Another device of the rings.
struct Peer {
    replica: Replica,
    /// How many partitions it is a primary of.
    partitions: usize,
    /// The wanted partitions that it has completely.
    offers: Slices,
}

struct Guide {
    peer: usize,
    slices: Slices,
    cursor: Option<ScanCursor>,
    /// Items that wait for the other guides to reach their age.
    listed: Vec<Item>,
    last_page_len: usize,
    /// Failures in a row.
    failures: u32,
}

/// An item that the device lacks, and what to read from which peers for it.
struct Task {
    key: ItemKey,
    sources: Vec<(usize, ItemKey)>,
    codec: Option<Arc<Codec>>,
}

/// What a peer has returned for one key.
struct Source {
    copy: ItemCopy,
    checksums: Option<BlockChecksums>,
}

/// The result of a [`Task`].
enum Fetched {
    Item(ItemKey, ItemCopy),
    Fragment(Fragment),
}

/// The backfill of one local device.
pub(super) struct Backfill<'a> {
    pub(super) healer: &'a Healer,
    pub(super) local: &'a Replica,
    pub(super) node: &'a crate::Node,
}

impl Backfill<'_> {
    /// Copies most records and blocks of the `wanted` partitions, or none if they are a small part of every log.
    pub(super) async fn run(&self, wanted: Slices, job: &Job) -> Result<Healed, NodeError> {
        let peers = self.peers(&wanted).await?;
        let (peers, reading) = (&peers, &Mutex::new(()));
        let batches = stream::try_unfold(choose_guides(peers, wanted), |mut guides| async move {
            if guides.is_empty() {
                return Ok(None);
            }
            let tasks = self.list(peers, &mut guides).await?;
            // Batches are read in order, and the listing stays only one ahead of the reads.
            let turn = reading.lock().await;
            Ok(Some((async move { self.store(fetch(peers, tasks, turn).await).await }, guides)))
        });
        let (mut batches, mut healed) = (
            batches
                .try_buffer_unordered(kodiak_storage_api::budget::scaled(CONCURRENT_BATCHES).max(2))
                .boxed(),
            Healed::default(),
        );
        while let Some(stored) = batches.try_next().await? {
            job.count(tally(&stored));
            healed.add(stored);
        }
        Ok(healed)
    }

    async fn peers(&self, wanted: &Slices) -> Result<Vec<Peer>, NodeError> {
        let (map, mut by_device) = (&self.healer.map, HashMap::new());
        for tree in map.trees().into_iter().filter(|tree| is_in_log(*tree)) {
            for partition in map.partitions(tree)? {
                for replica in map.replicas(tree, partition)?.into_iter().filter(|it| !it.is(self.local)) {
                    let key = (Arc::as_ptr(&replica.node).addr(), replica.device);
                    let peer = by_device.entry(key).or_insert(Peer {
                        replica,
                        partitions: 0,
                        offers: Slices::new(),
                    });
                    peer.partitions += 1;
                    peer.offers.extend(wanted.get(&(tree, partition)));
                }
            }
        }
        let mut peers = Vec::new();
        for mut peer in by_device.into_values().filter(|peer| !peer.offers.is_empty()) {
            match peer.replica.node.missing(peer.replica.device).await {
                Ok(lacking) => {
                    peer.offers = &peer.offers - &Slices::from_iter(lacking);
                    peers.push(peer);
                }
                Err(NodeError::OldMap) => return Err(NodeError::OldMap),
                Err(_) => {}
            }
        }
        Ok(peers)
    }

    /// Merges the listings by write time. Guides that drifted apart would make their common sources seek back and forth.
    async fn list(&self, peers: &[Peer], guides: &mut Vec<Guide>) -> Result<Vec<Task>, NodeError> {
        let pages: Vec<_> =
            guides.iter_mut().map(|guide| guide.next_page(&peers[guide.peer].replica)).collect();
        join_all(pages).await.into_iter().collect::<Result<(), _>>()?;
        let newest = |guide: &Guide| guide.listed.iter().map(|item| item.timestamp).max();
        let (horizon, mut tasks) = (guides.iter().filter_map(newest).min(), Vec::new());
        for guide in guides.iter_mut() {
            let due = guide.listed.iter().take_while(|item| Some(item.timestamp) <= horizon).count();
            // At most a page from each guide bounds the memory of a batch.
            let due: Vec<Item> = guide.listed.drain(..due.min(guide.last_page_len.max(1))).collect();
            tasks.extend(due.into_iter().filter_map(|item| self.task(peers, guide, item.key)));
        }
        guides.retain(|guide| guide.cursor.is_some() || !guide.listed.is_empty());
        let keep_absent = move |device: &Device| {
            tasks.retain(|task| matches!(log_order::locate(device, &task.key), Ok(None)));
            Ok(tasks)
        };
        self.node.at(self.local.device)?.blocking(keep_absent).await
    }

    fn task(&self, peers: &[Peer], guide: &Guide, key: ItemKey) -> Option<Task> {
        let map = &self.healer.map;
        let (tree, fragment) = match key {
            ItemKey::Object(object) => (Tree::Objects(object.policy), None),
            ItemKey::Block(block) => {
                (Tree::Blocks(block.policy), map.codec(block.policy).ok()?.zip(Some(block)))
            }
            ItemKey::Directory(_) | ItemKey::Row(..) => return None,
        };
        let slice = guide.slices.get(&(tree, map.partition_of(tree, key.place()).ok()?))?;
        let Some((codec, mut block)) = fragment else {
            return Some(Task { sources: vec![(guide.peer, key.clone())], key, codec: None });
        };
        block.index = block.number();
        let primaries = map.replicas(tree, slice.1).ok()?;
        let key_at = |device: &Replica| {
            Some(ItemKey::Block(block.of_fragment(primaries.iter().position(|it| it.is(device))?)))
        };
        // Always the same peers, so that each reads densely.
        let offering = peers.iter().enumerate().filter(|(_, peer)| peer.offers.contains(slice));
        let mut sources: Vec<_> =
            offering.filter_map(|(number, peer)| Some((number, key_at(&peer.replica)?))).collect();
        // The guide has just read its fragment.
        sources.sort_by_key(|(peer, _)| *peer != guide.peer);
        let sources = sources.get(..codec.code().data())?.to_vec();
        Some(Task { key: key_at(self.local)?, sources, codec: Some(codec) })
    }

    async fn store(&self, copies: Vec<Fetched>) -> Result<Healed, NodeError> {
        let put = |copy: Fetched| async move {
            match copy {
                Fetched::Item(key, copy) => self.healer.put(self.local, key, Ok(Some(copy))).await,
                Fetched::Fragment(fragment) => self.healer.put_fragment(self.local, fragment).await,
            }
        };
        let writes: Vec<_> = copies.into_iter().map(put).collect();
        let (mut writes, mut healed) =
            (stream::iter(writes).buffer_unordered(CONCURRENT_WRITES), Healed::default());
        while let Some(written) = writes.next().await {
            match written {
                Err(NodeError::Corrupt(_)) => {}
                written => healed.add(Healed { copied: 1, bytes: written?, ..Healed::default() }),
            }
        }
        Ok(healed)
    }
}

impl Guide {
    /// Keeps one to two pages listed. A guide that keeps failing is given up.
    async fn next_page(&mut self, replica: &Replica) -> Result<(), NodeError> {
        if self.cursor.is_none() || self.listed.len() >= self.last_page_len.max(1) {
            return Ok(());
        }
        let (tree, partition, buckets) = (Tree::Accounts, Partition::new(0, 0), BucketSet::ALL);
        let query = ScanQuery { tree, partition, buckets, after: self.cursor.take(), limit: PAGE };
        let page = match yielding(|| replica.node.scan(replica.device, query.clone())).await {
            Err(NodeError::OldMap) => return Err(NodeError::OldMap),
            Err(_) if self.failures < GUIDE_RETRIES => {
                (self.cursor, self.failures) = (query.after, self.failures + 1);
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                return Ok(());
            }
            page => page.inspect_err(warn_of_fallback).unwrap_or_default(),
        };
        (self.cursor, self.failures) = (page.next, 0);
        if !page.items.is_empty() && (self.cursor.is_some() || self.last_page_len == 0) {
            self.last_page_len = page.items.len();
        }
        self.listed.extend(page.items);
        Ok(())
    }
}

pub(super) fn warn_of_fallback(error: &NodeError) {
    tracing::warn!(%error, "sequential backfill failed; continuing by partitions");
}

/// Whether repair reads a tree's items from the log. Accounts and containers come from the index.
pub(super) fn is_in_log(tree: Tree) -> bool {
    matches!(tree, Tree::Objects(_) | Tree::Blocks(_))
}

/// Repeatedly takes the peer that offers most of the remaining partitions.
fn choose_guides(peers: &[Peer], mut remaining: Slices) -> Vec<Guide> {
    let mut guides = Vec::new();
    while guides.len() < MAX_GUIDES {
        let dense =
            peers.iter().enumerate().filter(|(_, peer)| peer.offers.len() * SPARSEST >= peer.partitions);
        let best = dense
            .map(|(number, peer)| (number, &peer.offers & &remaining))
            .max_by_key(|(_, slices)| slices.len());
        let Some((peer, slices)) = best.filter(|(_, slices)| !slices.is_empty()) else { break };
        remaining = &remaining - &slices;
        guides.push(Guide {
            peer,
            slices,
            cursor: Some(log_order::start()),
            listed: Vec::new(),
            last_page_len: 0,
            failures: 0,
        });
    }
    guides
}

/// Leaves out the items whose sources cannot all be read.
async fn fetch(peers: &[Peer], tasks: Vec<Task>, turn: MutexGuard<'_, ()>) -> Vec<Fetched> {
    let mut keys = vec![Vec::new(); peers.len()];
    tasks.iter().flat_map(|task| &task.sources).for_each(|(peer, key)| keys[*peer].push(key.clone()));
    let reads: Vec<_> = peers.iter().zip(keys).map(|(peer, keys)| read_all(&peer.replica, keys)).collect();
    let mut read: Vec<_> = join_all(reads).await.into_iter().map(Vec::into_iter).collect();
    drop(turn);
    let complete = move |task: Task| {
        let mut copies: Vec<_> =
            task.sources.into_iter().map(|(peer, key)| (key, read[peer].next().flatten())).collect();
        match (task.codec, task.key) {
            (Some(codec), ItemKey::Block(key)) => reconstruct(&codec, copies, key).map(Fetched::Fragment),
            (_, key) => Some(Fetched::Item(key, copies.pop()?.1?.copy)),
        }
    };
    tokio::task::spawn_blocking(move || tasks.into_iter().filter_map(complete).collect())
        .await
        .unwrap_or_default()
}

/// In the order of the keys. Ends early if the device fails.
async fn read_all(replica: &Replica, keys: Vec<ItemKey>) -> Vec<Option<Source>> {
    let mut sources = Vec::new();
    while sources.len() < keys.len() {
        match read_some(replica, &keys[sources.len()..keys.len().min(sources.len() + PAGE)]).await {
            Ok(some) if !some.is_empty() => sources.extend(some),
            _ => break,
        }
    }
    sources
}

/// As many of the keys as fit into one response. The checksums are read afterwards, when they are cached.
async fn read_some(replica: &Replica, keys: &[ItemKey]) -> Result<Vec<Option<Source>>, NodeError> {
    let copies = read_items(replica, keys).await?;
    let fragments: Vec<BlockKey> = keys.iter().take(copies.len()).filter_map(fragment_key).collect();
    let mut checksums = Vec::new();
    if !fragments.is_empty() {
        checksums = yielding(|| replica.node.block_checksums(replica.device, fragments.clone())).await?;
    }

    let mut checksums = checksums.into_iter();
    let sources = keys.iter().zip(copies).map(|(key, copy)| {
        let checksums = fragment_key(key).and_then(|_| checksums.next().flatten());
        Some(Source { copy: copy.ok().flatten()?, checksums })
    });
    Ok(sources.collect())
}

fn fragment_key(key: &ItemKey) -> Option<BlockKey> {
    match key {
        ItemKey::Block(key) => key.fragment().map(|_| *key),
        _ => None,
    }
}

/// `None` if a source or the result is wrong. The comparison that follows then tries the other fragments.
fn reconstruct(codec: &Codec, sources: Vec<(ItemKey, Option<Source>)>, key: BlockKey) -> Option<Fragment> {
    let checksums = sources.iter().find_map(|(_, source)| source.as_ref()?.checksums.clone());
    let mut verified = Vec::new();
    for (source_key, source) in sources {
        let source_key = fragment_key(&source_key)?;
        let ItemCopy::Block { info, data } = source?.copy else { return None };
        verify(source_key, &info, &data, checksums.as_ref()).ok()?;
        verified.push((source_key, info, data));
    }
    let (info, data) = rebuild(codec, verified, key, checksums.as_ref()).ok()?;
    Some(Fragment { key, info, data, checksums })
}
