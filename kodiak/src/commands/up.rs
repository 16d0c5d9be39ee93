//! `kodiak up`: a store on this machine.

use std::fs::OpenOptions;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::commands::addresses::Addresses;
use crate::control_plane::descriptor::SERVICES;
use crate::data::{self, Shape};
use crate::endpoints::{self, Endpoints};
use crate::output::{complain, say, tell};
use crate::serve;
use crate::settings::Settings;

const EXAMPLES: &str = "Examples:
  kodiak up                                        in the foreground, in ~/.local/share/kodiak
  kodiak up -d                                     in the background
  kodiak up --tls                                  with HTTPS and a local certificate authority
  kodiak up --data /srv/kodiak --devices 4 --replicas 2
  kodiak up --data /tmp/try --listen 127.0.0.1:0   on a free port; see /tmp/try/endpoints.json";

/// How long a start in the background may take before it is given up.
const PATIENCE: Duration = Duration::from_secs(120);
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// See `kodiak up --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Up {
    /// Data directory, created on first start. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Listen address (IP:PORT) for Swift and S3. Port 0 picks a free port, and makes the other addresses
    /// default to free ports. Default: 127.0.0.1:8080 on first start, then the value in kodiak.toml.
    #[arg(long)]
    listen: Option<SocketAddr>,
    /// Listen address for metrics. Default: the --listen address with its port plus 1.
    #[arg(long)]
    metrics: Option<SocketAddr>,
    /// Listen address for the identity service. Default on first start: the --listen IP, port 5000.
    #[arg(long)]
    identity: Option<SocketAddr>,
    #[command(flatten)]
    services: Addresses,
    /// Number of devices to create as subdirectories of the data directory. First start only.
    #[arg(long, default_value_t = 3)]
    devices: u16,
    /// Replica count, at most --devices. First start only.
    #[arg(long, default_value_t = 1)]
    replicas: u16,
    /// Serve HTTPS on every listener. Unless kodiak.toml has a `[tls]` section, this adds one with a local
    /// certificate authority. Later starts then use HTTPS without the flag.
    #[arg(long)]
    tls: bool,
    /// Run in the background. Waits up to 120 seconds for the server to become healthy.
    #[arg(short = 'd', long)]
    detach: bool,
}

/// Starts the store, or says that it runs.
pub fn run(arguments: Up) -> Result<()> {
    let folder = arguments.data.clone().unwrap_or_else(data::default_folder);
    let listen = arguments.listen.unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], 8080)));
    let next_port = if listen.port() == 0 { 0 } else { listen.port().wrapping_add(1) };
    let metrics = arguments.metrics.unwrap_or(SocketAddr::new(listen.ip(), next_port));
    let at = |port| SocketAddr::new(listen.ip(), if listen.port() == 0 { 0 } else { port });
    let identity = arguments.identity.unwrap_or(at(data::identity_port(listen)));
    let (devices, replicas) = (arguments.devices, arguments.replicas);
    let shape = Shape { devices, replicas, listen, metrics, identity, services: arguments.services.clone() };
    let made = data::create(&folder, &shape)?;
    let folder = folder.canonicalize().with_context(|| format!("cannot use {}", folder.display()))?;
    let Some(lock) = lock_unless_up(&folder)? else { return already(&folder, arguments.tls) };
    if let Some(notes) = made {
        tell!(
            "Created a store in {}: {} devices, {} replicas. {notes}",
            folder.display(),
            shape.devices,
            shape.replicas
        );
    }
    endpoints::remove(&folder)?;
    data::take_guest_shutdown_request(&folder);
    if arguments.tls {
        crate::https::enable(&folder)?;
    }
    let mut settings = Settings::load(&folder.join(data::CONFIG))?;
    for service in SERVICES.iter().filter(|service| (service.address)(&settings).is_none()) {
        let name = service.name;
        if arguments.services.0.contains_key(name) {
            complain(format_args!(
                "Warning: --{name} has no effect, because kodiak.toml has no [{name}] section."
            ));
        }
    }
    if arguments.detach {
        drop(lock);
        return detach(&folder, &arguments);
    }
    if let Some(listen) = arguments.listen {
        settings.proxy.listen = listen;
        settings.metrics.listen = settings.metrics.listen.map(|_| metrics);
    }
    settings.metrics.listen = arguments.metrics.or(settings.metrics.listen);
    if let (Some(listen), Some(settings)) = (arguments.identity, &mut settings.identity) {
        settings.listen = listen;
    }
    for service in SERVICES {
        if let Some(listen) = arguments.services.0.get(service.name) {
            (service.set_listen)(&mut settings, *listen);
        }
    }
    let served = serve::serve(settings, Some(&folder), |endpoints| {
        endpoints.save(&folder)?;
        tell!("Kodiak is up.\n\n{}", endpoints.describe());
        Ok(())
    });
    endpoints::remove(&folder)?;
    drop(lock);
    served
}

/// Takes the folder's lock. Waits while its holder is not serving, because it is starting, stopping or was killed.
fn lock_unless_up(folder: &Path) -> Result<Option<data::Lock>> {
    let (begun, mut announced) = (Instant::now(), false);
    loop {
        let lock = data::lock(folder)?;
        let is_up = || Endpoints::load(folder).is_some_and(|endpoints| endpoints.alive());
        if lock.is_some() || is_up() || begun.elapsed() > LOCK_TIMEOUT {
            return Ok(lock);
        }
        if !std::mem::replace(&mut announced, true) {
            complain(format_args!("Waiting for another process that is using {}.", folder.display()));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn already(folder: &Path, wants_tls: bool) -> Result<()> {
    match Endpoints::load(folder).filter(Endpoints::alive) {
        Some(endpoints) if wants_tls && !endpoints.s3.url.starts_with("https://") => {
            bail!(
                "Kodiak is running without HTTPS. Stop it first: kodiak down --keep-guests --data {}",
                folder.display()
            )
        }
        Some(endpoints) => {
            say!("Kodiak is already up, process {}.\n\n{}", endpoints.pid, endpoints.describe());
            Ok(())
        }
        None => bail!("another process is starting or stopping the store in {}", folder.display()),
    }
}

fn detach(folder: &Path, arguments: &Up) -> Result<()> {
    let log = folder.join("kodiak.log");
    let out = OpenOptions::new().create(true).append(true).open(&log);
    let out = out.with_context(|| format!("cannot write {}", log.display()))?;
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("up").arg("--data").arg(folder);
    let own =
        [("listen", arguments.listen), ("metrics", arguments.metrics), ("identity", arguments.identity)];
    let own = own.into_iter().filter_map(|(name, address)| Some((name, address?)));
    for (name, address) in own.chain(arguments.services.0.clone()) {
        command.arg(format!("--{name}")).arg(address.to_string());
    }
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(out).process_group(0);
    let mut child = command.spawn().context("cannot start the store")?;
    let begun = Instant::now();
    while begun.elapsed() < PATIENCE {
        if let Some(endpoints) = Endpoints::load(folder).filter(Endpoints::alive) {
            say!(
                "Kodiak is up, process {}; it logs to {}.\n\n{}",
                endpoints.pid,
                log.display(),
                endpoints.describe()
            );
            return Ok(());
        }
        if let Some(status) = child.try_wait()? {
            let text = std::fs::read_to_string(&log).unwrap_or_default();
            let last: Vec<&str> = text.lines().rev().take(5).collect();
            let last: Vec<&str> = last.into_iter().rev().collect();
            bail!("the server exited ({status}):\n{}", last.join("\n"));
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    bail!("the store is not healthy after {} s; see {}", PATIENCE.as_secs(), log.display())
}
