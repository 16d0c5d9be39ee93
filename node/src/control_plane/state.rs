//! The state of the control plane, as health checks and `endpoints.json` report it.

use kodiak_service::db::{DbError, is_transient};
use serde::Serialize;
use tokio::sync::watch;

/// Whether the control plane of this process can serve requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "state", content = "reason", rename_all = "lowercase")]
pub enum State {
    /// No role of this node uses the database.
    Off,
    /// The first attempt to start is in progress.
    Starting,
    Running,
    /// The database or the object store is unreachable. This ends without the operator's help.
    Unavailable(String),
    /// The operator must fix something, such as a password.
    Failed(String),
}

impl State {
    /// Classifies an error. An error of an unknown kind counts as permanent, so that it is not overlooked.
    pub fn after(error: &anyhow::Error) -> State {
        let can_pass = |cause: &(dyn std::error::Error + 'static)| {
            cause.downcast_ref::<DbError>().is_some_and(is_transient)
                || matches!(cause.downcast_ref(), Some(kodiak_service::Error::Unavailable(_)))
        };
        // sqlx's errors include their source in their own message.
        let mut causes: Vec<String> = error.chain().map(ToString::to_string).collect();
        causes.dedup_by(|cause, previous| previous.ends_with(cause.as_str()));
        let reason = causes.join(": ");
        if error.chain().any(can_pass) { State::Unavailable(reason) } else { State::Failed(reason) }
    }

    /// Also returns when the process stops.
    pub async fn until_unavailable(mut state: watch::Receiver<State>) {
        let _ = state.wait_for(|state| matches!(state, State::Unavailable(_))).await;
    }

    /// One line for the operator, if the control plane should be running and is not.
    pub fn problem(&self) -> Option<String> {
        match self {
            State::Off | State::Running => None,
            State::Starting => Some("starting".into()),
            State::Unavailable(reason) => Some(format!("unavailable: {reason}")),
            State::Failed(reason) => Some(format!("failed: {reason}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_is_named_once() {
        let cause = std::io::Error::new(std::io::ErrorKind::NotConnected, "no route");
        let error = anyhow::Error::new(DbError::Io(cause)).context("cannot query the database");
        let reason = "cannot query the database: error communicating with database: no route";
        assert_eq!(State::after(&error), State::Unavailable(reason.into()));
    }
}
