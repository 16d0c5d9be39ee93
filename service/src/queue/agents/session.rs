//! The conductor's end of a session. A conductor is any process that has the queue and accepts agents.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

use super::wire::{OLDEST_VERSION, Order, Reply, Report, VERSION, Welcome};
use super::{Agents, Hand, Link, Orders, WAITING};
use crate::error::{Error, Result};
use crate::queue::{Queue, Worker};

const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// What the conductor does with the session of one authenticated agent.
#[async_trait]
pub trait SessionHandler: Send + Sync + 'static {
    /// Authorizes the agent for the topic, and returns an epoch that is higher than those of its earlier sessions.
    async fn open(&self, topic: &str) -> Result<i64>;

    /// Handles a state report and returns the reply. Reports arrive one at a time, in order.
    async fn report(&self, session: &Session, payload: Vec<u8>) -> Result<Vec<u8>>;

    /// Runs the [`Session::worker`]. It is called once the agent has resynchronized. Returning ends the session.
    async fn work(&self, session: &Session);

    /// Called last, once for each session that was opened.
    async fn closed(&self, session: &Session);
}

/// One stream of one agent. Clones share it.
#[derive(Clone)]
pub struct Session {
    epoch: i64,
    hand: Arc<Hand>,
    ended: watch::Sender<bool>,
}

impl Session {
    /// What [`SessionHandler::open`] returned.
    pub fn epoch(&self) -> i64 {
        self.epoch
    }

    /// The topic that the agent works for.
    pub fn topic(&self) -> &str {
        &self.hand.topic
    }

    /// Runs steps on this session's agent, and never on that of a later session.
    pub fn hand(&self) -> Arc<Hand> {
        self.hand.clone()
    }

    /// The topic's worker for as long as the session lasts.
    ///
    /// - It first ends the topic's leases, so results of earlier sessions cannot be recorded.
    /// - It releases its jobs as soon as the session ends.
    /// - It does not use the database while it is idle. [`Queue::background`] must run to wake it.
    /// - It receives nothing from [`Queue::fanout`].
    pub fn worker<S: Send + Sync + 'static>(&self, queue: &Queue, service: Arc<S>) -> Worker<S> {
        Worker::new(queue, self.topic(), service, self.ended.subscribe()).for_session()
    }

    /// Closes the stream. The agent then opens a new session.
    pub fn end(&self) {
        self.ended.send_replace(true);
    }

    /// Resolves when the session has ended.
    pub async fn ended(&self) {
        let mut ended = self.ended.subscribe();
        let _ = ended.wait_for(|ended| *ended).await;
    }
}

/// Responds to a call of [`PATH`](super::PATH). The session continues in a task of its own, which ends with the connection
/// at the latest and then drops the handler.
pub async fn serve_session<B>(
    request: http::Request<B>,
    handler: Arc<dyn SessionHandler>,
) -> http::Response<Body>
where
    B: http_body::Body + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send,
    B::Data: Send,
{
    let mut grpc = tonic::server::Grpc::new(ProstCodec::<Order, Report>::default());
    grpc.streaming(Opening(handler), request).await
}

struct Opening(Arc<dyn SessionHandler>);

impl tonic::server::StreamingService<Report> for Opening {
    type Response = Order;
    type ResponseStream = Orders;
    type Future = BoxFuture<'static, Result<tonic::Response<Orders>, Status>>;

    fn call(&mut self, request: tonic::Request<Streaming<Report>>) -> Self::Future {
        Box::pin(open(self.0.clone(), request.into_inner()))
    }
}

async fn open(
    handler: Arc<dyn SessionHandler>,
    mut reports: Streaming<Report>,
) -> Result<tonic::Response<Orders>, Status> {
    let no_hello = || Status::invalid_argument("the agent sent no hello");
    let hello = timeout(HELLO_TIMEOUT, reports.message()).await.map_err(|_| no_hello())??;
    let Report { topic, version, .. } = hello.ok_or_else(no_hello)?;
    if version < OLDEST_VERSION {
        return Err(Status::failed_precondition(format!(
            "the agent speaks protocol version {version}, but at least {OLDEST_VERSION} is required: upgrade it"
        )));
    }
    let epoch = handler.open(&topic).await.map_err(refusal)?;
    let (orders, queued) = mpsc::channel(WAITING);
    let link = Arc::new(Link { orders, calls: Mutex::new(Some(HashMap::new())) });
    let agents = Agents::default();
    agents.0.links.send_replace(HashMap::from([(topic.clone(), link.clone())]));
    let hand = Arc::new(Hand { agents, topic, needs_step_names: true });
    let session = Session { epoch, hand, ended: watch::Sender::new(false) };
    tokio::spawn(run(session.clone(), link, reports, handler));

    let welcome =
        Order { welcome: Some(Welcome { version: version.min(VERSION), epoch }), ..Order::default() };
    let queued = stream::unfold(queued, async |mut queued| queued.recv().await.map(|order| (order, queued)));
    let ended = async move { session.ended().await };
    let orders = stream::iter([welcome]).chain(queued).take_until(ended).map(Ok::<Order, Status>);
    Ok(tonic::Response::new(Box::pin(orders) as Orders))
}

fn refusal(error: Error) -> Status {
    if let Error::Internal(source) = &error {
        tracing::error!(error = %source, "failed to open an agent session");
    }
    match error.status().is_server_error() {
        true => Status::unavailable(error.to_string()),
        false => Status::permission_denied(error.to_string()),
    }
}

async fn run(
    session: Session,
    link: Arc<Link>,
    reports: Streaming<Report>,
    handler: Arc<dyn SessionHandler>,
) {
    tracing::info!(topic = session.topic(), epoch = session.epoch, "agent session opened");
    let (states, received) = mpsc::channel(1);
    let (ready, mut is_ready) = watch::channel(false);
    let stream = async {
        tokio::select! {
            () = read(reports, &link, states, ready) => {}
            () = reply(&session, &link, &*handler, received) => {}
            () = link.orders.closed() => {}
            () = session.ended() => {}
        }
        session.hand.agents.0.links.send_replace(HashMap::new());
        link.calls.lock().take();
        session.end();
    };
    let work = async {
        // This fails if the stream ends first.
        let is_ready = is_ready.wait_for(|ready| *ready).await.is_ok();
        if is_ready {
            handler.work(&session).await;
        }
        session.end();
    };
    tokio::join!(stream, work);
    handler.closed(&session).await;
    tracing::info!(topic = session.topic(), epoch = session.epoch, "agent session closed");
}

/// Never waits for the handler, so a slow state report does not delay the results of steps.
async fn read(
    mut reports: Streaming<Report>,
    link: &Link,
    states: mpsc::Sender<Vec<u8>>,
    ready: watch::Sender<bool>,
) {
    while let Some(Ok(mut report)) = reports.next().await {
        match report.state.take() {
            Some(state) => {
                let Ok(()) = states.try_send(state) else {
                    tracing::warn!("ending the session of an agent that does not wait for replies");
                    return;
                };
            }
            None if report.ready => _ = ready.send_replace(true),
            None => link.deliver(report),
        }
    }
}

async fn reply(
    session: &Session,
    link: &Link,
    handler: &dyn SessionHandler,
    mut states: mpsc::Receiver<Vec<u8>>,
) {
    while let Some(state) = states.recv().await {
        let result = handler.report(session, state).await;
        // The cause of an internal error is not for the agent.
        let result = result.map_err(|error| match error {
            Error::Internal(source) => {
                tracing::error!(error = %source, topic = session.topic(), "failed to handle an agent's report");
                Error::internal("the conductor failed to handle the report; see its log")
            }
            error => error,
        });
        let order = Order { reply: Some(Reply::of(result)), ..Order::default() };
        if link.orders.send(order).await.is_err() {
            return;
        }
    }
}
