//! Brings the manifests of open disks in the object store up to date, for a checkpoint of the cloud.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use kodiak_service::db::{Database, Select, Write, row};
use kodiak_service::nbd::Device;
use kodiak_service::queue::{Event, Queue, Task};
use kodiak_service::{Error, Result, values};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{AT_ONCE, Backend, Step};
use crate::drivers::Disk;
use crate::model::{Service, Volume, topic};

const TIMEOUT: Duration = Duration::from_secs(300);
/// The part of it for opening attached volumes, and again for detached ones.
const OPEN_TIMEOUT: Duration = Duration::from_secs(40);

/// A topic of its own, so that a checkpoint does not wait for long jobs.
pub fn settle_topic(host: &str) -> String {
    format!("{}.settle", topic(host))
}

/// Has every running `object` backend fold the writes to its open disks. Returns the disks that did, as `BACKEND/DISK`.
/// Any other disk can still have flushed writes in its journal.
pub async fn settle_disks(database: &Database, queue: &Queue) -> Result<HashSet<String>> {
    let mut backends = Select::<Service>::new().all(&mut *database.read().await?).await?;
    backends.retain(|it| it.is_up() && it.location().is_some());
    let calls = backends.into_iter().map(|Service { host, .. }| async move {
        match queue.call(&settle_topic(&host), &SettleDisks::default(), TIMEOUT).await {
            Err(error) if !error.is_database_unavailable() => {
                tracing::warn!(%error, backend = host, "failed to fold a backend's volumes for a checkpoint");
                Ok(SettleDisks::default())
            }
            done => done,
        }
    });
    Ok(try_join_all(calls).await?.into_iter().flat_map(|done| done.settled).collect())
}

/// Opens the detached volumes that still have a local log, because their last fold failed.
pub async fn open_detached(backend: &Backend) -> Result<Vec<Arc<dyn Device>>> {
    let mut opened = Vec::new();
    for id in detached_with_logs(backend).await? {
        let disk = Disk::Volume(id);
        match backend.driver.open(&disk).await {
            Ok(device) => opened.push(device),
            Err(error) => tracing::warn!(?error, %disk, "failed to open a detached volume"),
        }
    }
    Ok(opened)
}

/// The IDs of the detached volumes whose flushed writes can be only in a local write log.
pub async fn detached_with_logs(backend: &Backend) -> Result<HashSet<String>> {
    let services = Select::<Service>::new().all(&mut *backend.db.read().await?).await?;
    let mut ids = HashSet::new();
    // Opening could fence a peer that has just taken the volume. With peers, flushed writes are in the store anyway.
    let mut own = services.iter().filter(|it| it.host == backend.host);
    if own.any(|own| services.iter().any(|other| other.id != own.id && other.shares_storage_with(own))) {
        return Ok(ids);
    }
    let sql = "SELECT id FROM volume_objects JOIN volumes ON disk = $1 || id
               WHERE manifest = $2 AND host = $3 AND exported = 0 AND job IS NULL";
    for entry in std::fs::read_dir(backend.exports.folder()).map_err(Error::of_disk)? {
        let name = entry.map_err(Error::of_disk)?.file_name().to_string_lossy().into_owned();
        let Some((manifest, _)) = name.split_once('.').filter(|_| name.ends_with(".unflushed")) else {
            continue;
        };
        let values = values![format!("{}/volume-", backend.name()), manifest, backend.pool()];
        let Some(found) = row(&mut *backend.db.read().await?, sql, values).await? else { continue };
        ids.insert(found.get::<String>("id")?);
    }
    Ok(ids)
}

#[derive(Default, Serialize, Deserialize)]
pub struct SettleDisks {
    settled: Vec<String>,
}

impl Task for SettleDisks {
    const NAME: &'static str = "volume.settle";
    const STEPS: &'static [Step] = &[Step::Work];

    type Step = Step;
    type Service = Backend;

    async fn act(&mut self, _: Step, backend: &Backend) -> Result<()> {
        // After a restart, flushed writes can be in the local log of a volume that is not open yet.
        let exported = Select::<Volume>::new().equal("host", backend.pool()).equal("exported", true);
        let exported = exported.all(&mut *backend.db.read().await?).await?;
        let opening = stream::iter(exported).for_each_concurrent(AT_ONCE, |volume| async move {
            if let Err(error) = backend.export(&volume.id, volume.sealed_key.as_deref()).await {
                tracing::warn!(?error, volume = volume.id, "failed to open a volume for a checkpoint");
            }
        });
        if timeout(OPEN_TIMEOUT, opening).await.is_err() {
            tracing::warn!(backend = backend.host, "timed out opening volumes for a checkpoint");
        }
        let _kept_open = timeout(OPEN_TIMEOUT, open_detached(backend)).await.ok().transpose()?;
        self.settled = backend.driver.settle_open().await;
        Ok(())
    }

    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, Step>, _: &mut Write) -> Result<()> {
        Ok(())
    }
}
