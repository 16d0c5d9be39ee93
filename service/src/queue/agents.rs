//! Machines without the database, which do what tasks change in the world.
//!
//! An agent has one gRPC stream to a process with the queue. A [`Worker`](super::Worker) of its topic there takes jobs, records
//! steps and changes rows, as always; only [`Task::act`] and [`Task::undo`] are done by the agent, since the worker `does`
//! [`ByAgent`] tasks. The task goes there as it is, and comes back as the step left it.
//!
//! An agent that is away is waited for as long as the job may take. When its stream ends, it gives up what it was doing, and does it again
//! for whoever asks next: steps stand that anyhow. Whoever makes the connections has both ends ping each other, so that a machine that is gone is noticed.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt, stream};
use http::uri::{PathAndQuery, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use parking_lot::Mutex;
use prost::Message;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tracing::Instrument;

use super::store::Failure;
use super::{Event, Queue, Task};
use crate::db::Write;
use crate::error::{Error, Result};
use crate::request;

/// The method that the stream is a call of.
pub const PATH: &str = "/kodiak.Agents/Work";
/// How often an agent tries to reach the queue.
const RETRY: Duration = Duration::from_secs(1);
/// Messages that are on their way to an agent.
const WAITING: usize = 1_024;

/// What an agent is asked to do.
#[derive(Clone, PartialEq, Message)]
struct Order {
    /// Its answer names it.
    #[prost(uint64, tag = "1")]
    call: u64,
    #[prost(string, tag = "2")]
    task: String,
    /// Empty: nobody waits for this call any more.
    #[prost(string, tag = "3")]
    step: String,
    #[prost(bool, tag = "4")]
    undo: bool,
    /// The task, as JSON.
    #[prost(string, tag = "5")]
    data: String,
    /// Id of the client's request that it is for.
    #[prost(string, optional, tag = "6")]
    request: Option<String>,
}

/// What an agent says: at first its topic, then what came of each call.
#[derive(Clone, PartialEq, Message)]
struct Report {
    #[prost(uint64, tag = "1")]
    call: u64,
    #[prost(string, tag = "2")]
    topic: String,
    /// The task as the step left it.
    #[prost(string, tag = "3")]
    data: String,
    /// Of the error; zero if there is none.
    #[prost(uint32, tag = "4")]
    status: u32,
    #[prost(string, tag = "5")]
    error: String,
}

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
        Arc::new(Hand { agents: self.clone(), topic: topic.to_owned() })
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
            let Some(answer) = link.take(report.call) else { continue };
            let failure = Failure { status: report.status.into(), text: report.error };
            let _ = answer.send(if report.status == 0 { Ok(report.data) } else { Err(failure.error()) });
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
}

impl Hand {
    /// The task as the step left it. If the agent goes away meanwhile, it is asked again when it is back.
    async fn perform<T: Task>(&self, task: &T, step: T::Step, undo: bool) -> Result<T> {
        let data = serde_json::to_string(task).map_err(Error::internal)?;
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
                step: format!("{step:?}"),
                undo,
                data: data.clone(),
                request: request::id().map(|id| id.to_string()),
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

type Doer<S> = fn(Arc<S>, Order) -> BoxFuture<'static, Result<String>>;

/// Does the work of a topic on a machine without the database.
pub struct Agent<S> {
    topic: String,
    service: Arc<S>,
    tasks: HashMap<&'static str, Doer<S>>,
}

impl<S: Send + Sync + 'static> Agent<S> {
    /// One for a topic, which has no other.
    pub fn new(topic: &str, service: Arc<S>) -> Agent<S> {
        Agent { topic: topic.to_owned(), service, tasks: HashMap::new() }
    }

    /// Does the steps of such tasks.
    pub fn does<T: Task<Service = S>>(mut self) -> Agent<S> {
        self.tasks.insert(T::NAME, |service, order| Box::pin(perform::<T>(service, order)));
        self
    }

    /// Works until `stop` changes. `connect` makes an HTTP/2 connection to a process with the queue.
    pub async fn run<E, C>(self, connect: impl Fn() -> C, mut stop: watch::Receiver<bool>)
    where
        E: std::fmt::Display,
        C: Future<Output = Result<SendRequest<Body>, E>>,
    {
        let work = async {
            loop {
                let ended = match connect().await {
                    Ok(connection) => {
                        self.work(connection).await.map_err(|status| status.message().to_owned())
                    }
                    Err(error) => Err(error.to_string()),
                };
                if let Err(error) = ended {
                    tracing::warn!(error, topic = self.topic, "agent's connection to the job queue failed");
                }
                tokio::time::sleep(RETRY).await;
            }
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = work => {}
        }
    }

    /// Until the stream ends. What is under way then is given up.
    pub(super) async fn work(&self, connection: SendRequest<Body>) -> Result<(), Status> {
        let mut client =
            tonic::client::Grpc::with_origin(Connection(connection), Uri::from_static("https://kodiak"));
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let (reports, said) = mpsc::channel(WAITING);
        let hello = Report { topic: self.topic.clone(), ..Report::default() };
        let said = stream::unfold(said, async |mut said| said.recv().await.map(|report| (report, said)));
        let said = tonic::Request::new(stream::iter([hello]).chain(said));
        let (path, codec) = (PathAndQuery::from_static(PATH), ProstCodec::<Report, Order>::default());
        let mut orders = client.streaming(said, path, codec).await?.into_inner();
        let (mut running, mut calls) = (JoinSet::new(), HashMap::new());
        while let Some(order) = orders.message().await? {
            while running.try_join_next().is_some() {}
            calls.retain(|_, task: &mut tokio::task::AbortHandle| !task.is_finished());
            if order.step.is_empty() {
                calls.remove(&order.call).inspect(tokio::task::AbortHandle::abort);
                continue;
            }
            let (call, done, reports) = (order.call, self.perform(order), reports.clone());
            let work = async move {
                let report = match done.await {
                    Ok(data) => Report { call, data, ..Report::default() },
                    Err(error) => {
                        let Failure { status, text } = Failure::from(&error);
                        let status = u32::try_from(status).unwrap_or(500);
                        Report { call, status, error: text, ..Report::default() }
                    }
                };
                let _ = reports.send(report).await;
            };
            calls.insert(call, running.spawn(work));
        }
        Ok(())
    }

    fn perform(&self, order: Order) -> BoxFuture<'static, Result<String>> {
        match self.tasks.get(order.task.as_str()) {
            Some(perform) => {
                let request: Option<Arc<str>> = order.request.as_deref().map(Arc::from);
                let span = tracing::info_span!(
                    "step",
                    task = order.task,
                    step = order.step,
                    request = request.as_deref()
                );
                let work = perform(self.service.clone(), order);
                Box::pin(request::on_behalf(request, work).instrument(span))
            }
            // During an upgrade it may come to know it.
            None => {
                let unknown = Error::Unavailable(format!("The agent does not support task {}.", order.task));
                Box::pin(async { Err(unknown) })
            }
        }
    }
}

async fn perform<T: Task>(service: Arc<T::Service>, order: Order) -> Result<String> {
    let mut task: T = serde_json::from_str(&order.data).map_err(Error::internal)?;
    let step = T::STEPS.iter().find(|step| format!("{step:?}") == order.step);
    let step = *step.ok_or_else(|| Error::internal(format!("{} has no step {}", order.task, order.step)))?;
    match order.undo {
        false => task.act(step, &service).await?,
        true => task.undo(step, &service).await?,
    }
    serde_json::to_string(&task).map_err(Error::internal)
}

/// hyper's connection as tonic wants it.
struct Connection(SendRequest<Body>);

impl tonic::client::GrpcService<Body> for Connection {
    type ResponseBody = Incoming;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, hyper::Result<http::Response<Incoming>>>;

    fn poll_ready(&mut self, context: &mut std::task::Context<'_>) -> std::task::Poll<hyper::Result<()>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}
