//! `kodiak down`: stops a store.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use kodiak_host::Host;
use kodiak_node::config::endpoints::Endpoints;
use kodiak_node::config::host_folder as joined;
use kodiak_node::config::layers::salvage;
use kodiak_node::config::roles::Role;
use kodiak_node::config::settings::Settings;
use kodiak_node::config::{data, managed, running};
use kodiak_node::operator;
use kodiak_node::output::{complain, say};

/// Guests get time to shut down, requests under way get 10 s, and a checkpoint follows.
const PATIENCE: Duration = Duration::from_secs(180);
/// Covers a database restart or failover, without holding up the machine's shutdown for long.
const CONTROL_PLANE_TIMEOUT: Duration = Duration::from_secs(45);

const EXAMPLES: &str = "Examples:
  kodiak down --data /srv/kodiak
  kodiak down --keep-guests && kodiak up -d    restart while servers keep running";

/// See `kodiak down --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Down {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Leave servers, their networks and the managed database running, for a restart or an upgrade. Without this, guests are shut down, and
    /// start again with the next `kodiak up`.
    #[arg(long)]
    keep_guests: bool,
}

/// Stops the store and waits until it is gone.
pub fn run(arguments: Down) -> Result<()> {
    let folder = arguments.data.unwrap_or_else(data::default_folder);
    if running::endpoints(&folder).is_some() {
        let config = folder.join(data::CONFIG);
        if config.exists()
            && let Err(error) = Settings::load(&config)
        {
            complain(format_args!("Warning: correct the settings before the next start: {error:#}"));
        }
        kodiak_node::command::node::may_stop::warn_before_stop(&folder);
    }

    let host_settings = host_settings(&folder);
    let host = (!arguments.keep_guests && folder.exists()).then(|| Host::new(host_settings.clone()));
    let host_runs = host.as_ref().is_some_and(|host| host.instance().is_some());
    let has_guests = host.as_ref().is_some_and(Host::has_guests);
    if has_guests && !joined::is_host(&folder) {
        // A server that is still starting cannot shut its guests down yet.
        drop(running::lock_unless_serving(&folder)?);
    }
    if host_runs && data::lock(&folder)?.is_some() {
        restart(&folder)?;
    }
    if has_guests && data::lock(&folder)?.is_none() {
        wait_for_control_plane(&folder);
    }
    let idle = if folder.exists() { data::lock(&folder)?.map(Some) } else { Some(None) };
    if idle.is_some() && joined::is_host(&folder) {
        // Another `kodiak down` would take a killed agent's process ID for that of the lock's holder.
        joined::Status::remove(&folder);
    }
    let was_running = idle.is_none();
    // While the lock is held, no new server adopts the daemons that are being stopped.
    let _lock = match idle {
        Some(lock) => lock,
        None => Some(stop_server(&folder, host_runs.then_some(host_settings.folder.as_path()))?),
    };
    if let Some(host) = host {
        if was_running && host.has_guests() {
            complain(format_args!(
                "Warning: some guests are still running, and are powered off without a shutdown."
            ));
        }
        operator::runtime()?.block_on(host.stop()).context("cannot stop libvirt and OVN")?;
    }
    if !arguments.keep_guests {
        stop_database(&folder)?;
    }
    if !arguments.keep_guests
        && let Some(exports) = exports_folder(&folder)
    {
        // Exports outlive a server that crashed, or that could not shut its guests down.
        let stopped = operator::runtime()?.block_on(kodiak_volume::stop_idle_exports(&exports));
        stopped.with_context(|| format!("cannot stop the volume exports in {}", exports.display()))?;
        for volume in kodiak_volume::exports_in_use(&exports)? {
            complain(format_args!(
                "Warning: the export of volume {volume} keeps running, because a client is connected. \
                 Disconnect the client, and run `kodiak down` again."
            ));
        }
    }
    match was_running || host_runs {
        true => say!("Kodiak is down."),
        false => say!("Kodiak is not running in {}.", folder.display()),
    }
    Ok(())
}

fn stop_database(folder: &Path) -> Result<()> {
    let configured = salvage::settings(folder).as_ref().and_then(managed::folder);
    let database = configured.map_or_else(|| managed::default_folder(folder), Ok)?;
    operator::runtime()?.block_on(kodiak_node::database::stop(&database))
}

/// A mistake in the configuration file must not keep the operator from stopping the server.
fn host_settings(folder: &Path) -> kodiak_host::Settings {
    let default = kodiak_host::Settings::default();
    let default = kodiak_host::Settings { folder: folder.join(&default.folder), ..default };
    if joined::is_host(folder) {
        return joined::load(folder).map_or(default, |settings| settings.host);
    }
    salvage::settings(folder).map_or(default, |settings| settings.host)
}

/// Where this node exports volumes. Returns the default folder if the configuration is invalid.
fn exports_folder(folder: &Path) -> Option<PathBuf> {
    match salvage::settings(folder) {
        Some(settings) => settings.volume.filter(|_| settings.roles.has(Role::Volume)).map(|own| own.exports),
        None => Some(folder.join(kodiak_volume::Settings::default().exports)),
    }
}

/// Guests have outlived the server. They need it for their disks while they shut down.
fn restart(folder: &Path) -> Result<()> {
    let mut up = Command::new(std::env::current_exe()?);
    up.args(["up", "-d", "--data"]).arg(folder).stdout(Stdio::null());
    if !up.status().is_ok_and(|status| status.success()) {
        complain(format_args!(
            "Warning: the server does not start, so guests are powered off without a shutdown."
        ));
    }
    Ok(())
}

/// Why the running server or host agent has no control plane.
fn control_plane_problem(folder: &Path) -> Option<String> {
    match joined::is_host(folder) {
        true => joined::Status::load(folder)?.gateway.is_none().then(|| "unreachable".to_owned()),
        false => running::endpoints(folder)?.control_plane,
    }
}

/// Guests need the control plane for their images and volumes while they shut down.
fn wait_for_control_plane(folder: &Path) {
    let Some(problem) = control_plane_problem(folder) else { return };
    complain(format_args!(
        "Control plane {problem}\nWaiting up to {} s for it, so that guests can shut down cleanly. \
         Ctrl-C leaves Kodiak and the guests running.",
        CONTROL_PLANE_TIMEOUT.as_secs()
    ));
    let begun = Instant::now();
    while begun.elapsed() < CONTROL_PLANE_TIMEOUT {
        if control_plane_problem(folder).is_none() {
            return;
        }
        std::thread::sleep(Duration::from_millis(200));
    }
    complain(format_args!("Warning: continuing without the control plane. Guests can lose unsynced data."));
}

/// With a `host_folder`, the server shuts its guests down first.
fn stop_server(folder: &Path, host_folder: Option<&Path>) -> Result<data::Lock> {
    // A killed server holds the lock until its last thread has ended.
    let process = match joined::is_host(folder) {
        true => joined::Status::load(folder).map(|status| status.pid),
        false => {
            running::endpoints(folder).or_else(|| Endpoints::load(folder)).map(|endpoints| endpoints.pid)
        }
    };
    let Some(process) = process else {
        bail!("the store in {} is starting, or another command is using it; try again", folder.display());
    };
    let pid = i32::try_from(process).ok().and_then(rustix::process::Pid::from_raw);
    let pid = pid.context("endpoints.json has no valid process ID")?;
    // A full disk must not keep the server from stopping.
    // Older servers look only in the data folder, which `kodiak run` may have read-only.
    if let Some(host_folder) = host_folder
        && let Err(error) = data::request_guest_shutdown(folder).or(data::request_guest_shutdown(host_folder))
    {
        complain(format_args!("Warning: guests are powered off without a shutdown: {error:#}"));
    }
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).context("cannot stop the store")?;
    let begun = Instant::now();
    while begun.elapsed() < PATIENCE {
        if let Some(lock) = data::lock(folder)? {
            return Ok(lock);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    bail!("process {process} is still running after {} s", PATIENCE.as_secs())
}
