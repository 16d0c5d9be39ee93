//! Takes over the volumes of a back end that is down, if another back end shares its storage.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use kodiak_service::db::{Record, Select, execute, row};
use kodiak_service::{Result, heartbeat, values};
use tokio::sync::watch;

use super::Volumes;
use super::relocate::{Peers, Unit};
use crate::model::{Group, Service, Volume};

const INTERVAL: Duration = Duration::from_secs(5);
/// After a database outage every heartbeat has expired. Running back ends renew theirs within this time.
const GRACE: Duration = Duration::from_secs(15);

impl Volumes {
    /// Lets this node take volumes over as soon as `is_lost` holds for a node's name.
    #[doc(hidden)]
    pub fn find_lost_nodes_with(&self, is_lost: impl Fn(&str) -> bool + Send + Sync + 'static) {
        self.lost_nodes.find_with(is_lost);
    }

    pub(super) fn is_lost(&self, service: &Service) -> bool {
        self.lost_nodes.has_failed(service.machine(), service.updated_at)
    }

    /// Marks the services of lost nodes as down, so that their volumes can be detached elsewhere.
    async fn expire_lost(&self, services: &mut [Service]) -> Result<()> {
        for service in services.iter_mut().filter(|it| it.is_up() && self.is_lost(it)) {
            let expired = heartbeat::expired();
            let sql = "UPDATE volume_services SET updated_at = $1 WHERE id = $2 AND updated_at = $3";
            let mut db = self.db.write().await?;
            let changed = execute(&mut db, sql, values![expired, service.id, service.updated_at]).await?;
            db.commit().await?;
            if changed > 0 {
                service.updated_at = expired;
            }
        }
        Ok(())
    }

    /// Checks for failed back ends until `stop` is set.
    pub(super) async fn watch_peers(self, mut stop: watch::Receiver<bool>) {
        let watch = async {
            let mut down_since = HashMap::new();
            loop {
                tokio::time::sleep(INTERVAL).await;
                if let Err(error) = self.fail_over(&mut down_since, GRACE).await {
                    down_since.clear();
                    self.silence.observe(&[]);
                    tracing::warn!(%error, "failed to take over the volumes of failed backends");
                }
            }
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = watch => {}
        }
    }

    /// The first peer by name takes everything, so that a clone stays with its source.
    pub(super) async fn fail_over(
        &self,
        down_since: &mut HashMap<String, Instant>,
        grace: Duration,
    ) -> Result<()> {
        let mut services = Select::<Service>::new().all(&mut *self.db.read().await?).await?;
        if *self.is_isolated.borrow() {
            // The others may be silent for the same reason. Their time starts when the store is back.
            services.clear();
        }
        self.expire_lost(&mut services).await?;
        self.silence.observe(&services);
        let down: Vec<&Service> = services.iter().filter(|service| !service.is_up()).collect();
        down_since.retain(|id, _| down.iter().any(|service| service.id == *id));
        for failed in down {
            let since = *down_since.entry(failed.id.clone()).or_insert_with(Instant::now);
            let Some(peers) = Peers::among(failed, &services) else { continue };
            let heir = peers.targets().next().filter(|heir| heir.machine() == self.settings.host);
            if let Some(heir) = heir.filter(|_| since.elapsed() >= grace || self.is_lost(failed)) {
                self.take_over(&failed.pool(), heir).await?;
            }
        }
        Ok(())
    }

    /// Uses one transaction for each volume or group, so that requests are not delayed.
    async fn take_over(&self, pool: &str, heir: &Service) -> Result<()> {
        let mut db = self.db.read().await?;
        let volumes = Select::<Volume>::new().equal("host", pool).equal("exported", false);
        let volumes = volumes.and("group_id IS NULL", values![]).all(&mut db).await?;
        let groups = Select::<Group>::new().equal("host", pool).all(&mut db).await?;
        let sql = "SELECT volume FROM volume_leftovers WHERE host = $1 LIMIT 1";
        let has_leftovers = row(&mut db, sql, values![pool]).await?.is_some();
        drop(db);
        for seen in volumes {
            let mut db = self.db.write().await?;
            let volume = Volume::get(&mut db, &seen.id).await?;
            let Some(volume) = volume.filter(|volume| volume.host == seen.host) else { continue };
            let unit = Unit::of_volume(&mut db, &volume).await?;
            if !unit.is_pinned(&mut db).await? {
                unit.move_to(&mut db, &self.queue, heir).await?;
                db.commit().await?;
                tracing::info!(volume = volume.id, from = pool, "took over a volume of a failed backend");
            }
        }
        for seen in groups {
            let mut db = self.db.write().await?;
            let has_moved = Group::get(&mut db, &seen.id).await?.is_none_or(|group| group.host != pool);
            let unit = Unit::of_group(&mut db, &seen.id, pool).await?;
            if !has_moved && !unit.is_pinned(&mut db).await? {
                unit.move_to(&mut db, &self.queue, heir).await?;
                db.commit().await?;
                tracing::info!(group = seen.id, from = pool, "took over a group of a failed backend");
            }
        }
        if has_leftovers {
            let mut db = self.db.write().await?;
            let sql = "UPDATE volume_leftovers SET host = $1 WHERE host = $2
                AND volume NOT IN (SELECT volume FROM volume_leftovers WHERE host = $1)";
            execute(&mut db, sql, values![heir.pool(), pool]).await?;
            db.commit().await?;
        }
        Ok(())
    }
}
