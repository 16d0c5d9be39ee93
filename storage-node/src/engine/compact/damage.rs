//! Compaction of a part of the log in which some records cannot be identified.

use std::ops::Range;

use bytes::Bytes;
use kodiak_storage_api::NodeError;

use super::{Moves, is_referenced};
use crate::account_container::directories::StoredDirectory;
use crate::engine::fault;
use crate::engine::group::Move;
use crate::engine::index::{Family, decode, encode, parse_directory_key};
use crate::engine::needle::{DirectoryMeta, Kind};
use crate::engine::recover::bad_sectors::is_replicated;
use crate::engine::scan::Walked;
use crate::engine::writer::Shared;

/// Prepares the removal of the lost records that a walk has found. Returns false for an only replica, because what is
/// left of them exists nowhere else.
pub(super) fn accept_losses(shared: &Shared, walked: &Walked) -> Result<bool, NodeError> {
    if walked.lost() == 0 && walked.unreadable.is_empty() {
        return Ok(true);
    }
    if !is_replicated(shared) {
        return Ok(false);
    }
    // A lost record may be a deletion or a listing entry, which a later rebuild of the index would lack.
    shared.applier.volumes.mark_incomplete().map_err(|error| fault::response(&error))?;
    Ok(true)
}

/// Whether a segment may be cut at `offset`, once the intact records after it have been moved.
pub(super) fn release(
    moves: &mut Moves<'_>,
    number: u32,
    offset: u64,
    walked: &Walked,
) -> Result<bool, NodeError> {
    let shared = &moves.device.shared;
    if !accept_losses(shared, walked)? {
        return Ok(false);
    }

    let offsets = offset..u64::MAX;
    directories_in(shared, number, &offsets)?.into_iter().try_for_each(|moved| moves.send(moved))?;
    moves.wait()?;
    // Damage in the last group is usually a torn write that the index never took.
    Ok(!is_referenced(shared, number, &offsets)?)
}

/// Recreates the records of accounts and containers from the index. No repair replaces them, because reads never
/// use the log's copy.
fn directories_in(shared: &Shared, number: u32, offsets: &Range<u64>) -> Result<Vec<Move>, NodeError> {
    let index = &shared.applier.index;
    let mut moves = Vec::new();
    let mut iterator = index.iterate(Family::Directories, rocksdb::ReadOptions::default());
    iterator.seek_to_first();
    while let Some((key, value)) = iterator.item() {
        let StoredDirectory { directory, location: from } = decode(value)?;
        if from.volume == number
            && offsets.contains(&from.offset)
            && let Some(key) = parse_directory_key(key)
        {
            let meta = encode(&DirectoryMeta { key, directory });
            moves.push(Move {
                kind: Kind::Directory,
                from,
                meta,
                data: Bytes::new(),
                leaves_earlier_records: true,
            });
        }
        iterator.next();
    }
    iterator.status().map_err(|error| index.failed(error))?;
    Ok(moves)
}
