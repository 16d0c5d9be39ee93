//! The responses of the admin API, below `/admin/v1`.

mod chunks;
mod machines;

use serde::{Deserialize, Serialize};

pub use chunks::{ChunkOwner, ChunkUsage};
pub use machines::{Drive, Machine, PlacedService, Usage, UsageSample};

/// `GET /health`: what `kodiak status` prints.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Assessment {
    /// `healthy`, `unprotected`, `degraded` or `critical`.
    pub health: String,
    /// Each line's label and text. The wording can change between releases.
    pub lines: Vec<(String, String)>,
    /// What to do next, the most urgent first.
    pub advice: Vec<String>,
    /// The disks of all nodes.
    pub disks: Vec<Disk>,
    /// What `health` and `advice` derive from, the most severe first.
    #[serde(default)]
    pub findings: Vec<Finding>,
    /// The requests to all responding nodes in each minute of the last hour, oldest first.
    #[serde(default)]
    pub traffic: Vec<Rate>,
    /// All nodes. The compute API lists the joined hosts.
    #[serde(default)]
    pub machines: Vec<Machine>,
    /// Those of the database, the routers and the shared address that the cloud has.
    #[serde(default)]
    pub services: Vec<PlacedService>,
}

/// The requests of one minute, over all APIs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Rate {
    /// The minute's start, in seconds since 1970.
    pub time: i64,
    /// Requests a second.
    pub requests: f64,
    /// Responses with a 5xx status a second.
    pub errors: f64,
}

/// One problem and its remedy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Finding {
    /// `notice`, `unprotected`, `degraded` or `critical`.
    pub severity: String,
    /// Names the kind of problem, and is stable across releases.
    pub code: String,
    /// The wording can change between releases.
    pub message: String,
    /// The section of the manual that says what to do.
    pub procedure: String,
    /// The text of that section, in Markdown.
    pub steps: String,
}

/// A disk, with all the devices on it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Disk {
    /// The node's name.
    pub node: String,
    /// The devices' names. Empty if the node is down.
    pub devices: Vec<String>,
    /// Why the device has failed or the node is down.
    pub problem: Option<String>,
    /// The size of the devices' file systems.
    pub size_bytes: u64,
    /// Their free space.
    pub available_bytes: u64,
    /// The device class, if one is assigned.
    #[serde(default)]
    pub class: Option<String>,
    /// The partition replicas that belong on it.
    #[serde(default)]
    pub partitions: u64,
    /// Those that wait for backfill.
    #[serde(default)]
    pub missing_partitions: u64,
    /// The devices' directories on the node.
    #[serde(default)]
    pub directories: Vec<String>,
    /// The physical disks, if they are known. For a failed device, those on which it last worked.
    #[serde(default)]
    pub drives: Vec<Drive>,
}

/// An entry of `GET /capacity`: the raw space of a device class, or of a store without classes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Pool {
    /// The device class.
    pub class: Option<String>,
    /// Whether all its devices are up and have their data. The sizes count only those that are up.
    pub is_complete: bool,
    /// The size of the file systems.
    pub size_bytes: u64,
    /// Their free space.
    pub available_bytes: u64,
    /// What can be added until the fullest disk has only its reserve left.
    pub writable_bytes: u64,
    /// The time in seconds since 1970 and the used bytes, for up to 30 days, oldest first.
    pub history: Vec<(i64, u64)>,
    /// `None` while a device is down or being backfilled, and with less than an hour of history.
    pub growth: Option<Growth>,
}

/// How the used space of a [`Pool`] has changed recently.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Growth {
    /// The length of the period, which is at most a week.
    pub measured_seconds: u64,
    /// Negative if space was freed.
    pub bytes_per_day: i64,
    /// At this rate. `None` if it does not grow.
    pub seconds_until_full: Option<u64>,
}

/// The response to `POST /checkpoints`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Checkpoint {
    /// How many users, images and so on it has. `None` if it is still being written.
    pub contents: Option<String>,
    /// Chunks that it lacks, because the cloud itself has lost them.
    pub missing_chunks: u64,
    /// The number of resources that a restore would lose, apart from buckets.
    pub uncovered_count: u64,
    /// The first of those, each with the reason.
    pub uncovered: Vec<String>,
}

/// `GET /hosts/NAME/drain`: the latest drain that the responding node has started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Drain {
    /// Whether servers are still being moved.
    pub is_running: bool,
    /// What has happened last.
    pub last_event: Option<String>,
    /// The number of servers that have left, once it has ended.
    pub moved: u64,
    /// The name of each server that has stayed, and why.
    pub remaining: Vec<(String, String)>,
    /// Why it has ended early.
    pub error: Option<String>,
}

/// An entry of `GET /keys`: a `[[user]]` of the node's configuration, without the secret.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConfiguredKey {
    /// `ACCOUNT:NAME`.
    pub user: String,
    /// The S3 access key IDs that share the user's secret.
    pub access_keys: Vec<String>,
}

/// `GET /status`: nodes, rings, jobs and traffic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Status {
    /// Partitions without a quorum.
    pub unavailable_partitions: u64,
    /// All nodes of the cluster, or the standalone node.
    pub nodes: Vec<Node>,
    /// The account ring, the container ring and one ring for each storage policy.
    pub rings: Vec<Ring>,
    /// The newest control plane jobs that failed permanently.
    pub failed_jobs: Vec<FailedJob>,
    /// Requests to the responding node during the last hour, oldest first.
    pub traffic: Vec<Sample>,
}

/// A storage node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Node {
    /// Its name in the rings.
    pub name: String,
    /// Why it did not respond, if it did not.
    pub problem: Option<String>,
    /// The version of Kodiak that it runs.
    pub version: Option<String>,
    /// Its devices.
    pub devices: Vec<Device>,
    /// Its background jobs, such as replication and auditing.
    pub jobs: Vec<Job>,
}

/// A disk or folder that stores data.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Device {
    /// Its name on the node.
    pub name: String,
    /// Whether it has been taken out of service.
    pub failed: bool,
    /// The size of its file system.
    pub size_bytes: u64,
    /// Free space on its file system.
    pub available_bytes: u64,
    /// Partitions waiting for backfill.
    pub missing_partitions: u64,
}

/// One background job on one device.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Job {
    /// What it does.
    pub name: String,
    /// The device that it works on.
    pub device: String,
    /// The progress of the running pass.
    pub running: Option<Progress>,
    /// Completed passes since the node started.
    pub passes: u64,
    /// Why the last pass failed, if it did.
    pub error: Option<String>,
}

/// How far a pass has come.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Progress {
    /// Units of work done.
    pub done: u64,
    /// Units of work in all, if known.
    pub total: Option<u64>,
}

/// The state of a ring.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ring {
    /// `account`, `container`, or the name of a storage policy's ring.
    pub name: String,
    /// Replicas of each partition.
    pub replicas: f64,
    /// The number of partitions.
    pub partitions: u64,
    /// The largest deviation of a device from its share, in percent.
    pub balance: f64,
    /// Replicas that share a failure domain although they need not, in percent.
    pub dispersion: f64,
}

/// An entry of `kodiak queue list`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FailedJob {
    /// The id for `kodiak queue retry`.
    pub id: String,
    /// The type of task.
    pub task: String,
    /// Why it failed.
    pub error: String,
    /// When it was enqueued, in RFC 3339.
    pub created_at: String,
}

/// The requests of one interval, over all APIs.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// The interval's end, in seconds since 1970.
    pub time: i64,
    /// Requests a second.
    pub requests: f64,
    /// Responses with a 5xx status a second.
    pub errors: f64,
    /// The median latency in seconds, estimated from a histogram. It is 0 without requests.
    pub p50: f64,
    /// The 99th percentile, likewise.
    pub p99: f64,
}
