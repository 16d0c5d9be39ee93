//! `kodiak host`: hypervisor hosts. `join`, `run` and `status` run on the host, and the rest in a control node.

pub mod agent;
mod join;

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::command::host;

use crate::invocation::Invocation;
pub use join::mark_rejected_join;

/// See `kodiak host --help`.
#[derive(Subcommand, Debug)]
pub enum HostCommand {
    Token(Invocation<host::Token>),
    /// On a new host: get a certificate and create the data directory.
    Join(join::Join),
    /// On a host: run the agent in the foreground.
    Run(agent::Run),
    /// On a host: show whether the agent runs and is connected.
    Status(agent::ShowStatus),
    List(Invocation<host::List>),
    Drain(Invocation<host::Drain>),
    Remove(Invocation<host::Remove>),
}

/// Runs the command.
pub fn run(command: HostCommand) -> Result<()> {
    match command {
        HostCommand::Token(token) => token.run(),
        HostCommand::Join(join) => join::run(join),
        HostCommand::Run(run) => agent::run(run),
        HostCommand::Status(status) => agent::status(status),
        HostCommand::List(list) => list.run(),
        HostCommand::Drain(drain) => drain.run(),
        HostCommand::Remove(remove) => remove.run(),
    }
}
