//! `kodiak cluster`: makes machines a cluster, and looks at it.

mod convert;
mod init;
mod join;
mod machine;
mod restart;
mod start;

use anyhow::Result;
use clap::Subcommand;
use kodiak_node::command::cluster::{
    class, dispersion, policy, power, rebalance, replicas, seconds, status, token, undo, watch,
};
use kodiak_node::command::maintenance::Shutdown;

use crate::invocation::Invocation;
use crate::prompt::Confirmation;
pub use join::mark_rejected_join;
use machine::MachineArguments;

/// Folder of a member in its data folder.
const FOLDER: &str = "cluster";

/// See `kodiak cluster --help`.
#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Create a cluster with this node as its first member; start it with `kodiak up`.
    #[command(after_help = init::EXAMPLES)]
    Init(init::Init),
    /// Make a standalone node the first member of a cluster, keeping its data and credentials.
    #[command(after_help = convert::EXAMPLES)]
    Convert(convert::Convert),
    Token(Invocation<token::MakeToken>),
    /// Join this node to a cluster; `kodiak up` then adds its devices to the rings.
    #[command(after_help = join::EXAMPLES)]
    Join(join::Join),
    /// Create or join a cluster from a shared secret and a list of peers, and serve in the foreground.
    #[command(after_help = start::EXAMPLES)]
    Start(start::Start),
    /// List, add and change storage policies.
    #[command(subcommand)]
    Policy(PolicyCommand),
    /// Keep metadata and policies on classes of devices, such as SSDs and hard disks.
    #[command(subcommand)]
    Class(ClassCommand),
    SetReplicas(Invocation<replicas::SetReplicas>),
    Undo(Invocation<undo::Undo>),
    IncreasePartPower(Invocation<power::IncreasePartPower>),
    Rebalance(Invocation<rebalance::Rebalance>),
    Dispersion(Invocation<dispersion::DispersionReport>),
    Status(Invocation<status::Status>),
    Watch(Invocation<watch::Watch>),
    /// Restart every node in turn, for a new version or setting, and stop at the first problem.
    #[command(after_help = restart::EXAMPLES)]
    Restart(restart::Restart),
    Shutdown(Invocation<Shutdown>),
}

/// See `kodiak cluster policy --help`.
#[derive(Subcommand, Debug)]
pub enum PolicyCommand {
    List(Invocation<policy::List>),
    Add(Invocation<policy::Add>),
    Set(Invocation<policy::Set>),
}

/// See `kodiak cluster class --help`.
#[derive(Subcommand, Debug)]
pub enum ClassCommand {
    List(Invocation<class::List>),
    Set(Invocation<class::Set>),
    Clear(Invocation<class::Clear>),
}

/// Runs the command.
pub fn run(command: ClusterCommand) -> Result<()> {
    match command {
        ClusterCommand::Init(arguments) => init::run(arguments),
        ClusterCommand::Token(command) => command.run(),
        ClusterCommand::Join(arguments) => join::run(arguments),
        ClusterCommand::Start(arguments) => start::run(arguments),
        ClusterCommand::Class(ClassCommand::List(command)) => command.run(),
        ClusterCommand::Class(ClassCommand::Set(command)) => command.run(),
        ClusterCommand::Class(ClassCommand::Clear(command)) => command.run(),
        ClusterCommand::Policy(PolicyCommand::List(command)) => command.run(),
        ClusterCommand::Policy(PolicyCommand::Add(command)) => command.run(),
        ClusterCommand::Policy(PolicyCommand::Set(command)) => command.run(),
        ClusterCommand::IncreasePartPower(command) => command.run(),
        ClusterCommand::Rebalance(command) => command.run(),
        ClusterCommand::Dispersion(command) => command.run(),
        ClusterCommand::Status(command) => command.run(),
        ClusterCommand::Convert(arguments) => convert::run(arguments),
        ClusterCommand::SetReplicas(command) => command.run(),
        ClusterCommand::Undo(command) => command.run(),
        ClusterCommand::Watch(command) => command.run(),
        ClusterCommand::Restart(arguments) => restart::run(arguments),
        ClusterCommand::Shutdown(command) => shut_down(command),
    }
}

fn shut_down(mut command: Invocation<Shutdown>) -> Result<()> {
    let warning = "This shuts down every server, and stops Kodiak on every machine. Each must be started again by hand.";
    Confirmation::given(command.parameter("yes").is_some()).ask(warning)?;
    command.set_parameter("yes", true.into());
    command.run()
}
