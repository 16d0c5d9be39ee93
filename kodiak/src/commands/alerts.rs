//! `kodiak alerts`: findings by mail or webhook.

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::command::alerts;

use crate::invocation::Invocation;

/// See `kodiak alerts --help`.
#[derive(Subcommand, Debug)]
pub enum AlertsCommand {
    Test(Invocation<alerts::Test>),
}

/// Runs the command.
pub fn run(command: AlertsCommand) -> Result<()> {
    match command {
        AlertsCommand::Test(command) => command.run(),
    }
}
