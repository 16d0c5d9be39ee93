//! The second step of a survey: narrows a partition down to hash buckets, and then to items.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::try_join_all;
use kodiak_storage_api::jobs::yielding;
use kodiak_storage_api::{BlockKey, BucketSet, Digest, ItemKey, Map, Mode, NodeError, Replica, Tree};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::digests::{PAUSES, Suspect};
use super::holders::Quorum;
use crate::repair::heal::{Held, ROWS_AT_ONCE, Slice, items_of, read_items, set_of};

/// How long a write in flight may take to reach its slowest replica.
const GRACE: Duration = Duration::from_secs(1);
/// Blocks take longer, and their copies do not show whether the upload was acknowledged.
const BLOCK_GRACE_PERIODS: u32 = 3;
/// A partition with more items in its differing buckets is reported as unknown. This bounds memory.
const MAX_ITEMS: usize = 1 << 14;
/// More incomplete items than this are not all in flight, so they get no grace period.
const MAX_IN_FLIGHT: usize = 64;
/// Milliseconds before each retry. After a network partition, the first call on each old connection fails.
const RETRY_PAUSES: [u64; 3] = [250, 500, 1000];

/// Each set of members that alone holds some acknowledged write. It is empty if every primary has everything.
type Sets = BTreeSet<Vec<usize>>;

/// Returns `None` if the partition's state is unknown.
pub(super) async fn examine(map: &Map, suspect: &Suspect, permits: &Semaphore) -> Option<Sets> {
    let mut pauses = RETRY_PAUSES.into_iter();
    loop {
        match examine_once(map, suspect, permits).await {
            Ok(sets) => return sets,
            Err(NodeError::Unavailable(_)) => sleep(Duration::from_millis(pauses.next()?)).await,
            Err(_) => return None,
        }
    }
}

async fn examine_once(map: &Map, suspect: &Suspect, permits: &Semaphore) -> Result<Option<Sets>, NodeError> {
    let buckets = differing_buckets(suspect, permits).await?;
    if buckets.is_empty() {
        return Ok(Some(Sets::new()));
    }

    let permit = permits.acquire().await;
    let mut sets = BTreeSet::new();
    let mut incomplete = Vec::new();
    let items = list(suspect, buckets).await?;
    let quorum = quorum(map, suspect)?;
    let damaged = damaged_copies(suspect, &items, quorum).await?;
    for (key, held) in items {
        let quorum = Quorum { absent: quorum.absent + damaged.get(&key).unwrap_or(&0), ..quorum };
        let found = quorum.holders(&key, &held, &held);
        incomplete.extend((!found.is_empty() || is_disputed(&key, &held)).then_some((key, held, quorum)));
        sets.extend(found);
    }
    drop(permit);
    if incomplete.is_empty() || incomplete.len() > MAX_IN_FLIGHT {
        return Ok(unless_disputed(sets, incomplete.iter().map(|(key, held, _)| (key, held))));
    }

    let mut periods = if matches!(suspect.slice.tree, Tree::Blocks(_)) { BLOCK_GRACE_PERIODS } else { 1 };
    loop {
        sleep(GRACE).await;
        periods -= 1;

        let _permit = permits.acquire().await;
        let later = list(suspect, buckets).await?;
        let remaining: BTreeSet<_> = incomplete
            .iter()
            .filter_map(|(key, held, quorum)| Some(quorum.holders(key, held, later.get(key)?)))
            .flatten()
            .collect();
        if remaining.is_empty() || periods == 0 {
            let items = incomplete.iter().filter_map(|(key, ..)| later.get_key_value(key));
            return Ok(unless_disputed(remaining, items));
        }
    }
}

/// Whether some replicas have deleted an account or container, and others have not.
fn is_disputed(key: &ItemKey, held: &Held) -> bool {
    let any = |is_deleted| held.iter().flatten().any(|item| item.deleted == is_deleted);
    matches!(key, ItemKey::Directory(_)) && any(true) && any(false)
}

/// Readers can need every replica to resolve a dispute, so no set of holders is enough.
fn unless_disputed<'a>(sets: Sets, mut items: impl Iterator<Item = (&'a ItemKey, &'a Held)>) -> Option<Sets> {
    let is_settled = !items.any(|(key, held)| is_disputed(key, held));
    is_settled.then_some(sets)
}

fn quorum(map: &Map, suspect: &Suspect) -> Result<Quorum, NodeError> {
    let needed = match suspect.slice.tree {
        tree @ Tree::Blocks(_) => super::sources_needed(map, tree),
        Tree::Objects(policy) if map.mode(policy)? == Mode::Available => 1,
        // A forced removal of the third replica can leave an acknowledged write on one of two.
        _ if suspect.replicas <= 2 => 1,
        _ => suspect.replicas / 2 + 1,
    };
    let primaries = suspect.primaries().len();
    Ok(Quorum { needed, primaries, absent: suspect.replicas - primaries })
}

/// The hash buckets that differ in every sample. Sampling goes on for as long as it rules out more.
async fn differing_buckets(suspect: &Suspect, permits: &Semaphore) -> Result<BucketSet, NodeError> {
    let mut left: Vec<u8> = (0..=u8::MAX).collect();
    let mut fruitless = 0;
    loop {
        let permit = permits.acquire().await;
        let reads: Vec<_> = suspect.members.iter().map(|it| buckets_of(&it.replica, suspect.slice)).collect();
        let sample = try_join_all(reads).await?;
        let before = left.len();
        left.retain(|bucket| {
            let at = usize::from(*bucket);
            sample.windows(2).any(|pair| pair[0].get(at) != pair[1].get(at))
        });
        drop((permit, sample));
        fruitless = if left.len() < before { 0 } else { fruitless + 1 };
        match PAUSES.get(fruitless) {
            Some(pause) if suspect.is_changing && !left.is_empty() => {
                sleep(Duration::from_millis(*pause)).await
            }
            _ => return Ok(set_of(&left)),
        }
    }
}

async fn buckets_of(replica: &Replica, slice: Slice) -> Result<Vec<Digest>, NodeError> {
    yielding(|| replica.node.buckets(replica.device, slice.tree, slice.partition)).await
}

/// What each member has of each item. A fragment is listed as its block, and only on its own primary.
async fn list(suspect: &Suspect, buckets: BucketSet) -> Result<BTreeMap<ItemKey, Held>, NodeError> {
    let Suspect { members, slice, .. } = suspect;
    let scans: Vec<_> =
        members.iter().map(|it| items_of(&it.replica, *slice, (buckets, MAX_ITEMS))).collect();
    let mut all: BTreeMap<ItemKey, Held> = BTreeMap::new();
    for (index, items) in try_join_all(scans).await?.into_iter().enumerate() {
        if items.len() > MAX_ITEMS {
            return Err(NodeError::Overloaded);
        }
        for item in items {
            let key = match &item.key {
                ItemKey::Block(key)
                    if key.fragment().is_some_and(|it| Some(it) != members[index].position) =>
                {
                    continue;
                }
                ItemKey::Block(key) => ItemKey::Block(BlockKey { index: key.number(), ..*key }),
                key => key.clone(),
            };
            all.entry(key).or_insert_with(|| vec![None; members.len()])[index] = Some(item);
        }
    }
    Ok(all)
}

/// A scan leaves out a quarantined copy, although that copy may have counted towards the write's quorum.
/// This counts such copies of the items that seem to have too few.
async fn damaged_copies(
    suspect: &Suspect,
    items: &BTreeMap<ItemKey, Held>,
    quorum: Quorum,
) -> Result<BTreeMap<ItemKey, usize>, NodeError> {
    let mut damaged = BTreeMap::new();
    for (index, member) in suspect.members.iter().enumerate() {
        let mut doubtful = Vec::new();
        let mut stored = Vec::new();
        for (key, _) in
            items.iter().filter(|(_, held)| held[index].is_none() && quorum.rules_out_newest(held))
        {
            stored.push(match (key, member.position) {
                (ItemKey::Object(_), _) => key.clone(),
                (ItemKey::Block(block), Some(position)) => ItemKey::Block(block.of_fragment(position)),
                _ => continue,
            });
            doubtful.push(key);
        }
        while !stored.is_empty() {
            let copies = read_items(&member.replica, &stored[..stored.len().min(ROWS_AT_ONCE)]).await?;
            if copies.is_empty() || copies.len() > stored.len() {
                return Err(NodeError::Unavailable("a replica returned the wrong number of items".into()));
            }
            stored.drain(..copies.len());
            for (key, _) in doubtful.drain(..copies.len()).zip(copies).filter(|(_, copy)| copy.is_err()) {
                *damaged.entry(key.clone()).or_default() += 1;
            }
        }
    }
    Ok(damaged)
}
