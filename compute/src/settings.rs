//! The `[compute]` section of the configuration.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use kodiak_service::serve::ServerSettings;
use serde::{Deserialize, Serialize};

use crate::hypervisor::HypervisorSettings;
use crate::model::guest::Inventory;
use crate::model::host::Resources;

/// The `[compute]` section.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// The API's listen address.
    pub listen: SocketAddr,
    /// The URL in links and in the catalog, without `/v2.1`, if clients reach the API through a proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
    /// This hypervisor's name. It must not change while the host has servers.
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
        let ratios = [
            ("cpu", self.cpu_allocation_ratio),
            ("ram", self.ram_allocation_ratio),
            ("disk", self.disk_allocation_ratio),
        ];
        if let Some((name, ratio)) = ratios.iter().find(|(_, ratio)| !(0.01..=1e6).contains(ratio)) {
            return Err(format!(
                "compute.{name}_allocation_ratio is {ratio}; set it between 0.01 and 1000000"
            ));
        }
        let names = [("host", &self.host), ("availability_zone", &self.availability_zone)];
        match names.iter().find(|(_, name)| name.is_empty() || name.contains(':')) {
            Some((key, name)) => Err(format!("compute.{key} is {name:?}; set a name without a colon")),
            None => Ok(()),
        }
    }

    /// What the scheduler may hand out of a host.
    pub(crate) fn capacity(&self, inventory: &Inventory) -> Resources {
        let times = |amount: i64, ratio: f64| (amount.max(0) as f64 * ratio) as i64;
        Resources {
            vcpus: times(inventory.vcpus, self.cpu_allocation_ratio),
            memory_mib: times(
                inventory.memory_mib - i64::from(self.reserved_memory),
                self.ram_allocation_ratio,
            ),
            disk_gib: times(inventory.disk_gib, self.disk_allocation_ratio),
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
