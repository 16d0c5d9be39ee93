//! One node with a 4+2 policy on simulated spinning disks: cold reads, an audit, and the rebuild of a disk.

mod disk;
pub mod mixed;
pub mod moves;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_proxy::store::{NewObject, Precondition, SharedStore, Store};
use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_api::{
    Clock, DeviceIndex, ObjectPath, Placement, Policy, PolicyIndex, Protection, StorageNode,
};
use kodiak_storage_node::repair::{RepairSettings, Repairer};
use kodiak_storage_node::{AuditCursor, DeviceSettings, Node, NodeSettings};
use serde::Serialize;

use super::{FolderArgs, write_json};
use crate::table::Table;
use disk::{RATE, Spindles};

const POLICY: PolicyIndex = PolicyIndex(0);
const COLD_READS: usize = 20;

/// What `micro spinning` takes.
#[derive(Args, Clone, Debug)]
pub struct SpinningArgs {
    /// Number of disks, at least 6
    #[arg(long, default_value_t = 6)]
    devices: usize,
    /// Object sizes in KiB
    #[arg(long, num_args = 1.., default_values = ["64", "1024", "4096"], value_parser = clap::value_parser!(u32).range(1..))]
    kib: Vec<u32>,
    /// MiB of objects of each size
    #[arg(long, default_value_t = 1024)]
    mib: usize,
    #[command(flatten)]
    folder: FolderArgs,
}

#[derive(Debug, Serialize)]
struct Figures {
    object_bytes: usize,
    seeks_per_get: f64,
    audit: Sweep,
    rebuild: Sweep,
}

#[derive(Debug, Serialize)]
struct Sweep {
    /// On all disks, with one for each sync.
    seeks: u64,
    /// Relative to the sequential rate of one disk.
    rate: f64,
}

/// Runs the command.
pub fn main(args: &SpinningArgs) -> Result<()> {
    let (runtime, mut all) = (tokio::runtime::Runtime::new()?, Vec::new());
    let mut table = Table::new(&[
        "object, KiB",
        "seeks per cold GET",
        "audit / sequential",
        "rebuild / sequential",
        "its seeks",
    ]);
    for kib in args.kib.iter().map(|kib| *kib as usize) {
        let folder = tempfile::tempdir_in(&args.folder.folder)?;
        let figures =
            runtime.block_on(measure(folder.path(), args.devices, kib << 10, (args.mib << 10) / kib))?;
        let [get, audit, rebuild] =
            [figures.seeks_per_get, figures.audit.rate, figures.rebuild.rate].map(|it| format!("{it:.2}"));
        table.row(vec![kib.to_string(), get, audit, rebuild, figures.rebuild.seeks.to_string()]);
        all.push(figures);
    }
    print!("{table}");
    write_json(args.folder.common.json.as_deref(), "spinning", &all)
}

struct Rig {
    node: Arc<Node>,
    store: SharedStore,
    disks: Arc<Spindles>,
    placement: Placement,
    first: DeviceSettings,
}

async fn measure(folder: &Path, devices: usize, size: usize, count: usize) -> Result<Figures> {
    let (rig, content): (_, Bytes) =
        (Rig::open(folder, devices)?, (0..size).map(|at| (at % 251) as u8).collect());
    let (store, path) = (&rig.store, |number: usize| ObjectPath::new("a", "c", &number.to_string()));
    store.create_container("a", "c", POLICY, Vec::new()).await?;
    let put = async |number| {
        let mut upload = store.upload(path(number), POLICY, false);
        upload.write(content.clone()).await?;
        store.commit(upload.finish().await?, NewObject::default(), Precondition::None).await.map(drop)
    };
    stream::iter(0..count).map(put).buffer_unordered(8).try_collect::<()>().await?;
    let (audit, rebuild, mut seeks) = (rig.audit().await?, rig.rebuild().await?, 0);
    for number in (0..COLD_READS).map(|read| read * count / COLD_READS) {
        let object = store.open(&path(number), POLICY).await?;
        seeks += rig.disks.reset(false);
        let read: Vec<Bytes> = object.read(0..size as u64).try_collect().await?;
        ensure!(read.concat() == content, "object {number} differs");
        seeks += rig.disks.reset(false);
    }
    rig.node.shutdown();
    Ok(Figures { object_bytes: size, seeks_per_get: seeks as f64 / COLD_READS as f64, audit, rebuild })
}

impl Rig {
    fn open(folder: &Path, devices: usize) -> Result<Rig> {
        let device =
            |number| DeviceSettings { name: format!("d{number}"), path: folder.join(format!("d{number}")) };
        let settings =
            NodeSettings { devices: (0..devices).map(device).collect(), ..NodeSettings::default() };
        let ring = |replicas| {
            let mut ring = RingBuilder::new(8, replicas, 0, 1)?;
            settings
                .devices
                .iter()
                .try_for_each(|it| ring.add_device(NewDevice::new(1, 1, "n", &it.name)).map(drop))?;
            ring.rebalance(0).and_then(|_| ring.ring())
        };
        let placement = Placement {
            key: PlacementKey::new([7; 32]),
            accounts: ring(5.0)?,
            containers: ring(5.0)?,
            objects: vec![Policy::new(ring(6.0)?, Protection::Erasure("4+2".parse()?))],
            default_policy: POLICY,
        };
        let (clock, disks) = (Arc::new(Clock::system(1)), Arc::new(Spindles::default()));
        let node = Node::open_on(settings, clock.clone(), disks.clone())?;
        for device in node.local_devices() {
            node.adopt(device.index, &placement.assignments("n", &device.name, |_| false))?;
        }
        let store = Store::new(placement.clone(), &[("n".into(), node.clone() as _)].into(), clock)?;
        Ok(Rig { node, store, disks, placement, first: device(0) })
    }

    async fn sweep(&self, device: DeviceIndex, work: impl Future<Output = Result<()>>) -> Result<Sweep> {
        self.disks.reset(true);
        let begun = Instant::now();
        work.await?;
        let rate = self.node.live_bytes(device)? as f64 / begun.elapsed().as_secs_f64() / RATE;
        Ok(Sweep { seeks: self.disks.reset(false), rate })
    }

    async fn audit(&self) -> Result<Sweep> {
        let round = async {
            let mut next = Some(AuditCursor::default());
            while let Some(cursor) = next {
                next = self.node.audit(DeviceIndex(0), cursor, 4 << 20).await?.next;
            }
            Ok(())
        };
        self.sweep(DeviceIndex(0), round).await
    }

    /// Replaces the first disk with an empty one, and runs its repair without a rate limit.
    async fn rebuild(&self) -> Result<Sweep> {
        let (node, store, clock) = (&self.node, self.store.clone(), self.store.shared_clock());
        node.detach(&self.first.name)?;
        std::fs::remove_dir_all(&self.first.path)?;
        node.attach(&self.first)?;
        let new = node
            .local_devices()
            .into_iter()
            .find(|it| it.name == self.first.name)
            .context("no new device")?;
        node.adopt(new.index, &self.placement.assignments("n", &new.name, |_| true))?;
        store.set_placement(self.placement.clone(), &[("n".into(), node.clone() as _)].into())?;
        let settings = RepairSettings { rate: u64::MAX, ..RepairSettings::default() };
        let repairer = Repairer::new(
            settings,
            "n",
            Arc::new(move || store.current_map()),
            clock.clone(),
            Jobs::new(clock),
        );
        repairer.observe(node);
        let ((_running, stop), index) = (tokio::sync::watch::channel(false), new.index);
        let backfill = async {
            repairer.run(vec![new], &stop);
            while !node.missing(index).await?.is_empty() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            Ok(())
        };
        self.sweep(index, backfill).await
    }
}

#[cfg(test)]
mod tests {
    #[tokio::test(flavor = "multi_thread")]
    async fn the_audit_and_a_rebuild_take_far_fewer_seeks_than_there_are_objects() {
        let folder = tempfile::tempdir().unwrap();
        let figures = super::measure(folder.path(), 6, 128 << 10, 1000).await.unwrap();
        assert!(figures.audit.seeks < 50 && figures.rebuild.seeks < 500, "{figures:?}");
    }
}
