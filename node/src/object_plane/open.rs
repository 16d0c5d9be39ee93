//! Opens the devices and the object store, and closes them again.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use kodiak_adapters::fenced;
use kodiak_proxy::store::Store;
use kodiak_storage_api::Clock;
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_api::remote::Gate;
use kodiak_storage_node::disk::SystemDisk;
use kodiak_storage_node::repair::forget_last_pass;
use kodiak_storage_node::{FailedDevice, Node};

use crate::clock::Timekeeper;
use crate::config::data;
use crate::config::settings::Settings;
use crate::mirror::Mirror;
use crate::object_plane::member::{Enlisted, Machine};
use crate::object_plane::readiness::Probe;
use crate::object_plane::{standalone, standalone_rings, verify};
use crate::placement::{key, key_bytes, placement};
use crate::witness::Witness;

/// Number of the clock of a store that is no member of a cluster.
pub const CLOCK: u32 = 1;
/// Blocking threads beyond those of the devices.
const BLOCKING_THREADS: usize = 64;

/// The object store of this process. It serves nothing and runs no jobs yet.
pub struct ObjectPlane {
    pub store: Arc<Store>,
    /// The local devices. Without the storage role there are none, and so there is no RocksDB index.
    pub node: Arc<Node>,
    pub jobs: Arc<Jobs>,
    /// The cluster membership, unless the node is standalone.
    pub member: Option<Enlisted>,
    pub time: Arc<Timekeeper>,
    pub mirror: Arc<Mirror>,
    /// Orders the ring changes of a standalone node.
    pub gate: Arc<Gate>,
    pub witness: Arc<Witness>,
}

/// Opens the store, runs `work` on a new runtime, and closes the devices whatever the result.
pub fn with_object_plane<T>(
    settings: &Settings,
    work: impl AsyncFnOnce(ObjectPlane) -> Result<T>,
) -> Result<T> {
    let machine = Machine::open(settings)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS + Node::THREADS_PER_DEVICE * settings.storage.devices.len())
        .build()
        .context("cannot start threads")?;
    let time = match &machine {
        Some(machine) => runtime.block_on(machine.agree_on_time(settings))?,
        None => Timekeeper::new(settings, CLOCK, None),
    };
    let accepts_disks = machine.is_none() && standalone::is_list_deleted(settings)?;
    let excluded = match &machine {
        Some(machine) => machine.excluded.clone(),
        None => standalone::check_devices(settings)?,
    };
    let node = open_node(settings, time.clock.clone(), &excluded)?;
    time.devices_are_open();
    let done = runtime.block_on(async {
        let witness = Witness::start(settings, node.clone()).await?;
        if let Err(error) = keep_originals_usable(settings, &node) {
            tracing::warn!(error = format!("{error:#}"), "failed to update the list of disks");
        }
        let plane = open(settings, machine, node.clone(), time, witness.clone()).await?;
        if accepts_disks {
            accept_needed_disks(settings, &plane).await?;
        }
        let done = work(plane).await;
        witness.finish().await;
        done
    });
    // What was acknowledged is durable already; this makes the next start quick.
    runtime.shutdown_timeout(Duration::from_secs(1));
    node.shutdown();
    if !node.hung_folders().is_empty() {
        crate::process::skip_exit_handlers();
    }
    done
}

/// Starts with a rolled-back disk must not make its original look outdated, because that may hold the only replica.
fn keep_originals_usable(settings: &Settings, node: &Node) -> Result<()> {
    let rolled_back = node.rolled_back_devices();
    for slot in data::slots(settings).iter().filter(|slot| rolled_back.contains(&slot.device)) {
        standalone::disks(settings)?.forget_start(slot)?;
    }
    Ok(())
}

/// Accepts the rolled-back devices, unless the others can serve and backfill them.
async fn accept_needed_disks(
    settings: &Settings,
    ObjectPlane { store, node, witness, .. }: &ObjectPlane,
) -> Result<()> {
    let rolled_back = node.rolled_back_devices();
    if !rolled_back.is_empty() && !Probe::new(settings, store.clone(), node.clone()).check().await.ready {
        for name in &rolled_back {
            witness.accept(store, name).await?;
        }
    }
    Ok(())
}

/// Opens the local devices, except the `excluded` ones.
pub fn open_node(settings: &Settings, clock: Arc<Clock>, excluded: &[FailedDevice]) -> Result<Arc<Node>> {
    let (storage, index) =
        (crate::memory::storage(settings.storage.clone()), settings.index.clone().unwrap_or_default());
    Node::open_with_indexes(storage, index, clock, excluded, Arc::new(SystemDisk))
        .inspect(|node| node.begin_positions())
        .context("cannot open the storage node")
}

/// Does something with the store of one machine while it is down.
pub fn offline<T>(settings: &Settings, work: impl AsyncFnOnce(Arc<Store>) -> Result<T>) -> Result<T> {
    with_object_plane(settings, async |ObjectPlane { store, member, .. }| {
        drop(member);
        work(store).await
    })
}

/// Like [`offline`]. A standalone node first backfills replaced disks until every partition can be read.
pub fn offline_backfilled<T>(
    settings: &Settings,
    work: impl AsyncFnOnce(Arc<Store>) -> Result<T>,
) -> Result<T> {
    with_object_plane(settings, async |ObjectPlane { store, node, jobs, member, .. }| {
        drop(member);
        let probe = Probe::new(settings, store.clone(), node.clone());
        let must_wait = async || {
            node.failed_devices().is_empty()
                && node.stalled_devices().is_empty()
                && node.rolled_back_devices().is_empty()
                && !probe.check().await.ready
        };
        if settings.cluster.folder.is_none() && must_wait().await {
            crate::output::say!("Backfilling the new disks first.");
            let (_running, stop) = tokio::sync::watch::channel(false);
            super::jobs::repairer(settings, &store, &jobs).run(node.local_devices(), &stop);
            while must_wait().await {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        }
        work(store).await
    })
}

/// Opens the store: over this machine's node alone, or over those of a cluster.
async fn open(
    settings: &Settings,
    machine: Option<Machine>,
    node: Arc<Node>,
    time: Arc<Timekeeper>,
    witness: Arc<Witness>,
) -> Result<ObjectPlane> {
    let (clock, gate) = (time.clock.clone(), Arc::new(Gate::default()));
    let (jobs, mirror) =
        (Jobs::new(clock.clone()), Arc::new(Mirror::new(settings, node.clone(), clock.clone())?));
    if let Some(machine) = machine {
        let member = machine
            .enlist((node.clone(), jobs.clone()), clock.clone(), key(settings)?, mirror.clone())
            .await?;
        let (placement, nodes) = member.placement().await?;
        let store = Store::new(placement, &nodes, clock)?;
        Box::pin(member.check_key(&store)).await?;
        mirror.save();
        store.set_encryption(settings.proxy.encryption.clone(), &key_bytes(settings)?)?;
        return Ok(ObjectPlane { store, node, jobs, member: Some(member), time, mirror, gate, witness });
    }
    let name = settings.cluster.node.clone();
    let placement = placement(settings)?;
    Box::pin(verify::policies::check(settings, &placement, &node)).await?;
    gate.adopt(1, async || anyhow::Ok(())).await?;
    let nodes = fenced::nodes(&name, &node, &gate, 1);
    let store = Store::new(placement.clone(), &nodes, clock).context(
        "the rings do not fit this node. Correct cluster.node or storage.devices in kodiak.toml, or put the original \
         ring files back",
    )?;
    store.set_encryption(settings.proxy.encryption.clone(), &key_bytes(settings)?)?;
    let map = store.current_map();
    standalone_rings::adopt(&node, &name, &placement, &map).await?;
    mirror.save();
    if !standalone_rings::needs_repair(&node, &map).await {
        forget_last_pass(&node.local_devices()).context("cannot reset the repair state")?;
        // Every record is on this node, and no block is anywhere else.
        let store = Arc::downgrade(&store);
        node.find_orphans(move |blocks| store.upgrade().is_some_and(|store| store.note_unreferenced(blocks)))
            .context("cannot start the orphan block sweeper")?;
    }
    Ok(ObjectPlane { store, node, jobs, member: None, time, mirror, gate, witness })
}
