//! Periodic work: heartbeats, repairing what differs from the database, and clean-up.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Record, new_uuid};
use kodiak_service::heartbeat::{INTERVAL, every};
use kodiak_service::peer::found;
use kodiak_service::{Error, Result};
use tokio::sync::watch;

use super::{Compute, workflow};
use crate::model::action::{Action, Actor, Failure, Ticket};
use crate::model::guest::{Command, PowerState, ServerId};
use crate::model::plan;
use crate::model::server::Server;
use crate::model::state::{Verb, VmState};
use crate::store;

/// How soon a guest that powered itself off is shown as stopped.
const POWER_INTERVAL: Duration = Duration::from_secs(3);
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(60);
/// A job that has just pinned an image has this long to record that its server uses it.
const PIN_GRACE: Duration = Duration::from_secs(600);
/// The user in the history of actions that no request caused.
const SYSTEM_USER: &str = "kodiak";

/// What brings a server and its guest into agreement.
fn repair(vm_state: VmState, power: PowerState) -> Option<Verb> {
    match (vm_state, power) {
        (VmState::Active, PowerState::Shutdown | PowerState::Crashed) => Some(Verb::Stop),
        (VmState::Active | VmState::Paused | VmState::Rescued | VmState::Resized, PowerState::Unknown) => {
            Some(Verb::Recover)
        }
        _ => None,
    }
}

impl Compute {
    pub(super) async fn reconcile(self, stop: watch::Receiver<bool>) {
        tokio::join!(
            self.clone().send_heartbeats(stop.clone()),
            every("compute power states", POWER_INTERVAL, stop.clone(), || self.compare_guests()),
            every("compute lost jobs", INTERVAL, stop.clone(), || self.fail_lost_jobs()),
            every("compute clean-up", CLEAN_UP_INTERVAL, stop, || self.clean_up()),
        );
    }

    pub(crate) async fn send_heartbeats(self, stop: watch::Receiver<bool>) {
        every("compute heartbeat", INTERVAL, stop, || self.send_heartbeat()).await;
    }

    pub(super) async fn send_heartbeat(&self) -> Result<()> {
        let inventory = self.hypervisor.inventory().await?;
        let report = store::hosts::Report {
            host: self.settings.host.clone(),
            zone: self.settings.availability_zone.clone(),
            capacity: self.settings.capacity(&inventory),
            inventory,
            started_at: self.started_at,
        };
        self.db.group(report, |report, db| Box::pin(store::hosts::record_heartbeat(db, report))).await
    }

    pub(crate) async fn compare_guests(&self) -> Result<()> {
        let draining = self.draining.lock().await;
        if *draining {
            return Ok(());
        }
        let observed_at = Timestamp::now();
        let mut guests = self.hypervisor.power_states().await?;
        let servers = store::servers::on_host(&mut *self.db.read().await?, &self.settings.host).await?;
        for server in servers {
            let power = guests.remove(&server.id).unwrap_or(PowerState::Unknown);
            let has_changed = power != server.power_state && power != PowerState::Unknown;
            if has_changed || repair(server.vm_state, power).is_some() {
                found(self.adopt(&server.id, power, observed_at).await)?;
            }
        }
        for id in guests.keys() {
            // A guest that the database does not know may belong to a database that is being restored.
            let server = Server::get(&mut *self.db.read().await?, id).await?;
            if let Some(server) = server.filter(|server| server.deleted) {
                self.hypervisor.execute(&server.guest(false), &Command::Destroy).await?;
            }
        }
        Ok(())
    }

    /// Acts on a guest's power state, unless the server has changed since it was observed.
    async fn adopt(&self, id: &ServerId, power: PowerState, observed_at: Timestamp) -> Result<()> {
        let mut edit = self.edit(id).await?;
        if edit.server.updated_at >= observed_at
            || !store::actions::pending(&mut edit.db, id).await?.is_empty()
        {
            return Ok(());
        }
        let server = &mut edit.server;
        server.power_state = power;
        let Some(verb) = repair(server.vm_state, power) else { return edit.save().await.map(drop) };
        tracing::info!(server = %id, power = power.word(), action = verb.name(), "guest differs from its server");
        let steps = if verb == Verb::Stop { plan::stop(server) } else { plan::recover(server) };
        let (project, request) = (server.project_id.clone(), format!("req-{}", new_uuid()));
        edit.begin(&Actor { project, user: SYSTEM_USER.into(), request }, verb, steps).await.map(drop)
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
