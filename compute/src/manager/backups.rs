//! Starts the backups that servers' schedules call for.
//!
//! A server's history says when its last backup began. The transaction that reads it also adds the next backup, so only
//! one control node starts it.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Stored, Write};
use kodiak_service::peer::found;
use kodiak_service::schedule::Made;
use kodiak_service::{Error, Result};

use super::Compute;
use super::moves::{is_up, system_actor};
use super::workflow::{self, NewAction};
use crate::model::action::{Action, Failure};
use crate::model::backup;
use crate::model::guest::{Capability, ServerId};
use crate::model::plan::Step;
use crate::model::requirements::needs_quiesce;
use crate::model::server::Server;
use crate::model::state::{Verb, VmState};
use crate::store;
use crate::store::actions::{History, history};

const VERB: Verb = Verb::ScheduledBackup;
/// Schedules fall due together, and each backup occupies a job of the conductor and reads whole disks.
const MAX_RUNNING: i64 = 16;

/// Whether the server's host can ask a guest agent to freeze the file systems now.
async fn has_agent(db: &mut Write, server: &Server) -> Result<bool> {
    let can_answer = server.vm_state == VmState::Active && server.details.features().agent;
    let Some(host) = server.host.as_ref().filter(|_| can_answer) else { return Ok(false) };
    let state = crate::store::hosts::state(db, host).await?;
    Ok(state.is_some_and(|state| state.service.is_up() && state.host.inventory.hardware_version > 0))
}

/// Like [`has_agent`], and fails if the server's image requires a freeze that is impossible.
pub async fn can_freeze(db: &mut Write, server: &Server) -> Result<bool> {
    let has_agent = has_agent(db, server).await?;
    let is_stopped = server.vm_state == VmState::Stopped;
    if !is_stopped && !has_agent && needs_quiesce(&server.details.image_properties) {
        return Err(Error::invalid(format!(
            "Instance {} has the image property os_require_quiesce, but it is not active or has no channel for a \
             guest agent. Stop it first.",
            server.id
        )));
    }
    Ok(has_agent)
}

/// A server that is busy, shelved or in error is due as soon as it can be backed up again.
async fn is_due(db: &mut Connection, server: &Server) -> Result<bool> {
    let schedule = backup::schedule(server).filter(|_| workflow::admit(server, VERB).is_ok());
    let Some(schedule) = schedule else { return Ok(false) };
    let last = history(db, History { name: Some(VERB.name()), ..History::latest(&server.id, 1) }).await?;
    let made =
        |it: Action| Made::new(it.request_id, it.created_at, (!it.pending).then_some(it.failure.is_none()));
    let last: Vec<Made> = last.into_iter().map(made).collect();
    Ok(schedule.is_due(&last, Timestamp::now())
        && store::actions::running(db, VERB.name()).await? < MAX_RUNNING)
}

async fn plan(db: &mut Write, server: &Server) -> Result<Vec<Step>> {
    // A backup that waited for the host would block an evacuation.
    if !is_up(db, server.host.as_deref().unwrap_or_default()).await? {
        return Err(Error::Conflict("The server's host is down.".into()));
    }
    if server.details.root.is_some() {
        workflow::require(db, server, VERB, Capability::Snapshot).await?;
    }
    Ok(backup::plan(server, Timestamp::now(), can_freeze(db, server).await?))
}

impl Compute {
    pub(super) async fn start_due_backups(&self) -> Result<()> {
        // After an outage, hosts have yet to report and guests to start.
        if Timestamp::now().since(self.started_at) < kodiak_service::heartbeat::INTERVAL * 3 {
            return Ok(());
        }
        let mut servers = store::servers::mentioning(&mut *self.db.read().await?, backup::SCHEDULE).await?;
        // If more are due than can run, the same ones must not always wait.
        servers.sort_by_cached_key(|_| rand::random::<u32>());
        for id in servers {
            self.back_up_if_due(&id).await;
        }
        Ok(())
    }

    /// An error is only logged, because the next periodic check tries again.
    pub(crate) async fn back_up_if_due(&self, id: &ServerId) {
        if let Err(error) = found(self.start_backup(id).await) {
            tracing::warn!(server = %id, %error, "failed to start a scheduled backup");
        }
    }

    async fn start_backup(&self, id: &ServerId) -> Result<()> {
        // Most checks find nothing to do, and need no write lock.
        let seen = store::servers::get(&mut *self.db.read().await?, id).await?;
        if !is_due(&mut *self.db.read().await?, &seen).await? {
            return Ok(());
        }
        let mut db = self.db.write().await?;
        let mut server = store::servers::get(&mut db, id).await?;
        if !is_due(&mut db, &server).await? {
            return Ok(());
        }
        let (steps, refusal) = match plan(&mut db, &server).await {
            Ok(steps) => (steps, None),
            Err(error) => (Vec::new(), Some(Failure::unless_transient(error)?)),
        };
        let new = NewAction { actor: &system_actor(&server), verb: VERB, steps };
        let action = workflow::begin(&mut db, &self.queue, &mut server, new).await?;
        // No client waits for a response, so the history reports the refusal.
        if let Some(refusal) = refusal {
            let action: Action = store::get(&mut db, "action", &action).await?;
            Action { failure: Some(Stored(refusal)), ..action }.update(&mut db).await?;
        }
        Ok(db.commit().await?)
    }
}
