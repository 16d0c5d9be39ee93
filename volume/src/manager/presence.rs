//! This process's rows in the service list, and the duties that follow from the rows of other processes.

use std::time::Duration;

use futures_util::future::join_all;
use kodiak_service::body::Attributes;
use kodiak_service::db::{Connection, Record, Select, execute};
use kodiak_service::{Result, values};
use serde_json::json;
use tokio::time::timeout;

use super::Volumes;
use super::risks::LOCAL_STORAGE;
use super::upkeep::{LONGEST, late};
use crate::deployment::Role;
use crate::model::{Capabilities, GIB, Service, ServiceKind, Survives};
use crate::settings::BackendSettings;
use crate::tasks::Backend;

/// Set in the capabilities of a process that can reach the compute service.
const SENDS_EVENTS: &str = "sends_events";
/// Set in the capabilities of a process that understands journals, parents and deltas.
const READS_JOURNALS: &str = "reads_journals";
/// How long a shutdown waits for the database.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl Volumes {
    /// Records the heartbeats of this process, and decides whether it runs its back ends and delivers events.
    pub(super) async fn greet(&self) -> Result<()> {
        let mut parts = self.available_backends().await;
        let mut db = self.db.write().await?;
        let runs_backends = self.role != Role::Api && self.may_use_host_name(&mut db).await?;
        let mut claimed_at = None;
        if runs_backends {
            let mut row = self.host_row(ServiceKind::Backup);
            self.claim.iter().for_each(|claim| claim.add_to(&mut row.capabilities));
            claimed_at = Some(row.updated_at);
            parts.push(row);
        } else {
            parts.clear();
        }
        if self.role != Role::Worker {
            parts.push(self.host_row(ServiceKind::Scheduler));
        }
        for part in parts {
            let sql =
                "UPDATE volume_services SET zone = $1, capabilities = $2, updated_at = $3 WHERE id = $4";
            let values = values![part.zone, part.capabilities, part.updated_at, part.id];
            if execute(&mut db, sql, values).await? == 0 {
                part.insert(&mut db).await?;
            }
        }
        let services = Select::<Service>::new().all(&mut db).await?;
        db.commit().await?;
        let mut processes = services.iter().filter(|it| it.kind != ServiceKind::Volume && it.is_up());
        self.chunks.set_older_release(processes.any(|it| !it.capabilities.contains_key(READS_JOURNALS)));
        self.runs_backends.send_replace(runs_backends);
        // Events wait for a process with a compute service. If the cloud has none, any process discards them.
        let has_sender = services.iter().any(|service| service.capabilities.contains_key(SENDS_EVENTS));
        self.takes_events.send_replace(self.compute.get().is_some() || !has_sender);
        if let Some((claim, at)) = self.claim.as_ref().zip(claimed_at) {
            claim.remember(at).await;
        }
        Ok(())
    }

    /// Lets another process use the host name at once, such as this node's next one after a reboot.
    pub(super) async fn release_host_name(&self) {
        let release = async {
            let mut db = self.db.write().await?;
            if self.may_use_host_name(&mut db).await? {
                let row = self.host_row(ServiceKind::Backup);
                let sql = "UPDATE volume_services SET capabilities = $1 WHERE id = $2";
                execute(&mut db, sql, values![row.capabilities, row.id]).await?;
            }
            Ok(db.commit().await?)
        };
        if self.claim.is_some()
            && let Err::<(), _>(error) = timeout(RELEASE_TIMEOUT, release).await.map_err(|_| late()).flatten()
        {
            tracing::warn!(%error, "failed to release the volume host name; it expires in a minute");
        }
    }

    async fn may_use_host_name(&self, db: &mut Connection) -> Result<bool> {
        let Some(claim) = &self.claim else { return Ok(true) };
        let row = Service::get(db, &self.host_row(ServiceKind::Backup).id).await?;
        let Some(rival) = row.and_then(|row| claim.rival(&row)) else { return Ok(true) };
        tracing::error!(
            host = self.settings.host,
            used_by = %rival,
            "volume.host is in use by another process, so this one does not run its volume backends. Give each \
             node its own volume.host. If the other process has exited, this one takes over within a minute"
        );
        Ok(false)
    }

    fn host_row(&self, kind: ServiceKind) -> Service {
        let mut row = Service::new(kind, &self.settings.host, &self.settings.availability_zone);
        row.capabilities.insert(READS_JOURNALS.into(), true.into());
        if self.compute.get().is_some() {
            row.capabilities.insert(SENDS_EVENTS.into(), true.into());
        }
        if self.find_servers.get().is_some() {
            row.capabilities.insert(super::follow::SERVES_TUNNELS.into(), true.into());
        }
        row
    }

    /// A back end that does not respond gets no heartbeat, so it is listed as down after a while.
    async fn available_backends(&self) -> Vec<Service> {
        let asked = self.backends.iter().map(|backend| timeout(LONGEST, capabilities(self, backend)));
        let mut rows = Vec::new();
        for (backend, reported) in self.backends.iter().zip(join_all(asked).await) {
            match reported.map_err(|_| late()).flatten() {
                Ok(_) if *self.is_isolated.borrow() && backend.driver.shared_location().is_some() => {}
                Ok(capabilities) => {
                    let zone = &self.settings.availability_zone;
                    rows.push(Service {
                        capabilities,
                        ..Service::new(ServiceKind::Volume, &backend.host, zone)
                    });
                }
                Err(error) => tracing::warn!(?error, backend = backend.host, "volume backend is unavailable"),
            }
        }
        rows
    }
}

#[expect(clippy::cast_precision_loss, reason = "capacities are shown with two digits")]
async fn capabilities(volumes: &Volumes, backend: &Backend) -> Result<Attributes> {
    let room = backend.driver.room().await?;
    let gib = |bytes: u64| (bytes as f64 / GIB as f64 * 100.0).round() / 100.0;
    let capabilities = Capabilities {
        volume_backend_name: backend.name().into(),
        vendor_name: "Kodiak".into(),
        driver_version: env!("CARGO_PKG_VERSION").into(),
        storage_protocol: "NBD".into(),
        total_capacity_gb: gib(room.total),
        free_capacity_gb: gib(room.free.min(volumes.free_space_limit(backend))),
        provisioned_capacity_gb: 0.0,
        max_over_subscription_ratio: 20.0,
        reserved_percentage: 0,
        thin_provisioning_support: true,
        multiattach: true,
        qos_support: false,
        location_info: backend.driver.shared_location(),
    };
    let mut all =
        serde_json::to_value(capabilities).unwrap_or_default().as_object().cloned().unwrap_or_default();
    let settings = volumes.settings.backends.get(backend.name());
    let is_local = matches!(settings, Some(BackendSettings::File { .. } | BackendSettings::Lvm { .. }));
    all.insert(LOCAL_STORAGE.into(), is_local.into());
    all.insert(Service::SURVIVES.into(), json!(if is_local { Survives::Nothing } else { Survives::Unknown }));
    if backend.driver.shared_location().is_some() {
        let (survives, rank) = *volumes.store_protection.lock();
        all.insert(Service::SURVIVES.into(), json!(survives));
        all.insert(Service::RANK.into(), json!(rank));
    }
    Ok(all)
}
