//! `kodiak host token`, `list`, `drain` and `remove`. They work on the control plane's database.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use kodiak_compute::{DrainEvent, DrainOptions, HostStatus, HostSummary, Hosts, drain_host};
use kodiak_node::config::settings::Settings;
use kodiak_node::config::{data, host_folder};
use kodiak_node::control_plane::binding;
use kodiak_node::output::{complain, say};
use kodiak_node::{audit, operator};
use kodiak_service::db::Database;
use kodiak_service::queue::Queue;
use serde_json::json;
use tokio::sync::watch;

const TOKEN: &str = "Examples:
  kodiak host token hv1
  kodiak host token hv1 --data /srv/kodiak --minutes 10 --json
A token lets one host join under that name. Keep it secret until it has been used.";
const DRAIN: &str = "Example: kodiak host drain hv1
Running servers are live-migrated and stopped ones are cold-migrated. The exit status is 1 if a server remains.
The command can be interrupted and repeated. The host stays disabled until:
  openstack compute service set --enable hv1 nova-compute";
const REMOVE: &str = "Examples:
  kodiak host drain hv1 && kodiak host remove hv1
  kodiak host remove hv1 --force    for a host that has failed; evacuate its servers afterwards
The exit status is 1 unless every gateway confirms that it has closed the host's connections.";

/// Where the control plane's state is.
#[derive(Args, Debug)]
struct Place {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Path to the configuration file. Default: kodiak.toml in the data directory.
    #[arg(long)]
    config: Option<PathBuf>,
}

impl Place {
    fn settings(self) -> Result<Settings> {
        let data = self.data.unwrap_or_else(data::default_folder);
        ensure!(
            self.config.is_some() || !host_folder::is_host(&data),
            "{} belongs to a hypervisor host: run this command on a control node",
            data.display()
        );
        let file = self.config.unwrap_or_else(|| data.join(data::CONFIG));
        let settings = Settings::load(&file)?;
        ensure!(settings.compute.is_some(), "{} has no [compute] section", file.display());
        Ok(settings)
    }
}

async fn open(settings: &Settings) -> Result<Database> {
    let file = &settings.database.file;
    let exists = settings.database.url.is_some() || file.exists();
    ensure!(exists, "{} does not exist: start Kodiak first", file.display());
    binding::open_for_command(settings).await
}

fn with_hosts<T>(
    settings: &Settings,
    work: impl AsyncFnOnce(Hosts) -> kodiak_service::Result<T>,
) -> Result<T> {
    operator::runtime()?.block_on(async { Ok(work(Hosts::new(open(settings).await?)).await?) })
}

/// See [`super::HostCommand::Token`].
#[derive(Args, Debug)]
#[command(after_help = TOKEN)]
pub struct Token {
    /// The host's name: a-z, 0-9, '-' and '.'.
    name: String,
    #[command(flatten)]
    place: Place,
    /// Token lifetime in minutes, at most 10080 (one week).
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..=10_080))]
    minutes: u64,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn token(arguments: Token) -> Result<()> {
    let Token { name, place, minutes, json } = arguments;
    let life = Duration::from_secs(minutes * 60);
    let settings = place.settings()?;
    let token = with_hosts(&settings, async |hosts| hosts.token(&name, life).await);
    let token = audit::report(&settings, "CreateHostToken", &name, token)?;
    if json {
        say!("{:#}", json!({ "token": token.text(), "expires": token.expires_at }));
        return Ok(());
    }
    say!(
        "This token is valid for {minutes} minutes and can be used once. On {name}, run:\n\
         KODIAK_TOKEN={} kodiak host join",
        token.text()
    );
    Ok(())
}

/// See [`super::HostCommand::List`].
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak host list --data /srv/kodiak
`openstack hypervisor list` also shows the hypervisors of control nodes.")]
pub struct List {
    #[command(flatten)]
    place: Place,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn list(arguments: List) -> Result<()> {
    let (hosts, unconfirmed) = with_hosts(&arguments.place.settings()?, async |hosts| {
        Ok((hosts.list().await?, hosts.unconfirmed_removals().await?))
    })?;
    for (name, gateways) in unconfirmed {
        let gateways = Vec::from_iter(gateways).join(", ");
        complain(format_args!(
            "Warning: connections of the removed host {name} may still be open on {gateways}."
        ));
    }
    if arguments.json {
        say!("{}", serde_json::to_string_pretty(&hosts)?);
    } else if hosts.is_empty() {
        say!("No host has joined. Invite one with `kodiak host token NAME`.");
    } else {
        let width = hosts.iter().map(|host| host.name.len()).fold("NAME".len(), usize::max);
        say!("{:width$}  STATE    ENABLED  SERVERS  GATEWAY", "NAME");
        hosts.iter().for_each(|host| say!("{}", line(host, width)));
    }
    Ok(())
}

fn line(host: &HostSummary, width: usize) -> String {
    let state = match host.state {
        HostStatus::Invited => "invited",
        HostStatus::Up => "up",
        HostStatus::Down => "down",
        HostStatus::Revoked => "revoked",
    };
    let (enabled, gateway) =
        (if host.enabled { "yes" } else { "no" }, host.gateway.as_deref().unwrap_or("-"));
    format!("{:width$}  {state:7}  {enabled:7}  {:7}  {gateway}", host.name, host.servers)
}

/// See [`super::HostCommand::Remove`].
#[derive(Args, Debug)]
#[command(after_help = REMOVE)]
pub struct Remove {
    /// The host's name.
    name: String,
    #[command(flatten)]
    place: Place,
    /// Revoke the host although it has servers. Its guests lose their volumes and base images.
    #[arg(long)]
    force: bool,
    /// Seconds to wait for the gateways to confirm.
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    timeout: u64,
    /// Do not wait for this gateway. First make sure that it is not running. Can be repeated.
    #[arg(long, value_name = "ADDRESS")]
    stopped_gateway: Vec<String>,
}

pub fn remove(arguments: Remove) -> Result<()> {
    let Remove { name, place, force, timeout, stopped_gateway } = arguments;
    let settings = place.settings()?;
    let removed = with_hosts(&settings, async |hosts| hosts.remove(&name, force).await);
    let servers = audit::report(&settings, "RemoveHost", &format!("{name} force={force}"), removed)?;
    for address in &stopped_gateway {
        let declared = with_hosts(&settings, async |hosts| hosts.declare_gateway_stopped(address).await);
        audit::report(&settings, "DeclareGatewayStopped", address, declared).with_context(|| {
            format!("{name} is revoked, but --stopped-gateway was refused (see `kodiak host list`)")
        })?;
    }
    let timeout = Duration::from_secs(timeout);
    with_hosts(&settings, async |hosts| hosts.wait_until_disconnected(&name, timeout).await)
        .with_context(|| format!("the removal of {name}, which has {servers} servers, is incomplete"))?;
    match servers {
        0 => say!("Removed host {name}. Stop its agent there with `kodiak down`."),
        servers => say!(
            "Revoked host {name}. It still has {servers} servers: evacuate or delete them, and then run \
             `kodiak host remove {name}` again."
        ),
    }
    Ok(())
}

/// See [`super::HostCommand::Drain`].
#[derive(Args, Debug)]
#[command(after_help = DRAIN)]
pub struct Drain {
    /// The name of a joined host, or the `compute.host` of a control node.
    name: String,
    #[command(flatten)]
    place: Place,
    /// Number of servers that move at the same time.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u16).range(1..=64))]
    parallel: u16,
    /// Cold-migrate a running server whose live migration is refused or fails. This restarts its guest.
    #[arg(long)]
    cold: bool,
    /// Print the result as JSON.
    #[arg(long)]
    json: bool,
}

pub fn drain(arguments: Drain) -> Result<()> {
    let Drain { name, place, parallel, cold, json } = arguments;
    let (settings, options) = (place.settings()?, DrainOptions { at_once: parallel.into(), cold });
    let report = operator::runtime()?.block_on(async {
        // A drain can be interrupted, so its start is recorded too.
        let database = audit::report(&settings, "BeginDrainHost", &name, open(&settings).await)?;
        let queue =
            Queue::open(settings.queue.clone(), database.clone()).await.context("cannot open the queue")?;
        // This wakes the conductors, and keeps the count of queued jobs correct.
        let (_running, stop) = watch::channel(false);
        tokio::spawn(queue.clone().background(stop));
        let mut progress = |event: DrainEvent| complain(format_args!("{event}"));
        anyhow::Ok(drain_host(&database, &queue, &name, &options, &mut progress).await?)
    });
    let left = report.as_ref().map(|it| format!(" remaining={}", it.remaining.len())).unwrap_or_default();
    let report = audit::report(&settings, "DrainHost", &format!("{name}{left}"), report)?;
    let (moved, remaining) = (report.moved.len(), report.remaining.len());
    if json {
        say!("{}", serde_json::to_string_pretty(&report)?);
    } else if remaining == 0 {
        say!("Host {name} is disabled and empty. Servers moved: {moved}.");
    } else {
        report.remaining.iter().for_each(|it| say!("{} ({}) remains: {}", it.name, it.server, it.reason));
    }
    ensure!(remaining == 0, "host {name} is disabled but not empty: {moved} moved, {remaining} remaining");
    Ok(())
}
