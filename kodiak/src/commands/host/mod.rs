//! `kodiak host`: hypervisor hosts. `admin` runs on a control node, and the rest on the host.

mod admin;
pub mod agent;
mod join;

use anyhow::Result;
use clap::Subcommand;

pub use join::mark_rejected_join;

/// See `kodiak host --help`.
#[derive(Subcommand, Debug)]
pub enum HostCommand {
    /// On a control node: create the token with which a hypervisor host joins.
    Token(admin::Token),
    /// On a new host: get a certificate and create the data directory.
    Join(join::Join),
    /// On a host: run the agent in the foreground.
    Run(agent::Run),
    /// On a host: show whether the agent runs and is connected.
    Status(agent::ShowStatus),
    /// On a control node: list the hosts that have joined or are invited.
    List(admin::List),
    /// On a control node: disable a host and move its servers to others.
    Drain(admin::Drain),
    /// On a control node: revoke a host's certificate and remove it.
    Remove(admin::Remove),
}

/// Runs the command.
pub fn run(command: HostCommand) -> Result<()> {
    match command {
        HostCommand::Token(token) => admin::token(token),
        HostCommand::Join(join) => join::run(join),
        HostCommand::Run(run) => agent::run(run),
        HostCommand::Status(status) => agent::status(status),
        HostCommand::List(list) => admin::list(list),
        HostCommand::Drain(drain) => admin::drain(drain),
        HostCommand::Remove(remove) => admin::remove(remove),
    }
}
