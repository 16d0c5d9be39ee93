//! Opening a device: what the index lacks comes back from the volumes.
//!
//! A checkpoint is a position in a device's log before which everything is in its flushed index. Opening
//! replays what follows: first objects, blocks and directories (here), then listing entries
//! ([`crate::engine::rows`]). A device without an index is replayed from its first volume.
//!
//! Wrong bytes are evidence of damage, and the replay skips them. A read error is no evidence of what is stored,
//! so it ends the replay, unless the record can be indexed without the unreadable part, or backfill can restore it
//! ([`bad_sectors`]).

pub mod bad_sectors;
mod torn_blocks;

use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use kodiak_storage_api::{BlockKey, ItemKey, NodeError, checked_json};
use serde::{Deserialize, Serialize};

use self::torn_blocks::TornBlocks;
use crate::engine::apply::NewVersion;
use crate::engine::disk::Disk;
use crate::engine::fault::{self, StateFile};
use crate::engine::index::WriteBatch;
use crate::engine::needle::{
    ALIGN, BlockMeta, BlocksDeleted, DirectoryMeta, Forgotten, Header, Kind, Location, NeedleError,
    ObjectMeta,
};
use crate::engine::scan::Found;
use crate::engine::volume::{FIRST_NEEDLE, Volume};
use crate::engine::writer::Shared;
use crate::replica::forget;
use crate::replica::quarantine::{Damage, object_name};

const CHECKPOINT: &str = "checkpoint.json";
const FORMAT: u32 = 1;

/// A position that a device's index has caught up with.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[serde(deny_unknown_fields)]
pub struct Checkpoint {
    format: u32,
    /// Number of the volume.
    pub volume: u32,
    /// Offset in it.
    pub offset: u64,
}

impl Checkpoint {
    /// At the beginning of everything.
    pub const START: Checkpoint = Checkpoint { format: FORMAT, volume: 0, offset: FIRST_NEEDLE };

    /// At a position.
    pub fn at((volume, offset): (u32, u64)) -> Checkpoint {
        Checkpoint { format: FORMAT, volume, offset }
    }

    /// The offset at which a replay from here begins in a segment. `None` for an earlier segment.
    pub fn start_in(&self, volume: u32) -> Option<u64> {
        (volume >= self.volume).then_some(if volume == self.volume { self.offset } else { FIRST_NEEDLE })
    }

    /// Reads a device's checkpoint. A missing or damaged one is the start of the log.
    pub fn load(disk: &dyn Disk, folder: &Path) -> io::Result<Checkpoint> {
        Ok(match fault::read_state::<Checkpoint>(disk, &folder.join(CHECKPOINT))? {
            // A file of an earlier release has no checksum.
            StateFile::Intact(it) if it.format == FORMAT && it.offset.is_multiple_of(ALIGN) => it,
            StateFile::Missing => Checkpoint::START,
            StateFile::Intact(_) | StateFile::Damaged(_) => {
                tracing::error!(folder = %folder.display(), "checkpoint is damaged: replaying the whole log");
                Checkpoint::START
            }
        })
    }

    /// Replaces a device's checkpoint, durably.
    pub fn save(&self, disk: &dyn Disk, folder: &Path) -> std::io::Result<()> {
        disk.replace(&folder.join(CHECKPOINT), &checked_json::to_vec(self)?)
    }
}

/// What a replay did.
#[derive(Clone, Copy, Debug, Default)]
pub struct Replayed {
    /// Needles seen.
    pub needles: u64,
    /// Needles passed over because they are damaged.
    pub damaged: u64,
    /// Damaged places where something was on stable storage: not the last group, which a crash may have torn and
    /// nobody was told of.
    pub lost: u64,
    /// Those among them that are known to be an object's data, and are reported as damaged.
    pub quarantined: u64,
}

/// First pass: objects, blocks and directories into the index.
pub fn replay_index(shared: &Shared, from: Checkpoint) -> Result<Replayed, NodeError> {
    let mut replayed = Replayed { lost: shared.applier.volumes.lost, ..Replayed::default() };
    // Not where an index is made anew, from everything there ever was.
    let recent = from != Checkpoint::START;
    for volume in shared.applier.volumes.all() {
        let Some(start) = from.start_in(volume.number) else { continue };
        let (mut failure, mut torn) = (None, Vec::new());
        let mut indexed = 0;
        let mut blocks = TornBlocks::new(shared, &volume);
        let walked = bad_sectors::walk(shared, &volume, start, true, |header, found| {
            replayed.needles += 1;
            if let Ok(found) = &found
                && let Err(error) = verify(&header, found)
            {
                match quarantine(shared, &volume, &header, found, error.to_string()) {
                    Ok(is_durable) => replayed.quarantined += u64::from(is_durable),
                    Err(error) => {
                        failure = Some(error);
                        return ControlFlow::Break(());
                    }
                }
                replayed.damaged += 1;
                torn.push(header.location.offset);
                return ControlFlow::Continue(());
            }
            match found {
                Ok(found) => match index_if_durable(shared, &volume, &mut blocks, &found, recent) {
                    Ok(()) => {
                        indexed += header.location.padded_len();
                        ControlFlow::Continue(())
                    }
                    Err(error) => {
                        failure = Some(error);
                        ControlFlow::Break(())
                    }
                },
                Err(error) => {
                    replayed.damaged += 1;
                    torn.push(header.location.offset);
                    tracing::warn!(device = shared.name, at = ?header.location, %error, "skipped an unreadable log record");
                    ControlFlow::Continue(())
                }
            }
        });
        let mut walked = walked?;
        if let Some(error) = failure {
            return Err(error);
        }
        shared.applier.count_skipped(volume.number, walked.end - start - indexed)?;
        walked.damaged.extend(torn);
        if walked.lost() > 0 {
            tracing::error!(
                device = shared.name,
                volume = volume.number,
                "log records were lost: the device needs backfill from other replicas"
            );
            replayed.lost += walked.lost();
        }
        // Room that was reserved and never written goes back.
        let may_hide_records = walked.unreadable.iter().any(|offsets| offsets.end > walked.end);
        let truncated = if may_hide_records { Ok(()) } else { volume.truncate(walked.end) };
        // The last group of a killed process may be only in the page cache, and the index now depends on it.
        if let Err(error) = truncated.and_then(|()| volume.file.sync()) {
            tracing::warn!(device = shared.name, volume = volume.number, %error, "failed to truncate log segment");
        }
    }
    Ok(replayed)
}

fn verify(header: &Header, found: &Found<'_>) -> Result<(), NeedleError> {
    // The data of a block may have been punched out after its deletion. See `TornBlocks`.
    if let Some(data) = found.data.filter(|_| header.kind != Kind::Block) {
        found.head.verify(0, data)?;
    }
    Ok(())
}

/// Indexes an object whose data is wrong as damaged, so that it reads neither as absent nor as its previous version.
/// Returns false for a write that a crash may have torn, which is skipped.
fn quarantine(
    shared: &Shared,
    volume: &Volume,
    header: &Header,
    found: &Found<'_>,
    reason: String,
) -> Result<bool, NodeError> {
    let object = object_name(&found.head);
    tracing::warn!(device = shared.name, object, at = ?header.location, reason, "found a damaged log record");
    if header.kind != Kind::Object || !was_synced(shared, volume, header)? {
        return Ok(false);
    }
    let ObjectMeta { key, stamp, .. } = found.head.decode().map_err(crate::engine::apply::damaged)?;
    // An earlier copy of the same version may be intact.
    if shared.applier.object(&key)?.is_none_or(|old| old.stamp.ballot < stamp.ballot) {
        index_needle(shared, header, found, false)?;
    }
    let mut batch = WriteBatch::default();
    Damage { key: ItemKey::Object(key), location: header.location, reason: Some(reason), object }
        .apply(shared, &mut batch)?;
    shared.applier.index.write(batch).map(|()| true)
}

/// Whether a later group shows that a record's write had completed.
fn was_synced(shared: &Shared, volume: &Volume, header: &Header) -> Result<bool, NodeError> {
    let offset = header.location.offset;
    let later = bad_sectors::walk(shared, volume, header.location.end(), false, |next, _| {
        if next.group > offset { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    Ok(later?.synced > offset)
}

/// An object whose data is unreadable is indexed, so that reads fail and the auditor quarantines it. That is only
/// right if its write completed: a torn, unacknowledged version must not replace an acknowledged one.
fn index_if_durable(
    shared: &Shared,
    volume: &Volume,
    blocks: &mut TornBlocks<'_>,
    found: &Found<'_>,
    recent: bool,
) -> Result<(), NodeError> {
    let header = &found.head.header;
    if blocks.is_torn(found)? {
        return blocks.count_dead(&header.location);
    }
    if found.data.is_some() || header.kind == Kind::Block || was_synced(shared, volume, header)? {
        return index_needle(shared, header, found, recent);
    }

    let offset = header.location.offset;
    let object = object_name(&found.head);
    tracing::error!(device = shared.name, object, at = ?header.location, "the last write is unreadable");
    if !bad_sectors::is_replicated(shared) {
        return Err(unreadable(volume.number, &format!("read error in the last write, at offset {offset}")));
    }
    bad_sectors::note(shared, volume.number, offset..offset + header.location.content_len() as u64);
    Ok(())
}

/// The error of a replay that cannot read a segment.
pub fn unreadable(volume: u32, error: &dyn std::fmt::Display) -> NodeError {
    NodeError::Unavailable(format!("cannot read log segment {volume:08x}: {error}"))
}

/// The index can be ahead of the replay. Replaying a block's deletion must not punch out a later copy of it.
fn is_written_after(shared: &Shared, key: &BlockKey, deletion: &Location) -> Result<bool, NodeError> {
    Ok(shared.applier.block(key)?.is_some_and(|entry| deletion.precedes(&entry.location)))
}

fn index_needle(shared: &Shared, header: &Header, found: &Found<'_>, recent: bool) -> Result<(), NodeError> {
    let applier = &shared.applier;
    let damaged = crate::engine::apply::damaged;
    let mut batch = WriteBatch::default();
    let location = header.location;
    match header.kind {
        Kind::Object => {
            let ObjectMeta { key, path, version, stamp, row } = found.head.decode().map_err(damaged)?;
            shared.clock.observe(stamp.ballot);
            let old = applier.object(&key)?;
            if old.is_none_or(|old| old.stamp.ballot <= stamp.ballot) {
                let new = NewVersion { key: &key, path: &path, version: &version, stamp, location, old };
                applier.put_object(&mut batch, &new)?;
                // Whoever wrote it may have died with this process.
                if recent || row.is_none() {
                    applier.queue_row(&mut batch, &key, &path, stamp.ballot);
                }
            }
        }
        Kind::Block => {
            let meta: BlockMeta = found.head.decode().map_err(damaged)?;
            let old = applier.block(&meta.key)?;
            // A crash may have torn the copy that compaction was writing. It must not replace the original.
            let has_original = old.is_some_and(|old| !old.quarantined && old.location.precedes(&location));
            if has_original && found.data.is_none_or(|data| found.head.verify(0, data).is_err()) {
                applier.kill(&mut batch, &location, 0);
            } else {
                applier.put_block(&mut batch, &meta.key, location, old);
            }
        }
        Kind::BlocksDeleted => {
            let meta: BlocksDeleted = found.head.decode().map_err(damaged)?;
            let mut keys = Vec::new();
            for key in meta.keys {
                if !is_written_after(shared, &key, &location)? {
                    keys.push(key);
                }
            }
            applier.delete_blocks(&mut batch, &keys)?;
        }
        Kind::Directory => {
            let meta: DirectoryMeta = found.head.decode().map_err(damaged)?;
            shared.clock.observe(meta.directory.created.max(meta.directory.deleted));
            let directories = &shared.directories;
            let mut guard = directories.lock(directories.shard_of(&meta.key));
            let merged = match directories.stored(&meta.key)? {
                Some(old) => old.directory.merge(meta.directory),
                None => meta.directory,
            };
            directories.put(&mut guard, &meta.key, merged, location)?;
        }
        Kind::Forgotten => {
            let all: Forgotten = found.head.decode().map_err(damaged)?;
            let mut forgotten = Forgotten { items: Vec::new() };
            for item in all.items {
                match &item.key {
                    ItemKey::Block(key) if is_written_after(shared, key, &location)? => {}
                    _ => forgotten.items.push(item),
                }
            }
            forget::objects_and_blocks(shared, &forgotten, &mut batch)?;
            forget::directories(shared, &forgotten)?;
        }
        Kind::Rows => {}
    }
    if header.kind.is_metadata() {
        applier.count_metadata(&mut batch, location.volume, location.padded_len());
    }
    applier.index.write(batch)
}
