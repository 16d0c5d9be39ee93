//! Reading everything that the index names, to find what has rotted before it is needed.
//!
//! A round reads the log in disk order. It then scans the index for items whose header or segment is gone. Damaged items
//! are [quarantined](crate::replica::quarantine), and repair replaces them.

mod log;
pub mod suspects;

use bytes::Bytes;
use kodiak_storage_api::{BlockKey, ItemKey, NodeError, Tree};
use rocksdb::ReadOptions;

use crate::engine::device::Device;
use crate::engine::fault::{self, Fault};
use crate::engine::group::Request;
use crate::engine::index::{BlockEntry, Family, ObjectEntry, decode, parse_block_key, parse_object_key};
use crate::engine::needle::{BlockMeta, Kind, Location, ObjectMeta};
use crate::replica::log_order::locate;
use crate::replica::quarantine::{self, Damage, Quarantined};
use crate::replica::trees::verified;

/// Where an audit continues: in the log, and then in the index.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditCursor {
    #[serde(default)]
    log: log::Progress,
    /// 0: records, 1: blocks.
    family: u8,
    after: Vec<u8>,
}

/// What one step of an audit has read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Audited {
    /// Needles.
    pub needles: u64,
    /// Bytes of them.
    pub bytes: u64,
    /// What was damaged, and is quarantined now.
    pub damaged: Vec<ItemKey>,
    /// Where to go on; none at the end.
    pub next: Option<AuditCursor>,
}

/// Reads about `limit` bytes from a position on.
pub async fn step(
    device: &std::sync::Arc<Device>,
    from: AuditCursor,
    limit: u64,
) -> Result<Audited, NodeError> {
    let (audited, damages) = device.blocking(move |device| read_some(device, from, limit)).await?;
    for damage in damages {
        record(device, damage).await?;
    }
    Ok(audited)
}

/// Audits one item ahead of its turn, after a failed read.
pub async fn suspect(device: &std::sync::Arc<Device>, key: ItemKey) -> Result<(), NodeError> {
    let find = move |device: &Device| {
        let Some(location) = locate(device, &key)? else { return Ok(None) };
        Ok(match verify(device, &key, &location)? {
            Verdict::Intact => None,
            Verdict::Wrong(reason) | Verdict::Unreadable(reason) => {
                Some(Damage::new(&device.shared, key, location, Some(reason)))
            }
        })
    };
    if let Some(damage) = device.blocking(find).await? {
        record(device, damage).await?;
        metrics::counter!("kodiak_audit_damaged_total", "device" => device.shared.name.clone()).increment(1);
    }
    Ok(())
}

/// Releases one item from quarantine ahead of its turn, if it is intact again.
pub async fn release_if_intact(device: &std::sync::Arc<Device>, key: ItemKey) -> Result<(), NodeError> {
    let find = move |device: &Device| {
        let applier = &device.shared.applier;
        let location = match &key {
            _ if may_be_deleted(device, &key) => None,
            ItemKey::Object(key) => applier.object(key)?.filter(|it| it.quarantined).map(|it| it.location),
            ItemKey::Block(key) => applier.block(key)?.filter(|it| it.quarantined).map(|it| it.location),
            ItemKey::Directory(_) | ItemKey::Row(..) => None,
        };
        let Some(location) = location else { return Ok(None) };
        let is_intact = matches!(verify(device, &key, &location)?, Verdict::Intact);
        Ok(is_intact.then(|| Damage::new(&device.shared, key, location, None)))
    };
    match device.blocking(find).await? {
        Some(release) => record(device, release).await,
        None => Ok(()),
    }
}

/// Quarantines or releases an item. Either can leave the replicas different, so repair does not wait for its next pass.
async fn record(device: &Device, damage: Damage) -> Result<(), NodeError> {
    device.ask(|done| Request::Quarantine(Box::new(damage), done)).await?;
    device.shared.health.request_catch_up();
    Ok(())
}

/// Damaged blocks of partitions that the device is no replica of: no repair would write them again, or give them back.
/// A block that merely cannot be read is not among them: it may be the only copy, and become readable again.
pub fn strays(device: &Device) -> Result<Vec<BlockKey>, NodeError> {
    let (index, mut strays) = (&device.shared.applier.index, Vec::new());
    let mut iterator = index.iterate(Family::Quarantine, ReadOptions::default());
    iterator.seek_to_first();
    while let Some((_, value)) = iterator.item() {
        if let ItemKey::Block(key) = decode::<Quarantined>(value)?.key
            && !device.held.is_replica(Tree::Blocks(key.policy), key.place)
            && let Some(entry) = device.shared.applier.block(&key)?
            && let Verdict::Wrong(_) = verify(device, &ItemKey::Block(key), &entry.location)?
        {
            strays.push(key);
        }
        iterator.next();
    }
    iterator.status().map_err(|error| index.failed(error))?;
    Ok(strays)
}

/// Lists up to `limit` quarantined fragments that follow `after`.
pub(crate) fn quarantined_fragments(
    device: &Device,
    after: Option<BlockKey>,
    limit: usize,
) -> Result<Vec<BlockKey>, NodeError> {
    let (index, mut keys) = (&device.shared.applier.index, Vec::new());
    let mut iterator = index.iterate(Family::Quarantine, ReadOptions::default());
    iterator.seek(after.as_ref().map(quarantine::block).unwrap_or_default());
    while let Some(value) = iterator.value().filter(|_| keys.len() < limit) {
        if let ItemKey::Block(key) = decode::<Quarantined>(value)?.key
            && key.fragment().is_some()
            && Some(key) != after
        {
            keys.push(key);
        }
        iterator.next();
    }
    iterator.status().map_err(|error| index.failed(error)).map(|()| keys)
}

/// Counts the items that have been in quarantine since `before`, in microseconds.
pub fn quarantined(device: &Device, before: u64) -> Result<u64, NodeError> {
    let (index, mut count) = (&device.shared.applier.index, 0);
    let mut iterator = index.iterate(Family::Quarantine, ReadOptions::default());
    iterator.seek_to_first();
    while let Some(value) = iterator.value() {
        count += u64::from(decode::<Quarantined>(value)?.found.micros() <= before);
        iterator.next();
    }
    iterator.status().map_err(|error| index.failed(error)).map(|()| count)
}

fn read_some(device: &Device, from: AuditCursor, limit: u64) -> Result<(Audited, Vec<Damage>), NodeError> {
    let (mut audited, mut damages) = (Audited::default(), Vec::new());
    let mut at = from;
    while !at.log.is_done() {
        damages.extend(at.log.advance(device, &mut audited, limit)?);
        if audited.bytes >= limit || device.stopping() {
            audited.next = Some(at);
            return Ok((audited, damages));
        }
    }
    loop {
        let family = if at.family == 0 { Family::Objects } else { Family::Blocks };
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let index = &device.shared.applier.index;
        let mut iterator = index.iterate(family, options);
        iterator.seek(&at.after);
        if iterator.key() == Some(&at.after[..]) {
            iterator.next();
        }
        while let Some((key, value)) = iterator.item() {
            let Entry { item, location, quarantined } = entry(family, key, value)?;
            audited.needles += 1;
            let must_read = quarantined || at.log.has_missed(device, &location);
            audited.bytes += if must_read { location.padded_len() } else { (key.len() + value.len()) as u64 };
            let verdict = if must_read { verify(device, &item, &location)? } else { Verdict::Intact };
            let reason = match verdict {
                Verdict::Intact => None,
                Verdict::Wrong(reason) | Verdict::Unreadable(reason) => Some(reason),
            };
            // Compaction or a client may have replaced the item meanwhile, so the writer checks its location.
            if reason.is_some() != quarantined && !(quarantined && may_be_deleted(device, &item)) {
                audited.damaged.extend(reason.is_some().then(|| item.clone()));
                damages.push(Damage::new(&device.shared, item, location, reason));
            }
            if audited.bytes >= limit || device.stopping() {
                audited.next = Some(AuditCursor { after: key.to_vec(), ..at });
                return Ok((audited, damages));
            }
            iterator.next();
        }
        iterator.status().map_err(|error| index.failed(error))?;
        if at.family == 1 {
            return Ok((audited, damages));
        }
        at = AuditCursor { family: 1, after: Vec::new(), ..at };
    }
}

/// A quarantined handoff does not hold back the reclamation of tombstones, so releasing it could undo a delete.
fn may_be_deleted(device: &Device, item: &ItemKey) -> bool {
    let ItemKey::Object(key) = item else { return false };
    let tree = Tree::Objects(key.policy);
    !device.held.is_replica(tree, key.place()) && !device.held.is_only_replica(tree)
}

/// What the index says about an object or a block.
struct Entry {
    item: ItemKey,
    location: Location,
    quarantined: bool,
}

fn entry(family: Family, key: &[u8], value: &[u8]) -> Result<Entry, NodeError> {
    let bad = || NodeError::Corrupt("index: invalid key".into());
    Ok(match family {
        Family::Objects => {
            let ObjectEntry { location, quarantined, .. } = ObjectEntry::from_bytes(value)?;
            Entry { item: ItemKey::Object(parse_object_key(key).ok_or_else(bad)?), location, quarantined }
        }
        _ => {
            let BlockEntry { location, quarantined } = BlockEntry::from_bytes(value)?;
            Entry { item: ItemKey::Block(parse_block_key(key).ok_or_else(bad)?), location, quarantined }
        }
    })
}

/// The result of reading an item.
enum Verdict {
    Intact,
    /// The stored bytes were read and are wrong.
    Wrong(String),
    /// The stored bytes cannot be read, on a device that otherwise works.
    Unreadable(String),
}

/// Reads an item. Fails if the error says nothing about the item: it is transient, or the device is dead.
fn verify(device: &Device, key: &ItemKey, location: &Location) -> Result<Verdict, NodeError> {
    let volume = match device.shared.applier.volumes.of(location) {
        Ok(volume) => volume,
        Err(error) => return Ok(Verdict::Unreadable(error.to_string())),
    };
    let mut bytes = vec![0; location.content_len()];
    match volume.file.read_at(&mut bytes, location.offset) {
        Ok(()) => {}
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            return Ok(Verdict::Wrong("log record is truncated".into()));
        }
        Err(error) if Fault::of(&error) == Fault::BadBlock => {
            device.folder.probe();
            let health = &device.shared.health;
            return if health.is_ok() {
                Ok(Verdict::Unreadable(error.to_string()))
            } else {
                Err(health.refusal())
            };
        }
        Err(error) => return Err(fault::response(&error)),
    }
    let bytes = Bytes::from(bytes);
    let matches = match key {
        ItemKey::Block(block) => {
            verified::<BlockMeta>(&volume, Kind::Block, location, &bytes).map(|(meta, data)| {
                meta.key == *block && (meta.digest == [0; 32] || blake3::hash(&data) == meta.digest)
            })
        }
        ItemKey::Object(object) => verified::<ObjectMeta>(&volume, Kind::Object, location, &bytes)
            .map(|(meta, _)| meta.key == *object),
        ItemKey::Directory(_) | ItemKey::Row(..) => Ok(true),
    };
    match matches {
        Ok(true) => Ok(Verdict::Intact),
        Ok(false) => Ok(Verdict::Wrong(quarantine::MISMATCH.into())),
        Err(NodeError::Corrupt(reason)) => Ok(Verdict::Wrong(reason)),
        Err(error) => Err(error),
    }
}
