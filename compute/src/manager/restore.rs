//! Servers of a cloud that is restored at another site, where none of its hosts exists.
//!
//! The restore shelves each server. The conductor starts those with all their data as soon as a host has capacity.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Select, Stored, Write, execute};
use kodiak_service::{Result, values};
use tokio::sync::watch;

use super::Compute;
use super::moves::system_actor;
use crate::model::action::Failure;
use crate::model::devices::ROOT_DEVICE;
use crate::model::guest::{BaseImage, Command, PowerState, ServerId};
use crate::model::migration::{Handover, MigrationStatus};
use crate::model::plan::Step::{Apply, Guest, OnFailure, Schedule};
use crate::model::plan::{self, Change};
use crate::model::server::{Resume, Server};
use crate::model::state::{Status, TaskState, Verb, VmState};
use crate::{scheduler, store};

const PAGE: i64 = 200;
const INTERVAL: Duration = Duration::from_secs(3);
/// The pause grows by this with each failed start.
const RETRY: Duration = Duration::from_secs(15);
/// The metadata key that tells a shelved server's owner what it has lost.
pub const NOTE: &str = "kodiak:restore";
const OF_THE_OLD_SITE: [&str; 8] = [
    "DELETE FROM compute_hosts",
    "DELETE FROM compute_services",
    "DELETE FROM compute_gateways",
    "DELETE FROM compute_gateway_states",
    "DELETE FROM compute_revocations",
    "DELETE FROM compute_host_identities",
    "DELETE FROM compute_host_tokens",
    "DELETE FROM compute_console_tokens",
];

/// What a restored database has of the servers' data.
#[derive(Default)]
#[non_exhaustive]
pub struct Relocation {
    /// The ids of the volumes and base images without usable data.
    pub lost: HashSet<String>,
    /// By server id: the pinned base image with the newest backup of its local root disk, and the backup's time.
    pub backups: HashMap<String, (String, Timestamp)>,
}

impl Relocation {
    /// Removes all hosts and ends all actions. `report` gets the id, name and problem of each server that is incomplete.
    pub async fn apply(
        &self,
        db: &mut Write,
        report: &mut (dyn FnMut(&str, &str, &str) + Send),
    ) -> Result<()> {
        for sql in OF_THE_OLD_SITE {
            execute(db, sql, values![]).await?;
        }
        let failure = Stored(Failure::new("The cloud was restored from a checkpoint."));
        let sql = "UPDATE compute_actions SET pending = 0, job_id = NULL, failure = $1 WHERE pending = 1";
        execute(db, sql, values![failure]).await?;
        let mut after = String::new();
        loop {
            let page = Select::<Server>::new()
                .and("deleted = 0 AND id > ?", values![after])
                .limit(PAGE)
                .all(db)
                .await?;
            let Some(last) = page.last() else { return Ok(()) };
            after = last.id.to_string();
            for mut server in page {
                if let Some(problem) = self.relocate(&mut server) {
                    report(&server.id, &server.name, &problem);
                }
                store::migrations::advance(db, &server.id, MigrationStatus::Error).await?;
                store::servers::save(db, &mut server).await?;
            }
        }
    }

    fn relocate(&self, server: &mut Server) -> Option<String> {
        let stays_stopped = match (&server.details.resume, server.vm_state) {
            (Some(resume), _) if resume.action == server.details.actions => Some(resume.stays_stopped),
            (_, VmState::Shelved) => None,
            (_, VmState::Active) => Some(false),
            (_, VmState::Resized) => Some(server.state().resized_while_stopped),
            _ => Some(true),
        };
        let has_failed = server.vm_state == VmState::Error && server.host.is_none();
        let assessment = self.assess(server);
        unplace(server);
        if has_failed {
            return None;
        }
        server.vm_state = VmState::Shelved;
        let details = &mut server.details.0;
        match assessment {
            Ok(gaps) if gaps.is_empty() => {
                details.resume = stays_stopped.map(|stays_stopped| Resume {
                    attempts: 0,
                    stays_stopped,
                    action: details.actions,
                });
                None
            }
            Ok(gaps) => {
                details.metadata.insert(NOTE.into(), gaps.join("; "));
                Some(gaps.join("; "))
            }
            Err(reason) => {
                // It can only be deleted, which must not take its volumes along.
                details.volumes.clear();
                let failure =
                    Failure::new(format!("The server was not restored from the checkpoint: {reason}."));
                Change::State(VmState::Error).apply(server, Some(&failure));
                Some(reason.into())
            }
        }
    }

    /// What the server lacks, or why it cannot boot. A local root disk is replaced with its backup.
    fn assess(&self, server: &mut Server) -> Result<Vec<String>, &'static str> {
        if server.vm_state == VmState::Building || server.task_state == Some(TaskState::Deleting) {
            return Err("it was being created or deleted");
        }
        let (details, mut gaps) = (&server.details, Vec::new());
        let lost = || {
            details.volumes.iter().filter(|it| it.volume.as_deref().is_some_and(|id| self.lost.contains(id)))
        };
        if lost().any(|mapping| mapping.device == ROOT_DEVICE) {
            return Err("its root volume is not covered");
        }
        let was_placed = server.host.is_some() && server.vm_state != VmState::Shelved;
        for (is_lost, what) in [
            (lost().next().is_some(), "an attached volume"),
            (was_placed && details.flavor.ephemeral_gib > 0, "its ephemeral disk"),
            (was_placed && details.features().tpm.is_some(), "the state of its TPM"),
        ] {
            gaps.extend(is_lost.then(|| format!("{what} is not covered")));
        }
        if details.root.as_ref().is_some_and(|base| was_placed || self.lost.contains(&*base.id)) {
            let (id, time) =
                self.backups.get(&*server.id).ok_or("its root disk is local and has no backup")?;
            let base = BaseImage {
                id: id.as_str().into(),
                format: "raw".into(),
                virtual_size: details.root_size(&details.flavor),
            };
            Change::Root(base).apply(server, None);
            gaps.push(format!("its root disk is as old as its backup of {:.16}Z", time.to_string()));
        }
        Ok(gaps)
    }
}

fn unplace(server: &mut Server) {
    let details = &mut server.details.0;
    details.restart = None;
    (details.moving, details.resize, details.rescue, details.recovery, details.resume) =
        (None, None, None, None, None);
    (details.placement.host, details.placement.zone) = (None, None);
    // An unfinished attach is undone, and an unfinished detach is completed.
    details
        .volumes
        .retain(|it| it.device == ROOT_DEVICE || it.is_held() || (it.connection.is_some() && !it.unplugged));
    details
        .volumes
        .iter_mut()
        .filter(|it| it.connection.is_none() && !it.is_held())
        .for_each(|root| root.attachment = None);
    details.handover = Some(Handover::Fence);
    (server.task_state, server.power_state) = (None, PowerState::Shutdown);
    Change::Unplaced.apply(server, None);
}

impl Compute {
    /// Ends when no restored server is left to start.
    pub(super) async fn resume_restored_servers(self, mut stop: watch::Receiver<bool>) {
        let work = async {
            loop {
                match self.resume_servers().await {
                    Ok(false) => return,
                    Ok(true) => {}
                    Err(error) => tracing::warn!(%error, "cannot start the restored servers; will retry"),
                }
                tokio::time::sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = work => {}
        }
    }

    /// Returns whether any server was waiting.
    async fn resume_servers(&self) -> Result<bool> {
        let ids = store::servers::mentioning(&mut *self.db.read().await?, "resume_after_restore").await?;
        let mut is_waiting = false;
        for id in ids {
            is_waiting |= self.resume_server(&id).await?;
        }
        Ok(is_waiting)
    }

    async fn resume_server(&self, id: &ServerId) -> Result<bool> {
        let mut edit = self.edit(id).await?;
        let server = &mut edit.server;
        let Some(Resume { attempts, stays_stopped, action }) = server.details.resume.take() else {
            return Ok(false);
        };
        if server.task_state.is_some() {
            return Ok(true);
        }
        // It has started, or its owner has acted on it.
        if server.status != Status::Shelved || server.details.actions != action {
            return edit.save().await.map(|_| false);
        }
        if Timestamp::now().since(server.updated_at) < RETRY * attempts.min(40)
            || scheduler::find_host(&mut edit.db, server, &Default::default()).await?.is_err()
        {
            return Ok(true);
        }
        server.details.resume = Some(Resume { attempts: attempts + 1, stays_stopped, action: action + 1 });
        // An evacuation ends in the state that its steps set, while an unshelve always ends as active.
        server.vm_state = VmState::Stopped;
        let shelve =
            vec![Guest(Command::Destroy), Apply(Change::Unplaced), Apply(Change::State(VmState::Shelved))];
        let boot = match stays_stopped {
            true => plan::start_unless(true),
            false => [plan::power_on(server), vec![Apply(Change::State(VmState::Active))]].concat(),
        };
        let (actor, steps) = (system_actor(server), [vec![OnFailure(shelve), Schedule], boot].concat());
        edit.begin(&actor, Verb::Evacuate, steps).await.map(|_| true)
    }
}
