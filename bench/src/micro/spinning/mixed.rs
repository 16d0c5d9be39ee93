//! Three SSDs beside three simulated spinning disks that bulk traffic saturates. The folder's own disk plays the SSDs.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::Args;
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use kodiak_proxy::store::{NewObject, Precondition, SharedStore, Store};
use kodiak_ring::{NewDevice, PlacementKey, Ring, RingBuilder};
use kodiak_storage_api::{Clock, ListQuery, ObjectPath, Placement, Policy, PolicyIndex, Protection};
use kodiak_storage_node::{DeviceSettings, Node, NodeSettings};
use serde::Serialize;
use tokio::task::JoinSet;

use super::disk::Spindles;
use crate::micro::{FolderArgs, write_json};
use crate::table::Table;

const FAST: PolicyIndex = PolicyIndex(0);
const BULK: PolicyIndex = PolicyIndex(1);
const DISKS_PER_CLASS: usize = 3;
const SMALL: usize = 4 << 10;
/// Small enough that seeks saturate the disks, and not the CPU that both loads share.
const LARGE: usize = 128 << 10;
const KEYS: usize = 1000;
const CLIENTS: usize = 8;
/// Enough to keep a queue at each disk while most of them wait for the CPU.
const BULK_CLIENTS: usize = 40;

/// What `micro mixed` takes.
#[derive(Args, Clone, Debug)]
pub struct MixedArgs {
    /// Milliseconds for each measurement
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..))]
    millis: u64,
    /// Measurements of each load and store. The median counts
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    repeats: u16,
    #[command(flatten)]
    folder: FolderArgs,
}

#[derive(Clone, Copy, PartialEq)]
enum Layout {
    AllSsd,
    Classes,
    NoClasses,
}

#[derive(Clone, Copy, Debug, Serialize)]
enum Load {
    Listing,
    SmallGet,
    SmallPut,
    /// What a volume's flush asks of the store: a journal entry, and then a read of the lease.
    VolumeFlush,
}

#[derive(Clone, Copy, Serialize)]
struct Sample {
    per_second: f64,
    /// The share of the time in which the spinning disks worked.
    busy: f64,
}

#[derive(Serialize)]
struct Figures {
    load: Load,
    all_ssd: Sample,
    /// The all-SSD store beside another store's bulk traffic, with which it shares only the process and the CPU.
    two_stores: Sample,
    classes: Sample,
    no_classes: Sample,
}

/// Runs the command.
pub fn main(args: &MixedArgs) -> Result<()> {
    let all = tokio::runtime::Runtime::new()?.block_on(compare(args))?;
    let mut table = Table::new(&[
        "load",
        "all SSD, per s",
        "classes / all SSD",
        "hard disks busy",
        "two stores / all SSD",
        "no classes / all SSD",
    ]);
    for Figures { load, all_ssd, two_stores, classes, no_classes } in &all {
        table.row(vec![
            format!("{load:?}"),
            format!("{:.0}", all_ssd.per_second),
            format!("{:.2}", classes.per_second / all_ssd.per_second),
            format!("{:.0}%", classes.busy * 100.0),
            format!("{:.2}", two_stores.per_second / all_ssd.per_second),
            format!("{:.2}", no_classes.per_second / all_ssd.per_second),
        ]);
    }
    print!("{table}");
    write_json(args.folder.common.json.as_deref(), "mixed", &all)
}

async fn compare(args: &MixedArgs) -> Result<Vec<Figures>> {
    let folder = tempfile::tempdir_in(&args.folder.folder)?;
    let root = folder.path().canonicalize()?;
    let ssds = Rig::open(&root.join("ssds"), Layout::AllSsd).await?;
    let classes = Rig::open(&root.join("classes"), Layout::Classes).await?;
    let mixed = Rig::open(&root.join("mixed"), Layout::NoClasses).await?;
    // The measured store, and the one with the bulk traffic.
    let pairs = [(&ssds, None), (&ssds, Some(&classes)), (&classes, Some(&classes)), (&mixed, Some(&mixed))];

    let mut all = Vec::new();
    for load in [Load::Listing, Load::SmallGet, Load::SmallPut, Load::VolumeFlush] {
        let mut samples: [Vec<Sample>; 4] = Default::default();
        // The stores take turns, so that a noisy moment does not favour one.
        for _ in 0..args.repeats {
            for ((rig, bulk), samples) in pairs.iter().zip(&mut samples) {
                samples.push(rig.measure(load, *bulk, Duration::from_millis(args.millis)).await?);
            }
        }
        let [all_ssd, two_stores, classes, no_classes] = samples.map(|mut samples| {
            samples.sort_by(|a, b| a.per_second.total_cmp(&b.per_second));
            samples[samples.len() / 2]
        });
        all.push(Figures { load, all_ssd, two_stores, classes, no_classes });
    }
    [ssds, classes, mixed].iter().for_each(|rig| rig.node.shutdown());
    Ok(all)
}

impl Layout {
    /// The class and the name of each device.
    fn devices(self) -> impl Iterator<Item = (&'static str, String)> {
        let classes = ["ssd"].into_iter().chain((self != Layout::AllSsd).then_some("hdd"));
        classes.flat_map(|class| (0..DISKS_PER_CLASS).map(move |number| (class, format!("{class}{number}"))))
    }

    fn ring(self, limit: &str) -> Result<Ring> {
        let mut ring = RingBuilder::new(8, 3.0, 0, 1)?;
        ring.limit_to_class((self == Layout::Classes).then_some(limit))?;
        for (class, name) in self.devices() {
            let id = ring.add_device(NewDevice::new(1, 1, "n", &name))?;
            ring.set_device_class(id, (self == Layout::Classes).then_some(class))?;
        }
        ring.rebalance(0)?;
        Ok(ring.ring()?)
    }
}

struct Rig {
    node: Arc<Node>,
    store: SharedStore,
    disks: Arc<Spindles>,
}

impl Rig {
    async fn open(folder: &Path, layout: Layout) -> Result<Rig> {
        let placement = Placement {
            key: PlacementKey::new([7; 32]),
            accounts: layout.ring("ssd")?,
            containers: layout.ring("ssd")?,
            objects: vec![
                Policy::new(layout.ring("ssd")?, Protection::Replicated),
                Policy::new(layout.ring("hdd")?, Protection::Erasure("2+1".parse()?)),
            ],
            default_policy: BULK,
        };
        let devices = layout
            .devices()
            .map(|(class, name)| DeviceSettings { path: folder.join(class).join(&name), name });
        let settings = NodeSettings { devices: devices.collect(), ..NodeSettings::default() };
        settings.devices.iter().try_for_each(|device| std::fs::create_dir_all(&device.path))?;
        let clock = Arc::new(Clock::system(1));
        let disks = Arc::new(Spindles::under(folder.join("hdd")));
        let node = Node::open_on(settings, clock.clone(), disks.clone())?;
        for device in node.local_devices() {
            node.adopt(device.index, &placement.assignments("n", &device.name, |_| false))?;
        }

        let store = Store::new(placement, &[("n".into(), node.clone() as _)].into(), clock)?;
        for policy in [FAST, BULK] {
            store.create_container("a", path(policy, 0).container(), policy, Vec::new()).await?;
            for key in 0..KEYS {
                put(&store, policy, key).await?;
            }
        }
        Ok(Rig { node, store, disks })
    }

    /// Runs the load on this store, while bulk traffic saturates the spinning disks of `busy`.
    async fn measure(&self, load: Load, busy: Option<&Rig>, length: Duration) -> Result<Sample> {
        let disks = &busy.unwrap_or(self).disks;
        disks.reset(true);
        let begun = Instant::now();
        let end = begun + length;
        let mut bulk = JoinSet::new();
        if let Some(rig) = busy {
            for client in 0..BULK_CLIENTS {
                bulk.spawn(saturate(rig.store.clone(), client, end));
            }
        }

        let clients = if matches!(load, Load::VolumeFlush) { 1 } else { CLIENTS };
        let tasks = (0..clients).map(|client| tokio::spawn(repeat(self.store.clone(), load, client, end)));
        let done: usize = try_join_all(tasks).await?.into_iter().sum::<Result<_>>()?;
        let per_second = done as f64 / begun.elapsed().as_secs_f64();
        let busy = disks.busy().as_secs_f64() / begun.elapsed().as_secs_f64() / DISKS_PER_CLASS as f64;

        bulk.join_all().await.into_iter().collect::<Result<()>>()?;
        disks.reset(false);
        Ok(Sample { per_second, busy })
    }
}

/// Scattered keys that no other client has, until `end`.
fn keys(client: usize, clients: usize, end: Instant) -> impl Iterator<Item = usize> {
    (client..).step_by(clients).map(|number| number * 379 % KEYS).take_while(move |_| Instant::now() < end)
}

async fn saturate(store: SharedStore, client: usize, end: Instant) -> Result<()> {
    for key in keys(client, BULK_CLIENTS, end) {
        get(&store, BULK, key).await?;
        put(&store, BULK, key).await?;
    }
    Ok(())
}

/// Returns the number of requests.
async fn repeat(store: SharedStore, load: Load, client: usize, end: Instant) -> Result<usize> {
    let mut done = 0;
    for key in keys(client, CLIENTS, end) {
        match load {
            Load::Listing => {
                let query = ListQuery { limit: KEYS, ..ListQuery::default() };
                let page = store.list_objects("a", path(FAST, 0).container(), query).await?;
                ensure!(page.entries.len() == KEYS, "the listing is incomplete");
            }
            Load::SmallGet => get(&store, FAST, key).await?,
            Load::SmallPut => put(&store, FAST, key).await?,
            Load::VolumeFlush => {
                put(&store, FAST, key).await?;
                store.open(&path(FAST, 1), FAST).await?;
            }
        }
        done += 1;
        // A cached read never waits, and would keep the bulk traffic from running.
        tokio::task::yield_now().await;
    }
    Ok(done)
}

fn path(policy: PolicyIndex, key: usize) -> ObjectPath {
    ObjectPath::new("a", if policy == FAST { "fast" } else { "bulk" }, &key.to_string())
}

async fn put(store: &SharedStore, policy: PolicyIndex, key: usize) -> Result<()> {
    let mut upload = store.upload(path(policy, key), policy, false);
    upload.write(vec![key as u8; if policy == FAST { SMALL } else { LARGE }].into()).await?;
    store.commit(upload.finish().await?, NewObject::default(), Precondition::None).await?;
    Ok(())
}

async fn get(store: &SharedStore, policy: PolicyIndex, key: usize) -> Result<()> {
    let object = store.open(&path(policy, key), policy).await?;
    let size = object.record().size;
    let read: Vec<Bytes> = object.read(0..size).try_collect().await?;
    ensure!(read.iter().map(Bytes::len).sum::<usize>() as u64 == size, "object {key} is incomplete");
    Ok(())
}
