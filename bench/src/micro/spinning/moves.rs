//! A bucket moves from three replicas on three simulated spinning disks to 2+1 on three others. Listings and internal
//! records are on the folder's own disk, which plays the SSDs.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_proxy::store::{NewObject, Precondition, SharedStore, Store, Waits};
use kodiak_ring::{NewDevice, PlacementKey, Ring, RingBuilder};
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_api::{Clock, ObjectPath, Placement, Policy, PolicyIndex, Protection};
use kodiak_storage_node::{DeviceSettings, Node, NodeSettings};
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::sleep;

use super::disk::Spindles;
use crate::facts::own_anonymous_memory;
use crate::micro::{FolderArgs, write_json};
use crate::random::Random;
use crate::table::Table;

const SOURCE: PolicyIndex = PolicyIndex(1);
const TARGET: PolicyIndex = PolicyIndex(2);
/// By policy: its name, and the folder of its disks.
const GROUPS: [(&str, &str); 3] = [("internal", "ssd"), ("source", "hdd"), ("target", "hdd")];
const DISKS_PER_POLICY: usize = 3;
/// A policy's sequential rate is the best with one of these numbers of clients.
const CLIENTS: [usize; 2] = [1, 4];
const UNLIMITED: u64 = 1 << 40;
const POLL: Duration = Duration::from_millis(20);
const MIB: f64 = (1 << 20) as f64;

/// What `micro move` takes.
#[derive(Args, Clone, Debug)]
pub struct MoveArgs {
    /// Object size in KiB. Objects of up to 256 KiB are stored in their records, and do not move
    #[arg(long, default_value_t = 16384, value_parser = clap::value_parser!(u32).range(257..))]
    kib: u32,
    /// MiB in the first bucket. The second has ten times as much, and needs 50 times as much free space
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..))]
    mib: u32,
    #[command(flatten)]
    folder: FolderArgs,
}

/// Rates are in bytes of objects per second.
#[derive(Serialize)]
struct Figures {
    bucket_bytes: usize,
    source_read: f64,
    target_write: f64,
    moved: Move,
}

#[derive(Serialize)]
struct Move {
    rate: f64,
    peak_memory_bytes: u64,
}

/// Runs the command.
pub fn main(args: &MoveArgs) -> Result<()> {
    let content = Bytes::from(Random::new(1).bytes((args.kib as usize) << 10));
    let sample = ((args.mib as usize) << 20).div_ceil(content.len());

    let mut all = Vec::new();
    for count in [sample, 10 * sample] {
        let folder = tempfile::tempdir_in(&args.folder.folder)?;
        let root = folder.path().canonicalize()?;
        all.push(tokio::runtime::Runtime::new()?.block_on(measure(&root, &content, count, sample))?);
    }

    let mut table = Table::new(&[
        "bucket, MiB",
        "source read, MiB/s",
        "target write, MiB/s",
        "move, MiB/s",
        "move / slower",
        "peak memory, MiB",
    ]);
    let mib = |bytes: f64| format!("{:.0}", bytes / MIB);
    for Figures { bucket_bytes, source_read, target_write, moved } in &all {
        table.row(vec![
            mib(*bucket_bytes as f64),
            mib(*source_read),
            mib(*target_write),
            mib(moved.rate),
            format!("{:.2}", moved.rate / source_read.min(*target_write)),
            mib(moved.peak_memory_bytes as f64),
        ]);
    }
    print!("{table}");
    write_json(args.folder.common.json.as_deref(), "move", &all)
}

/// Moves `count` objects. The two sequential rates are measured with `sample` objects.
async fn measure(folder: &Path, content: &Bytes, count: usize, sample: usize) -> Result<Figures> {
    let rig = Rig::open(folder, content.clone()).await?;
    for number in 0..count {
        rig.put(SOURCE, number).await?;
    }

    let mut source_read: f64 = 0.0;
    let mut target_write: f64 = 0.0;
    for clients in CLIENTS {
        let read = async |number| rig.get(number).await.map(drop);
        source_read = source_read.max(rig.rate(sample, clients, read).await?);

        // New names, because an overwrite would leave blocks to free during the move.
        let write = async |number| rig.put(TARGET, clients * sample + number).await;
        target_write = target_write.max(rig.rate(sample, clients, write).await?);
    }

    let moved = rig.move_bucket(count).await?;
    for number in 0..count {
        ensure!(rig.get(number).await? == Some(TARGET), "object {number} has not moved");
    }
    rig.node.shutdown();
    Ok(Figures { bucket_bytes: count * content.len(), source_read, target_write, moved })
}

struct Rig {
    node: Arc<Node>,
    store: SharedStore,
    disks: Arc<Spindles>,
    content: Bytes,
    _stop: watch::Sender<bool>,
}

impl Rig {
    async fn open(folder: &Path, content: Bytes) -> Result<Rig> {
        let mut settings = NodeSettings::default();
        for (policy, kind) in GROUPS {
            for name in disk_names(policy) {
                let path = folder.join(kind).join(&name);
                std::fs::create_dir_all(&path)?;
                settings.devices.push(DeviceSettings { name, path });
            }
        }

        let placement = placement()?;
        let clock = Arc::new(Clock::system(1));
        let disks = Arc::new(Spindles::under(folder.join("hdd")));
        let node = Node::open_on(settings, clock.clone(), disks.clone())?;
        for device in node.local_devices() {
            node.adopt(device.index, &placement.assignments("n", &device.name, |_| false))?;
        }

        let store = Store::new(placement, &[("n".into(), node.clone() as _)].into(), clock.clone())?;
        for policy in [SOURCE, TARGET] {
            store.create_container("a", name_of(policy), policy, Vec::new()).await?;
        }

        // Freeing the old blocks is part of the move's cost.
        let (stop, stopped) = watch::channel(false);
        let jobs = Jobs::new(clock);
        let devices = node.local_devices();
        store.run_workers(&(node.clone() as _), &devices, (&jobs, UNLIMITED), Waits::default(), &stopped);
        store.run_moves(UNLIMITED, &stopped);
        Ok(Rig { node, store, disks, content, _stop: stop })
    }

    /// Skips the MD5, so that the disks limit the rate.
    async fn put(&self, policy: PolicyIndex, number: usize) -> Result<()> {
        let mut upload = self.store.upload(path(policy, number), policy, false).with_own_etag();
        upload.write(self.content.clone()).await?;

        let object = NewObject { etag: Some(format!("{number:032x}")), ..NewObject::default() };
        self.store.commit(upload.finish().await?, object, Precondition::None).await?;
        Ok(())
    }

    /// Checks an object of the source bucket. Returns the policy that its blocks have moved to.
    async fn get(&self, number: usize) -> Result<Option<PolicyIndex>> {
        let object = self.store.open(&path(SOURCE, number), SOURCE).await?;
        let mut pieces = object.read(0..object.record().size);
        let mut rest = &self.content[..];
        while let Some(piece) = pieces.try_next().await? {
            rest = rest.strip_prefix(&piece[..]).with_context(|| format!("object {number} differs"))?;
        }

        ensure!(rest.is_empty(), "object {number} is incomplete");
        Ok(object.record().block_policy())
    }

    async fn rate(
        &self,
        count: usize,
        clients: usize,
        each: impl AsyncFn(usize) -> Result<()>,
    ) -> Result<f64> {
        self.disks.reset(true);
        let begun = Instant::now();
        stream::iter(0..count)
            .map(|number| each(number))
            .buffer_unordered(clients)
            .try_collect::<()>()
            .await?;

        let rate = (count * self.content.len()) as f64 / begun.elapsed().as_secs_f64();
        self.disks.reset(false);
        Ok(rate)
    }

    async fn move_bucket(&self, count: usize) -> Result<Move> {
        self.disks.reset(true);
        let begun = Instant::now();
        let mut peak_memory_bytes = 0;
        let mut report = self.store.start_move("a", name_of(SOURCE), TARGET, None).await?;
        while !report.finished {
            ensure!(report.error.is_none(), "the move failed: {:?}", report.error);
            peak_memory_bytes = peak_memory_bytes.max(own_anonymous_memory()?);
            sleep(POLL).await;
            report = self.store.move_report("a", name_of(SOURCE)).await?.context("the move is gone")?;
        }

        let rate = (count * self.content.len()) as f64 / begun.elapsed().as_secs_f64();
        self.disks.reset(false);
        Ok(Move { rate, peak_memory_bytes })
    }
}

/// The name of a policy, and of its bucket.
fn name_of(policy: PolicyIndex) -> &'static str {
    let (name, _) = GROUPS[usize::from(policy.0)];
    name
}

fn path(policy: PolicyIndex, number: usize) -> ObjectPath {
    ObjectPath::new("a", name_of(policy), &format!("{number:08}"))
}

fn disk_names(policy: &str) -> impl Iterator<Item = String> {
    (0..DISKS_PER_POLICY).map(move |number| format!("{policy}{number}"))
}

fn ring(policy: PolicyIndex) -> Result<Ring> {
    let mut ring = RingBuilder::new(8, 3.0, 0, 1)?;
    for name in disk_names(name_of(policy)) {
        ring.add_device(NewDevice::new(1, 1, "n", &name))?;
    }
    ring.rebalance(0)?;
    Ok(ring.ring()?)
}

fn placement() -> Result<Placement> {
    let internal = PolicyIndex(0);
    let policy = |index, protection| {
        anyhow::Ok(Policy { name: name_of(index).into(), ..Policy::new(ring(index)?, protection) })
    };
    Ok(Placement {
        key: PlacementKey::new([7; 32]),
        accounts: ring(internal)?,
        containers: ring(internal)?,
        objects: vec![
            policy(internal, Protection::Replicated)?,
            policy(SOURCE, Protection::Replicated)?,
            policy(TARGET, Protection::Erasure("2+1".parse()?))?,
        ],
        default_policy: internal,
    })
}
