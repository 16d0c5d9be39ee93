//! The caller's side of a connection for blocks.
//!
//! One task drives the connection and collects the response, so that the CPU's fair queue can charge both to the call.

use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper_util::rt::TokioIo;
use tokio::sync::{mpsc, oneshot};
use tokio_rustls::client::TlsStream;

use super::frame::collect_joined;
use super::link::{Failure, explained};
use super::{Chunks, MAX_ANSWER, Party, Received, Socket};
use crate::fair::Flow;
use crate::fair::cpu::YieldingWrites;

/// The largest read of a response. It stays in the CPU cache until it is copied.
const READ_BUFFER: usize = 128 << 10;
/// The longest reason for a refusal, in bytes.
const MAX_REASON: usize = 4096;

/// A connection that carries one call at a time. It ends when it is dropped, or when a call is cancelled.
pub(super) struct Blocks {
    calls: mpsc::Sender<Call>,
    version: u8,
}

struct Call {
    request: Box<Request<Chunks>>,
    flow: Flow,
    outcome: oneshot::Sender<Outcome>,
}

pub(super) enum Outcome {
    Received(Received),
    Failed(Failure),
    /// The connection was closed before any of the request was sent.
    Unsent(Box<Request<Chunks>>),
}

impl Blocks {
    pub async fn open(
        stream: TlsStream<Socket>,
        party: Arc<Party>,
        peer: String,
        version: u8,
    ) -> Result<Blocks, String> {
        let stream = TokioIo::new(YieldingWrites::new(stream));
        let connected = Builder::new().max_buf_size(READ_BUFFER).handshake(stream).await;
        let (sender, connection) = connected.map_err(|error| explained(&error))?;
        let connection = async move {
            if let Err(error) = connection.await {
                tracing::debug!(peer, error = explained(&error), "block connection lost");
            }
        };

        let (calls, queued) = mpsc::channel(1);
        tokio::spawn(run(party, sender, connection.boxed(), queued));
        Ok(Blocks { calls, version })
    }

    pub fn is_closed(&self) -> bool {
        self.calls.is_closed()
    }

    pub async fn call(&mut self, mut request: Box<Request<Chunks>>, flow: Flow) -> Outcome {
        request.body_mut().set_version(self.version);
        let (outcome, finished) = oneshot::channel();
        if let Err(closed) = self.calls.try_send(Call { request, flow, outcome }) {
            return Outcome::Unsent(closed.into_inner().request);
        }
        finished.await.unwrap_or_else(|_| Outcome::Failed(Failure::Broken("connection lost".into())))
    }
}

async fn run(
    party: Arc<Party>,
    mut sender: SendRequest<Chunks>,
    connection: impl Future<Output = ()> + Unpin,
    mut calls: mpsc::Receiver<Call>,
) {
    // Once it has ended, it is dropped and stays pending. `sender` then returns each request unsent.
    let mut connection = connection.fuse();
    loop {
        let call = tokio::select! {
            biased;
            () = &mut connection => {
                calls.close();
                calls.recv().await
            }
            call = calls.recv() => call,
        };
        let Some(mut call) = call else { return };

        let mut exchange = pin!(exchange(&mut sender, *call.request));
        let transfer = pin!(async {
            tokio::select! {
                biased;
                () = &mut connection => {
                    calls.close();
                    exchange.await
                }
                outcome = &mut exchange => outcome,
            }
        });
        tokio::select! {
            biased;
            () = call.outcome.closed() => return,
            outcome = party.block_scheduler().run(call.flow, transfer) => drop(call.outcome.send(outcome)),
        }
    }
}

async fn exchange(sender: &mut SendRequest<Chunks>, request: Request<Chunks>) -> Outcome {
    if sender.ready().await.is_err() {
        return Outcome::Unsent(Box::new(request));
    }
    match sender.try_send_request(request).await {
        Ok(response) => receive(response).await.map_or_else(Outcome::Failed, Outcome::Received),
        Err(mut error) => match error.take_message() {
            Some(request) => Outcome::Unsent(Box::new(request)),
            None => Outcome::Failed(Failure::Broken(explained(error.error()))),
        },
    }
}

async fn receive(response: Response<Incoming>) -> Result<Received, Failure> {
    match response.status() {
        StatusCode::OK => {
            let received = collect_joined(response.into_body(), MAX_ANSWER).await;
            received.map_err(|error| Failure::Broken(explained(&error)))
        }
        StatusCode::SERVICE_UNAVAILABLE => Err(Failure::Overloaded),
        _ => {
            let body = Limited::new(response.into_body(), MAX_REASON).collect().await;
            let reason = body.map(|body| body.to_bytes()).unwrap_or_default();
            Err(Failure::Refused(String::from_utf8_lossy(&reason).into_owned()))
        }
    }
}
