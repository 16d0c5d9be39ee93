//! `kodiak checkpoint`: the services' state at another site.

mod restore;

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::command::checkpoint::{Create, List, describe, list};

use crate::invocation::Invocation;

/// See `kodiak checkpoint --help`.
#[derive(Subcommand, Debug)]
pub enum CheckpointCommand {
    Create(Invocation<Create>),
    List(Invocation<List>),
    /// Restore a cloud from its recovery kit and a checkpoint, in a new directory or an empty cluster.
    Restore(Box<restore::Arguments>),
}

/// Runs the command.
pub fn run(command: CheckpointCommand) -> Result<()> {
    match command {
        CheckpointCommand::Create(command) => command.run(),
        CheckpointCommand::List(command) => command.run(),
        CheckpointCommand::Restore(arguments) => restore::run(&arguments),
    }
}
