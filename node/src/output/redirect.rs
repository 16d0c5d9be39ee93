//! Sends what a command prints to its caller, who may be on another machine.
//!
//! A command runs on a thread of its own, and prints from many places. Its caller and its output therefore belong to the
//! thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::Value;

const CANCELLATION_CHECK: Duration = Duration::from_millis(100);

/// One line of a command's response. The last one is a result or an error.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
pub enum Event {
    /// The first line of a response over HTTP.
    Accepted {
        node: String,
        version: String,
        /// The S3 URL of each node, as far as this one knows it.
        addresses: BTreeMap<String, Option<String>>,
    },
    /// Text for standard output. The result has the same facts.
    Output {
        text: String,
    },
    /// Text for standard error.
    Note {
        text: String,
    },
    /// An element of the result's field `list`, which is too long to hold in memory.
    Item {
        list: String,
        value: Value,
        /// Default: the value, if it is a string.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        text: Option<String>,
    },
    Progress {
        what: String,
        done: u64,
        total: u64,
        finished: bool,
    },
    /// Shows that a silent command is still running.
    Heartbeat,
    Result {
        exit_code: u8,
        value: Value,
    },
    Error {
        message: String,
    },
    /// From a later release.
    #[serde(other)]
    Unknown,
}

/// Who has asked for a command.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Caller {
    /// The name in the audit trail.
    pub user: String,
    /// `None` for the command socket.
    pub address: Option<IpAddr>,
    /// Set for an admin key.
    pub admin_key: Option<String>,
}

/// Receives a command's output.
pub trait Sink {
    fn send(&self, event: Event);

    /// Whether the command should stop.
    fn is_cancelled(&self) -> bool {
        false
    }
}

thread_local! {
    static SINK: RefCell<Option<Rc<dyn Sink>>> = const { RefCell::new(None) };
    static CALLER: RefCell<Option<Caller>> = const { RefCell::new(None) };
}

/// Runs `work` with this thread's output going to `sink`.
pub fn to<T>(sink: Rc<dyn Sink>, work: impl FnOnce() -> T) -> T {
    let outer = SINK.replace(Some(sink));
    let result = work();
    SINK.set(outer);
    result
}

pub(crate) fn is_active() -> bool {
    SINK.with_borrow(Option::is_some)
}

/// Returns false if this thread's output is not redirected.
pub(crate) fn send(event: impl FnOnce() -> Event) -> bool {
    // A sink that prints must reach the real streams.
    let Some(sink) = SINK.take() else { return false };
    sink.send(event());
    SINK.set(Some(sink));
    true
}

/// Names the caller for whom this thread works.
pub(crate) fn set_caller(caller: Option<Caller>) {
    CALLER.set(caller);
}

/// `None` in a command's own process.
pub(crate) fn caller() -> Option<Caller> {
    CALLER.with_borrow(Clone::clone)
}

/// Whether the caller has reached this node over the network.
pub(crate) fn is_remote() -> bool {
    caller().is_some_and(|caller| caller.address.is_some())
}

pub(crate) fn check_cancelled() -> Result<()> {
    let is_cancelled = SINK.with_borrow(|sink| sink.as_ref().is_some_and(|sink| sink.is_cancelled()));
    ensure!(!is_cancelled, "the command was cancelled. Steps that have finished stay");
    Ok(())
}

/// For a command that waits in a runtime, on its own thread.
pub(crate) async fn until_cancelled() -> anyhow::Error {
    loop {
        if let Err(error) = check_cancelled() {
            return error;
        }
        tokio::time::sleep(CANCELLATION_CHECK).await;
    }
}

/// Sleeps between the polls of a command, and fails as soon as the command is cancelled.
pub(crate) fn pause(duration: Duration) -> Result<()> {
    let begun = Instant::now();
    loop {
        check_cancelled()?;
        match duration.checked_sub(begun.elapsed()) {
            Some(left) => std::thread::sleep(left.min(CANCELLATION_CHECK)),
            None => return Ok(()),
        }
    }
}
