//! Moves every server off a host, or its guests away and back for maintenance.
//!
//! A drain has no state of its own. Each move is an ordinary action that finishes without the drain, so a second run
//! continues where an interrupted one stopped.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use kodiak_service::db::{Database, Record};
use kodiak_service::peer::found;
use kodiak_service::queue::Queue;
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use serde::Serialize;

use super::Compute;
use super::moves::{Mover, system_actor};
use super::workflow::{self, NewAction};
use crate::model::ActionId;
use crate::model::action::Action;
use crate::model::guest::{PowerState, ServerId};
use crate::model::server::Server;
use crate::model::state::{Verb, VmState};
use crate::store;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The reasons for which a host is disabled.
pub(super) const DRAINED: &str = "Drained";
pub(super) const MAINTENANCE: &str = "Maintenance";

/// Which servers move, and where.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Empty,
    /// A stopped server loses nothing while its host is off, so it stays.
    MoveGuests,
    BringBack,
}

/// Whether a stop of its host would shut the server's guest down.
pub(super) fn has_guest(state: VmState, power: PowerState) -> bool {
    matches!(state, VmState::Active | VmState::Paused | VmState::Rescued | VmState::Building)
        || matches!(power, PowerState::Running | PowerState::Paused)
}

/// How a host is drained.
#[derive(Clone, Debug)]
pub struct DrainOptions {
    /// The servers that move at the same time. Default 2.
    pub at_once: usize,
    /// Cold-migrate a running server if its live migration is refused or fails. This restarts its guest.
    pub cold: bool,
}

impl Default for DrainOptions {
    fn default() -> DrainOptions {
        DrainOptions { at_once: 2, cold: false }
    }
}

/// What has happened to a server during a drain. It is displayed as one line.
#[derive(Clone, Debug)]
pub struct DrainEvent {
    server: ServerId,
    name: String,
    what: String,
}

impl fmt::Display for DrainEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({}): {}", self.name, self.server, self.what)
    }
}

/// The result of a drain. The host is empty if `remaining` is.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DrainReport {
    /// The ids of the servers that have left.
    pub moved: Vec<String>,
    /// The servers that still use the host.
    pub remaining: Vec<Remaining>,
}

/// A server that a drain could not move.
#[derive(Clone, Debug, Serialize)]
pub struct Remaining {
    /// Its id.
    pub server: String,
    /// Its name.
    pub name: String,
    /// Why it stays, and what to do.
    pub reason: String,
}

enum Outcome {
    Moved(ServerId),
    /// It was deleted, or need not move.
    Skipped,
    Stayed(Remaining),
}

/// Disables a host, live-migrates its running and paused servers, and cold-migrates its stopped ones.
///
/// It only adds actions and waits for them, so a conductor must be running. The host stays disabled.
pub async fn drain_host(
    db: &Database,
    queue: &Queue,
    host: &str,
    options: &DrainOptions,
    progress: &mut (dyn FnMut(DrainEvent) + Send),
) -> Result<DrainReport> {
    if options.at_once == 0 {
        return Err(Error::invalid("The number of servers that move at once must be at least 1."));
    }
    let db = db.with_own_lock("compute");
    let queue = queue.writing_to(db.clone());
    Drain { queue, db, host, goal: Goal::Empty, options, progress: Mutex::new(progress) }.run().await
}

pub(super) async fn for_maintenance(
    compute: &Compute,
    host: &str,
    goal: Goal,
    progress: &mut (dyn FnMut(DrainEvent) + Send),
) -> Result<DrainReport> {
    let options = &DrainOptions::default();
    let progress = Mutex::new(progress);
    Drain { db: compute.db.clone(), queue: compute.queue.clone(), host, goal, options, progress }.run().await
}

struct Drain<'a, 'p> {
    db: Database,
    queue: Queue,
    host: &'a str,
    goal: Goal,
    options: &'a DrainOptions,
    progress: Mutex<&'a mut (dyn FnMut(DrainEvent) + Send + 'p)>,
}

/// Why a server in this state is not moved.
fn obstacle(server: &Server) -> Option<&'static str> {
    match server.vm_state {
        VmState::Active | VmState::Paused | VmState::Stopped => None,
        VmState::Resized => Some("Its resize or migration awaits confirmation. Confirm or revert it."),
        VmState::Suspended => Some("It is suspended. Resume or shelve it."),
        VmState::Rescued => Some("It is in rescue mode. Unrescue it."),
        _ => Some("It is in the error state. Stop, hard reboot or delete it."),
    }
}

impl Drain<'_, '_> {
    async fn run(self) -> Result<DrainReport> {
        if self.goal != Goal::BringBack {
            self.disable().await?;
        }
        let (mut report, mut seen) = (DrainReport::default(), BTreeSet::new());
        let mut running = FuturesUnordered::new();
        loop {
            let mut waiting = self.servers().await?;
            waiting.retain(|id| seen.insert(id.clone()));
            if waiting.is_empty() {
                return Ok(report);
            }
            while !waiting.is_empty() || !running.is_empty() {
                let next = waiting.len().min(self.options.at_once - running.len());
                for id in waiting.drain(..next) {
                    running.push(self.remove(id));
                }
                match running.next().await.transpose()? {
                    Some(Outcome::Moved(id)) => report.moved.push(id.to_string()),
                    Some(Outcome::Stayed(remaining)) => report.remaining.push(remaining),
                    Some(Outcome::Skipped) | None => {}
                }
            }
        }
    }

    async fn disable(&self) -> Result<()> {
        let (mut db, host) = (self.db.write().await?, self.host);
        let state = store::hosts::state(&mut db, host).await?;
        let mut service = state.ok_or_else(|| Error::not_found("host", host))?.service;
        if !service.disabled {
            let reason = if self.goal == Goal::Empty { DRAINED } else { MAINTENANCE };
            (service.disabled, service.disabled_reason) = (true, Some(reason.into()));
            service.update(&mut db).await?;
        }
        Ok(db.commit().await?)
    }

    /// The start and the end of a maintenance can run on different nodes. The later one wins.
    async fn check_not_superseded(&self) -> Result<()> {
        if self.goal == Goal::Empty {
            return Ok(());
        }
        let state = store::hosts::state(&mut *self.db.read().await?, self.host).await?;
        let service = state.ok_or_else(|| Error::not_found("host", self.host))?.service;
        let change = match self.goal {
            Goal::MoveGuests if !service.disabled => "enabled",
            Goal::BringBack if service.disabled_reason.as_deref() == Some(MAINTENANCE) => {
                "put into maintenance"
            }
            _ => return Ok(()),
        };
        Err(Error::Conflict(format!("Host {} was {change} again meanwhile.", self.host)))
    }

    async fn servers(&self) -> Result<Vec<ServerId>> {
        self.check_not_superseded().await?;
        let mut db = self.db.read().await?;
        match self.goal {
            Goal::Empty | Goal::MoveGuests => store::servers::using_host(&mut db, self.host).await,
            Goal::BringBack => store::servers::away_from(&mut db, self.host).await,
        }
    }

    /// Whether the server is on the host that it is to leave.
    fn is_at_source(&self, server: &Server) -> bool {
        (server.host.as_deref() == Some(self.host)) != (self.goal == Goal::BringBack)
    }

    fn has_arrived(&self, server: &Server) -> bool {
        match self.goal {
            Goal::Empty | Goal::MoveGuests => !server.uses_host(self.host),
            Goal::BringBack => !self.is_at_source(server),
        }
    }

    /// The server no longer waits for this host's maintenance to end.
    async fn forget_home(&self, id: &ServerId) -> Result<()> {
        let mut db = self.db.write().await?;
        let server = found(store::servers::get(&mut db, id).await)?;
        if let Some(mut server) = server.filter(|it| it.details.home.as_deref() == Some(self.host)) {
            server.details.home = None;
            store::servers::save(&mut db, &mut server).await?;
        }
        Ok(db.commit().await?)
    }

    fn tell(&self, server: &Server, what: String) {
        let event = DrainEvent { server: server.id.clone(), name: server.name.clone(), what };
        (*self.progress.lock())(event);
    }

    /// The server once it has no pending action.
    async fn idle(&self, id: &ServerId, mut announce: bool) -> Result<Server> {
        loop {
            let mut db = self.db.read().await?;
            let pending = store::actions::pending(&mut db, id).await?;
            let server = store::get(&mut db, "server", id).await?;
            drop(db);
            let Some(action) = pending.first() else { return Ok(server) };
            if std::mem::take(&mut announce) {
                self.tell(&server, format!("waiting for its action {}", action.name));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn remove(&self, id: ServerId) -> Result<Outcome> {
        let outcome = self.move_server(id.clone()).await?;
        if self.goal == Goal::BringBack && !matches!(outcome, Outcome::Stayed(_)) {
            self.forget_home(&id).await?;
        }
        Ok(outcome)
    }

    async fn move_server(&self, id: ServerId) -> Result<Outcome> {
        let mut server = self.idle(&id, true).await?;
        self.check_not_superseded().await?;
        let is_unaffected = match self.goal {
            Goal::Empty => false,
            // A server whose move awaits confirmation keeps only its old disks here.
            Goal::MoveGuests => !self.is_at_source(&server) && server.live_move().is_none(),
            Goal::BringBack => {
                !self.is_at_source(&server) || server.details.home.as_deref() != Some(self.host)
            }
        };
        if is_unaffected || self.goal != Goal::Empty && !has_guest(server.vm_state, server.power_state) {
            return Ok(Outcome::Skipped);
        }

        let verbs: &[Verb] = match server.vm_state {
            VmState::Stopped => &[Verb::Relocate],
            VmState::Active if self.options.cold => &[Verb::LiveMigrate, Verb::Relocate],
            _ => &[Verb::LiveMigrate],
        };
        let mut failure = None;
        for verb in verbs {
            if self.is_at_source(&server) && obstacle(&server).is_none() {
                failure = self.migrate(&id, *verb).await?;
                server = self.idle(&id, false).await?;
            }
        }
        if server.deleted {
            return Ok(Outcome::Skipped);
        }
        if self.has_arrived(&server) {
            self.tell(&server, format!("now on {}", server.host.as_deref().unwrap_or("no host")));
            return Ok(Outcome::Moved(id));
        }
        let reason =
            failure.unwrap_or_else(|| obstacle(&server).unwrap_or("It changed. Drain again.").into());
        self.tell(&server, format!("not moved. {reason}"));
        Ok(Outcome::Stayed(Remaining { server: id.to_string(), name: server.name, reason }))
    }

    /// Runs a migration to its end, and returns why it was refused or failed.
    async fn migrate(&self, id: &ServerId, verb: Verb) -> Result<Option<String>> {
        let action = match self.begin(id, verb).await {
            Ok(action) => action,
            Err(error) if error.status().is_client_error() => return Ok(Some(error.to_string())),
            Err(error) => return Err(error),
        };
        self.idle(id, false).await?;
        let action: Action = store::get(&mut *self.db.read().await?, "action", &action).await?;
        Ok(action.failure.map(|failure| failure.0.message))
    }

    async fn begin(&self, id: &ServerId, verb: Verb) -> Result<ActionId> {
        let mut db = self.db.write().await?;
        let mut server = store::servers::get(&mut db, id).await?;
        if !self.is_at_source(&server) {
            return Err(Error::Conflict(format!("Instance {id} has moved meanwhile.")));
        }
        // A server that leaves a second host still returns to the first.
        let home = server.details.home.clone().unwrap_or_else(|| self.host.to_owned());
        let requested = (self.goal == Goal::BringBack).then(|| self.host.to_owned());
        let actor = system_actor(&server);
        let mover = Mover { db: &mut db, server: &mut server, actor: &actor, requested };
        let (kind, steps) = match verb {
            Verb::LiveMigrate => ("live", mover.live().await?),
            _ => ("cold", mover.cold(verb).await?),
        };
        server.details.home = (self.goal != Goal::Empty).then_some(home);
        let action =
            workflow::begin(&mut db, &self.queue, &mut server, NewAction { actor: &actor, verb, steps })
                .await?;
        db.commit().await?;
        self.tell(&server, format!("{kind} migration to {}", server.second_host().unwrap_or_default()));
        Ok(action)
    }
}
