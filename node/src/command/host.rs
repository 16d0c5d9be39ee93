//! `kodiak host token`, `list`, `drain` and `remove`. They work on the control plane's database.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, value_parser};
use kodiak_compute::{DrainEvent, DrainOptions, DrainReport, HostStatus, HostSummary, Hosts, drain_host};
use kodiak_service::db::Database;
use kodiak_service::queue::Queue;
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::audit;
use crate::command::{Command, Context, Effect, Needs, NodeOption, Outcome};
use crate::config::settings::Settings;
use crate::output::{complain, redirect, say};

const TOKEN: &str = "Examples:
  kodiak host token hv1
  kodiak host token hv1 --data /srv/kodiak --minutes 10 --json
A token lets one host join under that name. Keep it secret until it has been used.";
const DRAIN: &str = "Example: kodiak host drain hv1
Running servers are live-migrated and stopped ones are cold-migrated. The exit status is 1 if a server remains.
If the command is interrupted, the node continues, and `kodiak admin cancel` stops it. The host stays disabled until:
  kodiak maintenance end hv1";
const REMOVE: &str = "Examples:
  kodiak host drain hv1 && kodiak host remove hv1
  kodiak host remove hv1 --force    for a host that has failed; evacuate its servers afterwards
The exit status is 1 unless every gateway confirms that it has closed the host's connections.";

fn settings(context: &Context) -> Result<Settings> {
    let settings = context.settings()?;
    ensure!(settings.compute.is_some(), "{} has no [compute] section", context.config.display());
    Ok(settings)
}

async fn open(context: &Context, settings: &Settings) -> Result<Database> {
    let file = &settings.database.file;
    let exists = settings.database.url.is_some() || file.exists();
    ensure!(exists, "{} does not exist: start Kodiak first", file.display());
    context.database(settings).await
}

fn with_hosts<T>(
    context: &Context,
    settings: &Settings,
    work: impl AsyncFnOnce(Hosts) -> kodiak_service::Result<T>,
) -> Result<T> {
    context.block_on(async { Ok(work(Hosts::new(open(context, settings).await?)).await?) })
}

/// Create the token with which a hypervisor host joins.
#[derive(Args, Debug)]
#[command(after_help = TOKEN)]
pub struct Token {
    /// The host's name: a-z, 0-9, '-' and '.'.
    name: String,
    /// Token lifetime in minutes, at most 10080 (one week).
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u64).range(1..=10_080))]
    minutes: u64,
}

impl Command for Token {
    const NAME: &'static str = "host token";
    const NEEDS: Needs = Needs::Database;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let Token { name, minutes } = self;
        let life = Duration::from_secs(minutes * 60);
        let settings = settings(context)?;
        let token = with_hosts(context, &settings, async |hosts| hosts.token(&name, life).await);
        let token = audit::report(&settings, "CreateHostToken", &name, token)?;
        say!(
            "This token is valid for {minutes} minutes and can be used once. On {name}, run:\n\
             KODIAK_TOKEN={} kodiak host join",
            token.text()
        );
        Outcome::of(json!({ "token": token.text(), "expires": token.expires_at }))
    }
}

/// List the machines that run servers, and the hosts that are invited.
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak host list --data /srv/kodiak
The hypervisor of a control node has no gateway.")]
pub struct List {}

impl Command for List {
    const NAME: &'static str = "host list";
    const NEEDS: Needs = Needs::Database;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::Reads
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let (hosts, unconfirmed) = with_hosts(context, &settings(context)?, async |hosts| {
            Ok((hosts.list_all().await?, hosts.unconfirmed_removals().await?))
        })?;
        for (name, gateways) in unconfirmed {
            let gateways = Vec::from_iter(gateways).join(", ");
            complain(format_args!(
                "Warning: connections of the removed host {name} may still be open on {gateways}."
            ));
        }
        if hosts.is_empty() {
            say!("No machine runs servers. Invite a host with `kodiak host token NAME`.");
        } else {
            let width = hosts.iter().map(|host| host.name.len()).fold("NAME".len(), usize::max);
            say!("{:width$}  STATE    ENABLED  SERVERS  GATEWAY", "NAME");
            hosts.iter().for_each(|host| say!("{}", line(host, width)));
        }
        Outcome::of(hosts)
    }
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

/// Revoke a host's certificate and remove it.
#[derive(Args, Debug)]
#[command(after_help = REMOVE)]
pub struct Remove {
    /// The host's name.
    name: String,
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

impl Command for Remove {
    const NAME: &'static str = "host remove";
    const NEEDS: Needs = Needs::Database;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::Changes
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        remove(context, self).map(Outcome::from)
    }
}

fn remove(context: &Context, arguments: Remove) -> Result<()> {
    let Remove { name, force, timeout, stopped_gateway } = arguments;
    let settings = settings(context)?;
    let removed = with_hosts(context, &settings, async |hosts| hosts.remove(&name, force).await);
    let servers = audit::report(&settings, "RemoveHost", &format!("{name} force={force}"), removed)?;
    for address in &stopped_gateway {
        let declared =
            with_hosts(context, &settings, async |hosts| hosts.declare_gateway_stopped(address).await);
        audit::report(&settings, "DeclareGatewayStopped", address, declared).with_context(|| {
            format!("{name} is revoked, but --stopped-gateway was refused (see `kodiak host list`)")
        })?;
    }
    let timeout = Duration::from_secs(timeout);
    with_hosts(context, &settings, async |hosts| hosts.wait_until_disconnected(&name, timeout).await)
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

/// Disable a host and move its servers to others.
#[derive(Args, Debug)]
#[command(after_help = DRAIN)]
pub struct Drain {
    /// The name of a joined host, or the `compute.host` of a control node.
    name: String,
    /// Number of servers that move at the same time.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u16).range(1..=64))]
    parallel: u16,
    /// Cold-migrate a running server whose live migration is refused or fails. This restarts its guest.
    #[arg(long)]
    cold: bool,
}

impl Command for Drain {
    const NAME: &'static str = "host drain";
    const NEEDS: Needs = Needs::Database;
    const NODE: NodeOption = NodeOption::Optional;

    fn effect(&self) -> Effect {
        Effect::MovesServers
    }

    fn run(self, context: &Context) -> Result<Outcome> {
        let settings = settings(context)?;
        let name = &self.name;
        let report = context.block_on(self.drain(context, &settings));
        let left = report.as_ref().map(|it| format!(" remaining={}", it.remaining.len())).unwrap_or_default();
        let report = audit::report(&settings, "DrainHost", &format!("{name}{left}"), report)?;

        let moved = report.moved.len();
        report.remaining.iter().for_each(|it| say!("{} ({}) remains: {}", it.name, it.server, it.reason));
        match report.remaining.len() {
            0 => say!("Host {name} is disabled and empty. Servers moved: {moved}."),
            remaining => complain(format_args!(
                "Error: host {name} is disabled but not empty: {moved} moved, {remaining} remaining"
            )),
        }
        Outcome::with_code((!report.remaining.is_empty()).into(), report)
    }
}

impl Drain {
    async fn drain(&self, context: &Context, settings: &Settings) -> Result<DrainReport> {
        // A drain can be interrupted, so its start is recorded too.
        let database = audit::report(settings, "BeginDrainHost", &self.name, open(context, settings).await)?;
        let queue =
            Queue::open(settings.queue.clone(), database.clone()).await.context("cannot open the queue")?;
        // This wakes the conductors, and keeps the count of queued jobs correct.
        let (_running, stop) = watch::channel(false);
        let _background = JoinSet::from_iter([queue.clone().background(stop)]);

        let options = DrainOptions { at_once: self.parallel.into(), cold: self.cold };
        let mut progress = |event: DrainEvent| complain(format_args!("{event}"));
        tokio::select! {
            report = drain_host(&database, &queue, &self.name, &options, &mut progress) => Ok(report?),
            cancelled = redirect::until_cancelled() => Err(cancelled),
        }
    }
}
