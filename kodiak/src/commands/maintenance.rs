//! `kodiak maintenance`: takes a machine out of service, and puts it back.

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::command::maintenance::{BeforeReboot, End, Start, Status};
use kodiak_node::config::running;
use kodiak_node::destination::{Destination, folder_of};
use kodiak_node::output::say;

use crate::invocation::Invocation;

/// See `kodiak maintenance --help`.
#[derive(Subcommand, Debug)]
pub enum MaintenanceCommand {
    Start(Invocation<Start>),
    End(Invocation<End>),
    Status(Invocation<Status>),
    BeforeReboot(Invocation<BeforeReboot>),
}

/// Runs the command.
pub fn run(command: MaintenanceCommand) -> Result<()> {
    match command {
        MaintenanceCommand::Start(command) => command.run(),
        MaintenanceCommand::End(command) => command.run(),
        MaintenanceCommand::Status(command) => command.run(),
        MaintenanceCommand::BeforeReboot(command) => match command.destination()? {
            // The unit also stops on a joined host, and after `kodiak down`.
            Destination::Local(config)
                if running::endpoints(folder_of(&config)).is_none() && !command.json =>
            {
                say!("No node is running in {}, so nothing moves.", folder_of(&config).display());
                Ok(())
            }
            _ => command.run(),
        },
    }
}
