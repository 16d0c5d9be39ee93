//! Which share of a full device's [reserve](crate::engine::reserve) a write may use.
//!
//! A small record that replaces another one is paid for by the garbage that it leaves. A record under a new name is
//! not, and a client can send any number of those.

use kodiak_storage_api::{
    BlockKey, DirectoryKey, DirectoryWrite, ItemKey, Layout, NodeError, ObjectWrite, Pending, Row,
};

use super::Shared;
use crate::engine::index::{BlockEntry, ObjectEntry};
use crate::engine::reserve::Claim;
use crate::replica::forget;

/// The claim of data that replaces a damaged record. Compaction cannot free that record's segment before.
const REPAIR: Claim = Claim::Metadata;
/// The account in which the proxy stores IAM records.
const IAM_ACCOUNT: &str = ".iam";
/// An IAM change that adds at most this many bytes, such as deactivating a key, counts as a delete.
const IAM_SLACK: u64 = 64;

/// The claim of a block that replaces `old`.
pub(super) fn of_block(key: &BlockKey, old: Option<BlockEntry>) -> Claim {
    match old {
        Some(old) if old.quarantined => REPAIR,
        _ if key.data.is_urgent() => Claim::Urgent,
        _ => Claim::Data,
    }
}

/// The claim of a version that replaces `old`.
pub(super) fn of_object(write: &ObjectWrite, old: Option<ObjectEntry>) -> Claim {
    let Some(record) = write.version.live() else {
        return if old.is_some() { Claim::Delete } else { Claim::Metadata };
    };
    let is_internal = write.path.account().starts_with('\0');
    let replaces_live = old.is_some_and(|old| !old.deleted);

    // Aborting an upload and expiring objects update the store's own records.
    if is_internal && replaces_live && record.size == 0 {
        return Claim::Delete;
    }
    if !write.version.may_use_reserve() {
        return match &record.layout {
            _ if old.is_some_and(|old| old.quarantined) => REPAIR,
            // Its blocks are stored already. If this small record were refused, each retry would leave more of them.
            Layout::Extents(extents) if !extents.is_empty() => Claim::WriteBack,
            _ => Claim::Data,
        };
    }
    if write.path.account() == IAM_ACCOUNT {
        let inline = write.inline.iter().map(|piece| piece.len() as u64).sum::<u64>();
        let is_paid_for = old.is_some_and(|old| inline <= u64::from(old.location.data_len) + IAM_SLACK);
        return if is_paid_for { Claim::Delete } else { Claim::Urgent };
    }
    match Pending::of(&record.listing) {
        Some(Pending::Delete) => Claim::Delete,
        // The journal record of a delete marker.
        Some(_) => Claim::Metadata,
        // A queued event.
        None if is_internal && !replaces_live => Claim::Metadata,
        // It applies a journal record. Until it is stored, no version of that key can be deleted.
        None => Claim::Delete,
    }
}

/// The claim of a change to an account or container.
pub(super) fn of_directory(shared: &Shared, write: &DirectoryWrite) -> Result<Claim, NodeError> {
    let is_known = shared.directories.stored(&write.key)?.is_some();
    Ok(if is_known { Claim::Delete } else { Claim::Metadata })
}

/// Whether each listing entry replaces one of the same name.
pub(super) fn are_replacements(shared: &Shared, key: DirectoryKey, rows: &[Row]) -> Result<bool, NodeError> {
    for row in rows {
        if !forget::is_known(shared, &ItemKey::Row(key, row.name.clone()))? {
            return Ok(false);
        }
    }
    Ok(true)
}
