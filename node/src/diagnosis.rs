//! Lets `kodiak doctor` ask a running node, which has the user, limits and security profile of its service.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kodiak_compute::Driver;
use kodiak_host::{Check, Host, Lan};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;

/// The first start of libvirt on an emulated or busy machine takes minutes.
const TIMEOUT: Duration = Duration::from_secs(600);
const MAX_BYTES: u64 = 1 << 20;

/// What a process finds on this machine.
#[derive(Serialize, Deserialize)]
pub struct Findings {
    pub kvm: bool,
    pub checks: Vec<Check>,
    /// What works, but not as well as it could.
    pub notes: Vec<String>,
}

/// An abstract socket, so that a read-only data directory has one too. Any user can reach it, so both sides check the
/// other's user.
fn address(host_folder: &Path) -> PathBuf {
    let digest = Sha256::digest(crate::config::data::resolve(host_folder).as_os_str().as_bytes());
    format!("\0kodiak-doctor-{}", hex::encode(&digest[..16])).into()
}

/// Answers `kodiak doctor` until `stop` is set. `driver` is `None` on a node without guests.
pub async fn serve(host: Host, driver: Option<Driver>, mut stop: watch::Receiver<bool>) {
    let serving = async {
        let listener = UnixListener::bind(address(&host.settings().folder))?;
        loop {
            let (mut stream, _) = listener.accept().await?;
            if [0, rustix::process::geteuid().as_raw()].contains(&stream.peer_cred()?.uid()) {
                // A caller that has gone needs no response.
                let _ = stream.write_all(&serde_json::to_vec(&examine(&host, driver).await)?).await;
            }
        }
    };
    let failure: std::io::Result<()> = tokio::select! {
        failure = serving => failure,
        _ = stop.wait_for(|stop| *stop) => return,
    };
    tracing::warn!(error = ?failure.err(), "`kodiak doctor` cannot ask this node");
    let _ = stop.wait_for(|stop| *stop).await;
}

fn check(name: &str, problem: Option<String>, fix: &str) -> Check {
    let fix = if problem.is_some() { fix.into() } else { String::new() };
    Check { name: name.into(), ok: problem.is_none(), problem: problem.unwrap_or_default(), fix }
}

async fn examine(host: &Host, driver: Option<Driver>) -> Findings {
    let (mut checks, mut notes) = (host.prerequisites(), Vec::new());
    let is_ready = checks.iter().all(|check| check.ok);
    if let Some(driver) = driver.filter(|driver| is_ready && matches!(driver, Driver::Kvm | Driver::Qemu)) {
        let problem = kodiak_compute::probe_guest(host, driver).await.err().map(|error| error.to_string());
        let fix = "look for the cause in `sudo journalctl -e`, and for overrides in `systemctl cat kodiak`";
        if problem.is_none() && !host.supports_offloads() {
            notes.push("Open vSwitch uses its slow userspace datapath, without offloads.".into());
        }
        if problem.is_none() && host.supports_offloads() && host.has_userspace_tunnels() {
            notes.push(
                "Traffic to other hosts passes a slow userspace process. See `kodiak lan attach`.".into(),
            );
        }
        checks.push(check("a test guest starts", problem, fix));
        let vhost = std::fs::File::options().read(true).write(true).open("/dev/vhost-net");
        if let Some(error) = vhost.err().filter(|_| driver == Driver::Kvm) {
            notes.push(format!("Guests' NICs are slower, because /dev/vhost-net cannot be opened: {error}."));
        }
    }
    if let Ok(Some(lan)) = host.lan() {
        checks.push(check_lan(host, &lan).await);
    }
    Findings { kvm: kodiak_host::probe_kvm().await, checks, notes }
}

/// Gives the helper time to notice a namespace that has just started.
async fn check_lan(host: &Host, lan: &Lan) -> Check {
    for _ in 0..10 {
        match host.is_lan_connected(lan).await {
            Ok(Some(false)) => tokio::time::sleep(Duration::from_millis(500)).await,
            found => {
                let fix = "check the interface and its network, or name another in `kodiak lan enable`";
                return check("LAN", found.err().map(|error| error.to_string()), fix);
            }
        }
    }
    let problem = format!("the helper has not connected {}", lan.interface);
    check("LAN", Some(problem), "run the command that `sudo kodiak lan show` prints")
}

/// The findings of the node that uses this host folder, or `None` if none runs.
pub async fn ask(data: &Path, host_folder: &Path) -> Result<Option<Findings>> {
    let Ok(stream) = UnixStream::connect(address(host_folder)).await else { return Ok(None) };
    let user = stream.peer_cred()?.uid();
    let trusted = [0, rustix::process::geteuid().as_raw(), data.metadata()?.uid()];
    ensure!(
        trusted.contains(&user),
        "user {user}, who does not own {}, responds in the node's place",
        data.display()
    );
    let (mut stream, mut response) = (stream.take(MAX_BYTES), Vec::new());
    tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut response))
        .await
        .context("the node did not respond")??;
    serde_json::from_slice(&response).context("the node did not respond: run this as its user or as root")
}
