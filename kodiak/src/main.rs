//! `kodiak`: the whole cloud in one program.

// They panic where nobody reads: see `output`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod cloud_client;
mod commands;
mod help;
mod invocation;
mod prompt;
#[cfg(test)]
mod reference;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use invocation::Invocation;
use kodiak_node::command::{check, logs, status};
use kodiak_node::{output, process};
use std::sync::LazyLock;

/// The version and the commit that it was built from.
static LONG_VERSION: LazyLock<String> =
    LazyLock::new(|| format!("{} ({})", process::version(), env!("KODIAK_BUILD_COMMIT")));

/// The dashboard serves it, so that its procedures can be read without the internet.
static MANUAL: include_dir::Dir<'static> = include_dir::include_dir!("$CARGO_MANIFEST_DIR/../docs");

const EXAMPLES: &str = "Examples:
  kodiak up                          start a local node in the foreground
  kodiak up --data /srv/kodiak -d    start in the background, with another data directory
  kodiak down --data /srv/kodiak     stop it
  sudo kodiak setup                  make this machine the first of a cloud
  kodiak status                      see whether the store is healthy
  kodiak launch debian web           create a virtual machine
  kodiak ssh web                     log in to it
  kodiak server list                 list the virtual machines";

/// S3 and Swift object storage, with OpenStack identity, image, volume, network and compute services.
#[derive(Parser, Debug)]
#[command(name = "kodiak", version = LONG_VERSION.as_str(), after_help = EXAMPLES)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Make this machine a cloud, or a member of one that survives the loss of a machine.
    Setup(commands::setup::Setup),
    /// Start Kodiak. The first start creates the data directory, rings and credentials.
    Up(commands::up::Up),
    /// Stop a node that was started with `kodiak up` or `kodiak run`.
    Down(commands::down::Down),
    Status(Invocation<status::Status>),
    Logs(Invocation<logs::Logs>),
    /// Save a profile with which this computer administers a cloud.
    Login(commands::login::Login),
    /// Revoke a profile's key, and delete the profile.
    Logout(commands::login::Logout),
    /// List the profiles of this computer.
    Profiles(commands::login::Profiles),
    /// Print a profile as the settings of aws, rclone and openstack.
    Env(commands::env::Env),
    /// Manage the keys of remote administrators, and the commands that nodes are running.
    #[command(subcommand)]
    Admin(commands::admin::AdminCommand),
    /// Add, list, disable and remove users with a key and policies.
    #[command(subcommand)]
    User(commands::user::UserCommand),
    /// Search or export the audit trail of logins and changes, newest first.
    Audit(commands::audit::Audit),
    /// Show the space that each account and bucket uses.
    Usage(commands::observe::usage::Usage),
    /// Watch the busiest buckets, keys and callers, and the slowest disks.
    Top(commands::observe::top::Top),
    /// Watch requests, with where their time went and why they were denied.
    Trace(commands::observe::trace::Trace),
    /// Probe whether this one node can take requests, for a container's health check.
    Health(commands::health::Health),
    Check(Invocation<check::Check>),
    /// Write a recovery kit, or rebuild a node from one and its disks.
    #[command(subcommand)]
    Recovery(commands::recovery::RecoveryCommand),
    /// Write checkpoints of the services' state to another site, and restore one there.
    #[command(subcommand)]
    Checkpoint(commands::checkpoint::CheckpointCommand),
    /// Test the alerts that send findings by mail or to a webhook.
    #[command(subcommand)]
    Alerts(commands::alerts::AlertsCommand),
    /// Resume expiry after the system clock has jumped.
    #[command(subcommand)]
    Clock(commands::clock::ClockCommand),
    /// Add services to an existing data directory.
    Enable(commands::enable::Enable),
    /// Check that this machine can run virtual machines, and say what is missing.
    Doctor(commands::doctor::Doctor),
    /// Create a server (a virtual machine) that is reachable by ssh.
    Launch(commands::launch::Launch),
    /// Log in to a server, from this node or another computer.
    Ssh(commands::ssh::Ssh),
    /// List, start, stop, resize, snapshot, roll back, import and delete servers.
    #[command(subcommand)]
    Server(commands::server::ServerCommand),
    /// Move a volume into the object store.
    #[command(subcommand)]
    Volume(commands::volume::VolumeCommand),
    /// Connect standard input and output to a floating IP's TCP port, as a proxy for ssh.
    Connect(commands::connect::Connect),
    /// Put servers, or their floating IPs, on this machine's LAN.
    #[command(subcommand)]
    Lan(commands::lan::LanCommand),
    /// Run a node in the foreground from a configuration file.
    Run(commands::run::Run),
    /// Make buckets, users and policies match a file.
    Apply(commands::apply::Apply),
    /// Print the buckets, users and policies as a file for `kodiak apply`, without secrets.
    Export(commands::apply::Export),
    /// Create, list, limit, move and rewind buckets.
    #[command(subcommand)]
    Bucket(commands::bucket::BucketCommand),
    /// Move buckets here from MinIO or another S3 store, or into another storage policy.
    #[command(subcommand)]
    Import(commands::import::ImportCommand),
    /// Watch and verify bucket replication to another site, and fail over.
    #[command(subcommand)]
    Replication(commands::replication::ReplicationCommand),
    /// Create, list and revoke S3 keys for a bucket or prefix, or explain a key's access.
    #[command(subcommand)]
    Key(commands::key::KeyCommand),
    /// Create, list, rotate and back up the master keys of encryption at rest.
    #[command(subcommand)]
    Keyring(commands::keyring::KeyringCommand),
    /// Create, change and inspect ring files.
    #[command(subcommand)]
    Ring(commands::ring::RingCommand),
    /// Create, join, manage and inspect a cluster.
    #[command(subcommand)]
    Cluster(commands::cluster::ClusterCommand),
    /// Restart, drain, remove and replace nodes, and check whether one may stop.
    #[command(subcommand)]
    Node(commands::node::NodeCommand),
    /// Take a machine out of service without an outage, and put it back.
    #[command(subcommand)]
    Maintenance(commands::maintenance::MaintenanceCommand),
    /// Hold the address that the nodes of a cluster share.
    #[command(subcommand)]
    Address(commands::address::AddressCommand),
    /// Add, replace, remove and reweight devices.
    #[command(subcommand)]
    Device(commands::device::DeviceCommand),
    /// Join, run, list, drain and remove hypervisor hosts.
    #[command(subcommand)]
    Host(commands::host::HostCommand),
    /// Bootstrap the identity service, rotate token keys or restore a database backup.
    #[command(subcommand)]
    Identity(commands::identity::IdentityCommand),
    /// Inspect, retry and drop failed control plane jobs.
    #[command(subcommand)]
    Queue(commands::queue::QueueCommand),
    /// Show the effective settings and their sources, validate them, or reload them.
    Config(commands::config::Config),
    /// Move, recover, restore or upgrade the control plane's database.
    #[command(subcommand)]
    Database(commands::database::DatabaseCommand),
    /// Print a shell completion script.
    Completions(commands::completions::Completions),
    /// Write the man pages to a directory.
    Manpages(commands::manpages::Manpages),
    /// Print the version and the commit.
    #[command(after_help = "Example: kodiak version")]
    Version,
}

/// The command line, with its help in groups.
fn program() -> clap::Command {
    help::grouped(Arguments::command())
}

fn parse() -> Result<Arguments, clap::Error> {
    let mut matches = program().try_get_matches()?;
    Arguments::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut program()))
}

fn main() -> std::process::ExitCode {
    let arguments = parse().unwrap_or_else(|error| {
        if error.use_stderr() {
            commands::cluster::mark_rejected_join();
            commands::host::mark_rejected_join();
        }
        let is_server = std::env::args_os().nth(1).is_some_and(|word| word == "server");
        if is_server && error.use_stderr() && process::is_in_image() {
            output::complain(format_args!(
                "`server` is MinIO's command. Remove the command: this image starts without one.\n"
            ));
        }
        error.exit()
    });
    kodiak_dashboard::install_manual(|path| MANUAL.get_file(path).map(include_dir::File::contents));
    match run(arguments.command) {
        Ok(()) => process::finish(0),
        Err(error) => {
            output::complain(format_args!("Error: {}", output::with_causes(&error)));
            process::finish(1)
        }
    }
}

fn run(command: Command) -> anyhow::Result<()> {
    match command {
        Command::Setup(setup) => commands::setup::run(setup),
        Command::Up(up) => commands::up::run(up),
        Command::Down(down) => commands::down::run(down),
        Command::Status(status) => status.run(),
        Command::Login(login) => commands::login::login(login),
        Command::Logout(logout) => commands::login::logout(logout),
        Command::Profiles(profiles) => commands::login::profiles(profiles),
        Command::Env(env) => commands::env::run(env),
        Command::Admin(admin) => commands::admin::run(admin),
        Command::User(user) => commands::user::run(user),
        Command::Audit(audit) => commands::audit::run(audit),
        Command::Usage(usage) => commands::observe::usage::run(usage),
        Command::Top(top) => commands::observe::top::run(top),
        Command::Trace(trace) => commands::observe::trace::run(trace),
        Command::Logs(logs) => commands::logs::run(logs),
        Command::Health(health) => commands::health::run(health),
        Command::Check(check) => check.run(),
        Command::Recovery(recovery) => commands::recovery::run(recovery),
        Command::Checkpoint(checkpoint) => commands::checkpoint::run(checkpoint),
        Command::Alerts(alerts) => commands::alerts::run(alerts),
        Command::Clock(clock) => commands::clock::run(clock),
        Command::Enable(enable) => commands::enable::run(enable),
        Command::Doctor(doctor) => commands::doctor::run(doctor),
        Command::Launch(launch) => commands::launch::run(launch),
        Command::Ssh(ssh) => commands::ssh::run(ssh),
        Command::Server(server) => commands::server::run(server),
        Command::Volume(volume) => commands::volume::run(volume),
        Command::Connect(connect) => commands::connect::run(connect),
        Command::Lan(lan) => commands::lan::run(lan),
        Command::Run(run) => commands::run::run(run),
        Command::Apply(apply) => commands::apply::run(apply),
        Command::Export(export) => commands::apply::export(export),
        Command::Bucket(bucket) => commands::bucket::run(bucket),
        Command::Import(import) => commands::import::run(import),
        Command::Replication(replication) => commands::replication::run(replication),
        Command::Key(key) => commands::key::run(key),
        Command::Ring(ring) => commands::ring::run(ring),
        Command::Cluster(cluster) => commands::cluster::run(cluster),
        Command::Node(node) => commands::node::run(node),
        Command::Maintenance(maintenance) => commands::maintenance::run(maintenance),
        Command::Address(address) => commands::address::run(address),
        Command::Device(device) => commands::device::run(device),
        Command::Host(host) => commands::host::run(host),
        Command::Identity(identity) => commands::identity::run(identity),
        Command::Keyring(keyring) => commands::keyring::run(keyring),
        Command::Queue(queue) => commands::queue::run(queue),
        Command::Config(config) => commands::config::run(config),
        Command::Database(database) => commands::database::run(database),
        Command::Completions(shell) => commands::completions::run(shell, Arguments::command()),
        Command::Manpages(pages) => commands::manpages::run(pages, Arguments::command()),
        Command::Version => {
            output::say!("kodiak {}", *LONG_VERSION);
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn look(command: &clap::Command, path: &str, without: &mut Vec<String>) {
        let path = format!("{path} {}", command.get_name());
        let mut below = command.get_subcommands().filter(|below| below.get_name() != "help").peekable();
        if below.peek().is_none() {
            let help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let shown = help.contains("Example") && help.contains(path.trim());
            if !shown || command.get_about().is_none() {
                without.push(path.clone());
            }
        }
        below.for_each(|below| look(below, &path, without));
    }

    #[test]
    fn every_command_says_what_it_does_and_shows_an_example() {
        let mut without = Vec::new();
        look(&Arguments::command(), "", &mut without);
        assert!(without.is_empty(), "these have none: {without:?}");
    }
}
