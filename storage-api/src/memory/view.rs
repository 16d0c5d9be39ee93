//! What a device shows: the outcome of its log.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{
    BlockChecksums, BlockInfo, BlockKey, Directory, DirectoryInfo, DirectoryKey, DirectoryWrite, Entry, Item,
    ItemKey, ListQuery, NodeError, ObjectKey, ObjectPath, ObjectWrite, Page, Partition, Place, Row,
    RowDurability, Stamp, Stats, StoredVersion, Timestamp, WorkId, WorkKind,
};

use super::queues::Queues;

/// One entry of the log.
#[derive(Clone)]
pub(super) enum Record {
    Object(Box<ObjectWrite>),
    /// A version copied from another replica. Its listing entry needs no check.
    Learned(Box<ObjectWrite>),
    Block(BlockKey, Block),
    BlocksDeleted(Vec<BlockKey>),
    Directory(DirectoryKey, Directory),
    /// Rows, and where they come from.
    Rows(DirectoryKey, Vec<Row>, RowDurability),
    /// Items that are elsewhere, or that nobody needs.
    Forgotten(Vec<Item>),
    /// Items of a queue that are done, and when.
    Finished(WorkKind, Vec<WorkId>, Timestamp),
    /// Partitions of containers are whole: their accounts are told again.
    Filled(Vec<Partition>),
}

impl Record {
    /// The listing entry of a write whose version is stored already. It may have been refused the first time.
    pub(super) fn row_of(write: &ObjectWrite) -> Option<Record> {
        let row = write.version.row(&write.path, write.key.policy, write.stamp.ballot);
        write.row.map(|target| Record::Rows(target.directory, vec![row], RowDurability::Synced))
    }

    /// What is left of it where all accounts and containers are lost.
    pub(super) fn without_directories(self) -> Option<Record> {
        match self {
            Record::Object(write) => Some(Record::Object(Box::new(ObjectWrite { row: None, ..*write }))),
            Record::Learned(write) => Some(Record::Learned(Box::new(ObjectWrite { row: None, ..*write }))),
            Record::Block(..) | Record::BlocksDeleted(_) | Record::Finished(..) => Some(self),
            Record::Directory(..) | Record::Rows(..) | Record::Filled(_) => None,
            Record::Forgotten(mut items) => {
                items.retain(|item| matches!(item.key, ItemKey::Object(_) | ItemKey::Block(_)));
                Some(Record::Forgotten(items))
            }
        }
    }
}

pub(super) struct Object {
    pub(super) path: ObjectPath,
    pub(super) stored: StoredVersion,
    /// Bits have flipped.
    pub(super) damaged: bool,
    /// … and that was noticed: it counts as lacking until it is written again.
    pub(super) quarantined: bool,
}

#[derive(Clone)]
pub(super) struct Block {
    pub(super) info: BlockInfo,
    pub(super) checksums: Option<BlockChecksums>,
    pub(super) data: Bytes,
    pub(super) quarantined: bool,
}

impl Block {
    /// Whether the bytes are what was written.
    pub(super) fn is_intact(&self) -> bool {
        *blake3::hash(&self.data).as_bytes() == self.info.digest
    }

    /// Flips a bit, or cuts off what a crash has kept from being written.
    pub(super) fn spoil(&mut self, torn: bool) {
        let mut bytes = self.data.to_vec();
        match bytes.last_mut() {
            Some(last) if !torn => *last ^= 1,
            _ => drop(bytes.pop()),
        }
        self.data = bytes.into();
    }
}

pub(super) struct Held {
    pub(super) directory: Directory,
    pub(super) rows: BTreeMap<String, Row>,
}

#[derive(Default)]
pub(super) struct View {
    pub(super) objects: BTreeMap<ObjectKey, Object>,
    pub(super) blocks: BTreeMap<BlockKey, Block>,
    pub(super) directories: BTreeMap<DirectoryKey, Held>,
    pub(super) queues: Queues,
    /// The origins of versions that are marked as chosen. They are not in the log, so a crash loses them.
    pub(super) chosen: BTreeMap<ObjectKey, Timestamp>,
    /// A fault: bounds do not count.
    unbounded: bool,
}

fn stats<'r>(rows: impl Iterator<Item = &'r Row>) -> Stats {
    rows.filter(|row| !row.deleted).fold(Stats::default(), |stats, row| Stats {
        rows: stats.rows + 1,
        objects: stats.objects + row.objects,
        bytes: stats.bytes + row.bytes,
    })
}

impl View {
    /// The outcome of a log.
    pub(super) fn of(log: &[Record], unbounded: bool) -> View {
        let mut view = View { unbounded, ..View::default() };
        for record in log {
            // Refused rows were refused before.
            let _ = view.apply(record);
        }
        view
    }

    pub(super) fn stamp(&self, key: &ObjectKey) -> Option<Stamp> {
        self.objects.get(key).map(|object| object.stored.stamp)
    }

    pub(super) fn object(&self, key: &ObjectKey, data: bool) -> Result<Option<StoredVersion>, NodeError> {
        let Some(object) = self.objects.get(key) else { return Ok(None) };
        // As a real node, which reads the record alone where the bytes are not asked for.
        let reads_all = data || !object.stored.version.is_inline();
        if object.damaged && reads_all {
            return Err(NodeError::Corrupt("bits have flipped".into()));
        }
        let inline = object.stored.inline.clone().filter(|_| data);
        Ok(Some(StoredVersion { inline, ..object.stored.clone() }))
    }

    pub(super) fn rot(&mut self, choose: impl FnOnce(usize) -> usize) {
        if !self.objects.is_empty() {
            let index = choose(self.objects.len());
            self.objects.values_mut().skip(index).take(1).for_each(|object| object.damaged = true);
        }
    }

    pub(super) fn rot_block(&mut self, choose: impl FnOnce(usize) -> usize) {
        if !self.blocks.is_empty() {
            let index = choose(self.blocks.len());
            self.blocks.values_mut().skip(index).take(1).for_each(|block| block.spoil(false));
        }
    }

    /// Reads everything and notices what is damaged.
    pub(super) fn audit(&mut self) {
        self.objects.values_mut().for_each(|object| object.quarantined = object.damaged);
        self.blocks.values_mut().for_each(|block| block.quarantined = !block.is_intact());
    }

    pub(super) fn heal(&mut self) {
        self.objects.values_mut().for_each(|object| object.damaged = false);
    }

    pub(super) fn changed(&self, write: &DirectoryWrite) -> Result<(Directory, bool), NodeError> {
        let held = self.directories.get(&write.key);
        let live = held.is_some_and(|held| held.rows.values().any(|row| !row.deleted));
        let old = held.map(|held| &held.directory);
        let (new, created) = write.apply(old.cloned())?;
        write.check(old, &new, live)?;
        Ok((new, created))
    }

    /// Shows a record; what was refused of it is the answer.
    pub(super) fn apply(&mut self, record: &Record) -> Result<(), NodeError> {
        match record {
            Record::Object(write) | Record::Learned(write) => {
                let stored = StoredVersion {
                    version: write.version.clone(),
                    stamp: write.stamp,
                    inline: Some(write.inline.concat().into()),
                };
                let old = self.objects.get(&write.key).map(|object| &object.stored);
                self.queues.replaced(&write.key, &write.path, old, Some(&stored));
                let object = Object { path: write.path.clone(), stored, damaged: false, quarantined: false };
                self.objects.insert(write.key, object);
                let shown = self.show_row(write);
                if matches!(record, Record::Object(_)) && (write.row.is_none() || shown.is_err()) {
                    self.queues.unlisted(write);
                }
                return shown;
            }
            Record::Block(key, block) => drop(self.blocks.insert(*key, block.clone())),
            Record::BlocksDeleted(keys) => keys.iter().for_each(|key| drop(self.blocks.remove(key))),
            Record::Directory(key, directory) => {
                let held = self
                    .directories
                    .entry(*key)
                    .or_insert_with(|| Held { directory: directory.clone(), rows: BTreeMap::new() });
                held.directory = held.directory.clone().merge(directory.clone());
            }
            Record::Rows(key, rows, durability) => {
                self.put_rows(key, rows, !durability.is_copy())?;
                if let Some(held) = self.directories.get(key)
                    && durability.is_copy()
                {
                    let known = *durability == RowDurability::Known;
                    rows.iter().for_each(|row| self.queues.copied(&held.directory, row, known));
                }
            }
            Record::Forgotten(items) => items.iter().for_each(|item| self.forget(item)),
            Record::Finished(kind, ids, at) => {
                for key in self.queues.told(*kind, ids) {
                    if let Some(held) = self.directories.get(&key) {
                        self.queues.look_again(held.directory.name.clone(), *at);
                    }
                }
                self.queues.finish(*kind, ids);
            }
            Record::Filled(partitions) => {
                let within = |place: Place| partitions.iter().any(|p| p.places().contains(&place));
                let held = self.directories.iter();
                held.filter(|(key, held)| held.directory.name.contains('/') && within(key.place()))
                    .for_each(|(key, _)| self.queues.totals_changed(*key));
            }
        }
        Ok(())
    }

    fn forget(&mut self, item: &Item) {
        if !self.is_there(item) {
            return;
        }
        match &item.key {
            ItemKey::Object(key) => {
                if let Some(object) = self.objects.remove(key) {
                    self.queues.replaced(key, &object.path, Some(&object.stored), None);
                }
            }
            ItemKey::Block(key) => drop(self.blocks.remove(key)),
            ItemKey::Directory(key) => drop(self.directories.remove(key)),
            ItemKey::Row(key, name) => {
                if let Some(held) = self.directories.get_mut(key) {
                    held.rows.remove(name);
                    if held.directory.name.contains('/') && !item.deleted {
                        self.queues.totals_changed(*key);
                    }
                }
            }
        }
    }

    fn show_row(&mut self, write: &ObjectWrite) -> Result<(), NodeError> {
        let Some(target) = write.row else { return Ok(()) };
        let row = write.version.row(&write.path, write.key.policy, write.stamp.ballot);
        self.put_rows(&target.directory, &[row], true)
    }

    /// Stores the rows that are not refused. A container's totals are queued if the rows together change them.
    fn put_rows(&mut self, key: &DirectoryKey, rows: &[Row], fenced: bool) -> Result<(), NodeError> {
        let names: BTreeSet<&str> = rows.iter().map(|row| row.name.as_str()).collect();
        let totals = |view: &View| {
            let held = view.directories.get(key).filter(|held| held.directory.name.contains('/'))?;
            Some(stats(names.iter().filter_map(|name| held.rows.get(*name))))
        };
        let before = totals(self);
        let puts: Vec<_> = rows.iter().map(|row| self.put_row(key, row, fenced)).collect();
        if totals(self) != before {
            self.queues.totals_changed(*key);
        }
        if puts.contains(&Err(NodeError::Moved)) { Err(NodeError::Moved) } else { puts.into_iter().collect() }
    }

    fn put_row(&mut self, key: &DirectoryKey, row: &Row, fenced: bool) -> Result<(), NodeError> {
        let held = self.directories.get_mut(key).ok_or(NodeError::NoDirectory)?;
        if row.is_astray(held.directory.policy) {
            return Err(NodeError::NoDirectory);
        }
        let bounds = held.directory.bounds().filter(|_| fenced && !self.unbounded);
        if bounds.is_some_and(|bounds| !bounds.contain(&row.name)) {
            return Err(NodeError::Moved);
        }
        // As in a real node: a container's deletion may have been refused and undone.
        let container = held.directory.name.contains('/');
        let late = !container && row.timestamp <= held.directory.deleted;
        if !row.deleted && (!held.directory.exists() || late) {
            return Err(NodeError::NoDirectory);
        }
        let old = held.rows.get(&row.name);
        if old.is_none_or(|old| old.timestamp < row.timestamp) {
            let kept = Row { extra: row.kept().cloned().collect(), ..row.clone() };
            held.rows.insert(row.name.clone(), kept);
        }
        Ok(())
    }

    pub(super) fn info(&self, key: &DirectoryKey) -> Option<DirectoryInfo> {
        let held = self.directories.get(key)?;
        Some(DirectoryInfo { directory: held.directory.clone(), stats: stats(held.rows.values()) })
    }

    pub(super) fn list(&self, key: &DirectoryKey, query: &ListQuery) -> Result<Page, NodeError> {
        let mut page = Page::default();
        let held = self.directories.get(key);
        query.check(held.map(|held| &held.directory))?;
        let Some(held) = held else { return Ok(page) };
        let (after, before) = match query.reverse {
            false => (&query.marker, &query.end_marker),
            true => (&query.end_marker, &query.marker),
        };
        let within = |name: &str| {
            query.names.contains(name)
                && after.as_deref().is_none_or(|after| name > after)
                && before.as_deref().is_none_or(|b| name < b)
        };
        // A marker hides the prefixes up to itself.
        let hidden = |prefix: &str| match (&query.marker, query.reverse) {
            (Some(marker), false) => prefix <= marker.as_str(),
            (Some(marker), true) => prefix >= marker.as_str(),
            (None, _) => false,
        };
        let mut names: Vec<&Row> =
            held.rows.values().filter(|row| row.name.starts_with(&query.prefix)).collect();
        if query.reverse {
            names.reverse();
        }
        names.retain(|row| within(&row.name));
        let delimiter = query.delimiter.as_deref();
        let rolled_up = |name: &str| {
            let end = delimiter.and_then(|of| Some(name[query.prefix.len()..].find(of)? + of.len()));
            end.map(|end| name[..query.prefix.len() + end].to_owned())
        };
        for row in names.iter().filter(|row| !row.deleted) {
            let entry = match rolled_up(&row.name) {
                Some(prefix) if hidden(&prefix) => continue,
                Some(prefix) => Entry::Prefix(prefix),
                None => Entry::Row((*row).clone()),
            };
            if page.entries.last() == Some(&entry) {
                continue;
            }
            if page.entries.len() == query.limit {
                page.truncated = true;
                break;
            }
            page.entries.push(entry);
        }
        if query.tombstones {
            // Those of the names that the page covers and that are not rolled up, in the order of all entries.
            let last = page.entries.last().filter(|_| page.truncated).map(|entry| entry.name().to_owned());
            let beyond = |name: &str| {
                let last = last.as_deref();
                last.is_some_and(|last| if query.reverse { name < last } else { name > last })
            };
            let dead = names.iter().filter(|row| row.deleted && !beyond(&row.name));
            let dead = dead.filter(|row| rolled_up(&row.name).is_none());
            page.entries.extend(dead.map(|row| Entry::Row((*row).clone())));
            page.entries.sort_by(|a, b| match query.reverse {
                true => b.name().cmp(a.name()),
                false => a.name().cmp(b.name()),
            });
            page.truncated |= page.entries.len() > query.limit;
            page.entries.truncate(query.limit);
        }
        Ok(page)
    }
}
