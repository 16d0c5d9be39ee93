//! The compute role: runs commands on a host's hypervisor.
//!
//! The jobs of a host always run on a control node, which has the database and the vault. They reach the hypervisor
//! through a [`Link`], and send it only an `order`:
//!
//! - the hypervisor of a control node is in the same process;
//! - a joined host (`joined`) holds a `session` with a conductor;
//! - a host that has been unreachable for too long is `lost`, and its jobs end without it.

mod calls;
mod joined;
mod link;
pub mod lost;
pub mod order;
pub mod session;

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, Record, Write};
use kodiak_service::queue::{Event, Queue, Task, Worker};
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use crate::manager::workflow::{self, OneStep, Outcome};
use crate::model::action::{Failure, Ticket};
use crate::model::guest::{Command, Guest, PowerState};
use crate::model::plan::Change;
use crate::model::server::Server;
use crate::model::state::{TaskState, VmState};

pub use joined::HostAgent;
pub use link::{Guests, Link};

/// The purpose under which the vault encrypts an `adminPass`.
pub const ADMIN_PASSWORD: &str = "compute admin password";
const META_DATA: &str = "openstack/latest/meta_data.json";
const TOPIC_PREFIX: &str = "compute.host.";
/// Jobs of one host that run at once. Most of them wait for a guest.
const JOBS_AT_ONCE: usize = 256;

pub fn topic(host: &str) -> String {
    format!("{TOPIC_PREFIX}{host}")
}

/// What the jobs of one host work with.
pub struct Agent {
    pub host: String,
    pub link: Link,
    pub db: Database,
    pub vault: Arc<Vault>,
}

/// Gives a worker of a host's topic its tasks.
pub fn with_tasks(worker: Worker<Agent>) -> Worker<Agent> {
    worker.does::<RunCommand>().does::<calls::Call>().at_once(JOBS_AT_ONCE)
}

#[derive(Serialize, Deserialize)]
pub struct RunCommand {
    ticket: Ticket,
    guest: Guest,
    command: Command,
    encrypted_admin_password: Option<String>,
    /// See [`Failure::unless_retried`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retries_until: Option<Timestamp>,
    outcome: Option<Outcome>,
}

impl RunCommand {
    pub fn new(ticket: Ticket, server: &Server, command: &Command) -> RunCommand {
        let can_start = matches!(command, Command::Start | Command::Prepare);
        RunCommand {
            ticket,
            guest: server.guest(can_start),
            command: command.clone(),
            encrypted_admin_password: server.details.encrypted_admin_password.clone().filter(|_| can_start),
            retries_until: None,
            outcome: None,
        }
    }

    /// Makes a start fail if the host has lost the local root disk, unless `task` is one that creates that disk.
    pub fn during(mut self, task: Option<TaskState>, server: &Server) -> RunCommand {
        // After a failed build, shelve or unshelve, a new disk loses nothing.
        let has_data = server.launched_at.is_some() && server.details.shelved_image.is_none();
        let creates_disk = matches!(task, Some(TaskState::Rebuilding | TaskState::Unshelving));
        if let Some(root) = &mut self.guest.root {
            root.must_exist = has_data && !creates_disk;
        }
        self
    }

    /// The outcome on a lost host. A guest that its server no longer needs counts as destroyed, because the reconciler
    /// removes it when the host returns.
    async fn outcome_without_host(&self, agent: &Agent) -> Result<Outcome> {
        let server = Server::get(&mut *agent.db.read().await?, &self.ticket.server).await?;
        let is_unwanted = server.is_none_or(|server| {
            server.task_state == Some(TaskState::Deleting)
                || server.vm_state == VmState::Building
                || !server.uses_host(&agent.host)
        });
        if self.command == Command::Destroy && is_unwanted {
            return Ok(Ok(vec![Change::Power(PowerState::Unknown)]));
        }
        Ok(Err(Failure::host_is_down(&agent.host)))
    }

    /// The guest with the password in its config drive. The password is never stored in plain text.
    fn guest_with_password(&self, vault: &Vault) -> Result<Guest> {
        let mut guest = self.guest.clone();
        let file = guest.config_drive.as_mut().and_then(|files| files.get_mut(META_DATA));
        if let (Some(file), Some(encrypted)) = (file, &self.encrypted_admin_password) {
            let password = vault.unseal(ADMIN_PASSWORD, encrypted)?;
            let text = STANDARD.decode(&*file).map_err(Error::internal)?;
            let mut meta_data: Attributes = serde_json::from_slice(&text).map_err(Error::internal)?;
            meta_data.insert("admin_pass".into(), String::from_utf8_lossy(&password).into());
            *file = STANDARD.encode(serde_json::to_vec(&meta_data).map_err(Error::internal)?);
        }
        Ok(guest)
    }
}

impl Task for RunCommand {
    const NAME: &'static str = "compute.command";
    const STEPS: &'static [OneStep] = &[OneStep::Run];
    /// Long enough for the snapshot of a large disk.
    const DEADLINE: Duration = Duration::from_secs(6 * 3600);
    const ATTEMPTS: u32 = workflow::ATTEMPTS;

    type Step = OneStep;
    type Service = Agent;

    async fn act(&mut self, _: OneStep, agent: &Agent) -> Result<()> {
        if agent.is_lost().await? {
            self.outcome = Some(self.outcome_without_host(agent).await?);
            return Ok(());
        }
        let guest = self.guest_with_password(&agent.vault)?;
        self.outcome = Some(match agent.link.execute(guest, self.command.clone()).await {
            Ok(power) => Ok(vec![Change::Power(power)]),
            Err(error) => Err(Failure::unless_retried(error, self.retries_until)?),
        });
        Ok(())
    }

    /// The action's rollback steps do the undoing.
    async fn undo(&mut self, _: OneStep, _: &Agent) -> Result<()> {
        Ok(())
    }

    async fn record(&self, _: Event<'_, OneStep>, _: &mut Write) -> Result<()> {
        Ok(())
    }

    async fn follow_up(&self, event: Event<'_, OneStep>, db: &mut Write, queue: &Queue) -> Result<()> {
        workflow::resume(db, queue, &self.ticket, workflow::outcome(event, self.outcome.clone())).await
    }
}
