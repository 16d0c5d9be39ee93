//! `kodiak admin`: the keys of remote administrators, and the commands that nodes are running.

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::command::{admin_keys, identity, running};

use crate::invocation::Invocation;

/// See `kodiak admin --help`.
#[derive(Subcommand, Debug)]
pub enum AdminCommand {
    Token(Invocation<admin_keys::Token>),
    List(Invocation<admin_keys::List>),
    Revoke(Invocation<admin_keys::Revoke>),
    ResetPassword(Invocation<identity::ResetPassword>),
    Commands(Invocation<running::List>),
    Cancel(Invocation<running::Cancel>),
}

/// Runs the command.
pub fn run(command: AdminCommand) -> Result<()> {
    match command {
        AdminCommand::Token(command) => command.run(),
        AdminCommand::List(command) => command.run(),
        AdminCommand::Revoke(command) => command.run(),
        AdminCommand::ResetPassword(command) => command.run(),
        AdminCommand::Commands(command) => command.run(),
        AdminCommand::Cancel(command) => command.run(),
    }
}
