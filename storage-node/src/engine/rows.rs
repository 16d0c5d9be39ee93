//! Replay of listing entries: from a device's own log, and from the logs of the node's other devices.

use std::collections::HashMap;
use std::ops::ControlFlow;

use kodiak_storage_api::{DirectoryKey, NodeError, Row};

use crate::account_container::directories::Fence;
use crate::engine::apply::damaged;
use crate::engine::index::ObjectEntry;
use crate::engine::needle::{Header, Kind, ObjectMeta, RowsMeta};
use crate::engine::recover::{Checkpoint, bad_sectors};
use crate::engine::scan::Found;
use crate::engine::writer::Shared;
use crate::parallel;
use crate::replica::forget;

/// Entries that are collected before they are put.
const ROWS_AT_ONCE: usize = 4096;

/// A device that receives entries.
struct Target<'a> {
    /// Its device index.
    index: usize,
    shared: &'a Shared,
    /// It has the entries before this position.
    from: Checkpoint,
    rows: HashMap<DirectoryKey, Vec<Row>>,
    collected: usize,
    /// Whether it has stored any entry.
    has_received: bool,
    /// The first error of its index. It receives nothing afterwards, and the other targets go on.
    failure: Option<NodeError>,
}

impl<'a> Target<'a> {
    fn new(index: usize, shared: &'a Shared, from: Checkpoint) -> Target<'a> {
        Target { index, shared, from, rows: HashMap::new(), collected: 0, has_received: false, failure: None }
    }

    fn add(&mut self, key: DirectoryKey, rows: &[Row]) {
        self.rows.entry(key).or_default().extend_from_slice(rows);
        self.collected += rows.len();
        if self.collected >= ROWS_AT_ONCE {
            self.put();
        }
    }

    fn put(&mut self) {
        self.collected = 0;
        for (key, rows) in self.rows.drain() {
            if self.failure.is_none() {
                let put = self.shared.directories.put_rows(&key, rows.iter(), Fence::Down);
                self.has_received |= put.is_ok();
                // The container is gone, or this device does not hold it.
                self.failure = put.err().filter(|error| *error != NodeError::NoDirectory);
            }
        }
    }
}

/// Replays a device's log into its own listings. Its index must be up to date.
pub fn replay_own(shared: &Shared, from: Checkpoint) -> Result<(), NodeError> {
    let mut target = [Target::new(shared.number, shared, from)];
    replay(shared, &mut target)?;
    target[0].failure.take().map_or(Ok(()), Err)
}

/// Gives each device the entries that it lacks from the other devices' logs. Returns the indexes of the devices
/// that could not store them. A log that cannot be read costs only the listings that depend on it.
pub fn exchange(devices: &[&Shared]) -> HashMap<usize, NodeError> {
    let failures = parallel::map(devices, |source| {
        let checkpoint = *source.checkpoint.lock();
        let mut targets = Vec::new();
        let mut failures = Vec::new();
        for shared in devices {
            let is_empty = shared.directories.is_empty();
            let Some(from) =
                shared.sources.plan(source.number, &source.sources, checkpoint, is_empty != Ok(true))
            else {
                continue;
            };
            match is_empty {
                // A new disk must not make the node read all other disks.
                Ok(true) => shared.sources.replayed(source.number),
                Ok(false) => targets.push(Target::new(shared.number, shared, from)),
                Err(error) => failures.push((shared.number, error)),
            }
        }
        let read = replay(source, &mut targets);
        if let Err(error) = &read {
            tracing::error!(device = source.name, %error, "failed to replay listing entries for other devices");
        }
        for target in targets {
            if target.has_received {
                target.shared.sources.recovered(source.number);
            }
            match target.failure {
                Some(error) => failures.push((target.index, error)),
                None if read == Ok(true) => target.shared.sources.replayed(source.number),
                None => target.shared.sources.unreadable(source.number),
            }
        }
        failures
    });
    let mut failures: HashMap<usize, NodeError> = failures.into_iter().flatten().collect();
    for shared in devices {
        if let Err(error) = shared.sources.save() {
            let error = NodeError::Unavailable(format!("cannot save the listing sources: {error}"));
            failures.insert(shared.number, error);
        }
    }
    failures
}

/// Returns false if bad sectors hid a part of the log.
fn replay(source: &Shared, targets: &mut [Target<'_>]) -> Result<bool, NodeError> {
    let Some(from) = targets.iter().map(|target| target.from).min() else { return Ok(true) };
    let mut is_complete = true;
    // The source may be running. Its compaction can then move records that were not read yet into a new segment.
    let mut next = 0;
    while let Some((volume, _)) = source.applier.volumes.seek((next, 0)) {
        next = volume.number + 1;
        let Some(start) = from.start_in(volume.number) else { continue };
        let mut failure = None;
        let walked = bad_sectors::walk(source, &volume, start, false, |header, found| {
            failure = found.ok().and_then(|found| distribute(source, &header, &found, targets).err());
            if failure.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        is_complete &= walked?.unreadable.is_empty();
        failure.map_or(Ok(()), Err)?;
    }
    targets.iter_mut().for_each(Target::put);
    Ok(is_complete)
}

fn distribute(
    source: &Shared,
    header: &Header,
    found: &Found<'_>,
    targets: &mut [Target<'_>],
) -> Result<(), NodeError> {
    if header.kind == Kind::Forgotten {
        // In the order of the log: what was put before is forgotten, and what comes after stays.
        if let Some(own) = targets.iter_mut().find(|target| target.index == source.number) {
            own.put();
            forget::rows(source, &found.head.decode().map_err(damaged)?, true)?;
        }
        return Ok(());
    }
    let Some(RowsMeta { key, rows }) = rows_of(source, header, found)? else { return Ok(()) };
    let position = Checkpoint::at((header.location.volume, header.location.offset));
    // Entries that are logged without an object belong to the source's own listing. Another replica must not take
    // them, because it does not see the records that later removed them.
    let is_shared = header.kind == Kind::Object;
    let receives =
        |target: &Target<'_>| target.from <= position && (is_shared || target.index == source.number);
    targets.iter_mut().filter(|target| receives(target)).for_each(|target| target.add(key, &rows));
    Ok(())
}

fn rows_of(source: &Shared, header: &Header, found: &Found<'_>) -> Result<Option<RowsMeta>, NodeError> {
    match header.kind {
        Kind::Object => {
            let meta: ObjectMeta = found.head.decode().map_err(damaged)?;
            let Some(key) = meta.row else { return Ok(None) };
            // A version that the index refused has no entry. Neither has a deleted one: its tombstone may have
            // come without an entry, and the entry's own tombstone may be reclaimed already.
            let (indexed, at) = (source.applier.object(&meta.key)?, meta.stamp.ballot);
            let deleted = |entry: &ObjectEntry| entry.deleted && entry.stamp.ballot > at;
            if indexed.is_none_or(|entry| entry.stamp.ballot < at || deleted(&entry)) {
                return Ok(None);
            }
            Ok(Some(RowsMeta { key, rows: vec![meta.version.row(&meta.path, meta.key.policy, at)] }))
        }
        Kind::Rows => found.head.decode().map(Some).map_err(damaged),
        Kind::Block | Kind::BlocksDeleted | Kind::Directory | Kind::Forgotten => Ok(None),
    }
}
