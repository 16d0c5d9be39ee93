//! The data folder of a hypervisor host.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use kodiak_compute::{Driver, HostSettings};
use kodiak_host::Role;
use serde::{Deserialize, Serialize};

use crate::config::data;

/// The configuration. The join writes it last.
pub const CONFIG: &str = "host.toml";
/// The subfolder with the certificate and key.
pub const CREDENTIALS: &str = "credentials";
/// Exists from the start of a join until its success, so that `kodiak up` creates no store in the folder.
pub const JOINING: &str = "host.joining";
const STATUS: &str = "host.json";
/// A killed agent holds the lock until its last thread has ended.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Whether the folder is a host's and not a store's.
pub fn is_host(folder: &Path) -> bool {
    folder.join(CONFIG).exists() && !folder.join(data::CONFIG).exists()
}

/// Refuses a folder in which no join has completed.
pub fn require_host(folder: &Path) -> Result<()> {
    ensure!(
        is_host(folder),
        "{} is not the data directory of a hypervisor host: run `kodiak host join` first, or pass --data",
        folder.display()
    );
    Ok(())
}

/// The configuration with absolute paths. It has not been checked.
pub fn load(folder: &Path) -> Result<HostSettings> {
    let path = folder.join(CONFIG);
    let text = std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    let mut settings: HostSettings =
        toml::from_str(&text).with_context(|| format!("cannot parse {}", path.display()))?;
    settings.resolve_paths(folder);
    Ok(settings)
}

/// Checks the configuration of the host with this name.
pub fn check(settings: &HostSettings, name: &str) -> Result<()> {
    settings.check().map_err(|problem| anyhow!(problem))?;
    if settings.hypervisor.driver != Driver::Test {
        settings.host.check(&Role::Joined(name.into())).map_err(|problem| anyhow!(problem))?;
    }
    Ok(())
}

/// Takes the folder's lock, and removes the status that a killed agent has left.
pub fn lock(folder: &Path) -> Result<Option<data::Lock>> {
    let begun = Instant::now();
    loop {
        if let Some(lock) = data::lock(folder)? {
            Status::remove(folder);
            return Ok(Some(lock));
        }
        if begun.elapsed() > LOCK_TIMEOUT {
            return Ok(None);
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// `host.json`, which the running agent keeps up to date.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    pub name: String,
    pub pid: u32,
    /// The gateway with which it has a session.
    pub gateway: Option<String>,
}

impl Status {
    /// The file may be that of a killed agent, unless the folder is locked.
    pub fn load(folder: &Path) -> Option<Status> {
        serde_json::from_slice(&std::fs::read(folder.join(STATUS)).ok()?).ok()
    }

    pub fn save(&self, folder: &Path) -> Result<()> {
        data::write_secret(&folder.join(STATUS), &serde_json::to_vec_pretty(self)?)
    }

    pub fn remove(folder: &Path) {
        let _ = std::fs::remove_file(folder.join(STATUS));
    }

    pub fn describe(&self) -> String {
        match &self.gateway {
            Some(gateway) => {
                format!("Host {} is up, process {}, connected to {gateway}.", self.name, self.pid)
            }
            None => format!(
                "Host {} runs as process {}, but has no connection to a conductor.",
                self.name, self.pid
            ),
        }
    }
}
