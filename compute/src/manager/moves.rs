//! Starts migrations, resizes and evacuations, and finishes live migrations that a host's failure interrupted.
//!
//! The target is chosen and claimed in the caller's transaction, so a request that no host can take fails at once.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Write, new_uuid};
use kodiak_service::peer::found;
use kodiak_service::{Error, Result};

use super::{Compute, workflow};
use crate::agent::{self, RunCommand};
use crate::model::action::{Actor, Ticket};
use crate::model::flavor::Flavor;
use crate::model::guest::{Command, ServerId};
use crate::model::migration::{Interrupted, Migration, MigrationKind, MigrationStatus, Move};
use crate::model::plan::{self, Step};
use crate::model::server::{Resize, Server};
use crate::model::state::{Verb, VmState};
use crate::model::{ActionId, MigrationId, move_plan, recovery};
use crate::{scheduler, store};

/// The longest pause between two attempts to finish an interrupted live migration.
const LONGEST_PAUSE_SECONDS: u64 = 3600;

/// The actor of an action that no request caused.
pub fn system_actor(server: &Server) -> Actor {
    Actor {
        project: server.project_id.clone(),
        user: "kodiak".into(),
        user_name: None,
        request: format!("req-{}", new_uuid()),
    }
}

pub(super) async fn is_up(db: &mut Connection, host: &str) -> Result<bool> {
    Ok(store::hosts::state(db, host).await?.is_some_and(|state| state.service.is_up()))
}

fn host_of(server: &Server) -> Result<String> {
    server.host.clone().ok_or_else(|| Error::Conflict(format!("Instance {} has no host.", server.id)))
}

/// Refuses an evacuation that could not keep the old guest from a volume.
pub(super) fn check_fence(server: &Server, host: &str) -> Result<()> {
    let mut shared = server.details.volumes.iter().filter(|mapping| mapping.has_shared_socket());
    let Some(volume) = shared.find_map(|mapping| mapping.volume.as_ref()) else { return Ok(()) };
    Err(Error::Conflict(format!(
        "Cannot evacuate instance {}: volume {volume} is attached through a shared socket, which cannot be fenced. \
         Start {host} again. Then cold-migrate the instance, or detach the volume and attach it again.",
        server.id
    )))
}

/// Prepares a server's move. Each method changes the server, and returns the steps of the action that must be added
/// in the same transaction.
pub struct Mover<'a> {
    pub db: &'a mut Write,
    pub server: &'a mut Server,
    pub actor: &'a Actor,
    /// The target, unless the scheduler chooses it.
    pub requested: Option<String>,
}

impl Mover<'_> {
    /// `verb` is `Migrate` or `Relocate`.
    pub async fn cold(mut self, verb: Verb) -> Result<Vec<Step>> {
        let flavor = self.server.details.flavor.clone();
        let moving = self.begin(verb, MigrationKind::Cold, &flavor).await?;
        self.set_other_flavor(flavor);
        Ok(match verb {
            Verb::Relocate => move_plan::relocate(self.server, &moving),
            _ => move_plan::cold(self.server, &moving),
        })
    }

    pub async fn live(mut self) -> Result<Vec<Step>> {
        let flavor = self.server.details.flavor.clone();
        let moving = self.begin(Verb::LiveMigrate, MigrationKind::Live, &flavor).await?;
        Ok(move_plan::live(self.server, &moving))
    }

    pub async fn evacuate(mut self, stay_stopped: bool) -> Result<Vec<Step>> {
        let flavor = self.server.details.flavor.clone();
        // A move that the host's failure interrupted ends only if the evacuation succeeds.
        let resize = self.server.details.resize.take();
        let open = self.server.details.moving.clone();
        let mut moving = self.begin(Verb::Evacuate, MigrationKind::Evacuation, &flavor).await?;
        check_fence(self.server, &moving.source)?;
        moving.interrupted = open.map(|moving| Box::new(Interrupted { moving, resize }));
        self.server.details.moving = Some(moving);
        Ok(move_plan::evacuate(self.server, stay_stopped))
    }

    /// The server stays on its host if that can take the new flavor, which saves copying its disks.
    pub async fn resize(mut self, flavor: Flavor) -> Result<Vec<Step>> {
        if self.server.details.is_highly_available() {
            recovery::check_no_local_data(&self.server.details, &flavor)?;
        }
        self.set_other_flavor(flavor.clone());
        let refusal = match scheduler::check_resize(self.db, self.server).await {
            Ok(()) => {
                let host = host_of(self.server)?;
                self.record(MigrationKind::Resize, host, &flavor).await?;
                return Ok(plan::resize(self.server));
            }
            Err(refusal @ Error::Invalid(_)) => refusal,
            Err(error) => return Err(error),
        };
        match self.begin(Verb::Resize, MigrationKind::Resize, &flavor).await {
            Ok(moving) => Ok(move_plan::cold(self.server, &moving)),
            Err(error) if error.status().is_client_error() => Err(refusal),
            Err(error) => Err(error),
        }
    }

    fn set_other_flavor(&mut self, other: Flavor) {
        let was_stopped = self.server.vm_state == VmState::Stopped;
        self.server.details.resize = Some(Resize { other, was_stopped });
    }

    async fn check_source(&mut self, verb: Verb, kind: MigrationKind) -> Result<String> {
        workflow::admit(self.server, verb)?;
        let (source, id) = (host_of(self.server)?, &self.server.id);
        if kind != MigrationKind::Live {
            workflow::keep_tpm(self.server, verb)?;
        }
        if let Some(capability) = kind.requires() {
            workflow::require(self.db, self.server, verb, capability).await?;
        }
        match (is_up(self.db, &source).await?, kind == MigrationKind::Evacuation) {
            (true, true) => Err(Error::invalid(format!(
                "Compute service of {source} is still in use. Migrate instance {id}, or force the service down."
            ))),
            (false, false) => Err(Error::Conflict(format!(
                "Compute service of {source} is down. Wait for it, or evacuate instance {id}."
            ))),
            _ if self.requested.as_ref() == Some(&source) => {
                Err(Error::invalid(format!("Instance {id} is already on {source}. Choose another host.")))
            }
            _ => Ok(source),
        }
    }

    /// Chooses a target on which the server can have `flavor`, and records the move.
    async fn begin(&mut self, verb: Verb, kind: MigrationKind, flavor: &Flavor) -> Result<Move> {
        let source = self.check_source(verb, kind).await?;
        // An evacuation destroys its target's copy first, and that of an open move may be the only good one.
        let spares = self.requested.is_none() && !self.server.details.is_highly_available();
        let spared = self.server.second_host().filter(|_| spares).map(String::from);
        let wanted = scheduler::Move {
            requested: self.requested.clone(),
            excluded: Vec::from_iter(spared.clone()),
            live: kind == MigrationKind::Live,
            copies_disks: matches!(kind, MigrationKind::Cold | MigrationKind::Resize),
            evacuation: kind == MigrationKind::Evacuation,
        };
        let mut moved = self.server.clone();
        (moved.details.0.flavor, moved.details.0.resize) = (flavor.clone(), None);
        let chosen = scheduler::find_host(self.db, &moved, &wanted).await?;
        let chosen = chosen.map_err(|reason| match &spared {
            Some(host) => Error::Invalid(format!(
                "{reason} Host {host} has disks from an interrupted migration. Name it as the target to discard them."
            )),
            None => Error::Invalid(reason),
        })?;
        let id = self.record(kind, chosen.host.clone(), flavor).await?;
        self.server.details.epoch += 1;
        self.server.details.home = None;
        let moving = Move {
            id,
            kind,
            source,
            target: chosen.host,
            other_zone: Some(chosen.zone),
            epoch: self.server.epoch(),
            state_before: self.server.vm_state,
            has_arrived: false,
            retries: 0,
            is_fenced: false,
            interrupted: None,
        };
        self.server.details.moving = Some(moving.clone());
        Ok(moving)
    }

    async fn record(&mut self, kind: MigrationKind, target: String, flavor: &Flavor) -> Result<MigrationId> {
        store::migrations::advance(self.db, &self.server.id, MigrationStatus::Error).await?;
        let now = Timestamp::now();
        let migration = Migration {
            id: MigrationId::random(),
            number: store::next_number::<Migration>(self.db).await?,
            server_id: self.server.id.clone(),
            kind,
            status: kind.first_status(),
            source: host_of(self.server)?,
            target,
            old_flavor_id: self.server.details.flavor.id.clone(),
            new_flavor_id: flavor.id.clone(),
            project_id: self.actor.project.clone(),
            user_id: self.actor.user.clone(),
            created_at: now,
            updated_at: now,
        };
        migration.insert(self.db).await?;
        Ok(migration.id)
    }
}

impl Compute {
    /// Sends a command to the server's host beside its running job. No action waits for the result.
    pub(crate) fn interrupt_host(&self, db: &mut Write, server: &Server, command: &Command) -> Result<()> {
        let ticket = Ticket { server: server.id.clone(), action: ActionId::random(), job: 0 };
        self.queue
            .cast(db, &agent::topic(&host_of(server)?), &RunCommand::new(ticket, server, command))
            .map(drop)
    }

    /// Continues the live migrations whose hosts were down when they had to say where the guest is.
    pub(crate) async fn finish_moves(&self) -> Result<()> {
        let servers = store::servers::failed_moves(&mut *self.db.read().await?).await?;
        for server in servers {
            let Some(moving) = server.live_move() else { continue };
            let pause =
                Duration::from_secs((2u64.saturating_pow(moving.retries) - 1).min(LONGEST_PAUSE_SECONDS));
            let mut db = self.db.read().await?;
            let can_decide = is_up(&mut db, &moving.target).await?
                || (!server.has_switched() && is_up(&mut db, &moving.source).await?);
            drop(db);
            if can_decide && Timestamp::now().since(server.updated_at) >= pause {
                found(self.resume_live_migration(&server.id).await)?;
            }
        }
        Ok(())
    }

    async fn resume_live_migration(&self, id: &ServerId) -> Result<()> {
        let mut edit = self.edit(id).await?;
        let server = &mut edit.server;
        let Some(mut moving) = server.live_move().filter(|_| server.task_state.is_none()).cloned() else {
            return Ok(());
        };
        let (actor, steps) = (system_actor(server), move_plan::resume_live(server, &moving));
        moving.retries += 1;
        server.details.moving = Some(moving);
        edit.begin(&actor, Verb::ResumeMigration, steps).await.map(drop)
    }
}
