//! Carries a plan out. Every step can be repeated.

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use kodiak_auth::Secret;
use kodiak_node::config::settings::Settings;
use kodiak_node::config::{data, managed, running};
use kodiak_node::output::{complain, say};

use super::account::{Account, attempt, capture, checked_except};
use super::line::Line;
use super::member::{self, Overview};
use super::plan::{CLUSTER_PORT, Database, MACHINES, METRICS_PORT, Plan, Task};
use super::services::{self, Helper};
use super::steps::Step;
use super::{Setup, network, report};

/// A new member may first have to copy the database.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// Covers a failover of the database, or the admission of its new standby.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A wait that takes longer says what it is waiting for.
const QUIET_TIME: Duration = Duration::from_secs(30);

/// Writes a member's configuration. From then on, a repeated run continues with [`finish`].
pub fn create_member(
    plan: &Plan,
    account: &Account,
    disks: &[PathBuf],
    database: Option<&Secret>,
    line: Option<&Line>,
) -> Result<()> {
    account.make_folder()?;
    Step::Begin(plan.clone()).run::<()>(account)?;

    match (plan.task, line) {
        (Task::Grow, _) => {
            say!("Stopping the node and its servers...");
            services::stop_node(account)?;
            Step::PrepareConversion(plan.clone()).run::<()>(account)?;
            let output = attempt(&mut cluster_command("convert", plan, account), &[])?;
            // It advises the migration that is the next step.
            checked_except(&output, Some("kodiak database migrate")).with_context(|| {
                format!("cannot convert the node. It is stopped, and from now on listens on {}", plan.ip)
            })?;
        }
        (_, Some(line)) => {
            say!("Joining the cloud...");
            let vacancy = line.offer.vacancy.as_ref();
            let mut join = new_node("join", plan, account, disks, vacancy.map_or(1, |it| it.devices.len()));
            join.args(["--region", &vacancy.map_or(1, |it| it.region).to_string()]);
            let printed = capture(join.env("KODIAK_TOKEN", line.token.text())).map_err(|error| {
                anyhow!("cannot join: {error:#}\nFor a new line, run `sudo kodiak setup` on a member.")
            })?;
            // These name files that the operator has to copy.
            printed.lines().filter(|it| it.starts_with("The cluster's")).for_each(|note| say!("{note}"));
        }
        (_, None) => {
            say!("Creating the cloud...");
            let mut init = new_node("init", plan, account, disks, 1);
            if plan.cloud.database != Database::None {
                init.env("KODIAK_DATABASE", database_url(plan, database)?);
            }
            capture(&mut init).context("cannot create the cloud")?;
        }
    }
    Ok(())
}

fn cluster_command(action: &str, plan: &Plan, account: &Account) -> Command {
    let mut command = account.kodiak(&["cluster", action, "--node", &plan.name]);
    command.args(["--zone", &plan.zone.to_string(), "--cluster-listen", &plan.at(CLUSTER_PORT)]);
    command
}

/// Without disks, the node gets `folders` devices in its data directory.
fn new_node(action: &str, plan: &Plan, account: &Account, disks: &[PathBuf], folders: usize) -> Command {
    let mut command = cluster_command(action, plan, account);
    command.args(["--listen", &plan.at(plan.cloud.s3_port), "--metrics", &plan.at(METRICS_PORT)]);
    if disks.is_empty() {
        command.args(["--devices", &folders.max(1).to_string()]);
    } else {
        command.arg("--device").args(disks);
    }
    command
}

fn database_url<'a>(plan: &Plan, given: Option<&'a Secret>) -> Result<&'a str> {
    match plan.cloud.database {
        Database::External => Ok(given.context("repeat --database: its URL is not saved")?.expose()),
        Database::Managed | Database::None => Ok(managed::URL),
    }
}

/// Takes a member from its first configuration to a running machine of the cloud.
pub fn finish(plan: &Plan, account: &Account, options: &Setup) -> Result<()> {
    configure(plan, account, options)?;
    if plan.task == Task::Join && plan.cloud.raises_replicas {
        raise_replicas(account)?;
    }

    say!("Starting Kodiak...");
    start(account)?;
    wait_until_ready(account)?;
    if let Some(range) = plan.cloud.lan {
        let interface = network::beside(range.first, plan.ip)?;
        let settings = Settings::load(&account.folder.join(data::CONFIG))?;
        if member::lan(&settings)?.is_none() {
            let enable =
                || capture(&mut account.kodiak(&["lan", "enable", &interface.name, &range.to_string()]));
            let attach = || capture(&mut account.kodiak(&["lan", "attach", &interface.name]));
            wait_for("the LAN to be attached", DATABASE_TIMEOUT, attach)?;
            wait_for("the LAN range to be stored", DATABASE_TIMEOUT, enable)?;
            start_helpers(account)?;
        }
    }

    wait_for_address(plan, account);

    let report = report::new_machine(account, options, plan.task)?;
    Step::Finish.run::<()>(account)?;
    say!("\n{report}");
    Ok(())
}

fn configure(plan: &Plan, account: &Account, options: &Setup) -> Result<()> {
    let file = account.folder.join(data::CONFIG);
    let before = std::fs::read(&file)?;

    if plan.task == Task::Grow
        && plan.cloud.database != Database::None
        && Settings::load(&file)?.database.url.is_none()
    {
        say!("Moving the database...");
        services::stop_node(account)?;
        let mut migrate = account.kodiak(&["database", "migrate"]);
        migrate.env("KODIAK_DATABASE", database_url(plan, options.database.as_ref())?);
        capture(&mut migrate).context("cannot move the database")?;
    }

    let mut enable = vec!["enable", "dashboard"];
    if plan.cloud.has_servers {
        enable.extend(["image", "volume", "network", "compute"]);
    }
    if plan.cloud.has_servers || plan.cloud.database == Database::None {
        capture(&mut account.kodiak(&enable)).context("cannot enable the services")?;
    }
    Step::Configure(plan.clone()).run::<()>(account)?;

    // After an interruption, a reboot or the operator may have started the node with a part of its settings.
    if services::is_running(account) && std::fs::read(&file)? != before {
        services::stop_node(account)?;
    }
    Ok(())
}

/// Before the new machine starts, so that it receives new replicas. Otherwise only copies would move to it.
fn raise_replicas(account: &Account) -> Result<()> {
    let overview: Overview = Step::Survey.run(account)?;
    if overview.machines < 2 || overview.weak_policies.is_empty() {
        return Ok(());
    }

    let mut raise = account.kodiak(&["cluster", "set-replicas", &MACHINES.to_string()]);
    raise.args(overview.weak_policies.iter().map(|name| format!("--policy={name}")));
    if let Err(error) = capture(&mut raise) {
        // This machine's disks may be what the replicas need, so it starts anyway.
        complain(format_args!(
            "Warning: the cloud still has fewer than three replicas: {error:#}\nWhen that is solved, run: {}",
            account.shown("cluster set-replicas 3")
        ));
    }
    Ok(())
}

/// Starts the node and its helpers, unless they run.
pub fn start(account: &Account) -> Result<()> {
    services::start_node(account)?;
    start_helpers(account)
}

/// Waits until the node and its services take requests.
pub fn wait_until_ready(account: &Account) -> Result<()> {
    wait_for("the node to become ready", READY_TIMEOUT, || {
        let endpoints = running::endpoints(&account.folder).context("the node does not run")?;
        if let Some(problem) = endpoints.control_plane {
            bail!("control plane {problem}");
        }
        capture(&mut account.kodiak(&["health"]))
    })
    .map(drop)
    .with_context(|| {
        format!("the node is not ready. See `{}`, and run this command again", account.shown("logs"))
    })
}

/// The printed URLs should work at once. The machines' own addresses serve anyway, so a failure is only a warning.
fn wait_for_address(plan: &Plan, account: &Account) {
    let Some(address) = plan.cloud.address else { return };
    let s3 = SocketAddr::from((address, plan.cloud.s3_port));
    let connect = || Ok(TcpStream::connect_timeout(&s3, POLL_INTERVAL)?);
    if let Err(error) = wait_for("the cloud's address", QUIET_TIME, connect) {
        complain(format_args!(
            "Warning: {s3} does not respond ({error:#}). See `{}`.",
            account.shown("status")
        ));
    }
}

/// Starts the helpers that the node's settings call for.
fn start_helpers(account: &Account) -> Result<()> {
    let settings = Settings::load(&account.folder.join(data::CONFIG))?;
    if settings.cluster.address.is_some() {
        Helper::Address.start(account)?;
    }
    for interface in super::super::lan::interfaces(&kodiak_node::config::settings::host::host(&settings)) {
        Helper::Lan { interface: &interface }.start(account)?;
    }
    Ok(())
}

/// Repeats a probe until it succeeds. Returns its last error after the timeout.
pub fn wait_for<T>(goal: &str, timeout: Duration, mut probe: impl FnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    let mut next_note = QUIET_TIME;
    loop {
        let error = match probe() {
            Ok(value) => return Ok(value),
            Err(error) if begun.elapsed() > timeout => return Err(error),
            Err(error) => error,
        };
        if begun.elapsed() > next_note {
            complain(format_args!("Still waiting for {goal}: {error:#}"));
            next_note += QUIET_TIME;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
