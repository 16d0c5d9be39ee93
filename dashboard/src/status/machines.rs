//! The nodes as machines: their hardware, their usage, and the services that they run.

use serde::{Deserialize, Serialize};

/// A node's machine.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Machine {
    /// The node's name.
    pub name: String,
    /// Why it is down.
    pub problem: Option<String>,
    /// The names of its devices in the rings, also while it is down.
    pub devices: Vec<String>,
    /// Its IP address for cluster traffic.
    pub address: Option<String>,
    /// The version of Kodiak. `None` if the node is down, or runs release 0.4.0 or earlier.
    pub version: Option<String>,
    /// Has only the latest sample. It is `None` when `version` is.
    pub usage: Option<Usage>,
}

/// `GET /nodes/NAME/usage?period=hour`: what the whole machine uses. The periods are `now`, `hour` and `day`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Usage {
    /// The machine's time, in seconds since 1970.
    pub now: i64,
    /// The seconds that one sample covers.
    pub step: i64,
    /// The number of CPU threads.
    pub cpus: u64,
    /// The size of the memory, in bytes.
    pub memory_total: u64,
    /// When the machine has started, in seconds since 1970.
    pub booted: i64,
    /// The load averages of 1, 5 and 15 minutes.
    pub load: [f64; 3],
    /// Oldest first. They are lost when Kodiak restarts on the machine.
    pub samples: Vec<UsageSample>,
}

/// The averages of one step.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct UsageSample {
    /// The step's end, in seconds since 1970.
    pub time: i64,
    /// Of all CPUs together, so at most 100.
    pub cpu_percent: f64,
    /// Without caches that the kernel can drop.
    pub memory_bytes: f64,
    /// Bytes a second.
    pub disk_read: f64,
    /// Bytes a second.
    pub disk_write: f64,
    /// Bytes a second.
    pub network_in: f64,
    /// Bytes a second.
    pub network_out: f64,
}

/// A physical disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Drive {
    /// Such as `/dev/sdb`. Once the disk is gone, the kernel can give this name to another.
    pub path: String,
    /// `None` if the disk does not report it.
    pub model: Option<String>,
    /// `None` if the disk does not report it.
    pub serial: Option<String>,
}

/// A service that one node at a time runs.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PlacedService {
    /// `database`, `routers` or `address`.
    pub name: String,
    /// `healthy`, `unprotected`, `degraded` or `critical`.
    pub health: String,
    /// The node that runs it. An external database on another machine has its address instead.
    pub active: Option<String>,
    /// The nodes that could take over.
    pub standbys: Vec<String>,
    /// The nodes with a copy of the database, also those that are down.
    pub members: Vec<String>,
}
