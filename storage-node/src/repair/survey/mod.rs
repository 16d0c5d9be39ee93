//! Finds the acknowledged writes that some replicas lack, while clients keep writing.
//!
//! Replicas with equal digests at any time after a survey began all hold every write from before it. Writes in flight
//! make digests differ briefly, so a survey samples partitions and then hash buckets several times. It lists items only
//! where a difference remains. `docs/design/repair.md` has the details.

pub(super) mod digests;
mod holders;
mod items;

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use kodiak_storage_api::{Map, Note, Replica, Tree};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

use digests::{DEVICE_TIMEOUT, Suspect};

/// Partitions that have not been examined after this time are reported as unknown.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// The limit while no gap has been found, so that a healthy store under heavy load raises no alarm.
const EXTENDED_TIME_LIMIT: Duration = Duration::from_secs(30);
/// Partitions that are being examined at once. Most of them are pausing between two samples.
const OPEN_PARTITIONS: usize = 1024;
/// Partitions whose devices are being called at once.
const ACTIVE_PARTITIONS: usize = 8;

/// The name of a node, and of a device in it.
pub type DeviceName = (String, String);

/// What a survey covers. The default is every partition.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Scope {
    /// Limits the survey to the partitions of these devices.
    pub only: Option<BTreeSet<DeviceName>>,
    /// Devices that are not asked, because they are known to be down.
    pub excluded: BTreeSet<DeviceName>,
    /// A proxy has a write affinity, so handoffs may hold the only copies of a block.
    pub has_write_affinity: bool,
}

/// The result of [`survey`].
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Survey {
    /// Devices that were not compared, because they did not respond.
    pub unreachable: BTreeSet<DeviceName>,
    /// Devices that may lack writes which their reachable peers can supply. They were told to catch up.
    pub lagging: BTreeSet<DeviceName>,
    /// In all other partitions, each reachable replica that is not being backfilled has every write.
    pub gaps: Vec<Gap>,
}

/// A partition whose replicas differ.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Gap {
    /// The partition's tree.
    pub tree: Tree,
    /// The partition's number.
    pub partition: u32,
    /// Each set of devices that alone holds some write. `None` if that could not be determined in time.
    pub holders: Option<Vec<Vec<DeviceName>>>,
}

/// Compares the replicas, and starts the repair of those that lag.
pub async fn survey(map: &Map, scope: &Scope) -> Survey {
    let mut survey = Survey::default();
    let mut suspects = Vec::new();
    for sampled in join_all(map.trees().into_iter().map(|tree| digests::sample(map, tree, scope))).await {
        survey.unreachable.extend(sampled.unreachable);
        suspects.extend(sampled.suspects);
    }

    let begun = Instant::now();
    let has_gaps = &AtomicBool::new(false);
    let permits = &Semaphore::new(ACTIVE_PARTITIONS);
    let examine = |suspect: Suspect| async move {
        let sets = tokio::select! {
            biased;
            () = until_out_of_time(begun, has_gaps) => None,
            sets = items::examine(map, &suspect, permits) => sets,
        };
        (suspect, sets)
    };
    let mut examined = stream::iter(suspects).map(examine).buffer_unordered(OPEN_PARTITIONS);
    let mut lagging: HashMap<DeviceName, Replica> = HashMap::new();
    while let Some((suspect, sets)) = examined.next().await {
        if sets.as_ref().is_some_and(BTreeSet::is_empty) {
            continue;
        }
        has_gaps.store(true, Ordering::Relaxed);
        let sources = sources_needed(map, suspect.slice.tree);
        for (index, member) in suspect.primaries().iter().enumerate() {
            let lags = match &sets {
                Some(sets) => {
                    sets.iter().any(|holders| holders.len() >= sources && !holders.contains(&index))
                }
                None => suspect.is_outvoted(member),
            };
            lagging.extend(lags.then(|| (member.name.clone(), member.replica.clone())));
        }
        let names = |set: Vec<usize>| set.iter().map(|index| suspect.members[*index].name.clone()).collect();
        survey.gaps.push(Gap {
            tree: suspect.slice.tree,
            partition: suspect.slice.partition.number(),
            holders: sets.map(|sets| sets.into_iter().map(names).collect()),
        });
    }

    join_all(lagging.values().map(request_catch_up)).await;
    survey.lagging = lagging.into_keys().collect();
    survey
}

async fn until_out_of_time(begun: Instant, has_gaps: &AtomicBool) {
    sleep_until(begun + TIME_LIMIT).await;
    if !has_gaps.load(Ordering::Relaxed) {
        sleep_until(begun + EXTENDED_TIME_LIMIT).await;
    }
}

/// The copies or fragments from which an item can be repaired.
fn sources_needed(map: &Map, tree: Tree) -> usize {
    let Tree::Blocks(policy) = tree else { return 1 };
    map.codec(policy).ok().flatten().map_or(1, |codec| codec.code().data())
}

/// Returns whether the device responded.
pub(super) async fn request_catch_up(replica: &Replica) -> bool {
    matches!(timeout(DEVICE_TIMEOUT, replica.node.note(replica.device, Note::CatchUp)).await, Ok(Ok(_)))
}

pub(super) fn name_of(map: &Map, tree: Tree, replica: &Replica) -> Option<DeviceName> {
    Some((map.node_name(replica)?.to_owned(), map.device_name(tree, replica)?.to_owned()))
}
