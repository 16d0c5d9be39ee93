//! The background jobs of the storage role.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kodiak_proxy::store::{Store, Waits};
use kodiak_storage_api::jobs::Jobs;
use kodiak_storage_api::{DeviceIndex, StorageNode};
use kodiak_storage_node::Node;
use kodiak_storage_node::repair::{CurrentMap, Repairer, audit, notify_returning_peers};
use tokio::sync::watch;

use crate::config::roles::Role;
use crate::config::settings::Settings;

/// How soon an attached device gets its jobs.
const DEVICE_POLL: Duration = Duration::from_millis(250);
const UPGRADE_POLL: Duration = Duration::from_secs(3);

/// Starts the devices' queues, lifecycle rules, bucket moves, garbage collection, audit and repair. Without the storage role this
/// starts only the jobs that belong to the node's own writes.
pub fn start(
    settings: &Settings,
    store: &Arc<Store>,
    node: &Arc<Node>,
    jobs: &Arc<Jobs>,
    stopped: &watch::Receiver<bool>,
) {
    if settings.cluster.folder.is_some() {
        let store = store.clone();
        spawn_until(stopped, notify_returning_peers(Arc::new(move || store.current_map())));
    }
    if settings.proxy.write_affinity != Default::default() {
        spawn_until(stopped, super::last_copy::affinity::record(store.clone()));
    }
    let watched = store.clone();
    spawn_until(stopped, async move { watched.watch_latencies().await });
    if !settings.roles.has(Role::Storage) {
        return;
    }
    let (repair, own): (_, Arc<dyn StorageNode>) = (settings.storage.repair.clone(), node.clone());
    // The store knows the readers in this process, but not those on other nodes.
    let waits = Waits {
        free: if settings.cluster.folder.is_some() { repair.free_after } else { 0 },
        ..Waits::default()
    };
    store.run_workers(&own, &[], (&**jobs, repair.queue_rate), waits, stopped);
    store.run_moves(repair.rate, stopped);
    kodiak_proxy::s3::run_lifecycle(store, jobs, stopped);
    let repairer = repairer(settings, store, jobs);
    repairer.observe(node);
    repairer.serve_moving_partitions(node, stopped);
    tokio::spawn(await_upgrade(store.clone(), repairer.clone()));

    // A device's jobs end when its sender is dropped.
    let mut running: HashMap<DeviceIndex, watch::Sender<bool>> = HashMap::new();
    let (store, node, jobs, mut stopped) = (store.clone(), node.clone(), jobs.clone(), stopped.clone());
    let mut follow_devices = move || {
        let (mut devices, failed) = (node.local_devices(), node.failed_devices());
        running.retain(|index, _| devices.iter().any(|device| device.index == *index));
        devices.retain(|it| {
            it.folder.is_some()
                && !running.contains_key(&it.index)
                && failed.iter().all(|failed| failed.name != it.name)
        });
        for device in devices {
            let stop = running.entry(device.index).or_default().subscribe();
            let device = vec![device];
            store.run_queues(&own, &device, (&jobs, repair.queue_rate), waits, &stop);
            store.run_garbage_collection(&own, &device, (&jobs, repair.garbage_rate), &stop);
            audit::run(&node, device.clone(), repair.audit_rate, &jobs, &stop);
            repairer.run(device, &stop);
        }
    };
    follow_devices();
    tokio::spawn(async move {
        while tokio::time::timeout(DEVICE_POLL, stopped.changed()).await.is_err() {
            follow_devices();
        }
    });
}

fn spawn_until(stopped: &watch::Receiver<bool>, job: impl Future + Send + 'static) {
    let mut stopped = stopped.clone();
    tokio::spawn(async move {
        tokio::select! {
            _ = stopped.changed() => {}
            _ = job => {}
        }
    });
}

pub fn repairer(settings: &Settings, store: &Arc<Store>, jobs: &Arc<Jobs>) -> Arc<Repairer> {
    let of = store.clone();
    let map: CurrentMap = Arc::new(move || of.current_map());
    Repairer::new(
        settings.storage.repair.clone(),
        &settings.cluster.node,
        map,
        store.shared_clock(),
        jobs.clone(),
    )
}

async fn await_upgrade(store: Arc<Store>, repairer: Arc<Repairer>) {
    while !store.members_are_upgraded().await {
        tokio::time::sleep(UPGRADE_POLL).await;
    }
    repairer.all_nodes_upgraded();
}
