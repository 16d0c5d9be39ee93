//! The agent's end of the stream: it runs the steps that it is ordered to.

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt, stream};
use http::uri::{PathAndQuery, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use tokio::sync::{mpsc, watch};
use tokio::task::{AbortHandle, JoinSet};
use tonic::body::Body;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tracing::Instrument;

use super::wire::{self, Order, Report};
use super::{PATH, WAITING};
use crate::error::{Error, Result};
use crate::queue::Task;
use crate::request;

/// How often an agent tries to reach the queue.
const RETRY: Duration = Duration::from_secs(1);

/// The steps in progress on one stream. Dropping it aborts them.
#[derive(Default)]
pub(super) struct Steps {
    pub running: JoinSet<()>,
    calls: HashMap<u64, AbortHandle>,
}

type Doer<S> = fn(Arc<S>, Order) -> BoxFuture<'static, Result<String>>;

/// Does the work of a topic on a machine without the database.
pub struct Agent<S> {
    pub(super) topic: String,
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
    pub(in crate::queue) async fn work(&self, connection: SendRequest<Body>) -> Result<(), Status> {
        let (reports, mut orders) = self.open_stream(connection, 0).await?;
        let mut steps = Steps::default();
        while let Some(order) = orders.message().await? {
            self.obey(order, &mut steps, &reports);
        }
        Ok(())
    }

    /// Starts the call and sends the hello.
    pub(super) async fn open_stream(
        &self,
        connection: SendRequest<Body>,
        version: u32,
    ) -> Result<(mpsc::Sender<Report>, Streaming<Order>), Status> {
        let mut client =
            tonic::client::Grpc::with_origin(Connection(connection), Uri::from_static("https://kodiak"));
        client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let (reports, said) = mpsc::channel(WAITING);
        let hello = Report { topic: self.topic.clone(), version, ..Report::default() };
        let said = stream::unfold(said, async |mut said| said.recv().await.map(|report| (report, said)));
        let said = tonic::Request::new(stream::iter([hello]).chain(said));
        let (path, codec) = (PathAndQuery::from_static(PATH), ProstCodec::<Report, Order>::default());
        let orders = client.streaming(said, path, codec).await?.into_inner();
        Ok((reports, orders))
    }

    /// Starts or cancels a step.
    pub(super) fn obey(&self, order: Order, steps: &mut Steps, reports: &mpsc::Sender<Report>) {
        while steps.running.try_join_next().is_some() {}
        steps.calls.retain(|_, task| !task.is_finished());
        if order.step.is_empty() {
            steps.calls.remove(&order.call).inspect(AbortHandle::abort);
            return;
        }
        let (call, done, reports) = (order.call, self.perform(order), reports.clone());
        let work = async move {
            let result = AssertUnwindSafe(done).catch_unwind().await;
            let result = result.unwrap_or_else(|_| Err(Error::internal("the step panicked")));
            let _ = reports.send(Report::of_step(call, result)).await;
        };
        steps.calls.insert(call, steps.running.spawn(work));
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
    let step = T::STEPS.iter().find(|step| wire::step_name::<T>(**step) == order.step);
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
