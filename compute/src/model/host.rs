//! Hypervisor hosts, the roles that run on them, and aggregates.

use std::net::IpAddr;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::Stored;
use kodiak_service::{heartbeat, record, words};
use serde::{Deserialize, Serialize};

use super::guest::Inventory;
use super::{AggregateId, HostId, Metadata, ServiceId};

/// The metadata key by which an aggregate is an availability zone.
pub const ZONE_KEY: &str = "availability_zone";

/// An amount of what servers consume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Resources {
    pub vcpus: i64,
    pub memory_mib: i64,
    pub disk_gib: i64,
}

/// What a server is counted for on a host.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claim {
    pub host: String,
    pub resources: Resources,
}

/// How much of a host's hardware the scheduler hands out.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Allocation {
    pub cpu_ratio: f64,
    pub ram_ratio: f64,
    pub disk_ratio: f64,
    pub reserved_memory_mib: u32,
}

impl Allocation {
    /// Validates the ratios. The error names the key, after `prefix`.
    pub fn check(&self, prefix: &str) -> Result<(), String> {
        let ratios = [("cpu", self.cpu_ratio), ("ram", self.ram_ratio), ("disk", self.disk_ratio)];
        match ratios.iter().find(|(_, ratio)| !(0.01..=1e6).contains(ratio)) {
            Some((name, ratio)) => {
                Err(format!("{prefix}{name}_allocation_ratio is {ratio}; set it between 0.01 and 1000000"))
            }
            None => Ok(()),
        }
    }

    pub fn capacity(&self, inventory: &Inventory) -> Resources {
        let times = |amount: i64, ratio: f64| (amount.max(0) as f64 * ratio) as i64;
        Resources {
            vcpus: times(inventory.vcpus, self.cpu_ratio),
            memory_mib: times(inventory.memory_mib - i64::from(self.reserved_memory_mib), self.ram_ratio),
            disk_gib: times(inventory.disk_gib, self.disk_ratio),
        }
    }
}

/// What a host says of itself with each heartbeat.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Report {
    pub zone: String,
    pub inventory: Inventory,
    pub allocation: Allocation,
    pub address: Option<IpAddr>,
    /// The name of its network back end.
    pub network: String,
    pub started_at: Timestamp,
}

record! {
    /// A hypervisor. Its counters are the sum of its servers' claims.
    #[derive(Clone, Debug)]
    pub struct Host in "compute_hosts" {
        pub id: HostId,
        pub number: i64,
        pub name: String,
        /// Its zone unless an aggregate names another.
        pub default_zone: String,
        pub inventory: Stored<Inventory>,
        /// The capacity is the inventory after reserves and allocation ratios.
        pub capacity_vcpus: i64,
        pub capacity_memory_mib: i64,
        pub capacity_disk_gib: i64,
        pub used_vcpus: i64,
        pub used_memory_mib: i64,
        pub used_disk_gib: i64,
        pub servers: i64,
        pub started_at: Timestamp,
        /// False from the end of a joined host's session until its next one.
        pub connected: bool,
        /// Its address for traffic between hosts.
        pub address: Option<String>,
    }
}

words! {
    pub enum Role {
        Scheduler = "nova-scheduler",
        Conductor = "nova-conductor",
        Compute = "nova-compute",
        Consoleauth = "nova-consoleauth",
        Cert = "nova-cert",
    }
}

record! {
    /// One role on one host.
    #[derive(Clone, Debug)]
    pub struct Service in "compute_services" {
        pub id: ServiceId,
        pub number: i64,
        pub host: String,
        pub role: Role,
        /// The control node that runs it. A joined host has none.
        pub node: Option<String>,
        /// A disabled compute service gets no new servers.
        pub disabled: bool,
        pub disabled_reason: Option<String>,
        pub forced_down: bool,
        /// The last heartbeat.
        pub updated_at: Timestamp,
    }
}

impl Service {
    pub fn is_up(&self) -> bool {
        !self.forced_down && heartbeat::is_up(self.updated_at)
    }

    pub fn state(&self) -> &'static str {
        if self.is_up() { "up" } else { "down" }
    }

    pub fn status(&self) -> &'static str {
        if self.disabled { "disabled" } else { "enabled" }
    }
}

record! {
    /// A named set of hosts with metadata that the scheduler reads.
    #[derive(Clone, Debug)]
    pub struct Aggregate in "compute_aggregates" {
        pub id: AggregateId,
        pub number: i64,
        pub name: String,
        pub hosts: Vec<String>,
        pub metadata: Stored<Metadata>,
        pub created_at: Timestamp,
        pub updated_at: Option<Timestamp>,
    }
}

impl Aggregate {
    pub fn zone(&self) -> Option<&str> {
        self.metadata.get(ZONE_KEY).map(String::as_str)
    }
}

/// A host with its compute service and the metadata of its aggregates.
#[derive(Clone, Debug)]
pub struct HostState {
    pub host: Host,
    pub service: Service,
    pub aggregates: Vec<Metadata>,
}

impl HostState {
    pub fn zone(&self) -> &str {
        self.aggregates.iter().find_map(|metadata| metadata.get(ZONE_KEY)).unwrap_or(&self.host.default_zone)
    }

    pub fn free(&self) -> Resources {
        let host = &self.host;
        Resources {
            vcpus: host.capacity_vcpus - host.used_vcpus,
            memory_mib: host.capacity_memory_mib - host.used_memory_mib,
            disk_gib: host.capacity_disk_gib - host.used_disk_gib,
        }
    }
}
