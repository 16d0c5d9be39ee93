//! A node on temporary folders, and short ways to ask it things.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kodiak_ring::PlacementKey;
use kodiak_storage_api::{
    BlockKey, BlockWrite, Clock, DataId, DeviceIndex, DirectoryChange, DirectoryInfo, DirectoryKey,
    DirectoryWrite, Entry, Layout, ListQuery, NodeError, ObjectKey, ObjectPath, ObjectRecord, ObjectWrite,
    PolicyIndex, RowTarget, Stamp, StorageNode, Timestamp, Version,
};
use kodiak_storage_node::disk::{Disk, SystemDisk};
use kodiak_storage_node::{AuditCursor, Audited, DeviceSettings, FailedDevice, Node, NodeSettings};

pub const POWER: u8 = 4;

pub fn settings(folder: &Path, devices: usize) -> NodeSettings {
    let device = |i: usize| DeviceSettings { name: format!("d{i}"), path: folder.join(format!("d{i}")) };
    NodeSettings {
        devices: (1..=devices).map(device).collect(),
        index_cache: 8 << 20,
        index_buffers: 8 << 20,
        allocate_step: 1 << 20,
        ..NodeSettings::default()
    }
}

pub struct Rig {
    pub node: Arc<Node>,
    pub clock: Arc<Clock>,
    devices: u16,
}

pub fn hash(name: &str) -> kodiak_storage_api::KeyHash {
    PlacementKey::new([7; 32]).hash(name.as_bytes())
}

pub fn directory_key(name: &str) -> DirectoryKey {
    DirectoryKey { hash: hash(name) }
}

pub fn object_key(path: &ObjectPath) -> ObjectKey {
    ObjectKey { policy: PolicyIndex(0), hash: hash(path.as_str()) }
}

impl Rig {
    pub fn open(settings: NodeSettings) -> Rig {
        Rig::open_on(settings, Arc::new(SystemDisk))
    }

    pub fn open_on(settings: NodeSettings, disk: Arc<dyn Disk>) -> Rig {
        let clock = Arc::new(Clock::system(1));
        let devices = settings.devices.len() as u16;
        let node = Node::open_on(settings, clock.clone(), disk).expect("node opens");
        Rig { node, clock, devices }
    }

    /// Opens a node that takes out the `excluded` devices and those that fail.
    pub fn degraded(settings: NodeSettings, excluded: &[&str], disk: Arc<dyn Disk>) -> Rig {
        let clock = Arc::new(Clock::system(1));
        let devices = settings.devices.len() as u16;
        let failed = |name: &&str| FailedDevice { name: (*name).into(), reason: "not mounted".into() };
        let excluded: Vec<_> = excluded.iter().map(failed).collect();
        let node = Node::open_degraded_on(settings, clock.clone(), &excluded, disk).expect("node opens");
        Rig { node, clock, devices }
    }

    /// The names of the failed devices.
    pub fn failed(&self) -> Vec<String> {
        self.node.failed_devices().into_iter().map(|device| device.name).collect()
    }

    /// Paths that begin with `prefix` and are placed on a device.
    pub fn paths_on(&self, device: u16, prefix: &str, count: usize) -> Vec<String> {
        let paths = (0..).map(|number| format!("{prefix}{number}"));
        paths.filter(|path| self.device(&hash(path)) == DeviceIndex(device)).take(count).collect()
    }

    /// Shuts the node down and releases its devices.
    pub fn stop(self) {
        self.node.shutdown();
    }

    pub fn device(&self, hash: &kodiak_storage_api::KeyHash) -> DeviceIndex {
        DeviceIndex(u16::from(hash.0[0]) % self.devices)
    }

    pub async fn directory(
        &self,
        name: &str,
        change: DirectoryChange,
    ) -> Result<(DirectoryInfo, bool), NodeError> {
        let key = directory_key(name);
        let write = DirectoryWrite { key, name: name.into(), timestamp: self.clock.now(), change };
        self.node.write_directory(self.device(&key.hash), write).await
    }

    pub async fn create(&self, name: &str) {
        let create = DirectoryChange::Create { policy: PolicyIndex(0), headers: Vec::new() };
        self.directory(name, create).await.expect("created");
    }

    pub async fn info(&self, name: &str) -> DirectoryInfo {
        let key = directory_key(name);
        self.node.read_directory(self.device(&key.hash), key).await.expect("read").expect("there")
    }

    pub async fn write(&self, name: &str, at: Timestamp, body: Option<&[u8]>) -> Result<(), NodeError> {
        let path = ObjectPath::parse(name).expect("path");
        let key = object_key(&path);
        let directory = directory_key(path.container_path());
        let row = RowTarget { directory, device: self.device(&directory.hash) };
        let version = match body {
            Some(body) => Version::Live(record(at, body.len() as u64)),
            None => Version::Deleted(at),
        };
        let inline = body.map(|b| vec![Bytes::copy_from_slice(b)]).unwrap_or_default();
        let write =
            ObjectWrite { key, path, version, stamp: Stamp::first(at), expect: None, inline, row: Some(row) };
        self.node.write_object(self.device(&key.hash), write).await
    }

    pub async fn put(&self, name: &str, body: &[u8]) -> Result<(), NodeError> {
        self.write(name, self.clock.now(), Some(body)).await
    }

    pub async fn delete(&self, name: &str) -> Result<(), NodeError> {
        self.write(name, self.clock.now(), None).await
    }

    pub async fn get(&self, name: &str) -> Result<Option<Bytes>, NodeError> {
        let path = ObjectPath::parse(name).expect("path");
        let key = object_key(&path);
        let stored = self.node.read_object(self.device(&key.hash), key, true).await?;
        Ok(stored.filter(|s| s.version.live().is_some()).map(|s| s.inline.expect("asked for")))
    }

    pub async fn list(&self, container: &str) -> Vec<String> {
        self.try_list(container).await.expect("listed")
    }

    pub async fn try_list(&self, container: &str) -> Result<Vec<String>, NodeError> {
        let key = directory_key(container);
        let query = ListQuery { limit: 1_000_000, ..ListQuery::default() };
        let page = self.node.list_rows(self.device(&key.hash), key, query).await?;
        Ok(page.entries.iter().map(|entry: &Entry| entry.name().to_owned()).collect())
    }
}

pub fn record(timestamp: Timestamp, size: u64) -> ObjectRecord {
    ObjectRecord {
        timestamp,
        size,
        etag: "d41d8cd98f00b204e9800998ecf8427e".into(),
        content_type: "text/plain".into(),
        headers: vec![("x-object-meta-color".into(), "blue".into())],
        listing: Vec::new(),
        expires_at: None,
        layout: Layout::Inline,
    }
}

/// Copies a folder as it is now: what a process that is killed now leaves behind. Checkpoints come first,
/// so that none is newer than the indexes beside it. A copy during which a file came or went is of no one
/// moment (an index flushes and compacts in the background): it is made again.
pub fn copy(from: &Path, to: &Path) {
    for _ in 0..100 {
        let before = files(from);
        let is_position = |name: &std::ffi::OsStr| {
            ["checkpoint.json", "listing-sources.json", "index-link.json", "log-end.json"]
                .iter()
                .any(|it| name == *it)
        };
        copy_some(from, to, &is_position);
        copy_some(from, to, &|name| !is_position(name));
        if files(from) == before {
            return;
        }
        std::fs::remove_dir_all(to).expect("removed");
    }
    panic!("{} is never still", from.display());
}

/// The log segments of a device, oldest first.
pub fn segments(device: &Path) -> Vec<PathBuf> {
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "vol");
    files(&device.join("volumes")).into_keys().filter(is_segment).collect()
}

/// Every file below a folder, with its length.
pub fn files(folder: &Path) -> BTreeMap<PathBuf, u64> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(folder).expect("readable") {
        let entry = entry.expect("entry");
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => found.extend(files(&entry.path())),
            Ok(metadata) => _ = found.insert(entry.path(), metadata.len()),
            Err(_) => {} // gone since: the second look differs
        }
    }
    found
}

fn copy_some(from: &Path, to: &Path, wanted: &dyn Fn(&std::ffi::OsStr) -> bool) {
    std::fs::create_dir_all(to).expect("folder");
    for entry in std::fs::read_dir(from).expect("readable") {
        let entry = entry.expect("entry");
        let target = to.join(entry.file_name());
        if entry.file_type().expect("type").is_dir() {
            copy_some(&entry.path(), &target, wanted);
        } else if wanted(&entry.file_name())
            && let Err(error) = std::fs::copy(entry.path(), target)
        {
            // It has taken another's place meanwhile, or is not needed any more.
            assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
        }
    }
}

pub fn block(index: u32) -> BlockKey {
    BlockKey { policy: PolicyIndex(0), place: hash(&index.to_string()).place(), data: DataId([9; 16]), index }
}

pub async fn put_block(rig: &Rig, index: u32, data: &[u8]) -> Result<(), NodeError> {
    let write = BlockWrite {
        key: block(index),
        owner: ObjectPath::new("a", "c", "big"),
        digest: [0; 32],
        data: data.chunks(70_001).map(Bytes::copy_from_slice).collect(),
    };
    rig.node.write_block(DeviceIndex(0), write).await
}

/// Polls until a background thread of the node has made `condition` true.
pub async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let begun = std::time::Instant::now();
    while !condition().await {
        assert!(begun.elapsed().as_secs() < 120, "timed out waiting until {what}");
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
}

/// The segment and the offset at which some bytes are first stored on a device.
pub fn locate(device: &Path, bytes: &[u8]) -> (PathBuf, u64) {
    let find = |path: PathBuf| {
        let at = std::fs::read(&path).unwrap().windows(bytes.len()).position(|stored| stored == bytes)?;
        Some((path, at as u64))
    };
    files(&device.join("volumes")).into_keys().find_map(find).expect("the bytes are stored")
}

/// Audits the first device, including its latest write.
pub async fn audit_all(node: &Node) -> Result<Audited, NodeError> {
    // The writer advances the log's end only after it responds. Its next response shows that it has.
    node.forget(DeviceIndex(0), Vec::new()).await?;
    node.audit(DeviceIndex(0), AuditCursor::default(), u64::MAX).await
}

/// Objects in two containers of a two-device node. Each device's log holds listing entries for both devices.
pub struct Spread {
    /// The container on each device.
    pub containers: [String; 2],
    pub objects: Vec<String>,
}

impl Spread {
    pub async fn create(rig: &Rig) -> Spread {
        let containers = [0, 1].map(|device| rig.paths_on(device, "a/c", 1).remove(0));
        for container in &containers {
            rig.create(container).await;
        }
        Spread { containers, objects: Vec::new() }
    }

    /// The body of an object.
    pub fn body(path: &str) -> Vec<u8> {
        format!("<body of {path}>").into_bytes()
    }

    /// Puts objects on the given devices into the containers on those devices.
    pub async fn put(&mut self, rig: &Rig, prefix: &str, devices: &[u16]) {
        for container in devices.iter().map(|device| &self.containers[usize::from(*device)]) {
            for path in devices.iter().flat_map(|on| rig.paths_on(*on, &format!("{container}/{prefix}"), 2)) {
                rig.put(&path, &Spread::body(&path)).await.expect("put");
                self.objects.push(path);
            }
        }
    }

    fn names_in(&self, container: &str) -> Vec<String> {
        let prefix = format!("{container}/");
        let mut names: Vec<_> = self.objects.iter().filter_map(|path| path.strip_prefix(&prefix)).collect();
        names.sort_unstable();
        names.into_iter().map(str::to_owned).collect()
    }

    /// Asserts that every object and listing is right or unavailable. Returns how many are unavailable.
    pub async fn unavailable(&self, rig: &Rig) -> usize {
        let mut unavailable = 0;
        for path in &self.objects {
            match rig.get(path).await {
                Err(NodeError::Unavailable(_)) => unavailable += 1,
                read => assert_eq!(read, Ok(Some(Spread::body(path).into())), "{path}"),
            }
        }
        for container in &self.containers {
            match rig.try_list(container).await {
                Err(NodeError::Unavailable(_)) => unavailable += 1,
                listed => assert_eq!(listed, Ok(self.names_in(container)), "{container}"),
            }
        }
        unavailable
    }
}
