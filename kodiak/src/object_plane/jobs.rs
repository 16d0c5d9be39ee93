//! The background jobs of the storage role.

use std::sync::Arc;

use kodiak_proxy::store::{Store, Waits};
use kodiak_storage_api::StorageNode;
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_node::Node;
use kodiak_storage_node::repair::{CurrentMap, Repairer, audit};
use tokio::sync::watch;

use crate::object_plane::standalone_rings;
use crate::roles::Role;
use crate::settings::Settings;

/// Starts the devices' queues, lifecycle rules, garbage collection, audit and repair. Without the storage role this
/// does nothing.
pub async fn start(
    settings: &Settings,
    store: &Arc<Store>,
    node: &Arc<Node>,
    jobs: &Arc<Jobs>,
    stopped: &watch::Receiver<bool>,
) {
    if !settings.roles.has(Role::Storage) {
        return;
    }
    let is_member = settings.cluster.folder.is_some();
    let repair = settings.storage.repair.clone();
    let (own, devices): (Arc<dyn StorageNode>, _) = (node.clone(), node.local_devices());
    // The store knows the readers in this process, but not those on other nodes.
    let waits = Waits { free: if is_member { repair.free_after } else { 0 }, ..Waits::default() };
    store.run_workers(&own, &devices, (&**jobs, repair.queue_rate), waits, stopped);
    kodiak_proxy::s3::run_lifecycle(store, jobs, stopped);
    if !is_member && !standalone_rings::needs_repair(node, &store.current_map()).await {
        return;
    }
    store.run_garbage_collection(&own, &devices, (jobs, repair.garbage_rate), stopped);
    audit::run(node, devices.clone(), repair.audit_rate, jobs, stopped);
    let (of, clock) = (store.clone(), store.shared_clock());
    let map: CurrentMap = Arc::new(move || of.current_map());
    let repairer = Repairer::new(repair, &settings.cluster.node, map, clock, jobs.clone());
    repairer.serve_moving_partitions(node, stopped);
    repairer.run(devices, stopped);
}
