//! What there is in the end: everything whole on the devices that the rings give it to, and nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;

use kodiak_storage_api::{
    BlockKey, DeviceIndex, Directory, DirectoryKey, Layout, Map, ObjectKey, ObjectPath, ObjectRecord, Place,
    Row, StorageNode, StoredVersion, Tree, WorkKind,
};

use super::Plane;

/// A second by which everything is due.
const FAR: u64 = 4_000_000_000;

/// What of each thing is on which node.
type Copies<K, T> = BTreeMap<K, BTreeMap<usize, T>>;

/// Everything that all devices have.
#[derive(Default)]
struct All {
    objects: Copies<ObjectKey, (ObjectPath, StoredVersion)>,
    /// … and whether they are intact.
    blocks: Copies<BlockKey, bool>,
    directories: Copies<DirectoryKey, (Directory, Vec<Row>)>,
    damaged: Vec<String>,
}

impl Plane {
    /// What is wrong, if anything is.
    pub(super) async fn misplaced(&self) -> Result<(), String> {
        if !self.world.are_taken_up() {
            return Err("a machine goes by old rings".into());
        }
        let all = self.all().await;
        if let Some(damaged) = all.damaged.first() {
            return Err(damaged.clone());
        }
        let map = self.world.proxy().current_map();
        for (key, copies) in &all.objects {
            self.in_place(&map, (Tree::Objects(key.policy), key.place()), None, copies)?;
        }
        for (key, copies) in &all.directories {
            let name = copies.values().next().map_or("", |(directory, _)| &directory.name);
            self.in_place(&map, (Tree::of_directory(name), key.place()), None, copies)?;
        }
        for (key, copies) in &all.blocks {
            self.in_place(&map, (Tree::Blocks(key.policy), key.place), key.fragment(), copies)
                .map_err(|wrong| format!("{key:?}: {wrong}"))?;
        }
        let objects: Vec<(&ObjectPath, &StoredVersion)> =
            all.objects.values().filter_map(|copies| copies.values().next()).map(|(p, s)| (p, s)).collect();
        named(&map, &all)?;
        listed(&objects, &all.directories)?;
        self.queued().await
    }

    async fn all(&self) -> All {
        let mut all = All::default();
        for (node, memory) in self.world.nodes.iter().enumerate() {
            let contents = memory.contents().await;
            for (key, path, stored, intact) in contents.objects {
                if !intact {
                    all.damaged.push(format!("{path} is damaged on {node}"));
                }
                all.objects.entry(key).or_default().insert(node, (path, stored));
            }
            for (key, _, intact) in contents.blocks {
                all.blocks.entry(key).or_default().insert(node, intact);
            }
            for (key, directory, rows) in contents.directories {
                all.directories.entry(key).or_default().insert(node, (directory, rows));
            }
        }
        // What rots before it has a second copy is no block any more: if a record names it, it is lost.
        all.blocks.retain(|_, copies| copies.values().any(|intact| *intact));
        all
    }

    /// Whether all of those that ought to have something have the same, and nobody else has it. A fragment has one home.
    fn in_place<T: Debug>(
        &self,
        map: &Map,
        (tree, place): (Tree, Place),
        fragment: Option<usize>,
        copies: &BTreeMap<usize, T>,
    ) -> Result<(), String> {
        let partition = map.partition_of(tree, place).map_err(|error| error.to_string())?;
        let mut replicas = map.replicas(tree, partition).map_err(|error| error.to_string())?;
        if let Some(fragment) = fragment {
            replicas = replicas.into_iter().skip(fragment).take(1).collect();
        }
        let is_one = |node: &usize| {
            let node = map.node(&format!("n{node}"));
            node.is_some_and(|node| replicas.iter().any(|replica| Arc::ptr_eq(&replica.node, node)))
        };
        let homes: BTreeSet<usize> = (0..self.world.nodes.len()).filter(is_one).collect();
        let holders: BTreeSet<usize> = copies.keys().copied().collect();
        let shown: BTreeSet<String> = copies.values().map(|copy| format!("{copy:?}")).collect();
        if holders != homes {
            return Err(format!("{tree:?}: on {holders:?} instead of {homes:?}: {shown:?}"));
        }
        if shown.len() > 1 { Err(format!("{tree:?}: replicas differ: {copies:#?}")) } else { Ok(()) }
    }

    async fn queued(&self) -> Result<(), String> {
        for (number, node) in self.world.nodes.iter().enumerate() {
            let kinds = [WorkKind::Expire, WorkKind::Free, WorkKind::Totals, WorkKind::Reap, WorkKind::Rows];
            for kind in kinds {
                let work = node.next_work(DeviceIndex(0), kind, FAR, 10).await;
                let work = work.map_err(|error| error.to_string())?;
                if !work.is_empty() {
                    return Err(format!("node {number} still has to do {work:?}"));
                }
            }
        }
        Ok(())
    }
}

fn live<'a>(
    objects: &'a [(&'a ObjectPath, &'a StoredVersion)],
) -> impl Iterator<Item = (&'a ObjectPath, &'a ObjectRecord, &'a StoredVersion)> {
    objects.iter().filter_map(|(path, stored)| Some((*path, stored.version.live()?, *stored)))
}

/// Whether the blocks are those that records name.
fn named(map: &Map, All { objects, blocks, .. }: &All) -> Result<(), String> {
    let mut named = BTreeSet::new();
    for (object, copies) in objects {
        let Some((path, stored)) = copies.values().next() else { continue };
        let Some(record) = stored.version.live() else { continue };
        let policy = record.block_policy().unwrap_or(object.policy);
        let Layout::Extents(extents) = &record.layout else { continue };
        for extent in extents {
            for index in 0..extent.blocks() {
                let key = map.block(policy, extent.data, index).map_err(|error| error.to_string())?;
                let codec = map.codec(policy).map_err(|error| error.to_string())?;
                let keys = match codec {
                    Some(codec) => (0..codec.code().fragments()).map(|f| key.of_fragment(f)).collect(),
                    None => vec![key],
                };
                if let Some(lost) = keys.iter().find(|key| !blocks.contains_key(key)) {
                    return Err(format!("{lost:?} of {path} is lost: {record:?}"));
                }
                named.extend(keys);
            }
        }
    }
    match blocks.keys().find(|key| !named.contains(*key)) {
        Some(orphan) => Err(format!("no record names {orphan:?}, on {:?}", blocks[orphan].keys())),
        None => Ok(()),
    }
}

/// Whether containers list their objects, and accounts their containers with their totals.
fn listed(
    objects: &[(&ObjectPath, &StoredVersion)],
    directories: &Copies<DirectoryKey, (Directory, Vec<Row>)>,
) -> Result<(), String> {
    let mut expected: BTreeMap<String, BTreeMap<String, (u64, u64)>> = BTreeMap::new();
    let mut totals: BTreeMap<String, (u64, u64)> = BTreeMap::new();
    for (path, record, _) in live(objects) {
        let container = path.container_path().to_owned();
        // The bytes of a linked version count in the container of the versions.
        let size = if matches!(record.layout, Layout::Version(_)) { 0 } else { record.size };
        expected.entry(container.clone()).or_default().insert(path.object().to_owned(), (1, size));
        let (objects, bytes) = totals.entry(container).or_default();
        (*objects, *bytes) = (*objects + 1, *bytes + size);
    }
    let existing = || {
        let all = directories.values().filter_map(|copies| copies.values().next());
        all.filter(|(directory, _)| directory.exists())
    };
    for (directory, _) in existing() {
        if let Some((account, container)) = directory.name.split_once('/') {
            let total = totals.get(&directory.name).copied().unwrap_or_default();
            expected.entry(account.to_owned()).or_default().insert(container.to_owned(), total);
        }
    }
    for (directory, rows) in existing() {
        let live = rows.iter().filter(|row| !row.deleted);
        let shown: BTreeMap<String, (u64, u64)> =
            live.map(|row| (row.name.clone(), (row.objects, row.bytes))).collect();
        let expected = expected.remove(&directory.name).unwrap_or_default();
        if shown != expected {
            return Err(format!("{} shows {shown:?} instead of {expected:?}", directory.name));
        }
    }
    expected.into_iter().next().map_or(Ok(()), |(name, rows)| Err(format!("{name} of {rows:?} is gone")))
}
