//! Hypervisor hosts, the roles that run on them, and aggregates.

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
        /// The inventory after reserves and allocation ratios.
        pub capacity: Stored<Resources>,
        pub used_vcpus: i64,
        pub used_memory_mib: i64,
        pub used_disk_gib: i64,
        pub servers: i64,
        pub started_at: Timestamp,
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
            vcpus: host.capacity.vcpus - host.used_vcpus,
            memory_mib: host.capacity.memory_mib - host.used_memory_mib,
            disk_gib: host.capacity.disk_gib - host.used_disk_gib,
        }
    }
}
