//! `kodiak clock`: a node's clock.

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::command::clock;

use crate::invocation::Invocation;

/// See `kodiak clock --help`.
#[derive(Subcommand, Debug)]
pub enum ClockCommand {
    Confirm(Invocation<clock::Confirm>),
}

/// Runs the command.
pub fn run(command: ClockCommand) -> Result<()> {
    match command {
        ClockCommand::Confirm(command) => command.run(),
    }
}
