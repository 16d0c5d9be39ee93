//! Items in which damage was found.
//!
//! They stay in the index, marked: a damaged record is still answered as damaged, never as absent, since a
//! majority might otherwise take an older version for the newest. They are in no digest, so that the
//! replicas differ until the item has been written again from an intact one. A read error can pass, so the
//! auditor also releases an item that it finds intact again.

use kodiak_storage_api::{BlockKey, Digest, ItemKey, NodeError, ObjectKey, Timestamp};
use serde::{Deserialize, Serialize};

use crate::engine::index::{
    Family, WriteBatch, block_key, encode, location_bytes, object_key, quarantined_bytes,
};
use crate::engine::needle::{self, BlockMeta, Head, Kind, Location, ObjectMeta};
use crate::engine::writer::Shared;
use crate::replica::digests::{block_place, object_place};

/// The reason for an item that is wrong although all its checksums match. No part of it can be trusted.
pub const MISMATCH: &str = "key or digest mismatch";

/// Damage that was found, or found to be gone.
#[derive(Clone, Debug)]
pub struct Damage {
    /// In what: a record or a block.
    pub key: ItemKey,
    /// Where it lies.
    pub location: Location,
    /// What is wrong. `None` releases the item from quarantine.
    pub reason: Option<String>,
    /// The object that the item belongs to, unless its name is damaged too.
    pub object: Option<String>,
}

/// Value of the `quarantine` family.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Quarantined {
    /// The item.
    pub key: ItemKey,
    /// What is wrong.
    pub reason: String,
    /// When that was found.
    pub found: Timestamp,
}

/// Key of a record in quarantine.
pub fn object(key: &ObjectKey) -> Vec<u8> {
    [&[0], &object_key(key)[..]].concat()
}

/// Key of a block in quarantine.
pub fn block(key: &BlockKey) -> Vec<u8> {
    [&[1], &block_key(key)[..]].concat()
}

/// The account, container and name of the object that a log record belongs to.
pub fn object_name(head: &Head<'_>) -> Option<String> {
    match head.header.kind {
        Kind::Object => head.decode().ok().map(|meta: ObjectMeta| meta.path.to_string()),
        Kind::Block => head.decode().ok().map(|meta: BlockMeta| meta.owner.to_string()),
        _ => None,
    }
}

fn read_object_name(shared: &Shared, location: &Location) -> Option<String> {
    let volume = shared.applier.volumes.get(location.volume)?;
    let mut bytes = vec![0; location.head_len()];
    volume.file.read_at(&mut bytes, location.offset).ok()?;
    object_name(&needle::decode_head(&bytes, (location.volume, location.offset), volume.salt).ok()?)
}

impl Damage {
    /// Reads the object's name from the log, so that the writer need not wait for a bad sector.
    pub fn new(shared: &Shared, key: ItemKey, location: Location, reason: Option<String>) -> Damage {
        Damage { key, location, reason, object: read_object_name(shared, &location) }
    }

    /// Marks or releases the item, if it still lies there.
    pub fn apply(&self, shared: &Shared, batch: &mut WriteBatch) -> Result<(), NodeError> {
        let (applier, is_damaged) = (&shared.applier, self.reason.is_some());
        let changes = |location, quarantined| location == self.location && quarantined != is_damaged;
        let (key, place, digest) = match &self.key {
            ItemKey::Object(key) => {
                let entry = applier.object(key)?;
                let Some(mut entry) = entry.filter(|e| changes(e.location, e.quarantined)) else {
                    return Ok(());
                };
                entry.quarantined = is_damaged;
                batch.put_cf(applier.index.family(Family::Objects), object_key(key), entry.to_bytes());
                (object(key), object_place(key), Digest::of_object(&key.hash, entry.stamp.ballot))
            }
            ItemKey::Block(key) => {
                if !applier.block(key)?.is_some_and(|e| changes(e.location, e.quarantined)) {
                    return Ok(());
                }
                let (marked, plain) = (quarantined_bytes(&self.location), location_bytes(&self.location));
                let value: &[u8] = if is_damaged { &marked } else { &plain };
                batch.put_cf(applier.index.family(Family::Blocks), block_key(key), value);
                (block(key), block_place(key), Digest::of_block(key))
            }
            ItemKey::Directory(_) | ItemKey::Row(..) => return Ok(()),
        };
        let family = applier.index.family(Family::Quarantine);
        let Some(reason) = self.reason.clone() else {
            tracing::info!(device = shared.name, object = self.object, item = ?self.key, "released an intact item from quarantine");
            batch.sums.add(place, digest);
            batch.delete_cf(family, key);
            return Ok(());
        };
        tracing::error!(
            device = shared.name,
            object = self.object,
            item = ?self.key,
            reason,
            segment = %applier.volumes.path(self.location.volume).display(),
            advice = "run `kodiak check` to see whether it has an intact replica",
            "quarantined a damaged item"
        );
        batch.sums.remove(place, digest);
        let value = Quarantined { key: self.key.clone(), reason, found: shared.clock.now() };
        batch.put_cf(family, key, encode(&value));
        Ok(())
    }
}
