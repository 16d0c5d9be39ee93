//! Adds, replaces and removes the devices of a running node, and reopens those that come back.
//!
//! Files change before the node does, in an order in which a start after a crash accepts them.

mod classes;
pub mod configuration;
mod policies;
pub mod probe;
mod records;
mod removal;
mod returning;
mod undo;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use kodiak_adapters::fenced;
use kodiak_cluster::disk::Slot;
use kodiak_cluster::{ClusterMap, MemberDevice, Membership};
use kodiak_proxy::store::{Placement, Store};
use kodiak_storage_api::StorageNode;
use kodiak_storage_api::remote::Gate;
use kodiak_storage_node::{DeviceSettings, FailedDevice, Node};
use tokio::sync::Mutex;

use super::last_copy::{Departure, FORCE};
use super::member::{self, Serving};
use super::ring_files::{self, RingFile};
use super::{assignments, standalone};
use crate::classes::proposed;
use crate::config::data;
use crate::config::roles::{Role, Roles};
use crate::config::running::ring_digest;
use crate::config::settings::Settings;
use crate::disks::indexes::IndexFileSystems;
use crate::disks::pools::file_system_of;
use crate::disks::{locations, nearest_existing};
use crate::local::DeviceChange;
use crate::mirror::Mirror;
use crate::placement::placement;
use crate::report::Location;
use crate::witness::Witness;
use undo::LastStep;

/// What reports need to know of the devices, without touching a disk.
#[derive(Default)]
pub struct Inventory {
    pub file_systems: BTreeMap<String, u64>,
    pub(crate) indexes: IndexFileSystems,
    pub(crate) locations: BTreeMap<String, Location>,
    /// Removed from the cluster map, but still open.
    pub leaving: Vec<String>,
    /// Closed since the start.
    pub removed: Vec<String>,
    /// The digest of the ring files in use.
    pub rings: String,
    /// The object ring files of a standalone node, with the names of their policies.
    pub object_rings: Vec<(String, PathBuf)>,
    /// Where the node keeps its own state.
    pub state_folder: PathBuf,
    /// The last step of the rings can be taken back.
    can_undo: bool,
}

impl Inventory {
    pub fn of(settings: &Settings, node: &Node) -> Inventory {
        // A device whose folder is gone keeps its share of the file system that held it.
        let file_system = |it: &DeviceSettings| Some((it.name.clone(), nearest_existing(&slot(it))?.1));
        let file_systems = settings.storage.devices.iter().filter_map(file_system).collect();
        Inventory {
            file_systems,
            indexes: IndexFileSystems::of(settings),
            locations: locations::record_working(settings, &node.failed_devices()),
            rings: ring_digest(settings),
            object_rings: object_rings(settings),
            state_folder: settings.state_file("."),
            can_undo: LastStep::can_be_undone(settings),
            ..Inventory::default()
        }
    }

    /// What to do about a device that has filled up during its backfill.
    pub(crate) fn stalled_error(&self, name: &str) -> String {
        self.stalled_error_under(name, None)
    }

    /// Like [`Inventory::stalled_error`]. On a cluster member, `map` says whether the change can be taken back.
    pub(crate) fn stalled_error_under(&self, name: &str, map: Option<&ClusterMap>) -> String {
        let can_undo = map.map_or(self.can_undo, ClusterMap::has_raise_step);
        let undo = if can_undo { ". To take the change back instead, run `kodiak cluster undo`" } else { "" };
        format!(
            "device {name} is too full for its share of the data. Delete objects, add a disk with `kodiak device add`, \
             or move to a larger one with `kodiak device replace {name} PATH`{undo}"
        )
    }
}

fn object_rings(settings: &Settings) -> Vec<(String, PathBuf)> {
    settings.proxy.swift.policies.iter().cloned().zip(settings.cluster.object_rings.clone()).collect()
}

/// The devices of this process.
pub struct Devices<'a> {
    pub node: &'a Arc<Node>,
    pub inventory: &'a parking_lot::Mutex<Inventory>,
    pub roles: &'a Roles,
    pub witness: &'a Arc<Witness>,
    pub membership: Option<&'a Arc<Membership>>,
    pub store: &'a Arc<Store>,
    pub member: Option<&'a Serving>,
    pub gate: &'a Arc<Gate>,
    pub mirror: &'a Arc<Mirror>,
    /// Locked during a change.
    pub current: Mutex<Current>,
}

/// What a change updates.
pub struct Current {
    /// Those of the start, with the present devices.
    settings: Settings,
    /// The rings of a standalone node. Its files may have been edited since.
    placement: Placement,
    /// Attached disks that the cluster map does not know yet.
    unregistered: Vec<MemberDevice>,
}

impl Current {
    pub fn new(settings: &Settings) -> Result<Current> {
        Ok(Current { settings: settings.clone(), placement: placement(settings)?, unregistered: Vec::new() })
    }

    /// Runs a step that reads or writes files.
    async fn with<T: Send + 'static>(
        &self,
        step: impl FnOnce(&Settings) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let settings = Box::new(self.settings.clone());
        blocking(move || step(&settings)).await
    }
}

/// Runs a step on a blocking thread.
pub async fn blocking<T: Send + 'static>(step: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(step).await?
}

pub fn slot(device: &DeviceSettings) -> Slot {
    Slot { device: device.name.clone(), path: device.path.clone() }
}

/// Gives an empty folder the place of a failed device, in the list of disks and the configuration. Erases nothing.
pub fn initialize_replacement(folder: &Path, settings: &Settings, new: &Slot) -> Result<()> {
    let name = &new.device;

    let mut others = settings.clone();
    others.storage.devices.retain(|device| device.name != *name);
    configuration::contains(&others, new)?;
    new.create_empty()?;
    standalone::disks(settings)?.set_up(new)?;
    configuration::set(folder, new)
}

fn initialize_addition(folder: &Path, settings: &Settings, new: &Slot) -> Result<()> {
    let mut disks = standalone::disks(settings)?;
    // An interrupted command may have initialized the disk already.
    if disks.holds(new) && !new.has_data() {
        return configuration::set(folder, new);
    }
    if settings.cluster.folder.is_some() {
        disks.set_up(new)?;
        return configuration::set(folder, new);
    }
    new.create_empty()?;
    ring_files::with_device(settings, new)?;
    // A standalone node does not start with a listed disk that its configuration lacks.
    configuration::set(folder, new)?;
    disks
        .set_up(new)
        .map(drop)
        .or_else(|error| configuration::remove(folder, &new.device).and(Err(error.into())))
}

impl Devices<'_> {
    /// The settings with the present devices and policies. `None` during a change.
    pub(crate) fn settings(&self) -> Option<Box<Settings>> {
        Some(Box::new(self.current.try_lock().ok()?.settings.clone()))
    }

    /// Returns the number of partitions that must move before the request is repeated, or 0 when it is done.
    pub async fn change(&self, folder: PathBuf, change: DeviceChange) -> Result<usize> {
        let current = &mut *self.current.lock().await;
        let rings = current.with(|settings| Ok(ring_digest(settings))).await?;
        ensure!(
            rings == self.inventory.lock().rings,
            "the ring files have changed. Restart the node to apply them first"
        );
        if let DeviceChange::Add(DeviceSettings { path, .. })
        | DeviceChange::Replace { device: DeviceSettings { path, .. }, .. } = &change
        {
            let is_hung = self.node.hung_folders().iter().any(|hung| {
                hung == path || crate::config::data::resolve(hung) == crate::config::data::resolve(path)
            });
            ensure!(
                !is_hung,
                "calls to a hung disk still use {}. Mount the new disk at another path",
                path.display()
            );
        }
        match change {
            DeviceChange::Add(device) => self.add(current, folder, device).await,
            DeviceChange::Replace { device, force } => {
                self.replace(current, folder, device, force).await.map(|()| 0)
            }
            DeviceChange::Remove { name, force } => self.remove(current, folder, name, force).await,
            DeviceChange::Accept(name) => self.accept(name).await.map(|()| 0),
            DeviceChange::AddPolicy(new) => self.add_policy(current, folder, new).await,
            DeviceChange::SetClasses(change) => self.set_classes(current, change).await,
            DeviceChange::RaiseRecords(count) => self.raise_records(current, folder, count).await,
            DeviceChange::SetReplicas(count) => self.set_replicas(current, count).await,
            DeviceChange::Undo => self.undo(current).await.map(|()| 0),
        }
    }

    async fn add(&self, current: &mut Current, folder: PathBuf, device: DeviceSettings) -> Result<usize> {
        ensure!(self.roles.has(Role::Storage), "this node runs without the storage role. Restart it first");
        let (new, name) = (slot(&device), &device.name);
        let is_open = current.with(move |settings| configuration::contains(settings, &new)).await?;
        ensure!(is_open || self.node.device(name).is_none(), "device {name} is still being removed");
        if self.member.is_none()
            && let waiting @ 1.. = self.backfilling()?
        {
            return Ok(waiting);
        }
        if !is_open {
            let new = slot(&device);
            current.with(move |settings| initialize_addition(&folder, settings, &new)).await?;
            self.attach(current, device.clone()).await?;
        }
        if self.member.is_none() {
            self.change_rings(current, move |settings| ring_files::with_device(settings, &slot(&device)))
                .await?;
        }
        self.register(current).await.map(|()| 0)
    }

    async fn replace(
        &self,
        current: &mut Current,
        folder: PathBuf,
        device: DeviceSettings,
        force: bool,
    ) -> Result<()> {
        ensure!(self.has_failed(&device.name), "device {} has not failed", device.name);
        if !force {
            self.check_last_copy(current, &device.name).await?;
        }
        let new = slot(&device);
        current.with(move |settings| initialize_replacement(&folder, settings, &new)).await?;
        self.attach(current, device).await?;
        self.register(current).await
    }

    async fn accept(&self, name: String) -> Result<()> {
        ensure!(
            self.node.rolled_back_devices().contains(&name),
            "this node has no rolled-back device {name} that waits for a backfill: see `kodiak status`"
        );
        ensure!(!self.has_failed(&name), "device {name} has failed: see `kodiak status`");
        self.witness.accept(self.store, &name).await
    }

    fn has_failed(&self, name: &str) -> bool {
        self.node.failed_devices().iter().any(|device| device.name == name)
    }

    async fn check_last_copy(&self, current: &Current, name: &str) -> Result<()> {
        let departure = Departure::of_device(&current.settings.cluster.node, name);
        departure.check(self.store).await.map_err(|reason| departure.refusal(&reason, FORCE))
    }

    /// The partitions that wait for backfill. Moving more before that could leave one without a quorum.
    /// Those of a full device do not count, because only another change of the rings can help it.
    fn backfilling(&self) -> Result<usize> {
        if let Some(FailedDevice { name, reason }) = self.node.failed_devices().first() {
            bail!("device {name} is unavailable: {reason}. Mount, replace or remove it first");
        }
        let (status, stalled) = (self.node.status(), self.node.stalled_devices());
        Ok(status.iter().filter(|it| !stalled.contains(&it.name)).map(|it| it.missing).sum())
    }

    /// Opens a listed disk, and puts it into service.
    async fn attach(&self, current: &mut Current, device: DeviceSettings) -> Result<()> {
        let (node, name) = (self.node.clone(), device.name.clone());
        current.settings.storage.devices.retain(|other| other.name != name);
        current.settings.storage.devices.push(device.clone());
        if let Some(membership) = self.membership {
            let own = slot(&device);
            membership.propose_class(
                &name,
                current.with(move |settings| proposed::of_device(settings, &own)).await?,
            );
        }
        let open = move |settings: &Settings| {
            let (mut disks, own) = (standalone::disks(settings)?, slot(&device));
            if settings.cluster.folder.is_none() {
                disks.adopt(&own)?;
            }
            let disk = disks.open(&[own])?[0];
            let (mut working, failed) = (data::slots(settings), node.failed_devices());
            working.retain(|it| {
                it.device == device.name || failed.iter().all(|failed| failed.name != it.device)
            });
            let (weight, file_system) =
                (member::weights(&working)?.pop().unwrap_or(1), file_system_of(&device.path)?);
            let opened = node.attach(&device);
            Ok((MemberDevice { name: device.name, disk, weight }, file_system, opened))
        };
        let (attached, file_system, opened) = current.with(open).await?;
        self.inventory.lock().file_systems.insert(name.clone(), file_system);
        if opened.is_ok() {
            let own = name.clone();
            let found = current.with(move |settings| Ok(locations::record(settings, |it| it == own))).await?;
            self.inventory.lock().locations.extend(found.into_iter().filter(|(it, _)| *it == name));
        }
        // The device has a new index even if it could not be opened.
        self.apply(current).await?;
        opened?;
        current.unregistered.extend(self.member.map(|_| attached));
        tracing::info!(device = name, "device attached");
        Ok(())
    }

    async fn register(&self, current: &mut Current) -> Result<()> {
        while let Some((member, device)) = self.member.zip(current.unregistered.first()) {
            let failed =
                || format!("device {} is not in the cluster map yet. The node keeps trying", device.name);
            member.present(device.clone()).await.with_context(failed)?;
            current.unregistered.remove(0);
        }
        Ok(())
    }

    /// Returns whether any ring has changed.
    async fn change_rings(
        &self,
        current: &mut Current,
        change: impl FnOnce(&Settings) -> Result<Vec<RingFile>> + Send + 'static,
    ) -> Result<bool> {
        let save = |settings: &Settings| {
            let changed = change(settings)?;
            changed.iter().try_for_each(RingFile::save)?;
            Ok((!changed.is_empty(), placement(settings)?, ring_digest(settings)))
        };
        let (has_changed, placement, digest) = current.with(save).await?;
        // The key was checked at the start. Its file may have been damaged since.
        current.placement = Placement { key: current.placement.key.clone(), ..placement };
        let can_undo = current.with(|settings| Ok(LastStep::can_be_undone(settings))).await?;
        self.apply(current).await?;
        let mut inventory = self.inventory.lock();
        inventory.can_undo = can_undo;
        (inventory.rings, inventory.object_rings) = (digest, object_rings(&current.settings));
        Ok(has_changed)
    }

    async fn save_mirror(&self) -> Result<()> {
        let mirror = self.mirror.clone();
        Ok(tokio::task::spawn_blocking(move || mirror.save()).await?)
    }

    /// Gives the devices their partitions, and the store the devices.
    async fn apply(&self, Current { settings, placement, .. }: &Current) -> Result<()> {
        self.save_mirror().await?;
        if let Some(member) = self.member {
            return member.reapply_rings().await;
        }
        let (node, name, epoch) = (self.node, &settings.cluster.node, self.gate.epoch() + 1);
        let adopt = async || {
            assignments::adopt(node, name, placement)?;
            Ok(self.store.set_placement(placement.clone(), &fenced::nodes(name, node, self.gate, epoch))?)
        };
        self.gate.adopt(epoch, adopt).await
    }
}
