//! `endpoints.json`: how scripts and tests reach a store that runs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::config::{account, public_name};

/// Name of the file in the data folder.
pub const FILE: &str = "endpoints.json";
/// The key of identity's URL in [`Endpoints::services`]. Unlike the login, every node that serves identity has it.
pub const IDENTITY_URL: &str = "identity_url";

/// How to reach a store. Written once it serves and when the control plane's state changes, removed when it stops.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Endpoints {
    /// Swift, on a node with the proxy role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub swift: Option<Swift>,
    /// S3, on a node with the proxy role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3>,
    /// Why the control plane is not running. Absent while it runs, and on a node that has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control_plane: Option<String>,
    /// Keystone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<Login>,
    /// The URL of each other service without its version, by section. Further listeners, such as `nbd`, are here too.
    #[serde(flatten)]
    pub services: BTreeMap<String, String>,
    /// URL of the Prometheus metrics.
    pub metrics: Option<String>,
    /// The certificate authority that clients of the `https` URLs must trust, unless it is a public one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// Where it serves the other members of its cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<SocketAddr>,
    /// The bound address of each listener whose URL has the node's name or the shared address instead, by section.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub listen: BTreeMap<String, SocketAddr>,
    /// The process.
    pub pid: u32,
    /// The data folder, for the commands that are printed.
    #[serde(skip)]
    pub data: Option<PathBuf>,
}

/// How to log in to Swift.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Swift {
    /// For `ST_AUTH`.
    pub auth_url: String,
    /// For `ST_USER`.
    pub user: String,
    /// For `ST_KEY`.
    pub key: String,
}

/// How to log in.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Login {
    /// For `OS_AUTH_URL`.
    pub auth_url: String,
    /// For `OS_USERNAME`, in the domain `default`.
    pub user: String,
    /// For `OS_PASSWORD`.
    pub password: String,
    /// For `OS_PROJECT_NAME`, in the domain `default`.
    pub project: String,
    /// File for `OS_CLIENT_CONFIG_FILE`, in which the cloud is called `kodiak`.
    pub clouds: String,
}

/// How to sign for S3.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct S3 {
    /// The endpoint, path style.
    pub url: String,
    /// The access key.
    pub access_key: String,
    /// Its secret.
    pub secret_key: String,
    /// The region that signatures name.
    pub region: String,
}

impl Endpoints {
    /// Those in a data folder, if there are any.
    pub fn load(data: &Path) -> Option<Endpoints> {
        let text = std::fs::read(data.join(FILE)).ok()?;
        Some(Endpoints { data: Some(data.to_owned()), ..serde_json::from_slice(&text).ok()? })
    }

    /// Writes them at once, so that nobody reads half of them, and only for the owner's eyes.
    pub fn save(&self, data: &Path) -> Result<()> {
        let text = serde_json::to_vec_pretty(self)?;
        crate::config::data::write_secret(&data.join(FILE), &text)
    }

    /// Whether the process that wrote them lives.
    pub fn alive(&self) -> bool {
        i32::try_from(self.pid)
            .ok()
            .and_then(rustix::process::Pid::from_raw)
            .is_some_and(|pid| rustix::process::test_kill_process(pid).is_ok())
            && !std::fs::read_to_string(format!("/proc/{}/status", self.pid))
                .is_ok_and(|text| is_exiting(&text))
    }

    /// Whether the listeners use HTTPS. The proxy's URL may say so for a load balancer, so metrics come first.
    pub fn uses_tls(&self) -> bool {
        let mut urls =
            self.metrics.iter().chain(self.s3.iter().map(|s3| &s3.url)).chain(self.services.values());
        urls.next().is_some_and(|url| url.starts_with("https://"))
    }

    /// A published URL of a section's listener, as this machine reaches it.
    pub fn local_url(&self, section: &str, url: &str) -> String {
        match (self.listen.get(section), url.split('/').nth(2)) {
            (Some(bound), Some(host)) => {
                url.replacen(&format!("//{host}"), &format!("//{}", public_name::local(*bound)), 1)
            }
            _ => url.to_owned(),
        }
    }

    /// The URL of the metrics, as this machine reaches it.
    pub fn local_metrics(&self) -> Option<String> {
        self.metrics.as_ref().map(|url| self.local_url("metrics", url))
    }

    /// The user who owns the data folder, if that is not the operator's own account.
    pub fn other_owner(&self) -> Option<String> {
        account::other_owner(self.data.as_ref()?)
    }

    /// Says so if the control plane is not running.
    pub fn warning(&self) -> Option<String> {
        let problem = self.control_plane.as_ref()?;
        Some(format!("Warning: control plane {problem}\nThe node keeps retrying, and needs no restart."))
    }
}

/// Quotes a path for a POSIX shell, if it needs quotes.
pub fn shell_word(path: impl AsRef<Path>) -> String {
    let text = path.as_ref().to_string_lossy();
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
    if is_plain { text.into_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// The option with which a suggested command reaches this node. A caller on another computer needs none.
pub(crate) fn data_option(folder: &Path) -> String {
    if crate::output::redirect::is_remote() {
        String::new()
    } else {
        format!(" --data {}", shell_word(folder))
    }
}

/// Takes the endpoints away when the store stops.
pub fn remove(data: &Path) -> Result<()> {
    match std::fs::remove_file(data.join(FILE)) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {FILE}"))
        }
        _ => Ok(()),
    }
}

/// Whether `/proc/PID/status` shows a killed process. It keeps its files and locks until its last thread has ended.
fn is_exiting(status: &str) -> bool {
    const SIGKILL_BIT: u64 = 1 << 8;
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let pending = field("ShdPnd:").and_then(|mask| u64::from_str_radix(mask, 16).ok());
    field("State:").is_some_and(|state| state.starts_with('Z'))
        || pending.is_some_and(|mask| mask & SIGKILL_BIT != 0)
}
