//! Adds devices to the ring files of a standalone node, and removes them.
//!
//! Each function computes all new rings before its caller saves any. A node starts with any mix of old and new
//! files, and a repeated command changes only the files that are still old.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use kodiak_cluster::change::ClassChange;
use kodiak_cluster::disk::Slot;
use kodiak_ring::{Device, NewDevice, Ring, RingBuilder, Standing};

use crate::classes::proposed;
use crate::config::data;
use crate::config::settings::Settings;
use crate::object_plane::member;

/// A ring and where it is stored.
pub struct RingFile {
    pub path: PathBuf,
    pub ring: RingBuilder,
}

impl RingFile {
    /// Replaces the file atomically.
    pub fn save(&self) -> Result<()> {
        self.ring.save(&self.path).with_context(|| format!("cannot write the ring {}", self.path.display()))
    }

    fn device(&self, name: &str) -> Option<&Device> {
        self.ring.devices().map(|(device, _)| device).find(|device| device.name == name)
    }

    /// Applies a change to the ring at `position` of [`load`], without a rebalance. Returns whether it has changed.
    pub(crate) fn set_classes(&mut self, position: usize, change: &ClassChange) -> Result<bool> {
        let name = self.path.file_stem().unwrap_or_default().to_string_lossy();
        let replicas = self.ring.replicas().ceil() as usize;
        Ok(change.apply_to_ring(position, &name, &mut self.ring, replicas)?)
    }

    /// Moves one replica of each partition, if that brings the ring closer to its class and its weights. Every device
    /// must be backfilled, except for the `full` ones. A partition with one of those can move only that replica.
    pub(crate) fn step(&mut self, full: &[String]) -> Result<bool> {
        let distance = |ring: &RingBuilder| anyhow::Ok((ring.ring()?.outside_class(), ring.unsettled()));
        let mut next = RingFile { path: self.path.clone(), ring: self.ring.clone() };
        next.ring.forget_moves();
        next.rebalance_around(
            |device| if full.contains(&device.name) { Standing::Away } else { Standing::Whole },
        )?;

        let is_closer = distance(&next.ring)? < distance(&self.ring)?;
        if is_closer {
            *self = next;
        }
        Ok(is_closer)
    }

    /// Takes one step towards `replicas`. Returns false if the ring has that many.
    pub(crate) fn grow(&mut self, replicas: usize) -> Result<bool> {
        let current = self.ring.replicas() as usize;
        if current >= replicas {
            return Ok(false);
        }
        let devices = self.ring.usable_devices().count();
        ensure!(
            replicas <= devices,
            "{replicas} replicas need {replicas} devices{}, but {} has {devices}",
            RingFile::class_words(&self.ring),
            self.path.display()
        );

        // New replicas have no vote. Up to twice the count, the old ones are a read quorum without them.
        self.ring.set_replicas(replicas.min(2 * current) as f64)?;
        self.rebalance()?;
        Ok(true)
    }

    /// Takes one step towards an empty device. Returns false if it has neither a weight nor partitions.
    pub(crate) fn drain(&mut self, name: &str) -> Result<bool> {
        let partitions = |ring: &RingBuilder| {
            let mut loads = ring.devices().zip(ring.loads());
            loads.find(|((device, _), _)| device.name == name).map_or(0, |(_, load)| load.partitions)
        };
        let (before, replicas) = (partitions(&self.ring), self.ring.replicas());
        let Some(id) = self.device(name).filter(|it| before > 0 || it.weight > 0.0).map(|it| it.id) else {
            return Ok(false);
        };
        let others = self.ring.usable_devices().filter(|it| it.id != id).count();
        ensure!(
            others as f64 >= replicas,
            "cannot remove device {name}: the replica count is {replicas}. Add another device{} first",
            RingFile::class_words(&self.ring)
        );

        self.ring.set_weight(id, 0.0)?;
        // The caller has waited for the previous moves.
        self.ring.forget_moves();
        self.rebalance()?;
        ensure!(
            partitions(&self.ring) < before.max(1),
            "{} cannot move any partition off {name}",
            self.path.display()
        );
        Ok(true)
    }

    /// Such as ` of class ssd`, for a message about the ring's devices.
    pub(crate) fn class_words(ring: &RingBuilder) -> String {
        ring.classes().limit().map(|class| format!(" of class {class}")).unwrap_or_default()
    }

    fn rebalance(&mut self) -> Result<()> {
        self.rebalance_around(|_| Standing::Whole)
    }

    fn rebalance_around(&mut self, standing: impl Fn(&Device) -> Standing) -> Result<()> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).context("the system clock is before 1970")?;
        let hours = u32::try_from(now.as_secs() / 3600).unwrap_or(u32::MAX);
        let rebalanced = self.ring.rebalance_around(hours, standing);
        rebalanced.map(drop).with_context(|| format!("cannot rebalance {}", self.path.display()))
    }
}

/// The account ring, the container ring, then the object rings.
///
/// # Errors
/// Also when a ring has a removal or a replica count that no rebalance has applied yet.
pub fn load(settings: &Settings) -> Result<Vec<RingFile>> {
    let cluster = &settings.cluster;
    let accounts =
        cluster.account_ring.as_ref().context("cluster.account_ring is missing in the configuration")?;
    let containers =
        cluster.container_ring.as_ref().context("cluster.container_ring is missing in the configuration")?;
    let load = |path: &PathBuf| {
        let shown = path.display();
        let ring = RingBuilder::load(path).with_context(|| format!("cannot use the ring {shown}"))?;
        let assigned: usize = ring.loads().iter().map(|load| load.partitions).sum();
        let is_applied = assigned as f64 == (ring.replicas() * ring.partitions() as f64).round()
            && ring.devices().all(|(_, leaves)| !leaves);
        ensure!(
            is_applied,
            "{shown} has changes that are not applied: run `kodiak ring rebalance {shown}` first"
        );
        Ok(RingFile { path: path.clone(), ring })
    };
    [accounts, containers].into_iter().chain(&cluster.object_rings).map(load).collect()
}

/// The rings that lack the new device, rebalanced with it. It gets the same weight per byte as the ring's others.
pub fn with_device(settings: &Settings, new: &Slot) -> Result<Vec<RingFile>> {
    let mut slots = data::slots(settings);
    slots.retain(|slot| slot.device != new.device);
    slots.push(new.clone());
    let sizes = member::weights(&slots)?;
    let size =
        |name: &str| slots.iter().position(|slot| slot.device == name).map_or(0.0, |at| sizes[at] as f64);
    let mut files = load(settings)?;
    files.retain(|file| file.device(&new.device).is_none());
    for file in &mut files {
        let others: Vec<&Device> =
            file.ring.devices().map(|(it, _)| it).filter(|it| it.weight > 0.0).collect();
        let first =
            others.first().with_context(|| format!("no device in {} has a weight", file.path.display()))?;
        let weight: f64 = others.iter().map(|device| device.weight).sum();
        let capacity: f64 = others.iter().map(|device| size(&device.name)).sum();
        let device = NewDevice::new(first.region, first.zone, &settings.cluster.node, &new.device);
        let id = file.ring.add_device(device.weight(weight * size(&new.device) / capacity))?;
        if !file.ring.classes().is_empty() {
            file.ring.set_device_class(id, proposed::of_device(settings, new)?.as_deref())?;
        }
        // The next step of a move to a class uses the device, and knows which replicas may move.
        if file.ring.ring()?.outside_class() == 0 {
            file.rebalance()?;
        }
    }
    Ok(files)
}

/// The rings of accounts, containers and `policies` that have fewer than `replicas`, grown by one step.
pub fn grown(settings: &Settings, replicas: usize, policies: &BTreeSet<usize>) -> Result<Vec<RingFile>> {
    let mut changed = Vec::new();
    for (position, mut file) in load(settings)?.into_iter().enumerate() {
        if position.checked_sub(2).is_none_or(|index| policies.contains(&index)) && file.grow(replicas)? {
            changed.push(file);
        }
    }
    Ok(changed)
}

/// Refuses a ring that has too few devices for `replicas` of the records of `name`.
pub(crate) fn require_devices(name: &str, ring: &Ring, replicas: usize) -> Result<()> {
    let devices = ring.devices().filter(|device| device.weight > 0.0).count();
    let class = ring.classes().limit().map(|class| format!(" of class {class}")).unwrap_or_default();
    ensure!(
        replicas <= devices,
        "{replicas} replicas of the records of {name} need {replicas} devices{class}, but the store has {devices}. \
         Add devices first"
    );
    Ok(())
}

/// The rings that have the device, rebalanced without it.
pub fn without_device(settings: &Settings, name: &str) -> Result<Vec<RingFile>> {
    let mut changed = Vec::new();
    for mut file in load(settings)? {
        let Some(id) = file.device(name).map(|device| device.id) else { continue };
        file.ring.remove_device(id)?;
        // A move to a class may be waiting for a backfill, so no other replica may move with those of this device.
        let has_class = file.ring.classes().limit().is_some();
        file.rebalance_around(|_| if has_class { Standing::Filling } else { Standing::Whole }).with_context(|| {
            format!(
                "cannot remove device {name}: mount a new disk and run `kodiak device reset {name}` instead"
            )
        })?;
        changed.push(file);
    }
    Ok(changed)
}

/// The rings in which the device has a weight or partitions, rebalanced without its weight.
pub fn drained(settings: &Settings, name: &str) -> Result<Vec<RingFile>> {
    let mut changed = Vec::new();
    for mut file in load(settings)? {
        if file.drain(name)? {
            changed.push(file);
        }
    }
    Ok(changed)
}
