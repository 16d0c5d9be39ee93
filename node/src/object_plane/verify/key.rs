//! Checks the placement key. Under a wrong key every name hashes to another place, so nothing is found.
//!
//! Each record holds its name and is stored under the hash of that name, so any record can test a key.

use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::stream::{self, StreamExt};
use kodiak_cluster::Membership;
use kodiak_proxy::store::{Placement, Store};
use kodiak_ring::PlacementKey;
use kodiak_storage_api::{ItemCopy, ItemKey, NodeError, Replica, Tree};
use kodiak_storage_node::Node;

use super::{Tally, local_devices, page};
use crate::placement::{check_against_map, wrong_key};

/// Records that are read from one tree of one device.
const PAGE: usize = 16;
/// No further devices are asked once the sample is this large.
const SAMPLE: usize = 64;
const DEVICES_AT_ONCE: usize = 8;
/// A verdict needs this many records for each one against it. A node of an earlier release may have written some
/// under a wrong key.
const MARGIN: usize = 4;
/// How long a start waits for other nodes' records.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Right,
    Wrong,
    /// Records were written under several keys.
    Mixed,
    /// Every device has responded, and none has a record.
    Empty,
    /// No record could be read.
    Unknown,
}

impl Verdict {
    fn of(tally: Tally, all_responded: bool) -> Verdict {
        match tally {
            Tally { matching: 0, differing: 0 } if all_responded => Verdict::Empty,
            Tally { matching: 0, differing: 0 } => Verdict::Unknown,
            Tally { matching, differing } if matching >= MARGIN * differing => Verdict::Right,
            Tally { matching, differing } if differing >= MARGIN * matching => Verdict::Wrong,
            Tally { .. } => Verdict::Mixed,
        }
    }
}

fn contradicted_by_data(file: &Path) -> anyhow::Error {
    wrong_key(file, "the stored objects were written with another key")
}

/// Fails if the records on a standalone node's devices were written with another key than the one in `file`.
pub async fn check_against_devices(file: &Path, placement: &Placement, node: &Arc<Node>) -> Result<()> {
    let objects = placement.policies().map(|(policy, _)| Tree::Objects(policy));
    let trees: Vec<Tree> = [Tree::Containers].into_iter().chain(objects).collect();
    match judge(&placement.key, &local_devices(node), &trees).await {
        Verdict::Wrong => Err(contradicted_by_data(file)),
        _ => Ok(()),
    }
}

/// The check of a member whose cluster map has no fingerprint yet.
pub struct MemberKey {
    pub file: PathBuf,
    pub key: PlacementKey,
    pub membership: Arc<Membership>,
    pub node: Arc<Node>,
}

impl MemberKey {
    /// Returns whether the check is over. A key that the data confirms enters the map with the node's registration.
    ///
    /// # Errors
    /// When the key is wrong.
    pub async fn check(&self, store: &Store) -> Result<bool> {
        let map = self.membership.map();
        if map.is_placement_key(&self.key).is_some() {
            check_against_map(&self.file, &self.key, &map)?;
            self.membership.confirm_placement_key(&self.key);
            return Ok(true);
        }

        match self.ask_devices(store).await? {
            Verdict::Wrong => return Err(contradicted_by_data(&self.file)),
            Verdict::Unknown => return Ok(false),
            Verdict::Right | Verdict::Empty => self.membership.confirm_placement_key(&self.key),
            Verdict::Mixed => tracing::warn!(
                file = %self.file.display(),
                "objects were written with several placement keys: make sure that every node has the same file"
            ),
        }
        Ok(true)
    }

    /// Repeats the check until it is over, for a node that has started without any record in reach.
    ///
    /// # Errors
    /// When the key is wrong.
    pub async fn keep_checking(&self, store: &Store) -> Result<()> {
        while !self.membership.has_confirmed_placement_key() && !self.check(store).await? {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(())
    }

    /// Asks this node's devices, and those of the other nodes only if these have no record.
    async fn ask_devices(&self, store: &Store) -> Result<Verdict> {
        let map = store.current_map();
        let mut trees = map.trees();
        trees.retain(|tree| matches!(tree, Tree::Containers | Tree::Objects(_)));

        let local = judge(&self.key, &local_devices(&self.node), &trees).await;
        if !matches!(local, Verdict::Empty | Verdict::Unknown) {
            return Ok(local);
        }

        let all: Vec<Replica> = map.devices(Tree::Containers)?.cloned().collect();
        let remote = tokio::time::timeout(REMOTE_TIMEOUT, judge(&self.key, &all, &trees)).await;
        Ok(remote.unwrap_or(Verdict::Unknown))
    }
}

async fn judge(key: &PlacementKey, devices: &[Replica], trees: &[Tree]) -> Verdict {
    let mut requests = Vec::new();
    for device in devices {
        requests.extend(trees.iter().map(|tree| test_records(key, device, *tree)));
    }
    let mut responses = pin!(stream::iter(requests).buffer_unordered(DEVICES_AT_ONCE));

    let mut tally = Tally::default();
    let mut all_responded = true;
    while tally.matching + tally.differing < SAMPLE
        && let Some(response) = responses.next().await
    {
        all_responded &= response.is_ok();
        tally.extend(response.unwrap_or_default());
    }
    Verdict::of(tally, all_responded)
}

/// For a few records of a device, whether `key` gives the hash that they are stored under.
async fn test_records(key: &PlacementKey, device: &Replica, tree: Tree) -> Result<Vec<bool>, NodeError> {
    let items = page(device, tree, None, PAGE).await?.items;
    let keys: Vec<ItemKey> = items.into_iter().map(|item| item.key).collect();
    if keys.is_empty() {
        return Ok(Vec::new());
    }

    let mut results = Vec::new();
    for (stored, copy) in keys.iter().zip(device.node.read_items(device.device, keys.clone()).await?) {
        match (stored, copy) {
            (ItemKey::Object(stored), Ok(Some(ItemCopy::Object { path, .. }))) => {
                results.push(key.hash(path.as_str().as_bytes()) == stored.hash);
            }
            (ItemKey::Directory(stored), Ok(Some(ItemCopy::Directory(record)))) => {
                results.push(key.hash(record.name.as_bytes()) == stored.hash);
            }
            _ => {}
        }
    }

    if results.is_empty() {
        // The device is not empty, so this must not count as a response without records.
        return Err(NodeError::Unavailable("no record of the sample is readable".into()));
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_verdict_needs_a_clear_majority_and_silence_is_not_an_empty_store() {
        let verdict = |matching, differing, all| Verdict::of(Tally { matching, differing }, all);

        assert_eq!(verdict(1, 0, false), Verdict::Right);
        assert_eq!(verdict(0, 1, false), Verdict::Wrong);
        assert_eq!(verdict(60, 4, true), Verdict::Right);
        assert_eq!(verdict(4, 60, true), Verdict::Wrong);
        assert_eq!(verdict(40, 24, true), Verdict::Mixed);
        assert_eq!(verdict(0, 0, true), Verdict::Empty);
        assert_eq!(verdict(0, 0, false), Verdict::Unknown);
    }
}
