//! Opens the devices and the object store, and closes them again.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use kodiak_proxy::store::{Nodes, Store};
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_api::{Clock, StorageNode};
use kodiak_storage_node::Node;
use kodiak_storage_node::repair::forget_last_pass;

use crate::object_plane::member::{Enlisted, Machine};
use crate::object_plane::placement::{key, key_bytes, placement};
use crate::object_plane::{standalone, standalone_rings};
use crate::settings::Settings;

/// Number of the clock of a store that is no member of a cluster.
pub const CLOCK: u32 = 1;
/// Threads that wait for disks and hash at once. More would only queue elsewhere.
const BLOCKING_THREADS: usize = 64;

/// The object store of this process. It serves nothing and runs no jobs yet.
pub struct ObjectPlane {
    pub store: Arc<Store>,
    /// The local devices. Without the storage role there are none, and so there is no RocksDB index.
    pub node: Arc<Node>,
    pub jobs: Arc<Jobs>,
    /// The cluster membership, unless the node is standalone.
    pub member: Option<Enlisted>,
}

/// Opens the store, runs `work` on a new runtime, and closes the devices whatever the result.
pub fn with_object_plane<T>(
    settings: &Settings,
    work: impl AsyncFnOnce(ObjectPlane) -> Result<T>,
) -> Result<T> {
    let machine = Machine::open(settings)?;
    let clock = Arc::new(Clock::system(machine.as_ref().map_or(Ok(CLOCK), Machine::clock)?));
    let excluded = match &machine {
        Some(machine) => machine.excluded.clone(),
        None => standalone::check_devices(settings)?,
    };
    let node = Node::open_degraded(settings.storage.clone(), clock.clone(), &excluded)
        .context("cannot open the storage node")?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .max_blocking_threads(BLOCKING_THREADS)
        .build()
        .context("cannot start threads")?;
    let done = runtime.block_on(async { work(open(settings, machine, node.clone(), clock).await?).await });
    // What was acknowledged is durable already; this makes the next start quick.
    runtime.shutdown_timeout(Duration::from_secs(1));
    node.shutdown();
    done
}

/// Does something with the store of one machine while it is down.
pub fn offline<T>(settings: &Settings, work: impl AsyncFnOnce(Arc<Store>) -> Result<T>) -> Result<T> {
    with_object_plane(settings, async |ObjectPlane { store, member, .. }| {
        drop(member);
        work(store).await
    })
}

/// Opens the store: over this machine's node alone, or over those of a cluster.
async fn open(
    settings: &Settings,
    machine: Option<Machine>,
    node: Arc<Node>,
    clock: Arc<Clock>,
) -> Result<ObjectPlane> {
    let jobs = Jobs::new(clock.clone());
    if let Some(machine) = machine {
        let member = machine.enlist((node.clone(), jobs.clone()), clock.clone(), key(settings)?).await?;
        let (placement, nodes) = member.placement().await?;
        let store = Store::new(placement, &nodes, clock)?;
        store.set_encryption(settings.proxy.encryption.clone(), &key_bytes(settings)?)?;
        return Ok(ObjectPlane { store, node, jobs, member: Some(member) });
    }
    let name = settings.cluster.node.clone();
    let placement = placement(settings)?;
    let nodes: Nodes = [(name.clone(), node.clone() as Arc<dyn StorageNode>)].into_iter().collect();
    let store = Store::new(placement.clone(), &nodes, clock)?;
    store.set_encryption(settings.proxy.encryption.clone(), &key_bytes(settings)?)?;
    let map = store.current_map();
    standalone_rings::adopt(&node, &name, &placement, &map).await?;
    if !standalone_rings::needs_repair(&node, &map).await {
        forget_last_pass(&node.local_devices()).context("cannot reset the repair state")?;
        // Every record is on this node, and no block is anywhere else.
        node.sweep_orphans().context("cannot start the orphan block sweeper")?;
    }
    Ok(ObjectPlane { store, node, jobs, member: None })
}
