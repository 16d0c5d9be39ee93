//! Periodic work: heartbeats, repairing what differs from the database, and clean-up.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, Write};
use kodiak_service::heartbeat::{self, INTERVAL, every};
use kodiak_service::peer::found;
use kodiak_service::{Error, Result};
use tokio::sync::{Mutex, watch};

use super::{Compute, workflow};
use crate::agent::order::POWER_INTERVAL;
use crate::agent::{Agent, Guests};
use crate::conductor::leftovers;
use crate::model::action::{Action, Failure, Ticket};
use crate::model::guest::PowerState;
use crate::model::host::{Report, Role, Service};
use crate::{remote, store};

const BACKUP_INTERVAL: Duration = Duration::from_secs(60);
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(60);
/// A job that has just pinned an image has this long to record that its server uses it.
const PIN_GRACE: Duration = Duration::from_secs(600);

impl Compute {
    /// The conductor's periodic work.
    pub(super) async fn reconcile(self, stop: watch::Receiver<bool>) {
        let conductor = self.conductor();
        // Once for each start is enough, because the last conductor of a rolling upgrade starts after the last old one.
        let progress = Mutex::new(None);
        let record_once = || async { conductor.record_old_snapshots(&mut *progress.lock().await).await };
        tokio::join!(
            every("compute old snapshots", INTERVAL, stop.clone(), record_once),
            every("compute leftovers", leftovers::INTERVAL, stop.clone(), || conductor.delete_leftovers()),
            every("compute lost jobs", INTERVAL, stop.clone(), || self.fail_lost_jobs()),
            every("compute moves", INTERVAL, stop.clone(), || self.finish_moves()),
            every("compute backups", BACKUP_INTERVAL, stop.clone(), || self.start_due_backups()),
            every("compute clean-up", CLEAN_UP_INTERVAL, stop, || self.clean_up()),
        );
    }

    /// Keeps the hypervisor of this process in agreement with the database.
    pub(super) async fn watch_local_guests(self, agent: Agent, stop: watch::Receiver<bool>) {
        let guests = Mutex::new(Guests::default());
        let compare = || async {
            let guests = &mut *guests.lock().await;
            let compared = self.compare_guests(&agent, guests, Duration::ZERO).await;
            let running = guests.states.values().filter(|power| **power == PowerState::Running).count();
            metrics::gauge!("kodiak_compute_running_guests").set(running as f64);
            compared.map(drop)
        };
        every("compute power states", POWER_INTERVAL, stop, compare).await;
    }

    pub(crate) async fn send_heartbeats(self, stop: watch::Receiver<bool>) {
        every("compute heartbeat", INTERVAL, stop, || self.send_heartbeat()).await;
    }

    async fn send_heartbeat(&self) -> Result<()> {
        // A failure of the hypervisor must not show the other roles as down.
        let (report, observed) = match self.local_report(false).await {
            Ok(report) => (report, Ok(())),
            Err(error) => (None, Err(error)),
        };
        let recorded = self.db.group((self.clone(), report), |(compute, report), db| {
            Box::pin(compute.record_heartbeat(db, report.as_ref()))
        });
        recorded.await.and(observed)
    }

    async fn local_report(&self, is_starting: bool) -> Result<Option<Report>> {
        let Some(machine) = &self.machine else { return Ok(None) };
        let inventory = match is_starting {
            true => machine.hypervisor.initial_inventory().await?,
            false => machine.hypervisor.inventory().await?,
        };
        Ok(Some(Report {
            zone: self.settings.availability_zone.clone(),
            inventory,
            allocation: self.settings.allocation(),
            address: self.host.settings().tunnel_address.map(Into::into),
            network: self.host.backend_name().into(),
            started_at: self.started_at,
        }))
    }

    fn services(&self) -> impl Iterator<Item = Role> + Send {
        self.settings.roles.iter().filter_map(|role| role.service())
    }

    async fn record_heartbeat(&self, db: &mut Write, report: Option<&Report>) -> Result<()> {
        // A standalone node records no name, because converting it to a cluster may rename it.
        let node = Some(if self.node.is_member { self.node.name.as_str() } else { "" });
        let name = &self.settings.host;
        for role in self.services() {
            match (role, report) {
                (Role::Compute, Some(report)) => store::hosts::record_report(db, name, node, report).await?,
                (Role::Compute, None) => {}
                _ => store::hosts::record_heartbeat(db, name, node, role).await?,
            }
        }
        Ok(())
    }

    /// Takes `compute.host` for this node, and makes `os-services` list the roles that it runs now.
    pub(super) async fn register(&self) -> Result<()> {
        let roles: Vec<Role> = self.services().collect();
        let (name, report) = (&self.settings.host, self.local_report(true).await);
        let mut db = self.db.write().await?;
        if !roles.is_empty() && remote::is_enrolled(&mut db, name).await? {
            return Err(Error::Invalid(format!(
                "compute.host is {name:?}, the name of a joined host; set another"
            )));
        }
        let has_servers =
            store::hosts::state(&mut db, name).await?.is_some_and(|state| state.host.servers > 0);
        let services = store::hosts::services_on(&mut db, name).await?;
        let is_other = |node: &String| self.node.is_member && !node.is_empty() && *node != self.node.name;
        let is_registered =
            services.iter().any(|it| it.role == Role::Compute && !it.node.as_ref().is_some_and(is_other));
        let report = match report {
            // A Xen host needs the system's libvirtd for its report. Only the first registration fails without it.
            Err(Error::Unavailable(_)) if is_registered => None,
            report => report?,
        };
        for service in services {
            let is_in_use = has_servers || heartbeat::is_up(service.updated_at);
            match service.node.filter(is_other) {
                Some(_) if roles.is_empty() => {}
                Some(node) if is_in_use => {
                    return Err(Error::Invalid(format!(
                        "compute.host is {name:?}, which the node {node} uses; set it to a name of this node's own, \
                         such as {:?}",
                        self.node.name
                    )));
                }
                // A hypervisor stays in the list, as down, until the operator deletes its service.
                _ if service.role == Role::Compute || roles.contains(&service.role) => {}
                _ => drop(Service::delete(&mut db, &service.id).await?),
            }
        }
        self.record_heartbeat(&mut db, report.as_ref()).await?;
        Ok(db.commit().await?)
    }

    /// Fails the steps whose job ended without a result, such as one that no worker could read.
    async fn fail_lost_jobs(&self) -> Result<()> {
        let time = Timestamp::now().before(INTERVAL);
        let waiting = store::actions::waiting_since(&mut *self.db.read().await?, time).await?;
        for Action { id, server_id, progress, job_id, .. } in waiting {
            let job = job_id.ok_or_else(|| Error::internal("a running action has no job"))?;
            if !self.queue.is_under_way(&mut *self.db.read().await?, &job).await? {
                let ticket = Ticket { server: server_id, action: id, job: progress.jobs };
                let mut db = self.db.write().await?;
                workflow::resume(&mut db, &self.queue, &ticket, Err(Failure::new("The job was lost.")))
                    .await?;
                db.commit().await?;
            }
        }
        // Their actions have moved on and hold the reason. A retry would send a stale command to the guest.
        for letter in self.queue.dead_letters(100).await? {
            if letter.task.starts_with("compute.") {
                let mut db = self.db.write().await?;
                found(self.queue.discard(&mut db, &letter.id).await)?;
                db.commit().await?;
            }
        }
        Ok(())
    }

    async fn clean_up(&self) -> Result<()> {
        let kept = Duration::from_secs(u64::from(self.settings.keep_deleted) * 24 * 3600);
        let mut db = self.db.write().await?;
        store::servers::purge(&mut db, Timestamp::now().before(kept)).await?;
        store::credentials::expire_console_tokens(&mut db).await?;
        db.commit().await?;
        self.base_images.release_unused(Timestamp::now().before(PIN_GRACE)).await
    }
}
