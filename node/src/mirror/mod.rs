//! The file `node-state` on each device, or in the folder of a member without devices. It holds no secrets.
//!
//! It is a [`NodeState`] in postcard's encoding, followed by the SHA-256 of the format's name, those bytes and the
//! placement key.

pub(crate) mod member_files;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use anyhow::{Result, ensure};
use kodiak_cluster::disk::{DiskError, Disks, Slot};
use kodiak_cluster::{Home, Stored};
use kodiak_storage_api::{Clock, Timestamp};
use kodiak_storage_node::Node;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::config::layers::shared::file::{self as shared_file, SharedFile};
use crate::config::layers::shared::history::History;
use crate::config::settings::Settings;
use crate::placement;

const FILE: &str = "node-state";
/// The file on each device with the node's encrypted recovery kit, if it keeps one there.
pub(crate) const KIT: &str = "node-kit";

/// What a node needs, beyond its kit, to find the data on its disks.
#[derive(Serialize, Deserialize)]
pub struct NodeState {
    /// The newest copy counts.
    pub written: Timestamp,
    pub devices: Vec<String>,
    /// The list of disks, unless the node keeps none.
    pub disks: Option<Vec<u8>>,
    /// A member's cluster map and its vote on the next one.
    pub register: Option<Vec<u8>>,
    /// A standalone node's account, container and object rings.
    pub rings: Vec<Vec<u8>>,
    /// The settings that belong to those rings, as TOML.
    pub policies: String,
}

fn checksum(content: &[u8], key: &[u8; 32]) -> [u8; 32] {
    Sha256::new_with_prefix("kodiak node state 1").chain_update(content).chain_update(key).finalize().into()
}

/// The file that lists a node's disks.
pub fn disk_list(settings: &Settings) -> Result<PathBuf> {
    match settings.cluster.folder {
        Some(_) => Ok(settings.state_file("devices.json")),
        None => Ok(placement::device_list(settings)?.1),
    }
}

impl NodeState {
    /// `None` if the device has no intact copy for this placement key.
    pub fn read(device: &Path, key: &[u8; 32]) -> Option<NodeState> {
        let path = device.join(FILE);
        let file = kodiak_cluster::disk::unless_hung(device, move || std::fs::read(path)).ok()?;
        let (content, _) =
            file.split_last_chunk().filter(|(content, stored)| checksum(content, key) == **stored)?;
        postcard::from_bytes(content).ok()
    }

    /// The newest intact copy on these devices.
    pub fn newest(slots: &[Slot], key: &[u8; 32]) -> Option<NodeState> {
        slots.iter().filter_map(|slot| NodeState::read(&slot.path, key)).max_by_key(|state| state.written)
    }
}

/// Fails if the data directory is from before the replacement of a disk. The disks that match it are then the stale ones.
pub fn check_replacements(settings: &Settings, disks: &Disks, slots: &[Slot]) -> Result<()> {
    for unknown in
        slots.iter().filter(|slot| matches!(disks.problem(slot), Some(DiskError::OtherDisk { .. })))
    {
        let key = placement::key_bytes(settings)?;
        let written = |slot: &Slot| NodeState::read(&slot.path, &key).map(|state| state.written);
        let matching = slots.iter().filter(|slot| disks.holds(slot)).map(written).max();
        ensure!(
            matching.is_none_or(|newest| newest >= written(unknown)),
            "device {}: the disk at {} is newer than the disks that this node knows. The data directory was rolled \
             back. Start the current one, or rebuild it with `kodiak recovery restore`",
            unknown.device,
            unknown.path.display()
        );
    }
    Ok(())
}

/// Restores the cluster map and the vote that a rolled-back data directory has forgotten.
pub fn restore_register(settings: &Settings, slots: &[Slot], stored: &mut Stored) -> Result<()> {
    let key = placement::key_bytes(settings)?;
    for copy in slots.iter().filter_map(|slot| NodeState::read(&slot.path, &key)?.register) {
        if stored.catch_up(&copy)? {
            tracing::warn!("the data directory was rolled back: restored the cluster map from a device");
        }
    }
    Ok(())
}

/// Copies the node's state to its devices.
pub struct Mirror {
    settings: Mutex<Settings>,
    key: [u8; 32],
    node: Arc<Node>,
    clock: Arc<Clock>,
    saving: Mutex<()>,
    /// It includes the devices' copies, so that an older file never replaces them.
    shared_settings: Mutex<History>,
    kit: OnceLock<Vec<u8>>,
}

impl Mirror {
    pub fn new(settings: &Settings, node: Arc<Node>, clock: Arc<Clock>) -> Result<Mirror> {
        Ok(Mirror {
            key: placement::key_bytes(settings)?,
            settings: Mutex::new(settings.clone()),
            node,
            clock,
            saving: Mutex::default(),
            shared_settings: Mutex::new(SharedFile::of(settings).read_devices(settings)),
            kit: OnceLock::new(),
        })
    }

    /// Includes the storage policies that were added since the start.
    pub fn follow(&self, settings: &Settings) {
        *self.settings.lock() = settings.clone();
    }

    /// Call it after a change of the files, before the change takes effect. Blocks, and logs failures.
    pub fn save(&self) {
        let _saving = self.saving.lock();
        if let Err(error) = self.collect().and_then(|state| self.write(&state)) {
            tracing::warn!("failed to copy the node's state to its devices: {error:#}");
        }
        self.copy_shared_settings();
        if let Some(kit) = self.kit.get() {
            self.node.copy_to_devices(KIT, kit);
        }
    }

    /// Saves, and from now on includes this content of [`KIT`], so that later devices get it too.
    pub(crate) fn keep_kit(&self, content: Vec<u8>) {
        self.kit.get_or_init(|| content);
        self.save();
    }

    /// A start restores a damaged, missing or older file from these copies.
    fn copy_shared_settings(&self) {
        let file = SharedFile::of(&self.settings.lock());
        let mut history = self.shared_settings.lock();
        history.merge(file.read().unwrap_or_default());
        if !history.is_empty()
            && let Ok(content) = file.encrypt(&history)
        {
            self.node.copy_to_devices(shared_file::FILE, &content);
        }
    }

    fn write(&self, state: &NodeState) -> Result<()> {
        let mut content = postcard::to_vec(state)?;
        content.extend(checksum(&content, &self.key));

        let home = self.settings.lock().cluster.folder.clone();
        match home.filter(|_| state.devices.is_empty()) {
            Some(home) => kodiak_cluster::file::replace(&home.join(FILE), &content)?,
            None => self.node.copy_to_devices(FILE, &content),
        }
        Ok(())
    }

    fn collect(&self) -> Result<NodeState> {
        let settings = self.settings.lock().clone();
        let Settings { cluster, proxy, .. } = &settings;
        let rings = cluster.account_ring.iter().chain(&cluster.container_ring).chain(&cluster.object_rings);
        let policies = [
            ("policies", toml::Value::try_from(&proxy.swift.policies)?),
            ("protection", toml::Value::try_from(&cluster.protection)?),
            ("mode", toml::Value::try_from(&cluster.mode)?),
        ];
        let default = cluster.default_policy.as_deref().map(|name| ("default_policy", name.into()));
        Ok(NodeState {
            written: self.clock.now(),
            devices: self.node.local_devices().into_iter().map(|device| device.name).collect(),
            disks: std::fs::read(disk_list(&settings)?).ok(),
            register: cluster
                .folder
                .as_ref()
                .map(|home| std::fs::read(Home::new(home).register()))
                .transpose()?,
            rings: rings.filter(|_| cluster.folder.is_none()).map(std::fs::read).collect::<Result<_, _>>()?,
            policies: policies
                .into_iter()
                .chain(default)
                .map(|(key, value)| format!("{key} = {value}\n"))
                .collect(),
        })
    }
}
