//! `kodiak node`: machines that leave a cluster.

pub(super) mod abandon;

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::command::{maintenance, node};

use crate::invocation::Invocation;

/// See `kodiak node --help`.
#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    MayStop(Invocation<node::may_stop::MayStop>),
    Restart(Invocation<maintenance::Restart>),
    Drain(Invocation<node::Drain>),
    Remove(Invocation<node::Remove>),
    Replace(Invocation<node::Replace>),
    /// Remove permanently lost nodes from a cluster that has lost its quorum with them.
    #[command(after_help = abandon::EXAMPLES)]
    Abandon(abandon::Abandon),
}

/// Runs the command.
pub fn run(command: NodeCommand) -> Result<()> {
    match command {
        NodeCommand::MayStop(command) => command.run(),
        NodeCommand::Restart(command) => command.run(),
        NodeCommand::Drain(command) => command.run(),
        NodeCommand::Remove(command) => command.run(),
        NodeCommand::Replace(command) => command.run(),
        NodeCommand::Abandon(arguments) => abandon::run(arguments),
    }
}
