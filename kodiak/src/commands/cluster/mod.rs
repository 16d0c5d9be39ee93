//! `kodiak cluster`: makes machines a cluster, and looks at it.

mod class;
mod convert;
pub mod dispersion;
mod init;
mod jobs;
mod join;
mod machine;
mod policy;
mod power;
mod prepare_move;
mod protect;
mod rebalance;
mod records;
mod replicas;
mod standalone;
mod start;
mod status;
mod token;
mod undo;
pub mod watch;

use anyhow::Result;
use clap::Subcommand;

pub use join::mark_rejected_join;
use machine::MachineArguments;
pub use prepare_move::{MoveNeeds, prepare_move};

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
    /// Create a single-use join token for a new node.
    #[command(after_help = token::EXAMPLES)]
    Token(token::MakeToken),
    /// Join this node to a cluster; `kodiak up` then adds its devices to the rings.
    #[command(after_help = join::EXAMPLES)]
    Join(join::Join),
    /// Create or join a cluster from a shared secret and a list of peers, and serve in the foreground.
    #[command(after_help = start::EXAMPLES)]
    Start(start::Start),
    /// List, add and change storage policies.
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Keep metadata and policies on classes of devices, such as SSDs and hard disks.
    #[command(subcommand)]
    Class(class::ClassCommand),
    /// Increase the replica count of accounts, containers and objects.
    #[command(after_help = replicas::EXAMPLES)]
    SetReplicas(replicas::SetReplicas),
    /// Take back a raise of replicas or a removal of a device that has run out of space.
    #[command(after_help = undo::EXAMPLES)]
    Undo(undo::Undo),
    /// Increase the partition power of the rings. No data moves.
    #[command(after_help = power::EXAMPLES)]
    IncreasePartPower(power::IncreasePartPower),
    /// Rebalance the rings. Each run moves at most one replica of each partition.
    #[command(after_help = rebalance::EXAMPLES)]
    Rebalance(rebalance::Rebalance),
    /// Check that every replica is on its assigned device.
    #[command(after_help = dispersion::EXAMPLES)]
    Dispersion(dispersion::DispersionReport),
    /// Show node health, map epochs, devices, certificate expiry, ring balance and dispersion.
    #[command(after_help = status::EXAMPLES)]
    Status(status::Status),
    /// Show the progress of a drain, rebalance or backfill, and exit when it is complete.
    #[command(after_help = watch::EXAMPLES)]
    Watch(watch::Watch),
}

/// Runs the command.
pub fn run(command: ClusterCommand) -> Result<()> {
    match command {
        ClusterCommand::Init(arguments) => init::run(arguments),
        ClusterCommand::Token(arguments) => token::run(arguments),
        ClusterCommand::Join(arguments) => join::run(arguments),
        ClusterCommand::Start(arguments) => start::run(arguments),
        ClusterCommand::Class(command) => class::run(command),
        ClusterCommand::Policy(command) => policy::run(command),
        ClusterCommand::IncreasePartPower(arguments) => power::run(arguments),
        ClusterCommand::Rebalance(arguments) => rebalance::run(arguments),
        ClusterCommand::Dispersion(arguments) => dispersion::run(arguments),
        ClusterCommand::Status(arguments) => status::run(arguments),
        ClusterCommand::Convert(arguments) => convert::run(arguments),
        ClusterCommand::SetReplicas(arguments) => replicas::run(arguments),
        ClusterCommand::Undo(arguments) => undo::run(arguments),
        ClusterCommand::Watch(arguments) => watch::run(arguments),
    }
}

/// Seconds since 1970.
fn seconds() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}
