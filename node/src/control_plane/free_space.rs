//! Measures how much more volume data the object store can take, and how well it protects that data.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::join_all;
use kodiak_cluster::{Membership, TlsPeers};
use kodiak_proxy::store::{Store, StoreError};
use kodiak_service::chunks::Chunks;
use kodiak_storage_api::{DeviceIndex, ErasureCode, Map, PolicyIndex, StorageNode, Tree};
use kodiak_volume::{StoreRank, Survives, Volumes};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::config::managed;
use crate::config::settings::{Settings, VolumePlacement};
use crate::control_plane::control::CHUNKS;
use crate::control_plane::survival::{self, Devices};
use crate::control_plane::wiring::OwnReport;
use crate::object_plane::ACCOUNT;
use crate::query::Query;
use crate::report::Report;

/// The same as between the heartbeats of a volume back end, which publish the result.
const INTERVAL: Duration = Duration::from_secs(10);
const PEER_TIMEOUT: Duration = Duration::from_secs(5);

/// What a measurement reads.
pub struct Gauge {
    /// The name of this node.
    pub node: String,
    pub store: Arc<Store>,
    pub settings: Arc<Settings>,
    /// `None` on a standalone node.
    pub cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>,
    pub own_report: OwnReport,
    pub chunks: Chunks,
    /// The policies of `[volume_storage_policy]`.
    pub policies: Vec<u16>,
}

impl Gauge {
    /// Passes each measurement to the volume service until `stop` is set.
    pub async fn keep_reporting(self, volumes: Volumes, mut stop: watch::Receiver<bool>) {
        let reporting = async {
            loop {
                self.report(&volumes).await;
                sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = reporting => {}
        }
    }

    /// Passes one measurement to the volume service.
    pub async fn report(&self, volumes: &Volumes) {
        if let Err(error) = self.measure(volumes).await {
            tracing::debug!(%error, "failed to measure the object store");
        }
    }

    async fn measure(&self, volumes: &Volumes) -> Result<()> {
        let container = self.store.container(ACCOUNT, CHUNKS).await;
        let reports = self.reports().await;
        let map = self.store.current_map();
        let policy =
            container.as_ref().map_or(map.bulk_policy(), |info| Store::block_policy_of(&info.directory));
        let is_readable = matches!(container, Ok(_) | Err(StoreError::NoAccount | StoreError::NoContainer));

        let settings = self.settings.clone();
        let is_database_safe = match managed::folder(&settings) {
            Some(_) => reports.iter().any(|(_, report)| report.has_database_standby()),
            None => settings.database.url.is_some() || volumes.has_database_replica(),
        };
        // A standalone node's PostgreSQL is often on one of its own disks.
        let is_database_unknown = settings.database.url.is_some() && settings.cluster.folder.is_none();
        // Existing volumes stay in their policy when the settings change.
        let mut others = BTreeSet::from_iter(self.chunks.policies_in_use().await?);
        others.extend(&self.policies);
        // The records stay there when the blocks move.
        others.extend(container.iter().map(|info| info.directory.policy.0).filter(|own| *own != policy.0));
        let service = volumes.clone();
        let measuring = tokio::task::spawn_blocking(move || {
            let survives = |counted| survival::of_policy(&map, policy, &reports, counted);
            let rank = match settings.volume_defaults.placement {
                VolumePlacement::Capacity => StoreRank::Equal,
                VolumePlacement::Store => StoreRank::First,
                // A failure must not send new volumes to a local disk.
                VolumePlacement::Auto if !map.has_one_node() && survival::is_redundant(&map) => {
                    StoreRank::First
                }
                VolumePlacement::Auto if survives(Devices::All)? >= Survives::Disk => StoreRank::First,
                VolumePlacement::Auto if settings.cluster.folder.is_some() => StoreRank::Equal,
                VolumePlacement::Auto | VolumePlacement::Local => StoreRank::Last,
            };
            let mut worst = survives(Devices::Complete)?;
            for other in others.into_iter().map(PolicyIndex) {
                service.set_policy_free_space(other.0, usable_bytes(&map, other, &reports)?);
                worst = worst.min(survival::of_policy(&map, other, &reports, Devices::Complete)?);
            }
            anyhow::Ok((usable_bytes(&map, policy, &reports)?, worst, rank))
        });
        let (free_bytes, survives, rank) = measuring.await??;

        if is_readable {
            volumes.set_store_free_space(free_bytes);
        }
        let survives = match survives {
            _ if !is_readable || !is_database_safe => Survives::Nothing,
            Survives::Disk if is_database_unknown => Survives::Unknown,
            measured => measured,
        };
        Ok(volumes.set_store_protection(survives, rank).await?)
    }

    /// The reports of the nodes that respond, by name.
    async fn reports(&self) -> Vec<(String, Report)> {
        let mut reports = vec![(self.node.clone(), (self.own_report)())];
        let Some((membership, peers)) = &self.cluster else { return reports };

        let map = membership.map();
        let mut queries = Vec::new();
        for member in map.members.iter().filter(|member| member.name != self.node) {
            queries.push(async move {
                let response = timeout(PEER_TIMEOUT, Query::Report.send::<Report>(peers, member));
                Some((member.name.clone(), response.await.ok()?.ok()??))
            });
        }
        reports.extend(join_all(queries).await.into_iter().flatten());
        reports
    }
}

/// A number for each device, by the address of its node's object and its index there.
type PerDevice = HashMap<(usize, DeviceIndex), u64>;

pub fn key(node: &Arc<dyn StorageNode>, device: DeviceIndex) -> (usize, DeviceIndex) {
    (Arc::as_ptr(node).addr(), device)
}

/// The bytes of new objects that fit until some partition has no write quorum of devices with space.
///
/// A partition with too few reports sets no limit, so an outage or an upgrade does not make the store look full.
fn usable_bytes(map: &Map, policy: PolicyIndex, reports: &[(String, Report)]) -> Result<u64> {
    let tree = Tree::Blocks(policy);
    let mut partitions = Vec::new();
    let mut held = PerDevice::new();
    for partition in map.partitions(tree)? {
        let devices: Vec<_> =
            map.replicas(tree, partition)?.iter().map(|it| key(&it.node, it.device)).collect();
        for device in &devices {
            *held.entry(*device).or_default() += 1;
        }
        partitions.push(devices);
    }

    let mut shares = PerDevice::new();
    for (name, report) in reports {
        if let Some(node) = map.node(name) {
            shares.extend(spare_per_partition(node, report, &held));
        }
    }

    let code = map.codec(policy)?.map(|codec| codec.code());
    let limits = partitions.iter().filter_map(|devices| {
        let quorum = code.map_or(devices.len() / 2 + 1, ErasureCode::write_quorum);
        let mut spare: Vec<u64> = devices.iter().filter_map(|device| shares.get(device).copied()).collect();
        spare.sort_unstable();
        spare.into_iter().nth_back(quorum - 1)
    });
    let data_fragments = partitions.len() * code.map_or(1, ErasureCode::data);
    Ok(limits.min().unwrap_or(u64::MAX).saturating_mul(data_fragments as u64))
}

/// The bytes by which each partition on a node's devices can grow. `held` counts the partitions of each device.
fn spare_per_partition(node: &Arc<dyn StorageNode>, report: &Report, held: &PerDevice) -> PerDevice {
    let key_of = |name: &str| node.device(name).map(|device| key(node, device));
    let shares = report.spare_bytes.iter().filter_map(|(device, spare)| {
        let file_system = report.file_systems.get(device)?;
        let sharing = report.file_systems.iter().filter(|(_, other)| *other == file_system);
        let partitions: u64 = sharing.filter_map(|(name, _)| held.get(&key_of(name)?)).sum();
        Some((key_of(device)?, spare.checked_div(partitions)?))
    });
    shares.collect()
}
