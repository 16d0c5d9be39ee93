//! `kodiak server`: a server's life after its launch, through the public APIs.

mod actions;
mod import;
mod proxmox;
mod view;

use anyhow::Result;
use clap::{Args, Subcommand};
use kodiak_launch::{Action, Cloud, Service};
use kodiak_node::operator;
use kodiak_node::output::say;
use serde_json::Value;

use crate::cloud_client::{CloudOptions, Session};
use crate::prompt::Confirmation;
use actions::Selected;
pub use view::survival;

#[derive(Subcommand, Debug)]
pub enum ServerCommand {
    #[command(flatten)]
    Existing(Existing),
    /// Create a server from an OVA file of VMware or VirtualBox, or from a Proxmox guest.
    Import(import::Import),
}

#[derive(Subcommand, Debug)]
pub enum Existing {
    /// List the project's servers.
    #[command(after_help = "Example: kodiak server list")]
    List(Options),
    /// Show a server with its disks, what they survive, and its snapshots and backups.
    #[command(after_help = "Example: kodiak server show web")]
    Show(Target),
    /// Start a server that is stopped, paused, suspended or shelved.
    #[command(after_help = "Example: kodiak server start web")]
    Start(Target),
    /// Shut a server down. A guest that does not respond is powered off, by default after 60 seconds.
    #[command(after_help = "Example: kodiak server stop web")]
    Stop(Target),
    /// Shut a server down and start it again.
    #[command(after_help = "Example: kodiak server reboot web")]
    Reboot {
        /// Power it off at once. This also recovers a server from ERROR.
        #[arg(long)]
        hard: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Give a server another flavor. A running server restarts, and disks only grow.
    #[command(after_help = "Example: kodiak server resize web m1.medium")]
    Resize {
        #[command(flatten)]
        target: Target,
        /// The flavor's name or id.
        #[arg(help_heading = None::<&str>)]
        flavor: String,
    },
    /// Take a snapshot of a server.
    #[command(after_help = "Example: kodiak server snapshot web before-upgrade")]
    Snapshot {
        #[command(flatten)]
        target: Target,
        /// The snapshot's name. Default: the server's name and the time.
        #[arg(help_heading = None::<&str>)]
        name: Option<String>,
    },
    /// Return a server's disks to one of its snapshots or backups. It keeps its id, addresses and settings.
    #[command(after_help = "Example: kodiak server rollback web before-upgrade")]
    Rollback(Rollback),
    /// Delete a snapshot of a server.
    #[command(after_help = "Example: kodiak server delete-snapshot web before-upgrade")]
    DeleteSnapshot {
        #[command(flatten)]
        confirmation: Confirmation,
        #[command(flatten)]
        target: Target,
        /// The snapshot's name or id.
        #[arg(help_heading = None::<&str>)]
        snapshot: String,
    },
    /// Print a server's console log.
    #[command(visible_alias = "console-log", after_help = "Example: kodiak server log web --lines 20")]
    Log {
        /// Print only this many lines from the end.
        #[arg(long, short = 'n')]
        lines: Option<u32>,
        #[command(flatten)]
        target: Target,
    },
    /// Move a stopped server's root disk and volumes into the object store.
    #[command(after_help = "Example: kodiak server move-to-store web")]
    MoveToStore(Target),
    /// Delete a server and the disks that were created with it. Its backups stay.
    #[command(after_help = "Example: kodiak server delete web")]
    Delete(Delete),
}

#[derive(Args, Debug)]
pub struct Rollback {
    /// Leave every disk but the root disk as it is.
    #[arg(long)]
    root_only: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    target: Target,
    /// The name or id of a snapshot or backup, as `kodiak server show` lists them.
    #[arg(help_heading = None::<&str>)]
    snapshot: String,
}

#[derive(Args, Debug)]
pub struct Delete {
    /// Delete its snapshots too.
    #[arg(long)]
    snapshots: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    target: Target,
}

#[derive(Args, Debug)]
pub struct Target {
    /// The server's name or id.
    server: String,
    #[command(flatten)]
    options: Options,
}

#[derive(Args, Debug)]
pub struct Options {
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cloud: CloudOptions,
}

impl Options {
    pub async fn connect(&self, service: Service) -> Result<Cloud> {
        Ok(Session::open_for(service, &self.cloud).await?.cloud())
    }

    pub fn print(&self, json: &Value, text: &str) {
        if self.json { say!("{json:#}") } else { say!("{text}") }
    }
}

impl Target {
    async fn find(&self) -> Result<Selected<'_>> {
        let cloud = self.options.connect("compute").await?;
        let server = cloud.find_server(&self.server).await?;
        Ok(Selected { cloud, server, options: &self.options })
    }
}

/// Returns when the change is complete.
pub fn run(command: ServerCommand) -> Result<()> {
    match command {
        ServerCommand::Existing(command) => operator::runtime()?.block_on(dispatch(&command)),
        ServerCommand::Import(arguments) => import::run(arguments),
    }
}

async fn dispatch(command: &Existing) -> Result<()> {
    match command {
        Existing::List(options) => view::list(options).await,
        Existing::Show(target) => view::show(&target.find().await?).await,
        Existing::Start(target) => target.find().await?.start().await,
        Existing::Stop(target) => target.find().await?.stop().await,
        Existing::Reboot { hard, target } => {
            let action = if *hard { Action::HardReboot } else { Action::Reboot };
            target.find().await?.reboot(action).await
        }
        Existing::Resize { target, flavor } => target.find().await?.resize(flavor).await,
        Existing::Snapshot { target, name } => target.find().await?.snapshot(name.as_deref()).await,
        Existing::Rollback(arguments) => arguments.target.find().await?.roll_back(arguments).await,
        Existing::DeleteSnapshot { confirmation, target, snapshot } => {
            target.find().await?.delete_snapshot(snapshot, confirmation).await
        }
        Existing::Log { lines, target } => view::log(&target.find().await?, *lines).await,
        Existing::MoveToStore(target) => target.find().await?.move_to_store().await,
        Existing::Delete(arguments) => arguments.target.find().await?.delete(arguments).await,
    }
}
