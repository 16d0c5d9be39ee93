//! Receives the desired state from the network service, and reports port states.

use std::convert::Infallible;
use std::fmt::Debug;
use std::io;
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite};

use super::apply::{Status, apply, statuses};
use super::{Report, State, Update, receive, send};
use crate::{Backend, Host};

const MAX_UPDATE_BYTES: u32 = 64 << 20;
const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
const REDIAL_PAUSE: Duration = Duration::from_secs(1);
/// How often an unchanged state is compared with the kernel.
const REPAIR_INTERVAL: Duration = Duration::from_secs(5);

impl Host {
    /// Keeps a linuxbridge host in step with the network service, until the future is dropped. It does nothing with
    /// other back ends, and does not start the host.
    ///
    /// `dial` opens a stream to the service. While there is none, the last state stays in force.
    pub async fn follow_network<S, E, F>(&self, dial: impl Fn() -> F)
    where
        F: Future<Output = Result<S, E>>,
        S: AsyncRead + AsyncWrite + Unpin,
        E: Debug,
    {
        if self.settings().backend != Backend::Linuxbridge {
            return std::future::pending().await;
        }
        let mut follower = Follower { host: self, state: None, applied: None };
        let mut last_failure = String::new();
        loop {
            let dialled = tokio::time::timeout(DIAL_TIMEOUT, dial()).await.map_or_else(
                |elapsed| Err(elapsed.to_string()),
                |dialled| dialled.map_err(|error| format!("{error:?}")),
            );
            let failure = match dialled {
                Ok(stream) => {
                    let Err(error) = follower.exchange(stream).await;
                    error.to_string()
                }
                Err(failure) => failure,
            };
            if failure != last_failure {
                tracing::warn!(error = %failure, "cannot reach the network service; retrying");
            }
            last_failure = failure;
            follower.apply_if_due().await;
            tokio::time::sleep(REDIAL_PAUSE).await;
        }
    }
}

struct Follower<'a> {
    host: &'a Host,
    /// `None` until this process has received one.
    state: Option<State>,
    applied: Option<Applied>,
}

struct Applied {
    at: Instant,
    /// See [`Host::instance`].
    instance: String,
}

impl Follower<'_> {
    async fn exchange(&mut self, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<Infallible> {
        loop {
            let report = self.report();
            send(&mut stream, &report).await?;
            if let Update::State(state) = receive::<Update>(&mut stream, MAX_UPDATE_BYTES).await? {
                (self.state, self.applied) = (Some(state), None);
            }
            self.apply_if_due().await;
        }
    }

    fn report(&self) -> Report {
        let is_running = self.host.instance().is_some();
        let active =
            statuses(self.host).into_iter().filter(|(_, status)| is_running && *status == Status::Active);
        Report {
            tunnel_address: self.host.settings().tunnel_address,
            active_ports: active.map(|(port, _)| port).collect(),
        }
    }

    async fn apply_if_due(&mut self) {
        let Some(instance) = self.host.instance() else { return };
        let is_recent = |last: &Applied| last.instance == instance && last.at.elapsed() < REPAIR_INTERVAL;
        if self.applied.as_ref().is_some_and(is_recent) {
            return;
        }
        match apply(self.host, self.state.as_ref()).await {
            Ok(()) => self.applied = Some(Applied { at: Instant::now(), instance }),
            Err(error) => tracing::warn!(%error, "failed to apply the network state; retrying"),
        }
    }
}
