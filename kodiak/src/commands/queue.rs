//! `kodiak queue`: jobs that failed for good, and what an operator does with them.

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::command::queue;

use crate::invocation::Invocation;

/// See `kodiak queue --help`.
#[derive(Subcommand, Debug)]
pub enum QueueCommand {
    List(Invocation<queue::List>),
    Show(Invocation<queue::Show>),
    Retry(Invocation<queue::Retry>),
    Drop(Invocation<queue::Discard>),
}

/// Runs the command.
pub fn run(command: QueueCommand) -> Result<()> {
    match command {
        QueueCommand::List(command) => command.run(),
        QueueCommand::Show(command) => command.run(),
        QueueCommand::Retry(command) => command.run(),
        QueueCommand::Drop(command) => command.run(),
    }
}
