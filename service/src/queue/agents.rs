//! Machines without the database, which do what tasks change in the world.
//!
//! An agent has one gRPC stream to a process with the queue. A [`Worker`](super::Worker) of its topic there takes jobs, records
//! steps and changes rows, as always; only [`Task::act`] and [`Task::undo`] are done by the agent, since the worker `does`
//! [`ByAgent`] tasks. The task goes there as it is, and comes back as the step left it.
//!
//! An agent that is away is waited for as long as the job may take. When its stream ends, it gives up what it was doing, and does it again
//! for whoever asks next: steps stand that anyhow. Whoever makes the connections has both ends ping each other, so that a machine that is gone is noticed.
//!
//! There are two ways to run a stream:
//!
//! - [`Agents::serve`] and [`Agent::run`] carry only steps, for a worker that runs all the time.
//! - [`serve_session`] and [`Agent::run_sessions`] run it as a [`Session`], which has a protocol version, a fencing epoch,
//!   state reports and a worker of its own. An agent can then move between several processes.

mod agent;
mod session;
#[cfg(test)]
mod session_tests;
mod transport;
mod uplink;
mod wire;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};
use tonic::body::Body;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;

use super::{Event, Queue, Task};
use crate::db::Write;
use crate::error::{Error, Result};
use crate::request;
use wire::{Order, Report};

pub use agent::Agent;
pub use session::{Session, SessionHandler, serve_session};
pub use transport::{http2_client, http2_server};
pub use uplink::{Reporter, Uplink};
pub use wire::MAX_PAYLOAD;

/// The method that the stream is a call of.
pub const PATH: &str = "/kodiak.Agents/Work";
/// Messages that are on their way to an agent.
const WAITING: usize = 1_024;

type Answer = oneshot::Sender<Result<String>>;

/// A connected agent.
struct Link {
    orders: mpsc::Sender<Order>,
    /// Who waits for what; nothing any more once the agent is gone.
    calls: Mutex<Option<HashMap<u64, Answer>>>,
}

impl Link {
    fn expect(&self, call: u64, answer: Answer) {
        // Dropped, it says that there will be none.
        if let Some(calls) = &mut *self.calls.lock() {
            calls.insert(call, answer);
        }
    }

    fn take(&self, call: u64) -> Option<Answer> {
        self.calls.lock().as_mut()?.remove(&call)
    }

    /// Passes a step's result to its caller, if that still waits.
    fn deliver(&self, report: Report) {
        let Some(answer) = self.take(report.call) else { return };
        let _ = answer.send(wire::outcome(report.status, &report.error).map(|()| report.data));
    }
}

/// The agents that are connected to this process.
#[derive(Clone, Default)]
pub struct Agents(Arc<Parts>);

#[derive(Default)]
struct Parts {
    links: watch::Sender<HashMap<String, Arc<Link>>>,
    calls: AtomicU64,
}

impl Agents {
    /// What the worker of a topic works with.
    pub fn hand(&self, topic: &str) -> Arc<Hand> {
        Arc::new(Hand { agents: self.clone(), topic: topic.to_owned(), needs_step_names: false })
    }

    /// Serves an agent until it is gone. `may` says whether whoever is at the other end, as its certificate says, does the work
    /// of a topic.
    pub async fn serve<B>(
        &self,
        request: http::Request<B>,
        may: impl Fn(&str) -> bool + Send + 'static,
    ) -> http::Response<Body>
    where
        B: http_body::Body + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>> + Send,
        B::Data: Send,
    {
        let door = Door { agents: self.clone(), may: Some(Box::new(may)) };
        tonic::server::Grpc::new(ProstCodec::<Order, Report>::default()).streaming(door, request).await
    }

    /// Takes what an agent says until it says nothing more.
    async fn listen(self, topic: String, link: Arc<Link>, mut reports: Streaming<Report>) {
        while let Some(Ok(report)) = reports.next().await {
            link.deliver(report);
        }
        self.0.links.send_if_modified(|links| {
            // A new stream of the same agent may have taken its place.
            let ours = links.get(&topic).is_some_and(|known| Arc::ptr_eq(known, &link));
            ours && links.remove(&topic).is_some()
        });
        link.calls.lock().take();
        tracing::info!(topic, "agent disconnected");
    }
}

/// Whether somebody does the work of a topic.
type Right = Box<dyn Fn(&str) -> bool + Send>;

/// Lets an agent in.
struct Door {
    agents: Agents,
    may: Option<Right>,
}

type Orders = std::pin::Pin<Box<dyn Stream<Item = Result<Order, Status>> + Send>>;

impl tonic::server::StreamingService<Report> for Door {
    type Response = Order;
    type ResponseStream = Orders;
    type Future = BoxFuture<'static, Result<tonic::Response<Orders>, Status>>;

    fn call(&mut self, request: tonic::Request<Streaming<Report>>) -> Self::Future {
        let (agents, may) = (self.agents.clone(), self.may.take());
        Box::pin(async move {
            let mut reports = request.into_inner();
            let topic = reports.message().await?.map(|hello| hello.topic).unwrap_or_default();
            if !may.is_some_and(|may| may(&topic)) {
                return Err(Status::permission_denied(format!("this node may not serve topic {topic:?}")));
            }
            let (orders, given) = mpsc::channel(WAITING);
            let link = Arc::new(Link { orders, calls: Mutex::new(Some(HashMap::new())) });
            agents.0.links.send_modify(|links| drop(links.insert(topic.clone(), link.clone())));
            tracing::info!(topic, "agent connected");
            tokio::spawn(agents.listen(topic, link, reports));
            let orders =
                stream::unfold(given, async |mut given| given.recv().await.map(|order| (Ok(order), given)));
            Ok(tonic::Response::new(Box::pin(orders) as Orders))
        })
    }
}

/// Does steps by the agent of a topic.
pub struct Hand {
    agents: Agents,
    topic: String,
    /// A session refuses tasks without [`Task::STEP_NAMES`].
    needs_step_names: bool,
}

impl Hand {
    /// The task as the step left it. If the agent goes away meanwhile, it is asked again when it is back.
    pub async fn perform<T: Task>(&self, task: &T, step: T::Step, undo: bool) -> Result<T> {
        if self.needs_step_names && T::STEP_NAMES.len() != T::STEPS.len() {
            return Err(Error::Invalid(format!("Task {} needs STEP_NAMES to run on an agent.", T::NAME)));
        }
        let data = serde_json::to_string(task).map_err(Error::internal)?;
        wire::check_size(T::NAME, data.len())?;
        let mut links = self.agents.0.links.subscribe();
        loop {
            let link = links.wait_for(|links| links.contains_key(&self.topic)).await;
            let link = link.map_err(Error::internal)?.get(&self.topic).cloned();
            let Some(link) = link else { continue };
            let call = self.agents.0.calls.fetch_add(1, Ordering::Relaxed) + 1;
            let (answer, answered) = oneshot::channel();
            link.expect(call, answer);
            let waiting = Waiting { link: link.clone(), call };
            let order = Order {
                call,
                task: T::NAME.into(),
                step: wire::step_name::<T>(step),
                undo,
                data: data.clone(),
                request: request::id().map(|id| id.to_string()),
                ..Order::default()
            };
            let sent = link.orders.send(order).await.is_ok();
            if sent && let Ok(answer) = answered.await {
                return serde_json::from_str(&answer?).map_err(Error::internal);
            }
            drop(waiting);
            // The link is taken away in a moment.
            let _ = links.changed().await;
        }
    }
}

/// Tells the agent when nobody waits for a call any more: the lease is lost, or the job was cancelled.
struct Waiting {
    link: Arc<Link>,
    call: u64,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if self.link.take(self.call).is_some() {
            let _ = self.link.orders.try_send(Order { call: self.call, ..Order::default() });
        }
    }
}

/// A task whose steps an agent does, while its rows are changed here.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ByAgent<T>(pub T);

impl<T: Task> Task for ByAgent<T> {
    const NAME: &'static str = T::NAME;
    const STEPS: &'static [T::Step] = T::STEPS;
    const STEP_NAMES: &'static [&'static str] = T::STEP_NAMES;
    const DEADLINE: Duration = T::DEADLINE;
    const ATTEMPTS: u32 = T::ATTEMPTS;

    type Step = T::Step;
    type Service = Hand;

    async fn act(&mut self, step: T::Step, hand: &Hand) -> Result<()> {
        self.0 = hand.perform(&self.0, step, false).await?;
        Ok(())
    }

    async fn undo(&mut self, step: T::Step, hand: &Hand) -> Result<()> {
        self.0 = hand.perform(&self.0, step, true).await?;
        Ok(())
    }

    async fn record(&self, event: Event<'_, T::Step>, db: &mut Write) -> Result<()> {
        self.0.record(event, db).await
    }

    async fn follow_up(&self, event: Event<'_, T::Step>, db: &mut Write, queue: &Queue) -> Result<()> {
        self.0.follow_up(event, db, queue).await
    }
}
