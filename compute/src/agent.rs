//! The compute role: runs commands on this host's hypervisor.
//!
//! It has no database: a job carries all that it needs, so `ByAgent` can send it to another machine.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use kodiak_service::body::Attributes;
use kodiak_service::db::Write;
use kodiak_service::queue::{Event, Queue, Task};
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use crate::hypervisor::Hypervisor;
use crate::manager::workflow::{self, OneStep, Outcome};
use crate::model::action::{Failure, Ticket};
use crate::model::guest::{Command, Guest};
use crate::model::plan::Change;
use crate::model::server::Server;

/// The purpose under which the vault encrypts an `adminPass`.
pub const ADMIN_PASSWORD: &str = "compute admin password";
const META_DATA: &str = "openstack/latest/meta_data.json";

pub fn topic(host: &str) -> String {
    format!("compute.host.{host}")
}

pub struct Agent {
    pub hypervisor: Hypervisor,
    pub vault: Arc<Vault>,
}

#[derive(Serialize, Deserialize)]
pub struct RunCommand {
    ticket: Ticket,
    guest: Guest,
    command: Command,
    encrypted_admin_password: Option<String>,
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
            outcome: None,
        }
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
        let guest = self.guest_with_password(&agent.vault)?;
        self.outcome = Some(match agent.hypervisor.execute(&guest, &self.command).await {
            Ok(power) => Ok(vec![Change::Power(power)]),
            Err(error) => Err(Failure::unless_transient(error)?),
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
