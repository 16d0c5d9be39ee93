//! The queues of work that a device keeps for the cluster's workers.

use kodiak_storage_api::{NodeError, ObjectPath, Timestamp, Tree, Work, WorkId, WorkItem, WorkKind};
use rocksdb::ReadOptions;

use crate::engine::apply::{FreedValue, Unlisted};
use crate::engine::device::Device;
use crate::engine::index::{Family, WriteBatch, decode, directory_key, parse_directory_key};
use crate::engine::writer::Shared;

/// The first items that are due and follow `after`. Every replaced block is due at [`u64::MAX`].
pub fn next(
    device: &Device,
    kind: WorkKind,
    now: u64,
    limit: usize,
    after: Option<WorkId>,
) -> Result<Vec<WorkItem>, NodeError> {
    let shared = &*device.shared;
    let mut options = ReadOptions::default();
    match kind {
        // This queue is unordered, and puts new items first by itself.
        WorkKind::Totals => return if after.is_some() { Ok(Vec::new()) } else { changed(device, limit) },
        WorkKind::Expire | WorkKind::Reap => options.set_iterate_upper_bound((now + 1).to_be_bytes()),
        WorkKind::Free | WorkKind::Rows => options = until(now),
    }
    if let Some(WorkId(id)) = after {
        options.set_iterate_lower_bound([id, vec![0]].concat());
    }
    match kind {
        WorkKind::Expire => collect(shared, Family::Expiring, options, limit, |value| {
            let (path, timestamp): (ObjectPath, Timestamp) = decode(value)?;
            Ok(Work::Expire { path, timestamp })
        }),
        WorkKind::Reap => collect(shared, Family::Doomed, options, limit, |value| {
            let (account, since): (String, Timestamp) = decode(value)?;
            Ok(Work::Reap { account, since })
        }),
        WorkKind::Free => collect(shared, Family::Freed, options, limit, |value| {
            let FreedValue { path, policy, extents } = decode(value)?;
            Ok(Work::Free { path, policy, extents })
        }),
        _ => unlisted(shared, options, limit),
    }
}

fn unlisted(shared: &Shared, options: ReadOptions, limit: usize) -> Result<Vec<WorkItem>, NodeError> {
    collect(shared, Family::Unlisted, options, limit, |value| {
        Ok(match decode(value)? {
            Unlisted::Object(path, policy, ballot) => Work::Row { path, policy, ballot },
            Unlisted::Copied(path, policy) => Work::Listed { path, policy },
            Unlisted::Container(path) => Work::Container { path },
        })
    })
}

/// Keys that begin with a timestamp, up to that second.
fn until(now: u64) -> ReadOptions {
    let mut options = ReadOptions::default();
    if now < u64::MAX {
        options.set_iterate_upper_bound(Timestamp::from_micros((now + 1) * 1_000_000, 0).to_bytes());
    }
    options
}

fn collect(
    shared: &Shared,
    family: Family,
    options: ReadOptions,
    limit: usize,
    work: impl Fn(&[u8]) -> Result<Work, NodeError>,
) -> Result<Vec<WorkItem>, NodeError> {
    let mut items = Vec::new();
    let mut iterator = shared.applier.index.iterate(family, options);
    iterator.seek_to_first();
    while let Some((key, value)) = iterator.item().filter(|_| items.len() < limit) {
        items.push(WorkItem { id: WorkId(key.to_vec()), work: work(value)? });
        iterator.next();
    }
    iterator.status().map_err(|error| shared.applier.index.failed(error))?;
    Ok(items)
}

fn changed(device: &Device, limit: usize) -> Result<Vec<WorkItem>, NodeError> {
    let directories = &device.shared.directories;
    let mut items = Vec::new();
    for key in directories.take_changed(limit) {
        // Its totals could put a deleted container back into the account. The backfill queues it again.
        let is_hidden = device.rollback.hides(Tree::Containers, key.place());
        match directories.read(&key)?.filter(|_| !is_hidden) {
            Some(info) => {
                items.push(WorkItem { id: WorkId(directory_key(&key).to_vec()), work: Work::Totals { info } })
            }
            None => directories.delivered(key),
        }
    }
    Ok(items)
}

/// Removes items. Totals are forgotten only after a checkpoint, since the account's row may still be
/// in another device's memory.
pub fn finish(shared: &Shared, kind: WorkKind, ids: &[WorkId]) -> Result<(), NodeError> {
    let index = &shared.applier.index;
    let family = match kind {
        WorkKind::Expire => Family::Expiring,
        WorkKind::Free => Family::Freed,
        WorkKind::Rows => Family::Unlisted,
        WorkKind::Totals => {
            let mut batch = WriteBatch::default();
            for key in ids.iter().filter_map(|id| parse_directory_key(&id.0)) {
                if let Some(stored) = shared.directories.stored(&key)? {
                    let (path, now) = (stored.directory.name, shared.clock.now());
                    shared.applier.queue_container(&mut batch, path, now);
                }
                shared.directories.delivered(key);
            }
            return index.write(batch);
        }
        // It is in the queue as long as its record says so.
        WorkKind::Reap => return Ok(()),
    };
    let mut batch = WriteBatch::default();
    ids.iter().for_each(|id| batch.delete_cf(index.family(family), &id.0));
    index.write(batch)
}
