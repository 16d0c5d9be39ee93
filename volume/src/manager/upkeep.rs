//! What goes on without anybody asking: back ends say that they are there, volumes that are used are served.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, execute, rows};
use kodiak_service::queue::Worker;
use kodiak_service::{Error, Result, values};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::Volumes;
use crate::model::{Capabilities, GIB, Service, ServiceKind};
use crate::tasks::{AnnounceExtension, Backend, EVENTS};

/// From one look to the next. A volume's server that died is back so soon.
const TURN: Duration = Duration::from_secs(5);
/// A back end that does not answer for so long counts as away.
const LONGEST: Duration = Duration::from_secs(20);
/// Time for a volume's server to notice that its client has left.
const LEAVING: Duration = Duration::from_secs(2);
/// Turns from one time that the back ends say that they are there to the next.
const GREETING: u32 = 2;
/// Turns from one look at the schedules of backups to the next.
const SCHEDULES: u32 = 12;
/// Turns from one time that old messages are forgotten to the next.
const TIDY: u32 = 720;

impl Volumes {
    /// Does the tasks of this machine's back ends, and looks after them, until `stop` changes.
    pub fn background(self, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(self.look_after(stop))
    }

    async fn look_after(self, mut stop: watch::Receiver<bool>) {
        let mut workers = JoinSet::new();
        for backend in &self.backends {
            workers.spawn(backend.clone().work(stop.clone()));
        }
        let events = Worker::new(&self.queue, EVENTS, self.compute.clone(), stop.clone());
        workers.spawn(events.does::<AnnounceExtension>().run());
        workers.spawn(self.clone().keep_records(stop.clone()));
        let mut turns = tokio::time::interval(TURN);
        let mut strange = HashSet::new();
        for turn in (0..TIDY).cycle() {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => break,
                _ = turns.tick() => {}
            }
            if turn % GREETING == 0
                && let Err(error) = self.greet().await
            {
                tracing::warn!(%error, "failed to record backend heartbeats");
            }
            if turn == 0
                && let Err(error) = self.forget().await
            {
                tracing::warn!(%error, "failed to delete expired user messages");
            }
            if let Err(error) = self.tidy_up().await {
                tracing::warn!(%error, "failed to clean up after volume migrations");
            }
            if turn % SCHEDULES == 0 {
                self.forget_copies().await;
            }
            if turn % SCHEDULES == 0
                && let Err(error) = self.back_up_by_schedule(Timestamp::now()).await
            {
                tracing::warn!(%error, "failed to check backup schedules");
            }
            if let Err(error) = self.serve_those_used(&mut strange).await {
                tracing::warn!(%error, "failed to reconcile volume exports");
            }
        }
        workers.join_all().await;
        self.end_idle_exports().await;
    }

    /// Each part says that it is there, and what it can do.
    pub(super) async fn greet(&self) -> Result<()> {
        let (host, zone) = (self.settings.host.clone(), self.settings.availability_zone.clone());
        let service = |kind: ServiceKind, host: String| Service {
            id: format!("{kind} {host}"),
            kind,
            host,
            zone: zone.clone(),
            disabled: false,
            disabled_reason: None,
            frozen: false,
            capabilities: Default::default(),
            updated_at: Timestamp::now(),
        };
        let mut parts =
            vec![service(ServiceKind::Scheduler, host.clone()), service(ServiceKind::Backup, host)];
        let asked = self.backends.iter().map(|backend| timeout(LONGEST, capabilities(backend)));
        for (backend, said) in self.backends.iter().zip(join_all(asked).await) {
            // One that does not answer counts as down after a while; the others do not.
            let said = match said.map_err(|_| late()).flatten() {
                Ok(said) => said,
                Err(error) => {
                    tracing::warn!(?error, backend = backend.host, "volume backend is unavailable");
                    continue;
                }
            };
            let can = serde_json::to_value(said).unwrap_or_default();
            let capabilities = can.as_object().cloned().unwrap_or_default();
            parts.push(Service { capabilities, ..service(ServiceKind::Volume, backend.host.clone()) });
        }
        let mut db = self.db.write().await?;
        for part in parts {
            let sql =
                "UPDATE volume_services SET zone = $1, capabilities = $2, updated_at = $3 WHERE id = $4";
            let values = values![part.zone, part.capabilities, part.updated_at, part.id];
            if execute(&mut db, sql, values).await? == 0 {
                part.insert(&mut db).await?;
            }
        }
        Ok(db.commit().await?)
    }

    /// Takes away what back ends keep for the next backups of volumes and is not needed any more.
    async fn forget_copies(&self) {
        for backend in &self.backends {
            let forgotten = timeout(LONGEST, backend.forget_copies(&self.db)).await;
            if let Err(error) = forgotten.map_err(|_| late()).flatten() {
                tracing::warn!(%error, backend = backend.host, "failed to delete unused backup snapshots");
            }
        }
    }

    async fn forget(&self) -> Result<()> {
        let mut db = self.db.write().await?;
        execute(&mut db, "DELETE FROM volume_messages WHERE expires_at < $1", values![Timestamp::now()])
            .await?;
        Ok(db.commit().await?)
    }

    /// Starts servers that died, and ends those of volumes that nobody uses. `strange` are those that were found without a
    /// user the last time: whose user is only just being let to it has one by now.
    async fn serve_those_used(&self, strange: &mut HashSet<String>) -> Result<()> {
        let each = join_all(self.backends.iter().map(|backend| self.serve_those_of(backend))).await;
        let used: HashSet<String> =
            each.into_iter().collect::<Result<Vec<_>>>()?.into_iter().flatten().collect();
        let running = self.exports.running().map_err(Error::internal)?;
        let unused: HashSet<String> = running.into_iter().filter(|volume| !used.contains(volume)).collect();
        for volume in unused.intersection(strange) {
            if let Err(error) = self.exports.stop(volume).await {
                tracing::warn!(%error, volume, "failed to stop unused volume export");
            }
        }
        *strange = unused;
        Ok(())
    }

    /// The volumes of a back end that should be served, and are if it answers.
    async fn serve_those_of(&self, backend: &Backend) -> Result<Vec<String>> {
        let (mut used, mut answers) = (Vec::new(), true);
        let sql =
            "SELECT id, size, sealed_key, target_password FROM volumes WHERE exported = 1 AND host = $1";
        for row in rows(&mut *self.db.read().await?, sql, values![backend.pool()]).await? {
            used.push(row.get::<String>("id")?);
            let volume = &used[used.len() - 1];
            let (size, key): (i64, Option<String>) = (row.get("size")?, row.get("sealed_key")?);
            let password: Option<String> = row.get("target_password")?;
            if !answers {
                // It would be waited for as long for each.
                continue;
            }
            let served = async {
                backend.export(volume, key.as_deref()).await?;
                backend.lengthen(volume, (size, key.as_deref())).await?;
                match password {
                    Some(password) => backend.exports.lead(volume, &password).await.map(drop),
                    None => Ok(()),
                }
            };
            let served = timeout(LONGEST, served).await;
            answers = served.is_ok();
            let late = || Error::Unavailable("The volume backend timed out.".into());
            if let Err(error) = served.map_err(|_| late()).flatten() {
                tracing::warn!(?error, volume, "failed to export attached volume");
            }
        }
        Ok(used)
    }

    /// Leaves no process behind that nobody needs. Those with a client go on, and the next start finds them.
    async fn end_idle_exports(&self) {
        let running = self.exports.running().unwrap_or_default();
        // Who has just left, as this process after its look at a size, counts until the server has noticed.
        let all_left = async {
            while running.iter().any(|volume| self.exports.is_used(volume)) {
                tokio::time::sleep(LEAVING / 40).await;
            }
        };
        let _ = timeout(LEAVING, all_left).await;
        for volume in running {
            if !self.exports.is_used(&volume)
                && let Err(error) = self.exports.stop(&volume).await
            {
                tracing::warn!(%error, volume, "failed to stop volume export at shutdown");
            }
        }
        // The machine may go down before there is a next start.
        self.exports.settle().await;
    }
}

fn late() -> Error {
    Error::Unavailable("The volume backend timed out.".into())
}

#[expect(clippy::cast_precision_loss, reason = "capacities are shown with two digits")]
async fn capabilities(backend: &Backend) -> Result<Capabilities> {
    let room = backend.driver.room().await?;
    let gib = |bytes: u64| (bytes as f64 / GIB as f64 * 100.0).round() / 100.0;
    Ok(Capabilities {
        volume_backend_name: backend.name().into(),
        vendor_name: "Kodiak".into(),
        driver_version: env!("CARGO_PKG_VERSION").into(),
        storage_protocol: "NBD".into(),
        total_capacity_gb: gib(room.total),
        free_capacity_gb: gib(room.free),
        provisioned_capacity_gb: 0.0,
        max_over_subscription_ratio: 20.0,
        reserved_percentage: 0,
        thin_provisioning_support: true,
        multiattach: true,
        qos_support: false,
    })
}
