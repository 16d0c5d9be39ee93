//! The `[compute]` section of the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use kodiak_service::serve::ServerSettings;
use serde::{Deserialize, Serialize};

use crate::hypervisor::HypervisorSettings;
use crate::model::host::{Allocation, Role};
use crate::remote::GatewaySettings;

/// The `[compute]` section.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// What this process runs. Default: every role.
    #[serde(skip_serializing_if = "is_every_role")]
    pub roles: BTreeSet<ProcessRole>,
    /// The API's listen address.
    pub listen: SocketAddr,
    /// The URL in links and in the catalog, without `/v2.1`, if clients reach the API through a proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
    /// The name of this node's services and hypervisor. It must not change while the host has servers.
    pub host: String,
    /// The host's availability zone, unless an aggregate names another.
    pub availability_zone: String,
    /// Whether a server gets a config drive when its request does not say.
    pub config_drive: bool,
    /// The vCPUs that the scheduler hands out for each CPU thread of the host.
    pub cpu_allocation_ratio: f64,
    /// The memory that the scheduler hands out for each MiB of the host.
    pub ram_allocation_ratio: f64,
    /// The disk space that the scheduler hands out for each GiB of the host.
    pub disk_allocation_ratio: f64,
    /// Memory in MiB that guests never get.
    pub reserved_memory: u32,
    /// Days for which a deleted server stays in usage reports and its history can be read.
    pub keep_deleted: u32,
    /// Seconds for which the commands for an unreachable host wait before they fail.
    pub host_timeout: u32,
    /// The gateway for joined hosts.
    pub hosts: GatewaySettings,
    /// The hypervisor.
    pub hypervisor: HypervisorSettings,
    /// The console proxy.
    pub console: ConsoleSettings,
    /// Limits of the API's listener.
    pub server: ServerSettings,
    /// Overrides of the rules in `compute/src/policy.toml`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub policy: BTreeMap<String, String>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            roles: ProcessRole::ALL.into(),
            listen: SocketAddr::from(([127, 0, 0, 1], 8774)),
            public_url: None,
            host: "local".into(),
            availability_zone: "nova".into(),
            config_drive: true,
            cpu_allocation_ratio: 4.0,
            ram_allocation_ratio: 1.0,
            disk_allocation_ratio: 1.0,
            reserved_memory: 1024,
            keep_deleted: 400,
            host_timeout: 120,
            hosts: GatewaySettings::default(),
            hypervisor: HypervisorSettings::default(),
            console: ConsoleSettings::default(),
            server: ServerSettings::default(),
            policy: BTreeMap::new(),
        }
    }
}

impl Settings {
    /// Validates the section. The error names the key.
    pub fn check(&self) -> Result<(), String> {
        self.allocation().check("compute.")?;
        check_name("compute.host", &self.host)?;
        check_name("compute.availability_zone", &self.availability_zone)?;
        self.hosts.check()?;
        if self.roles.is_empty() && self.hosts.listen.is_none() {
            return Err(
                "compute.roles is empty; list a role, or set compute.hosts.listen to run only a gateway"
                    .into(),
            );
        }
        if self.host_timeout == 0 {
            return Err("compute.host_timeout is 0; set it to at least 1 second".into());
        }
        Ok(())
    }

    /// Whether this process runs the role.
    pub fn runs(&self, role: ProcessRole) -> bool {
        self.roles.contains(&role)
    }

    pub(crate) fn allocation(&self) -> Allocation {
        Allocation {
            cpu_ratio: self.cpu_allocation_ratio,
            ram_ratio: self.ram_allocation_ratio,
            disk_ratio: self.disk_allocation_ratio,
            reserved_memory_mib: self.reserved_memory,
        }
    }
}

/// Validates the name of a host or zone, which a request separates with colons.
pub(crate) fn check_name(key: &str, name: &str) -> Result<(), String> {
    if name.is_empty()
        || name.len() > 255
        || name.contains(|letter: char| letter == ':' || letter.is_control())
    {
        return Err(format!("{key} is {name:?}; set a name without a colon, of at most 255 bytes"));
    }
    Ok(())
}

/// A part of the compute service that can run in a process of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessRole {
    /// The API and the console proxy.
    Api,
    /// Chooses the hosts of new servers.
    Scheduler,
    /// Calls the other services, and holds the sessions of joined hosts.
    Conductor,
    /// Stores console tokens.
    Consoleauth,
    /// Signs the certificates of projects.
    Cert,
    /// Runs guests on this machine.
    Compute,
}

impl ProcessRole {
    const ALL: [ProcessRole; 6] =
        [Self::Api, Self::Scheduler, Self::Conductor, Self::Consoleauth, Self::Cert, Self::Compute];

    /// Its entry in `os-services`. As in Nova, the API has none.
    pub(crate) fn service(self) -> Option<Role> {
        match self {
            ProcessRole::Api => None,
            ProcessRole::Scheduler => Some(Role::Scheduler),
            ProcessRole::Conductor => Some(Role::Conductor),
            ProcessRole::Consoleauth => Some(Role::Consoleauth),
            ProcessRole::Cert => Some(Role::Cert),
            ProcessRole::Compute => Some(Role::Compute),
        }
    }
}

fn is_every_role(roles: &BTreeSet<ProcessRole>) -> bool {
    roles.len() == ProcessRole::ALL.len()
}

/// The configuration of a joined host, `host.toml`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HostSettings {
    /// The host's availability zone, unless an aggregate names another.
    pub availability_zone: String,
    /// The vCPUs that the scheduler hands out for each CPU thread of the host.
    pub cpu_allocation_ratio: f64,
    /// The memory that the scheduler hands out for each MiB of the host.
    pub ram_allocation_ratio: f64,
    /// The disk space that the scheduler hands out for each GiB of the host.
    pub disk_allocation_ratio: f64,
    /// Memory in MiB that guests never get.
    pub reserved_memory: u32,
    /// The hypervisor.
    pub hypervisor: HypervisorSettings,
    /// libvirt and the network back end.
    pub host: kodiak_host::Settings,
}

impl Default for HostSettings {
    fn default() -> HostSettings {
        let usual = Settings::default();
        HostSettings {
            availability_zone: usual.availability_zone,
            cpu_allocation_ratio: usual.cpu_allocation_ratio,
            ram_allocation_ratio: usual.ram_allocation_ratio,
            disk_allocation_ratio: usual.disk_allocation_ratio,
            reserved_memory: usual.reserved_memory,
            hypervisor: usual.hypervisor,
            host: kodiak_host::Settings::default(),
        }
    }
}

impl HostSettings {
    /// Validates the settings, except for `[host]`, which depends on the host's name. The error names the key.
    pub fn check(&self) -> Result<(), String> {
        self.allocation().check("")?;
        check_name("availability_zone", &self.availability_zone)
    }

    /// Resolves the relative paths against the host's data folder.
    pub fn resolve_paths(&mut self, folder: &Path) {
        let folder = std::path::absolute(folder).unwrap_or_else(|_| folder.to_owned());
        self.hypervisor.folder = folder.join(&self.hypervisor.folder);
        self.host.resolve(&folder);
    }

    pub(crate) fn allocation(&self) -> Allocation {
        Allocation {
            cpu_ratio: self.cpu_allocation_ratio,
            ram_ratio: self.ram_allocation_ratio,
            disk_ratio: self.disk_allocation_ratio,
            reserved_memory_mib: self.reserved_memory,
        }
    }
}

/// The `[compute.console]` section.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConsoleSettings {
    /// The console proxy's listen address.
    pub listen: SocketAddr,
    /// The URL that browsers reach it at, if that is not its listen address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
    /// The folder of the `@novnc/novnc` package.
    pub novnc: PathBuf,
    /// Seconds within which a console token must be used.
    pub token_lifetime: u32,
}

impl Default for ConsoleSettings {
    fn default() -> ConsoleSettings {
        ConsoleSettings {
            listen: SocketAddr::from(([127, 0, 0, 1], 6080)),
            public_url: None,
            novnc: "novnc".into(),
            token_lifetime: 120,
        }
    }
}
