//! `kodiak user`: users with a key and policies.

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::command::user;

use crate::invocation::Invocation;

/// See `kodiak user --help`.
#[derive(Subcommand, Debug)]
pub enum UserCommand {
    Add(Invocation<user::Add>),
    List(Invocation<user::List>),
    Disable(Invocation<user::Disable>),
    Enable(Invocation<user::Enable>),
    Remove(Invocation<user::Remove>),
}

/// Runs the command.
pub fn run(command: UserCommand) -> Result<()> {
    match command {
        UserCommand::Add(command) => command.run(),
        UserCommand::List(command) => command.run(),
        UserCommand::Disable(command) => command.run(),
        UserCommand::Enable(command) => command.run(),
        UserCommand::Remove(command) => command.run(),
    }
}
