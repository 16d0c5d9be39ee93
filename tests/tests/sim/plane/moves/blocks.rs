//! Checks that look at the disks directly.

use std::collections::BTreeMap;
use std::time::Duration;

use kodiak_proxy::store::UPLOADS;
use kodiak_storage_api::{DataId, Layout, ObjectKey, ObjectPath, ObjectRecord, PolicyIndex, Stamp};
use tokio::time::sleep;

use super::ACCOUNT;
use crate::world::World;

const WATCH_EVERY: Duration = Duration::from_millis(500);
/// The listing field of a version whose class a client or a rule has chosen.
const OWN_CLASS: &str = "-class";

/// The write of a name that has the highest ballot on any disk.
struct Newest {
    path: ObjectPath,
    stamp: Stamp,
    /// `None` for a tombstone.
    record: Option<ObjectRecord>,
    holders: usize,
}

impl Newest {
    fn uploads(&self) -> Vec<DataId> {
        match self.record.as_ref().map(|record| &record.layout) {
            Some(Layout::Extents(extents)) => {
                extents.iter().filter(|extent| extent.len > 0).map(|extent| extent.data).collect()
            }
            _ => Vec::new(),
        }
    }
}

#[derive(Default)]
struct Disks {
    records: BTreeMap<ObjectKey, Newest>,
    /// With their owners.
    uploads: BTreeMap<DataId, ObjectPath>,
}

impl Disks {
    async fn read(world: &World) -> Disks {
        let mut disks = Disks::default();
        for node in &world.nodes {
            let contents = node.contents().await;
            disks.uploads.extend(contents.blocks.into_iter().map(|(key, info, _)| (key.data, info.owner)));

            for (key, path, stored, _) in contents.objects {
                match disks.records.get_mut(&key) {
                    Some(newest) if newest.stamp == stored.stamp => newest.holders += 1,
                    Some(newest) if newest.stamp.ballot > stored.stamp.ballot => {}
                    _ => {
                        let record = stored.version.live().cloned();
                        disks.records.insert(key, Newest { path, stamp: stored.stamp, record, holders: 1 });
                    }
                }
            }
        }
        disks
    }

    /// The committed records that name an upload of which no disk has a block.
    fn without_blocks(&self, majority: usize) -> impl Iterator<Item = &Newest> {
        let committed = self.records.values().filter(move |newest| newest.holders >= majority);
        committed.filter(|newest| newest.uploads().iter().any(|data| !self.uploads.contains_key(data)))
    }
}

/// The most replicas that the newest rings give to any record.
pub(super) fn record_replicas(world: &World) -> usize {
    let maps = world.maps.lock();
    let rings = maps.last().expect("rings");
    let each = rings.policies().map(|(_, policy)| rings.record_holder(policy).record_replicas());
    each.max().expect("a policy")
}

/// Returns only if a committed record has lost its blocks. A later overwrite would hide that from the final checks.
pub(super) async fn watch(world: &World) -> String {
    let mut suspects = Vec::new();
    loop {
        sleep(WATCH_EVERY).await;
        let disks = Disks::read(world).await;
        let majority = record_replicas(world) / 2 + 1;

        // The disks are read one after another, so only a second finding counts.
        if let Some(lost) = disks.without_blocks(majority).find(|newest| suspects.contains(&newest.stamp)) {
            return format!("the blocks of {:?} are deleted: {:?}", lost.path, lost.record);
        }
        suspects = disks.without_blocks(majority).map(|newest| newest.stamp).collect();
    }
}

/// After a bucket's move, only versions with a class of their own have blocks in another policy.
pub(super) async fn are_in_policy(world: &World, policy: PolicyIndex) -> Result<(), String> {
    for (key, newest) in Disks::read(world).await.records {
        let Some(record) = &newest.record else { continue };
        let has_own_class = record.listing.iter().any(|(name, _)| name == OWN_CLASS);
        let must_move = newest.path.account() == ACCOUNT && !has_own_class && !newest.uploads().is_empty();
        if must_move && record.block_policy().unwrap_or(key.policy) != policy {
            return Err(format!("the move to {policy:?} has finished without {:?}: {record:?}", newest.path));
        }
    }
    Ok(())
}

/// The owners of the unreferenced blocks, and the records that can keep the collector from deciding on them.
pub(super) async fn describe_orphans(world: &World) -> String {
    let Disks { records, mut uploads } = Disks::read(world).await;
    let mut lines = Vec::new();
    for newest in records.values() {
        uploads.retain(|data, _| !newest.uploads().contains(data));
        if newest.record.is_some() && newest.path.account().starts_with(UPLOADS) {
            lines.push(format!("open upload {:?}: {:?}", newest.path, newest.record));
        }
    }

    lines.extend(uploads.values().map(|owner| format!("unreferenced blocks of {owner:?}")));
    lines.join("\n")
}
