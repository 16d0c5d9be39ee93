//! `kodiak host run` and `kodiak host status`, and `kodiak up` in a host's folder.

use std::fs::OpenOptions;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use kodiak_compute::{Driver, HostAgent, HostClient, HostSettings};
use kodiak_host::Host;
use kodiak_node::config::data;
use kodiak_node::config::host_folder::{self, Status};
use kodiak_node::output::say;
use kodiak_node::{diagnosis, process, systemd};
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

const RUN: &str = "Example: kodiak host run --data /var/lib/kodiak
`kodiak up` does the same in a host's data directory, and `kodiak up -d` does it in the background.
SIGTERM or SIGINT stops the agent and leaves guests running. `kodiak down` also shuts them down.
Logs go to standard error. Set KODIAK_LOG to filter them, for example KODIAK_LOG=debug.";

/// How long a start in the background may take.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// After this long, a start in the background stops waiting for a conductor.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// Calls into libvirt cannot be cancelled, and must not keep the process alive.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// See [`super::HostCommand::Run`].
#[derive(Args, Debug)]
#[command(after_help = RUN)]
pub struct Run {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

pub fn run(arguments: Run) -> Result<()> {
    let data = data::resolve(&arguments.data.unwrap_or_else(data::default_folder));
    host_folder::require_host(&data)?;
    let Some(lock) = host_folder::lock(&data)? else {
        bail!("another process is using {0}: stop it with `kodiak down --data {0}`", data.display());
    };
    serve(&data, lock)
}

/// Starts the agent, or says that it runs.
pub fn up(data: &Path, in_background: bool) -> Result<()> {
    let Some(lock) = host_folder::lock(data)? else {
        let busy =
            || format!("another process is starting, stopping or changing the host in {}", data.display());
        say!("{}", Status::load(data).with_context(busy)?.describe());
        return Ok(());
    };
    if !in_background {
        return serve(data, lock);
    }
    drop(lock);
    detach(data)
}

fn serve(data: &Path, _lock: data::Lock) -> Result<()> {
    process::log();
    process::raise_file_limit();
    let (settings, client) =
        (host_folder::load(data)?, HostClient::open(&data.join(host_folder::CREDENTIALS))?);
    host_folder::check(&settings, client.name())
        .with_context(|| format!("invalid {}", data.join(host_folder::CONFIG).display()))?;
    take_shutdown_request(data, &settings);
    let runtime = tokio::runtime::Runtime::new().context("cannot start a runtime")?;
    let served = runtime.block_on(serve_until_signal(data, settings, client));
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    Status::remove(data);
    served
}

/// `kodiak down` leaves its request in one of two folders.
fn take_shutdown_request(data: &Path, settings: &HostSettings) -> bool {
    let is_in_data = data::take_guest_shutdown_request(data);
    data::take_guest_shutdown_request(&settings.host.folder) || is_in_data
}

async fn serve_until_signal(data: &Path, settings: HostSettings, client: HostClient) -> Result<()> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    // `systemctl reload` sends SIGHUP, which would otherwise end the process.
    let _hangup = signal(SignalKind::hangup())?;
    let agent = HostAgent::open(settings.clone(), client.clone())?;
    if settings.hypervisor.driver != Driver::Test {
        start_daemons(agent.host(), data)?;
    }
    let mut status = Status { name: client.name().into(), pid: std::process::id(), gateway: None };
    status.save(data)?;
    let (stop, stopped) = watch::channel(false);
    tokio::spawn(diagnosis::serve(agent.host().clone(), Some(settings.hypervisor.driver), stopped.clone()));
    let (mut running, mut gateway) = (tokio::spawn(agent.clone().run(stopped)), client.gateway());
    systemd::notify_ready();
    tracing::info!(host = client.name(), "serving");
    let mut cloud_shutdown = std::pin::pin!(agent.follow_cloud_shutdown());
    let mut is_cloud_down = false;
    while !is_cloud_down {
        tokio::select! {
            () = &mut cloud_shutdown => is_cloud_down = true,
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
            ended = &mut running => bail!("the agent stopped unexpectedly: {ended:?}"),
            Ok(()) = gateway.changed() => {
                status.gateway.clone_from(&gateway.borrow_and_update());
                status.save(data).unwrap_or_else(|error| tracing::warn!("{error:#}"));
            }
        }
    }
    if take_shutdown_request(data, &settings)
        && let Err(error) = agent.shut_down_guests().await
    {
        tracing::warn!(?error, "failed to shut the guests down");
    }
    tracing::info!("stopping");
    stop.send_replace(true);
    running.await.context("the agent failed")?;
    if is_cloud_down {
        agent.host().stop().await.context("cannot stop libvirt and OVN")?;
    }
    Ok(())
}

/// Registers the host with the network before its first guest. A machine that lacks a program must not attract servers.
fn start_daemons(host: &Host, data: &Path) -> Result<()> {
    if let Some(check) = host.prerequisites().into_iter().find(|check| !check.ok) {
        let advice = format!("See `kodiak doctor --data {}`", data.display());
        bail!("this machine cannot run servers: {}: {}. {advice}", check.name, check.problem);
    }
    let host = host.clone();
    tokio::spawn(async move {
        if let Err(error) = host.start().await {
            tracing::warn!(%error, "failed to start libvirt and the network; the first server tries again");
        }
    });
    Ok(())
}

fn detach(data: &Path) -> Result<()> {
    let log = data.join("kodiak.log");
    let out = OpenOptions::new().create(true).append(true).open(&log);
    let out = out.with_context(|| format!("cannot write {}", log.display()))?;
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["host", "run", "--data"]).arg(data);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(out).process_group(0);
    let (mut child, begun) = (command.spawn().context("cannot start the agent")?, Instant::now());
    while begun.elapsed() < START_TIMEOUT {
        if let Some(exit) = child.try_wait()? {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            bail!("the agent exited ({exit}):\n{}", lines[lines.len().saturating_sub(8)..].join("\n"));
        }
        let is_settled = |status: &Status| status.gateway.is_some() || begun.elapsed() > SESSION_TIMEOUT;
        if let Some(status) = Status::load(data).filter(is_settled) {
            say!("{} It logs to {}.", status.describe(), log.display());
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    bail!("the agent has not started after {} s; see {}", START_TIMEOUT.as_secs(), log.display())
}

/// See [`super::HostCommand::Status`].
#[derive(Args, Debug)]
#[command(after_help = "Example: kodiak host status --data /var/lib/kodiak
The exit status is 1 unless the agent runs and is connected to a conductor.")]
pub struct ShowStatus {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn status(arguments: ShowStatus) -> Result<()> {
    let data = arguments.data.unwrap_or_else(data::default_folder);
    host_folder::require_host(&data)?;
    let client = HostClient::open(&data.join(host_folder::CREDENTIALS))?;
    let (name, expires) = (client.name(), client.certificate_expires());
    let is_locked = data::lock(&data)?.is_none();
    let status = Status::load(&data).filter(|_| is_locked);
    if arguments.json {
        let pid = status.as_ref().map(|status| status.pid);
        let gateway = status.as_ref().and_then(|status| status.gateway.as_deref());
        say!("{:#}", json!({ "name": name, "pid": pid, "gateway": gateway, "certificate_expires": expires }));
    } else if let Some(status) = &status {
        say!(
            "{}\nIts certificate is renewed automatically, and is valid until {expires}.",
            status.describe()
        );
    }
    let status = status
        .with_context(|| format!("host {name} is not running: run `kodiak up --data {}`", data.display()))?;
    ensure!(status.gateway.is_some(), "host {name} is not connected: its log says why");
    Ok(())
}
