//! What a device answers to its replicas: the items of a partition, and whole items to copy.

use std::ops::ControlFlow;

use bytes::Bytes;
use kodiak_storage_api::{
    BlockChecksums, BlockInfo, BlockKey, DirectoryKey, ITEMS_BYTES, Item, ItemCopy, ItemKey, NodeError,
    Place, Row, ScanCursor, ScanPage, ScanQuery, Tree,
};
use rocksdb::ReadOptions;

use crate::account_container::directories::StoredDirectory;
use crate::account_container::rows::{decode_row, row_key};
use crate::engine::apply::damaged;
use crate::engine::device::Device;
use crate::engine::fault;
use crate::engine::index::{
    Family, Index, ObjectEntry, after_prefix, decode, directory_key, is_quarantined, parse_block_key,
    parse_directory_key, parse_object_key, row_name,
};
use crate::engine::needle::{self, BlockMeta, Kind, Location, ObjectMeta};
use crate::engine::volume::Volume;
use crate::replica::digests::row_timestamp;
use crate::replica::log_order::locate;

/// Keys that one call looks at: bounds its time.
pub const KEYS_AT_ONCE: usize = 50_000;

/// Families that a tree's items are in, in the order of a scan.
fn families(tree: Tree) -> &'static [Family] {
    match tree {
        Tree::Accounts | Tree::Containers => &[Family::Directories, Family::Rows, Family::Tombstones],
        Tree::Objects(_) => &[Family::Objects],
        Tree::Blocks(_) => &[Family::Blocks],
    }
}

/// The first key that a partition may have, and the first after all of them unless those are the last ones.
fn range(query: &ScanQuery) -> (Vec<u8>, Option<Vec<u8>>) {
    let key = |place: &Place| match query.tree {
        Tree::Accounts | Tree::Containers => place.0.to_be_bytes().to_vec(),
        Tree::Objects(policy) | Tree::Blocks(policy) => {
            [&policy.0.to_be_bytes()[..], &place.0.to_be_bytes()].concat()
        }
    };
    let places = query.partition.places();
    (key(places.start()), after_prefix(&key(places.end())))
}

/// Which tree a directory's items are in, remembered for the rows that follow one another.
struct Owner<'i> {
    index: &'i Index,
    last: Option<(DirectoryKey, Option<Tree>)>,
}

impl Owner<'_> {
    fn tree(&mut self, key: &DirectoryKey) -> Result<Option<Tree>, NodeError> {
        if let Some((last, tree)) = self.last
            && last == *key
        {
            return Ok(tree);
        }
        let stored: Option<StoredDirectory> =
            self.index.get_decoded(Family::Directories, &directory_key(key))?;
        let tree = stored.map(|stored| Tree::of_directory(&stored.directory.name));
        self.last = Some((*key, tree));
        Ok(tree)
    }
}

/// A page of a partition's items, of those among so many keys.
pub fn scan(index: &Index, query: &ScanQuery, keys: usize) -> Result<ScanPage, NodeError> {
    let (mut phase, mut after) = match &query.after {
        None => (0, None),
        Some(ScanCursor(bytes)) => match bytes.split_first() {
            Some((phase, key)) => (usize::from(*phase), Some(key.to_vec())),
            None => return Err(NodeError::Corrupt("the scan cursor is empty".into())),
        },
    };
    let mut page = ScanPage::default();
    let mut owner = Owner { index, last: None };
    let mut looked_at = 0;
    while let Some(family) = families(query.tree).get(phase) {
        let left = after.take();
        let ended = each(index, *family, range(query), left.as_deref(), |key, value| {
            looked_at += 1;
            if let Some(item) = item(*family, query, &mut owner, key, value)? {
                page.items.push(item);
            }
            Ok(match page.items.len() >= query.limit || looked_at >= keys {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            })
        })?;
        if let Some(last) = ended {
            page.next = Some(ScanCursor([&[phase as u8], &last[..]].concat()));
            return Ok(page);
        }
        phase += 1;
    }
    Ok(page)
}

/// Visits the keys of a range that come after `after`; the last one, if it was told to stop.
fn each(
    index: &Index,
    family: Family,
    (from, to): (Vec<u8>, Option<Vec<u8>>),
    after: Option<&[u8]>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, NodeError>,
) -> Result<Option<Vec<u8>>, NodeError> {
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    if let Some(to) = to {
        options.set_iterate_upper_bound(to);
    }
    let mut iterator = index.iterate(family, options);
    iterator.seek(after.unwrap_or(&from));
    if after.is_some() && iterator.key() == after {
        iterator.next();
    }
    while let Some((key, value)) = iterator.item() {
        if visit(key, value)?.is_break() {
            return Ok(Some(key.to_vec()));
        }
        iterator.next();
    }
    iterator.status().map_err(|error| index.failed(error))?;
    Ok(None)
}

fn item(
    family: Family,
    query: &ScanQuery,
    owner: &mut Owner<'_>,
    key: &[u8],
    value: &[u8],
) -> Result<Option<Item>, NodeError> {
    let bad = || NodeError::Corrupt(format!("index: invalid key in {family:?}"));
    let wanted = |key: &ItemKey| query.buckets.contains(key.bucket());
    Ok(match family {
        Family::Objects => {
            let (object, entry) = (parse_object_key(key).ok_or_else(bad)?, ObjectEntry::from_bytes(value)?);
            (wanted(&ItemKey::Object(object)) && !entry.quarantined)
                .then(|| Item::object(object, entry.stamp.ballot, entry.deleted))
        }
        Family::Blocks => {
            let block = parse_block_key(key).ok_or_else(bad)?;
            (wanted(&ItemKey::Block(block)) && !is_quarantined(value)).then(|| Item::block(block))
        }
        Family::Directories => {
            let directory = parse_directory_key(key).ok_or_else(bad)?;
            if !wanted(&ItemKey::Directory(directory)) {
                return Ok(None);
            }
            let StoredDirectory { directory: record, .. } = decode(value)?;
            (Tree::of_directory(&record.name) == query.tree).then(|| Item::directory(directory, &record))
        }
        _ => {
            let directory = parse_directory_key(key).ok_or_else(bad)?;
            let name = row_name(key).ok_or_else(bad)?;
            if !query.buckets.contains(kodiak_storage_api::row_bucket(&directory.hash, name)) {
                return Ok(None);
            }
            let (timestamp, deleted) = (row_timestamp(value)?, family == Family::Tombstones);
            let is_its = owner.tree(&directory)? == Some(query.tree);
            is_its.then(|| Item::row(directory, name, timestamp, deleted))
        }
    })
}

/// Whole items, until they are too many bytes. Those in the log are read in disk order.
pub fn read_items(
    device: &Device,
    keys: &[ItemKey],
) -> Result<Vec<Result<Option<ItemCopy>, NodeError>>, NodeError> {
    let (mut copies, mut in_log, mut bytes) = (Vec::new(), Vec::new(), 0);
    for (number, key) in keys.iter().enumerate() {
        let location = locate(device, key).ok().flatten();
        let copy = if location.is_some() { Ok(None) } else { read_item(device, key) };
        in_log.extend(location.map(|at| (at.volume, at.offset, number)));
        bytes += location.map_or(0, |at| at.content_len());
        bytes += copy.as_ref().ok().and_then(Option::as_ref).map_or(64, ItemCopy::size);
        copies.push(copy);
        if bytes >= ITEMS_BYTES {
            break;
        }
    }
    in_log.sort_unstable();
    for (_, _, number) in in_log {
        copies[number] = read_item(device, &keys[number]);
    }
    Ok(copies)
}

fn read_item(device: &Device, key: &ItemKey) -> Result<Option<ItemCopy>, NodeError> {
    let shared = &device.shared;
    match key {
        ItemKey::Object(key) => {
            let find = || Ok(shared.applier.object(key)?.map(|e| (e.location, e.quarantined)));
            let Some((meta, data)) = needle::<ObjectMeta>(device, Kind::Object, find)? else {
                return Ok(None);
            };
            Ok(Some(ItemCopy::Object {
                path: meta.path,
                version: meta.version,
                stamp: meta.stamp,
                inline: data,
            }))
        }
        ItemKey::Block(key) => {
            let find = || Ok(shared.applier.block(key)?.map(|e| (e.location, e.quarantined)));
            let Some((meta, data)) = needle::<BlockMeta>(device, Kind::Block, find)? else { return Ok(None) };
            let info = BlockInfo {
                owner: meta.owner,
                digest: meta.digest,
                written: meta.written,
                len: data.len() as u32,
            };
            Ok(Some(ItemCopy::Block { info, data }))
        }
        ItemKey::Directory(key) => {
            Ok(shared.directories.stored(key)?.map(|stored| ItemCopy::Directory(stored.directory)))
        }
        ItemKey::Row(directory, name) => {
            let (index, key) = (&shared.applier.index, row_key(&directory_key(directory), name));
            if let Some(value) = index.get(Family::Rows, &key)? {
                return Ok(Some(ItemCopy::Row(decode_row(name.clone(), &value)?)));
            }
            let tombstone = index.get_decoded(Family::Tombstones, &key)?;
            Ok(tombstone.map(|at| ItemCopy::Row(Row::tombstone(name.clone(), at))))
        }
    }
}

/// Reads and verifies a whole needle. Compaction may take it elsewhere meanwhile: it is looked up twice.
fn needle<M: serde::de::DeserializeOwned>(
    device: &Device,
    kind: Kind,
    find: impl Fn() -> Result<Option<(Location, bool)>, NodeError>,
) -> Result<Option<(M, Bytes)>, NodeError> {
    let Some((first, quarantined)) = find()? else { return Ok(None) };
    if quarantined {
        return Err(NodeError::Corrupt("the replica is quarantined".into()));
    }
    match whole(device, kind, &first) {
        Err(NodeError::Corrupt(what)) => match find()? {
            None => Ok(None),
            Some((now, false)) if now != first => whole(device, kind, &now).map(Some),
            Some(_) => Err(NodeError::Corrupt(what)),
        },
        read => read.map(Some),
    }
}

/// Reads and verifies the needle that lies there.
fn whole<M: serde::de::DeserializeOwned>(
    device: &Device,
    kind: Kind,
    location: &Location,
) -> Result<(M, Bytes), NodeError> {
    let volume = device.shared.applier.volumes.of(location)?;
    let mut bytes = vec![0; location.content_len()];
    volume.file.read_at(&mut bytes, location.offset).map_err(|error| fault::response(&error))?;
    verified(&volume, kind, location, &Bytes::from(bytes))
}

/// Decodes and verifies the bytes that were read at a location.
pub fn verified<M: serde::de::DeserializeOwned>(
    volume: &Volume,
    kind: Kind,
    location: &Location,
    bytes: &Bytes,
) -> Result<(M, Bytes), NodeError> {
    let head =
        needle::decode_head(bytes, (location.volume, location.offset), volume.salt).map_err(damaged)?;
    if head.header.kind != kind {
        return Err(NodeError::Corrupt("the index points to a log record of the wrong type".into()));
    }
    let data = bytes.slice(location.head_len()..);
    head.verify(0, &data).map_err(damaged)?;
    Ok((head.decode().map_err(damaged)?, data))
}

/// The checksums that are stored with fragments.
pub fn block_checksums(device: &Device, keys: &[BlockKey]) -> Result<Vec<Option<BlockChecksums>>, NodeError> {
    let applier = &device.shared.applier;
    let checksums = |key: &BlockKey| {
        // Compaction may move the record after the first lookup.
        for _ in 0..2 {
            let Some(entry) = applier.block(key)? else { break };
            if let Ok((_, checksums)) =
                applier.read_head(Kind::Block, &entry.location, |head| head.decode_fragment())
            {
                return Ok(checksums);
            }
        }
        Ok(None)
    };
    keys.iter().map(checksums).collect()
}

/// What is known of blocks.
pub fn block_infos(device: &Device, keys: &[BlockKey]) -> Result<Vec<Option<BlockInfo>>, NodeError> {
    let applier = &device.shared.applier;
    let info = |key: &BlockKey| {
        let Some(entry) = applier.block(key)?.filter(|entry| !entry.quarantined) else { return Ok(None) };
        let (meta, len): (BlockMeta, u32) = match applier.read_meta(Kind::Block, &entry.location) {
            Ok(meta) => (meta, entry.location.data_len),
            // Compaction may have taken it elsewhere.
            Err(error) => match applier.block(key)?.filter(|now| now.location != entry.location) {
                Some(now) => (applier.read_meta(Kind::Block, &now.location)?, now.location.data_len),
                None => return Err(error),
            },
        };
        Ok(Some(BlockInfo { owner: meta.owner, digest: meta.digest, written: meta.written, len }))
    };
    let suspects = &device.shared.health.suspects;
    keys.iter().map(|key| info(key).inspect_err(|_| suspects.failed.add(ItemKey::Block(*key)))).collect()
}
