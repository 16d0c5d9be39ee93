//! Several real nodes in one process, and a map over them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kodiak_ring::{NewDevice, PlacementKey, Ring, RingBuilder};
use kodiak_storage_api::jobs::{Jobs, Pace};
use kodiak_storage_api::{
    Assignment, Begins, BlockKey, BlockWrite, Clock, DataId, DeviceIndex, DirectoryChange, DirectoryWrite,
    Map, NodeError, Nodes, ObjectPath, ObjectWrite, Placement, Policy, PolicyIndex, Protection, Replica, Row,
    RowDurability, Stamp, StorageNode, Timestamp, Tree, Version,
};
use kodiak_storage_node::disk::SystemDisk;
use kodiak_storage_node::repair::heal::Healer;
use kodiak_storage_node::repair::replicator::{self, Pass, PassJobs};
use kodiak_storage_node::{Node, NodeSettings};

use crate::rig::{Rig, record, settings};

pub const POLICY: PolicyIndex = PolicyIndex(0);
pub const TREES: [Tree; 4] = [Tree::Accounts, Tree::Containers, Tree::Objects(POLICY), Tree::Blocks(POLICY)];

pub struct Cluster {
    folders: Vec<tempfile::TempDir>,
    pub nodes: Vec<Arc<Node>>,
    pub clock: Arc<Clock>,
    builder: RingBuilder,
    pub map: Arc<Map>,
    protection: Protection,
}

fn name(node: usize) -> String {
    format!("n{node}")
}

fn small(folder: &std::path::Path) -> NodeSettings {
    NodeSettings { index_cache: 2 << 20, index_buffers: 2 << 20, ..settings(folder, 1) }
}

impl Cluster {
    /// `count` nodes of one device each; the first three (or fewer) are in the rings.
    pub fn new(count: usize) -> Cluster {
        Cluster::protected(count, Protection::Replicated)
    }

    /// The same with another protection of blocks.
    pub fn protected(count: usize, protection: Protection) -> Cluster {
        Cluster::build(count, count.min(3), protection)
    }

    /// `count` nodes, of which the first `replicas` are in the rings.
    pub fn with_replicas(count: usize, replicas: usize) -> Cluster {
        Cluster::build(count, replicas, Protection::Replicated)
    }

    /// `count` nodes, of which the first `replicas` are in the rings, with any protection.
    pub fn build(count: usize, replicas: usize, protection: Protection) -> Cluster {
        let clock = Arc::new(Clock::system(1));
        let folders: Vec<_> = (0..count).map(|_| tempfile::tempdir().unwrap()).collect();
        let open = |folder: &tempfile::TempDir| Node::open(small(folder.path()), clock.clone()).unwrap();
        let nodes: Vec<_> = folders.iter().map(open).collect();
        let mut builder = RingBuilder::new(4, replicas as f64, 0, 1).unwrap();
        for node in 0..replicas {
            builder.add_device(NewDevice::new(0, 0, &name(node), "d1")).unwrap();
        }
        builder.rebalance(1).unwrap();
        let map = map(&builder.ring().unwrap(), &nodes, protection);
        Cluster { folders, nodes, clock, builder, map, protection }
    }

    /// Puts another ring in force.
    pub fn change(&mut self, change: impl FnOnce(&mut RingBuilder)) {
        change(&mut self.builder);
        self.builder.forget_moves();
        self.builder.rebalance(2).unwrap();
        self.map = map(&self.builder.ring().unwrap(), &self.nodes, self.protection);
    }

    /// Drops the last replicas of each partition, without a rebalance.
    pub fn truncate(&mut self, replicas: usize) {
        self.builder.truncate_replicas(replicas).unwrap();
        self.map = map(&self.builder.ring().unwrap(), &self.nodes, self.protection);
    }

    /// A map that reaches one node through `link`.
    pub fn map_with(&self, node: usize, link: Arc<dyn StorageNode>) -> Arc<Map> {
        let mut by_name: Nodes = (0..self.nodes.len()).map(|it| (name(it), self.replica(it).node)).collect();
        by_name.insert(name(node), link);
        map_by_name(&self.builder.ring().unwrap(), &by_name, self.protection)
    }

    /// Replaces a node's disk by an empty one.
    pub fn wipe(&mut self, node: usize) {
        self.nodes[node].shutdown();
        self.folders[node] = tempfile::tempdir().unwrap();
        self.nodes[node] = Node::open(small(self.folders[node].path()), self.clock.clone()).unwrap();
        self.map = map(&self.builder.ring().unwrap(), &self.nodes, self.protection);
    }

    /// Replaces a node by one whose device is out of service.
    pub fn unmount(&mut self, node: usize) {
        self.nodes[node].shutdown();
        self.folders[node] = tempfile::tempdir().unwrap();
        self.nodes[node] = Rig::degraded(settings(self.folder(node), 2), &["d1"], Arc::new(SystemDisk)).node;
    }

    /// Stops a node, lets something happen to its folder, and starts it. In another place: maps may still hold the old one.
    pub fn restart(&mut self, node: usize, meanwhile: impl FnOnce(&std::path::Path)) {
        self.nodes[node].shutdown();
        let folder = tempfile::tempdir().unwrap();
        let from = self.folder(node).join("d1");
        // Not by `cp`: a child process would hold the locks of other tests' devices for a moment.
        crate::rig::copy(&from, &folder.path().join("d1"));
        self.folders[node] = folder;
        meanwhile(self.folder(node));
        self.nodes[node] = Node::open(small(self.folders[node].path()), self.clock.clone()).unwrap();
        self.map = map(&self.builder.ring().unwrap(), &self.nodes, self.protection);
    }

    /// Tells a node that it is a replica of everything.
    pub fn assign(&self, node: usize, begins: Begins) {
        let assignment = |tree: Tree| {
            let partitions: Vec<_> = self.map.partitions(tree).unwrap().collect();
            Assignment { tree, power: partitions[0].power(), partitions, begins, alone: false }
        };
        self.nodes[node].adopt(DeviceIndex(0), &TREES.map(assignment)).unwrap();
    }

    pub fn folder(&self, node: usize) -> &std::path::Path {
        self.folders[node].path()
    }

    pub fn replica(&self, node: usize) -> Replica {
        Replica { node: self.nodes[node].clone(), device: DeviceIndex(0) }
    }

    pub fn healer(&self) -> Healer {
        let pace = Arc::new(Pace::new(1 << 40));
        Healer {
            map: self.map.clone(),
            clock: self.clock.clone(),
            pace,
            quiet: Duration::ZERO,
            turn: None,
            many: Default::default(),
        }
    }

    /// A pass over each of these nodes.
    pub async fn pass(&self, nodes: &[usize]) -> Pass {
        let (mut all, jobs) = (Pass::default(), Jobs::new(self.clock.clone()));
        for node in nodes {
            let jobs = PassJobs::of(&jobs, &name(*node), 1);
            let pass = replicator::pass(&self.healer(), &self.replica(*node), true, &jobs).await.unwrap();
            all.differing += pass.differing;
            all.handed_back += pass.handed_back;
            all.waiting += pass.waiting;
            all.healed.add(pass.healed);
        }
        all
    }

    pub async fn create(&self, name: &str, on: &[usize]) {
        let create = DirectoryChange::Create { policy: POLICY, headers: Vec::new() };
        assert!(self.directory(name, create, on).await.all(|done| done.is_ok()));
    }

    pub async fn directory(
        &self,
        name: &str,
        change: DirectoryChange,
        on: &[usize],
    ) -> impl Iterator<Item = Result<(), NodeError>> + use<> {
        let key = if name.contains('/') { self.map.container(name) } else { self.map.account(name) };
        let timestamp = self.clock.now();
        let mut done = Vec::new();
        for node in on {
            let write = DirectoryWrite { key, name: name.into(), timestamp, change: change.clone() };
            done.push(self.nodes[*node].write_directory(DeviceIndex(0), write).await.map(drop));
        }
        done.into_iter()
    }

    /// A new object without a row.
    pub fn object(&self, name: &str, body: &[u8]) -> ObjectWrite {
        let (at, path) = (self.clock.now(), ObjectPath::parse(name).unwrap());
        ObjectWrite {
            key: self.map.object(&path, POLICY).unwrap(),
            path,
            version: Version::Live(record(at, body.len() as u64)),
            stamp: Stamp::first(at),
            expect: None,
            inline: vec![Bytes::copy_from_slice(body)],
            row: None,
        }
    }

    /// Writes a version to some nodes, and its row to the same. Whether each took it.
    pub async fn write(&self, name: &str, body: Option<&[u8]>, on: &[usize]) -> (Timestamp, Vec<bool>) {
        let at = self.clock.now();
        let path = ObjectPath::parse(name).unwrap();
        let key = self.map.object(&path, POLICY).unwrap();
        let version = match body {
            Some(body) => Version::Live(record(at, body.len() as u64)),
            None => Version::Deleted(at),
        };
        let mut taken = Vec::new();
        for node in on {
            let write = ObjectWrite {
                key,
                path: path.clone(),
                version: version.clone(),
                stamp: Stamp::first(at),
                expect: None,
                inline: body.map(Bytes::copy_from_slice).into_iter().collect(),
                row: None,
            };
            let node = &self.nodes[*node];
            let written = node.write_object(DeviceIndex(0), write).await;
            let rows: Vec<Row> = vec![version.row(&path, POLICY, at)];
            let directory = self.map.container(path.container_path());
            let rows = node.write_rows(DeviceIndex(0), directory, rows, RowDurability::Synced).await;
            taken.push(written.is_ok() && rows.is_ok());
        }
        (at, taken)
    }

    pub async fn read(&self, node: usize, name: &str) -> Result<Option<Bytes>, NodeError> {
        let path = ObjectPath::parse(name).unwrap();
        let key = self.map.object(&path, POLICY).unwrap();
        let stored = self.nodes[node].read_object(DeviceIndex(0), key, true).await?;
        Ok(stored.filter(|s| s.version.live().is_some()).and_then(|s| s.inline))
    }

    pub fn block(&self, data: u8, index: u32) -> BlockKey {
        self.map.block(POLICY, DataId([data; 16]), index).unwrap()
    }

    pub async fn put_block(&self, key: BlockKey, body: &[u8], on: &[usize]) {
        for node in on {
            let write = BlockWrite {
                key,
                owner: ObjectPath::new("a", "c", "big"),
                digest: *blake3::hash(body).as_bytes(),
                data: vec![Bytes::copy_from_slice(body)],
            };
            self.nodes[*node].write_block(DeviceIndex(0), write).await.unwrap();
        }
    }

    /// Whether these nodes have the same in every tree.
    pub async fn equal(&self, nodes: &[usize]) -> bool {
        for tree in TREES {
            let mut all = Vec::new();
            for node in nodes {
                all.push(
                    self.nodes[*node]
                        .digests(DeviceIndex(0), tree, self.map.partitions(tree).unwrap())
                        .await
                        .unwrap(),
                );
            }
            if all.windows(2).any(|pair| pair[0] != pair[1]) {
                return false;
            }
        }
        true
    }

    /// Whether a node has nothing.
    pub async fn empty(&self, node: usize) -> bool {
        for tree in TREES {
            if !self.nodes[node]
                .digests(DeviceIndex(0), tree, self.map.partitions(tree).unwrap())
                .await
                .unwrap()
                .is_empty()
            {
                return false;
            }
        }
        true
    }
}

fn map(ring: &Ring, nodes: &[Arc<Node>], protection: Protection) -> Arc<Map> {
    let by_name: Nodes = nodes
        .iter()
        .enumerate()
        .map(|(index, node)| (name(index), node.clone() as Arc<dyn StorageNode>))
        .collect::<HashMap<_, _>>();
    map_by_name(ring, &by_name, protection)
}

fn map_by_name(ring: &Ring, by_name: &Nodes, protection: Protection) -> Arc<Map> {
    let placement = Placement {
        key: PlacementKey::new([7; 32]),
        accounts: ring.clone(),
        containers: ring.clone(),
        objects: vec![Policy::new(ring.clone(), protection)],
        default_policy: PolicyIndex(0),
    };
    Arc::new(Map::new(placement, by_name).unwrap())
}
