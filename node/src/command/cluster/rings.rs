//! Turns a standalone node's ring files into the rings of a cluster map, with the same partition assignments.

use anyhow::{Context, Result, ensure};
use kodiak_cluster::{Member, Policy, RingFile};
use kodiak_ring::{NewDevice, RingBuilder};

use crate::config::settings::Settings;
use crate::object_plane::ring_files;

/// The account ring, the container ring, then the object rings.
pub struct Rings(Vec<RingBuilder>);

impl Rings {
    /// Reads the files, and refuses what a cluster map cannot express.
    pub fn load(settings: &Settings) -> Result<Rings> {
        let mut rings = Vec::new();
        for ring_files::RingFile { path, ring } in ring_files::load(settings)? {
            let (path, replicas) = (path.display(), ring.replicas());
            ensure!(
                replicas.fract() == 0.0,
                "{path} has {replicas} replicas, but a cluster needs a whole number: change it with `kodiak ring set`"
            );
            rings.push(ring);
        }
        Ok(Rings(rings))
    }

    /// The device's part of `capacity`, by its weight in the rings. Joining nodes weigh their size, so the devices
    /// must add up to this node's size. They keep their proportions, or data would move between them.
    pub fn weight(&self, device: &str, capacity: u64) -> u64 {
        let share = |ring: &RingBuilder| {
            let total: f64 = ring.devices().map(|(it, _)| it.weight).sum();
            ring.devices().find(|(it, _)| it.name == device).map_or(0.0, |(it, _)| it.weight / total)
        };
        let mean = self.0.iter().map(share).sum::<f64>() / self.0.len() as f64;
        (mean * capacity as f64).ceil() as u64
    }

    /// Gives every ring the member's name, location, devices and weights. It does not rebalance.
    pub fn assign_to(&mut self, member: &Member) -> Result<()> {
        for ring in &mut self.0 {
            ring.set_node(member.region, member.zone, &member.name)?;
            for device in &member.devices {
                let id = ring.devices().find(|(it, _)| it.name == device.name).map(|(it, _)| it.id);
                let new = NewDevice::new(member.region, member.zone, &member.name, &device.name);
                let id = id.map_or_else(|| ring.add_device(new), Ok);
                id.and_then(|id| ring.set_weight(id, device.ring_weight()))
                    .with_context(|| format!("cannot put device {} into the cluster's rings", device.name))?;
            }
        }
        Ok(())
    }

    pub fn accounts(&self) -> RingFile {
        RingFile::of(&self.0[0])
    }

    pub fn containers(&self) -> RingFile {
        RingFile::of(&self.0[1])
    }

    /// In the order of the configuration, since containers refer to their policy by its index.
    pub fn policies(&self, settings: &Settings) -> Vec<Policy> {
        let policy = |(index, (ring, name)): (usize, (&RingBuilder, &String))| Policy {
            name: name.clone(),
            protection: settings.cluster.protection.get(index).copied().unwrap_or_default(),
            replicas: ring.replicas() as u16,
            mode: settings.cluster.mode.get(index).copied().unwrap_or_default(),
            ring: RingFile::of(ring),
            deprecated: false,
            unmoved: false,
        };
        self.0[2..].iter().zip(&settings.proxy.swift.policies).enumerate().map(policy).collect()
    }
}
