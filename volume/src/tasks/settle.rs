//! Brings the manifests of open disks in the object store up to date, for a checkpoint of the cloud.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use kodiak_service::db::{Database, Select, Write};
use kodiak_service::queue::{Event, Queue, Task};
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use super::{Backend, Step};
use crate::model::{Service, Volume, topic};

const TIMEOUT: Duration = Duration::from_secs(300);

/// Has every running `object` backend fold the writes to its open disks. Returns those disks as `BACKEND/DISK`.
/// Any other disk can still have flushed writes in its journal.
pub async fn settle_disks(database: &Database, queue: &Queue) -> Result<HashSet<String>> {
    let mut backends = Select::<Service>::new().all(&mut *database.read().await?).await?;
    backends.retain(|it| it.is_up() && it.location().is_some());
    let calls = backends.into_iter().map(|Service { host, .. }| async move {
        let done = queue.call(&topic(&host), &SettleDisks::default(), TIMEOUT).await;
        done.map_err(|error| Error::Unavailable(format!("cannot flush the volumes of {host}: {error}")))
    });
    Ok(try_join_all(calls).await?.into_iter().flat_map(|done| done.settled).collect())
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
        for volume in exported {
            if !volume.status.is_error() {
                match backend.export(&volume.id, volume.sealed_key.as_deref()).await {
                    Ok(_) | Err(Error::Conflict(_)) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        self.settled = backend.driver.settle_open().await?;
        Ok(())
    }

    async fn undo(&mut self, _: Step, _: &Backend) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, Step>, _: &mut Write) -> Result<()> {
        Ok(())
    }
}
