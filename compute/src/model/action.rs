//! Actions: a server's history, and the progress of the work that has not ended.

use std::collections::VecDeque;

use http::StatusCode;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Stored;
use kodiak_service::{Error, record};
use serde::{Deserialize, Serialize};

use super::ActionId;
use super::guest::ServerId;
use super::plan::Step;
use super::state::TaskState;

record! {
    /// A server runs its pending actions one at a time, in the order of `number`.
    #[derive(Clone, Debug)]
    pub struct Action in "compute_actions" {
        pub id: ActionId,
        pub server_id: ServerId,
        pub number: i64,
        pub name: String,
        pub task_state: Option<TaskState>,
        pub request_id: String,
        pub project_id: String,
        pub user_id: String,
        pub user_name: Option<String>,
        pub host: Option<String>,
        pub pending: bool,
        pub progress: Stored<Progress>,
        /// The job that runs the first of the remaining steps.
        pub job_id: Option<String>,
        /// The first failure. While the action is pending, its steps are then those of the rollback.
        pub failure: Option<Stored<Failure>>,
        pub created_at: Timestamp,
        pub updated_at: Timestamp,
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The remaining steps.
    pub steps: VecDeque<Step>,
    /// What replaces them after a failure.
    pub rollback: Vec<Step>,
    /// The number of jobs that have ended.
    pub jobs: u32,
    /// A later action has overtaken this one: roll back when the current job ends.
    pub abandoned: bool,
    /// The first failure of a [`Step::Try`], which [`Step::Fail`] reports.
    #[serde(default)]
    pub tolerated: Option<Failure>,
}

/// Why a step failed, as an API error.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failure {
    pub code: u16,
    pub message: String,
}

impl Failure {
    pub fn new(message: impl Into<String>) -> Failure {
        Failure { code: 500, message: message.into() }
    }

    /// The result of a command for a host that is lost.
    pub fn host_is_down(host: &str) -> Failure {
        let message = format!("Host {host} is down. Start it again, or evacuate the server.");
        Failure { code: StatusCode::SERVICE_UNAVAILABLE.as_u16(), message }
    }

    /// Like [`Failure::unless_transient`], but no error is transient after `retries_until`.
    pub fn unless_retried(error: Error, retries_until: Option<Timestamp>) -> Result<Failure, Error> {
        match Failure::unless_transient(error) {
            Err(error) if retries_until.is_some_and(|end| Timestamp::now() > end) => {
                tracing::warn!(?error, "giving up on a step");
                Ok(Failure { code: error.status().as_u16(), message: error.to_string() })
            }
            result => result,
        }
    }

    /// Separates errors that a retry can fix, which stay errors, from refusals.
    pub fn unless_transient(error: Error) -> Result<Failure, Error> {
        match error {
            Error::Unavailable(_) | Error::Internal(_) => Err(error),
            error => Ok(Failure { code: error.status().as_u16(), message: error.to_string() }),
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        let status = StatusCode::from_u16(failure.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Error::Named { status, name: "ActionFailed", message: failure.message }
    }
}

/// Ties a job to its place in an action, so that the result of a superseded job is discarded.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Ticket {
    pub server: ServerId,
    pub action: ActionId,
    /// [`Progress::jobs`] when the job was enqueued.
    pub job: u32,
}

/// The user and request behind an action.
#[derive(Clone, Debug)]
pub struct Actor {
    pub project: String,
    pub user: String,
    pub user_name: Option<String>,
    pub request: String,
}
