//! How commands talk to the node on this machine: one request on a Unix socket, and lines of JSON in response.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use kodiak_cluster::NewPolicy;
use kodiak_cluster::change::{ClassChange, RecordCount, ReplicaCount};
use kodiak_cluster::message::DeviceRoom;
use kodiak_proxy::store::Finding;
use kodiak_storage_api::{Holding, Tree};
use kodiak_storage_node::DeviceSettings;
use kodiak_storage_node::repair::survey::{Scope, Survey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::config::settings::Settings;
use crate::output::redirect;
use crate::report::Report;

const STATUS_TIMEOUT: Duration = Duration::from_secs(60);
/// The command has already run, so a hung node should not delay its result for long.
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a check looks whether it was cancelled.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// What to say when a command needs the node, and [`ask`] finds none.
pub const NOT_RUNNING: &str = "the node is not running, or runs an older release. Start it with `kodiak up`";

/// What a command asks for.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// The result is a [`Status`].
    Status,
    /// The result is a [`Survey`].
    Survey(Scope),
    /// The result is [`crate::health::Facts`].
    Facts,
    /// The result is the report of each import and replication.
    Transfers,
    /// The result is the report of each unfinished bucket move.
    Moves,
    /// The result is the index of each weak policy that is known to hold no blocks.
    EmptiedPolicies,
    /// The result is an `Inspection` without its findings, which come before it.
    Check { deep: bool },
    /// The result is [`Contents`].
    Contents,
    /// The result is a [`crate::review::Stock`].
    Stock,
    /// The result is the clock's remaining problem.
    ConfirmClock,
    /// The result is a [`crate::cleanup::Confirmation`] for each node.
    ConfirmCleanup,
    /// Writes a checkpoint. The result is its head.
    Checkpoint,
    /// Changes the node and the configuration in this data folder. The result is the number of partitions that must
    /// move before the request is repeated, or 0 when it is done.
    Device(PathBuf, DeviceChange),
    /// Applies changed settings. The result is [`crate::reload::Changes`].
    Reload,
    /// Like [`Request::Reload`], but changes nothing.
    PendingSettings,
    /// The result is a [`crate::root_key::Summary`].
    RootKey(Order),
    /// Adds a command that has written to the database to the audit trail.
    Record { action: String, resource: String, has_failed: bool },
    /// Names the user for the audit trail, when a command in the node makes the request.
    OnBehalfOf(String, Box<Request>),
    /// The result is a [`Greeting`]. The caller may then send a [`crate::command::Request`], and gets its events.
    Command,
}

/// A request of `kodiak device`, or one that changes the rings of a standalone node.
#[derive(Serialize, Deserialize)]
pub enum DeviceChange {
    Add(DeviceSettings),
    /// Puts an empty disk in the place of a failed one.
    Replace {
        device: DeviceSettings,
        force: bool,
    },
    /// On a member, the cluster map has dropped the device already.
    Remove {
        name: String,
        force: bool,
    },
    /// Lets a rolled-back device vote without a backfill.
    Accept(String),
    AddPolicy(NewPolicy),
    SetReplicas(ReplicaCount),
    SetClasses(ClassChange),
    RaiseRecords(RecordCount),
    /// Takes back the unfinished step of a raise or a drain.
    Undo,
}

/// A request of `kodiak key root`.
#[derive(Serialize, Deserialize)]
pub struct Order {
    pub use_configured: bool,
    /// Unix seconds.
    pub end_old: Option<u64>,
}

/// What a caller needs to know before it lets the node run a command.
#[derive(Serialize, Deserialize)]
pub(crate) struct Greeting {
    /// The node's configuration file, with symbolic links resolved.
    pub config: PathBuf,
    pub has_database: bool,
    pub commands: Vec<String>,
}

/// The state of one node.
#[derive(Default, Serialize, Deserialize)]
pub struct Status {
    pub devices: Vec<DeviceRoom>,
    pub holdings: Vec<Holding>,
    pub report: Report,
    /// The digest of the ring files that a standalone node uses.
    pub rings: String,
    /// A survey of the whole cluster. The caller adds it to the status of one node.
    #[serde(skip)]
    pub survey: Option<Survey>,
    /// The block trees that are known to be empty. The caller adds them to the status of one node.
    #[serde(skip)]
    pub emptied: Vec<Tree>,
}

/// What decides which replica counts must be raised.
#[derive(Serialize, Deserialize)]
pub struct Contents {
    /// The indexes of the policies that hold internal objects.
    pub internal_policies: BTreeSet<usize>,
    /// No member runs a version before 0.3.0.
    pub is_upgraded: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Line<T> {
    Found(Finding),
    Done(T),
    Failed(String),
}

/// The socket is abstract, so that a read-only data folder has one too. Any user can reach it, so both sides check the
/// other's user.
pub(crate) fn socket_name(settings: &Settings) -> String {
    let digest =
        Sha256::digest(crate::config::data::resolve(&settings.state_file("socket")).as_os_str().as_bytes());
    format!("kodiak-node-{}", hex::encode(&digest[..16]))
}

/// Returns `None` if no node listens.
pub fn ask<T: DeserializeOwned>(settings: &Settings, request: &Request) -> Result<Option<T>> {
    ask_with_findings(settings, request, drop)
}

/// Returns `None` if no node listens.
pub(crate) fn connect(settings: &Settings) -> Result<Option<UnixStream>> {
    let stream = match UnixStream::connect_addr(&SocketAddr::from_abstract_name(socket_name(settings))?) {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => return Ok(None),
        stream => stream.context("cannot reach the node")?,
    };
    // rustix cannot represent the credentials of a process in another PID namespace.
    let copy = stream.try_clone()?;
    copy.set_nonblocking(true)?;
    let user = crate::operator::runtime()?
        .block_on(async { tokio::net::UnixStream::from_std(copy)?.peer_cred() })?
        .uid();
    stream.set_nonblocking(false)?;
    let devices = settings.storage.devices.iter().map(|device| &device.path);
    let mut owned =
        [&settings.cluster.placement_key].into_iter().chain(&settings.cluster.folder).chain(devices);
    ensure!(
        [0, rustix::process::geteuid().as_raw()].contains(&user)
            || owned.any(|path| path.metadata().is_ok_and(|file| file.uid() == user)),
        "user {user}, who owns none of the node's files, responds in its place"
    );
    Ok(Some(stream))
}

/// Like [`ask`], for [`Request::Check`].
pub fn ask_with_findings<T: DeserializeOwned>(
    settings: &Settings,
    request: &Request,
    mut found: impl FnMut(Finding),
) -> Result<Option<T>> {
    const ENDED: &str = "the node did not respond. Check that it runs, and run this as its user or as root";
    let Some(mut stream) = connect(settings)? else { return Ok(None) };
    let is_check = matches!(request, Request::Check { .. });
    stream.set_read_timeout(match request {
        Request::Status
        | Request::Survey(_)
        | Request::Facts
        | Request::Transfers
        | Request::Moves
        | Request::EmptiedPolicies
        | Request::Contents
        | Request::Stock => Some(STATUS_TIMEOUT),
        Request::PendingSettings | Request::Record { .. } => Some(RECORD_TIMEOUT),
        Request::Check { .. } => Some(CHECK_INTERVAL),
        _ => None,
    })?;
    let request = match redirect::caller() {
        Some(caller) => serde_json::json!({ "OnBehalfOf": [caller.user, request] }),
        None => serde_json::to_value(request)?,
    };
    writeln!(stream, "{request}").context(ENDED)?;

    let mut stream = BufReader::new(stream);
    let mut line = Vec::new();
    loop {
        if is_check {
            redirect::check_cancelled()?;
        }
        match stream.read_until(b'\n', &mut line) {
            Err(error) if is_check && error.kind() == ErrorKind::WouldBlock => continue,
            read => ensure!(read.context(ENDED)? > 0, ENDED),
        }
        match serde_json::from_slice(&std::mem::take(&mut line)).context(ENDED)? {
            Line::Found(finding) => found(finding),
            Line::Done(result) => return Ok(Some(result)),
            Line::Failed(error) => bail!(error),
        }
    }
}
