//! The agent's end of a session: resync, state reports and reconnection.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hyper::client::conn::http2::SendRequest;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::{Status, Streaming};

use super::Agent;
use super::agent::Steps;
use super::wire::{self, OLDEST_VERSION, Order, Reply, Report, VERSION};
use crate::error::{Error, Result};

/// Covers the conductor's wait for its database.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(20);
const SHORTEST_PAUSE: Duration = Duration::from_millis(250);
/// Also the longest time that a returning conductor waits for its agents.
const LONGEST_PAUSE: Duration = Duration::from_secs(5);
/// A session that lasts this long resets the backoff.
const STABLE: Duration = Duration::from_secs(30);

/// Reports an agent's state to the conductor.
#[async_trait]
pub trait Reporter: Send + Sync + 'static {
    /// Runs first in each session. No step is ordered before it returns, and an error ends the session.
    async fn resync(&self, uplink: &Uplink) -> Result<()>;

    /// Runs after [`Reporter::resync`] and is dropped when the session ends. Returning ends the session.
    async fn run(&self, uplink: &Uplink) -> Result<()>;
}

/// Sends state reports in one session. Clones share it.
#[derive(Clone)]
pub struct Uplink {
    epoch: i64,
    requests: mpsc::Sender<Request>,
}

struct Request {
    payload: Vec<u8>,
    response: oneshot::Sender<Reply>,
}

impl Uplink {
    /// The session's epoch.
    pub fn epoch(&self) -> i64 {
        self.epoch
    }

    /// Sends a report of at most [`MAX_PAYLOAD`](super::MAX_PAYLOAD) bytes and returns the conductor's reply.
    pub async fn report(&self, payload: Vec<u8>) -> Result<Vec<u8>> {
        wire::check_size("state report", payload.len())?;
        let ended = || Error::Unavailable("The session with the conductor has ended.".into());
        let (response, reply) = oneshot::channel();
        self.requests.send(Request { payload, response }).await.map_err(|_| ended())?;
        let reply = reply.await.map_err(|_| ended())?;
        wire::outcome(reply.status, &reply.error).map(|()| reply.payload)
    }
}

/// A stream that the conductor has accepted.
struct Opened {
    epoch: i64,
    reports: mpsc::Sender<Report>,
    orders: Streaming<Order>,
}

impl<S: Send + Sync + 'static> Agent<S> {
    /// Runs one session after another until `stop` is set. `connect` chooses the conductor for each; see
    /// [`http2_client`](super::http2_client).
    ///
    /// The steps of a session are aborted, and have been dropped, before the next session begins.
    pub async fn run_sessions<E, C>(
        self,
        reporter: Arc<dyn Reporter>,
        connect: impl Fn() -> C,
        mut stop: watch::Receiver<bool>,
    ) where
        E: std::fmt::Display,
        C: Future<Output = Result<SendRequest<Body>, E>>,
    {
        let work = async {
            let mut failures = 0;
            loop {
                let connection = connect().await.map_err(|error| error.to_string());
                let begun = Instant::now();
                let reason = match connection {
                    Ok(connection) => self.session(connection, &*reporter).await,
                    Err(error) => error,
                };
                failures = if begun.elapsed() >= STABLE { 0 } else { failures + 1 };
                tracing::warn!(reason, topic = self.topic, "no session with a conductor; reconnecting");
                sleep(backoff(failures, rand::random())).await;
            }
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = work => {}
        }
    }

    /// Returns why the session ended.
    pub(super) async fn session(&self, connection: SendRequest<Body>, reporter: &dyn Reporter) -> String {
        let Opened { epoch, reports, orders } = match timeout(WELCOME_TIMEOUT, self.greet(connection)).await {
            Ok(Ok(opened)) => opened,
            Ok(Err(status)) => return status.message().to_owned(),
            Err(_) => return "the conductor did not respond to the hello".into(),
        };
        tracing::info!(topic = self.topic, epoch, "session with a conductor opened");
        let (requests, requested) = mpsc::channel(1);
        let (replies, replied) = mpsc::channel(1);
        let (uplink, mut steps) = (Uplink { epoch, requests }, Steps::default());
        let reason = tokio::select! {
            reason = self.follow(orders, &mut steps, &reports, replies) => reason,
            () = send_states(requested, &reports, replied) => "the stream was closed".to_owned(),
            result = keep_reporting(reporter, &uplink, &reports) => match result {
                Ok(()) => "the agent ended the session".to_owned(),
                Err(Error::Internal(source)) => source.to_string(),
                Err(error) => error.to_string(),
            },
        };
        steps.running.shutdown().await;
        reason
    }

    async fn greet(&self, connection: SendRequest<Body>) -> Result<Opened, Status> {
        let (reports, mut orders) = self.open_stream(connection, VERSION).await?;
        match orders.message().await?.and_then(|order| order.welcome) {
            Some(welcome) if (OLDEST_VERSION..=VERSION).contains(&welcome.version) => {
                Ok(Opened { epoch: welcome.epoch, reports, orders })
            }
            _ => Err(Status::failed_precondition(format!(
                "the conductor speaks no protocol version from {OLDEST_VERSION} to {VERSION}: upgrade it"
            ))),
        }
    }

    /// Handles the conductor's messages, and returns why the stream ended.
    async fn follow(
        &self,
        mut orders: Streaming<Order>,
        steps: &mut Steps,
        reports: &mpsc::Sender<Report>,
        replies: mpsc::Sender<Reply>,
    ) -> String {
        loop {
            match orders.message().await {
                Ok(Some(Order { reply: Some(reply), .. })) => _ = replies.try_send(reply),
                Ok(Some(order)) => self.obey(order, steps, reports),
                Ok(None) => return "the conductor ended the session".into(),
                Err(status) => return status.message().to_owned(),
            }
        }
    }
}

async fn keep_reporting(
    reporter: &dyn Reporter,
    uplink: &Uplink,
    reports: &mpsc::Sender<Report>,
) -> Result<()> {
    reporter.resync(uplink).await?;
    let _ = reports.send(Report { ready: true, ..Report::default() }).await;
    reporter.run(uplink).await
}

/// Keeps one report in flight, even if its caller stops waiting.
async fn send_states(
    mut requests: mpsc::Receiver<Request>,
    reports: &mpsc::Sender<Report>,
    mut replies: mpsc::Receiver<Reply>,
) {
    while let Some(Request { payload, response }) = requests.recv().await {
        if reports.send(Report { state: Some(payload), ..Report::default() }).await.is_err() {
            return;
        }
        let Some(reply) = replies.recv().await else { return };
        let _ = response.send(reply);
    }
}

/// `jitter` is from 0 to 1. It spreads out the agents that lost the same conductor.
fn backoff(failures: u32, jitter: f64) -> Duration {
    let doubled = SHORTEST_PAUSE.saturating_mul(1 << failures.min(16));
    doubled.min(LONGEST_PAUSE).mul_f64(0.25 + 0.75 * jitter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backoff_doubles_up_to_a_limit_and_has_jitter() {
        assert_eq!(backoff(0, 1.0), SHORTEST_PAUSE);
        assert_eq!(backoff(2, 1.0), Duration::from_secs(1));
        assert_eq!(backoff(2, 0.0), Duration::from_millis(250));
        assert_eq!(backoff(u32::MAX, 1.0), LONGEST_PAUSE);
    }
}
