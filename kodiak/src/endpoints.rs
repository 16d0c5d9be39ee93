//! `endpoints.json`: how scripts and tests reach a store that runs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::control_plane::dashboard;
use crate::control_plane::descriptor::{Descriptor, SERVICES};
use crate::control_plane::identity::Login;
use crate::{account, public_name};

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
    /// The bound address of each listener whose URL has the node's name instead, by section.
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
        crate::data::write_secret(&data.join(FILE), &text)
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

    /// What a person pastes.
    pub fn describe(&self) -> String {
        let Endpoints { identity, services, metrics, .. } = self;
        let owner = self.other_owner();
        let identity = match (identity, services.get(IDENTITY_URL)) {
            (Some(login), _) => login.describe(owner.is_none()) + "\n\n",
            (None, Some(url)) => format!("Identity  {url}\n\n"),
            (None, None) => String::new(),
        };
        let hint = |service: &Descriptor| Some((service.hint)(services.get(service.name)?, self) + "\n\n");
        let first = hint(&dashboard::SERVICE).unwrap_or_default();
        let others = SERVICES.iter().filter(|service| service.name != dashboard::SERVICE.name);
        let hints: String = others.filter_map(|service| hint(service)).collect();
        let trust = self.ca_file.as_deref().map(|file| describe_trust(&shell_word(file), owner.as_deref()));
        let (trust, ca_file) = trust.unzip();
        let trust = trust.unwrap_or_default();
        let store = self.describe_store(ca_file.as_deref());
        let metrics = metrics.as_deref().unwrap_or("off");
        let warning = self.warning().map(|text| format!("\n\n{text}")).unwrap_or_default();
        format!("{trust}{first}{store}{identity}{hints}Metrics  {metrics}{warning}")
    }

    /// Says so if the control plane is not running.
    pub fn warning(&self) -> Option<String> {
        let problem = self.control_plane.as_ref()?;
        Some(format!("Warning: control plane {problem}\nThe node keeps retrying, and needs no restart."))
    }

    /// The addresses, for output that may end up in a log.
    pub fn describe_without_secrets(&self, folder: &Path) -> String {
        let mut urls = Vec::from_iter(self.s3.iter().map(|s3| ("s3", &s3.url)));
        urls.extend(self.swift.iter().map(|swift| ("swift", &swift.auth_url)));
        urls.extend(self.services.iter().map(|(name, url)| (name.trim_end_matches("_url"), url)));
        urls.extend(self.metrics.iter().map(|url| ("metrics", url)));
        let mut lines: Vec<String> = urls.into_iter().map(|(name, url)| format!("{name:10} {url}")).collect();
        lines.push(format!("\nThe credentials are in {}.", folder.join(FILE).display()));
        lines.extend(
            self.ca_file
                .iter()
                .map(|file| format!("Clients must trust the certificate authority {}.", file.display())),
        );
        lines.extend(self.control_plane.iter().map(|problem| format!("Warning: control plane {problem}")));
        lines.join("\n")
    }

    fn describe_store(&self, ca_file: Option<&str>) -> String {
        let (Some(swift), Some(s3)) = (&self.swift, &self.s3) else { return String::new() };
        let (scheme, host) = s3.url.split_once("://").unwrap_or_default();
        let (s3cmd, rclone) = match ca_file {
            // rclone 1.60, which Debian 12 ships, fails if AWS_CA_BUNDLE is set.
            Some(file) => (format!("--ca-certs={file}"), format!("AWS_CA_BUNDLE= rclone --ca-cert {file}")),
            None => (if scheme == "https" { "--ssl" } else { "--no-ssl" }.to_owned(), "rclone".to_owned()),
        };
        format!(
            "Swift  {auth}
  export ST_AUTH={auth} ST_USER={user} ST_KEY={key}
  swift upload photos *.jpg && swift list photos

S3     {url}
  export AWS_ENDPOINT_URL={url} AWS_ACCESS_KEY_ID={access} AWS_SECRET_ACCESS_KEY={secret} AWS_DEFAULT_REGION={region}
  aws s3 mb s3://photos2 && aws s3 sync . s3://photos2
  s3cmd --host={host} --host-bucket={host} {s3cmd} --access_key={access} --secret_key={secret} ls
  {rclone} lsd \":s3,provider=Other,endpoint='{url}',access_key_id={access},secret_access_key={secret}:\"

",
            auth = swift.auth_url,
            user = swift.user,
            key = shell_word(&swift.key),
            url = s3.url,
            access = s3.access_key,
            secret = shell_word(&s3.secret_key),
            region = s3.region,
        )
    }
}

/// The certificate authority's file for clients, and the line that copies it there if it is another user's.
pub fn readable_ca<'a>(original: &'a str, owner: Option<&str>) -> (&'a str, String) {
    const COPY: &str = "\"$HOME/kodiak-ca.crt\"";
    match owner {
        Some(owner) => (COPY, format!("\n  sudo -u {owner} cat {original} > {COPY}")),
        None => (original, String::new()),
    }
}

/// The paragraph, and the file that the other commands name.
fn describe_trust(original: &str, owner: Option<&str>) -> (String, String) {
    let (ca_file, copy) = readable_ca(original, owner);
    let text = format!(
        "HTTPS  Clients must trust the certificate authority {original}{copy}
  export AWS_CA_BUNDLE={ca_file} OS_CACERT={ca_file}
  curl --cacert {ca_file} URL
  For the whole system (Debian, Ubuntu):
  sudo install -m 644 {ca_file} /usr/local/share/ca-certificates/kodiak.crt && sudo update-ca-certificates
  For a browser, import the file as an authority in its certificate settings.

"
    );
    (text, ca_file.to_owned())
}

/// Quotes a path for a POSIX shell, if it needs quotes.
pub fn shell_word(path: impl AsRef<Path>) -> String {
    let text = path.as_ref().to_string_lossy();
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
    if is_plain { text.into_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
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
