//! The connections to one peer.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use http::{StatusCode, header};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::breaker::Breaker;
use super::frame::collect_joined;
use super::messages::Messages;
use super::{
    BULK_PATH, Carries, Chunks, Frame, MAX_ANSWER, Party, Received, Socket, host_name, identify, socket,
    with_alpn,
};
use crate::connect_with_fallback;

/// Connections for blocks that are kept for the next.
const MAX_IDLE: usize = 16;
/// They are closed after this long without use, before the server does it.
const IDLE: Duration = Duration::from_secs(20);
/// The longest wait for a block connection, in connect deadlines.
const BLOCK_CONNECT_DEADLINES: u32 = 5;

/// The largest read of a response. It stays in the CPU cache until it is copied.
const READ_BUFFER: usize = 128 << 10;

/// Why there is no answer.
#[derive(Debug)]
pub(super) enum Failure {
    /// No connection. The breaker knows already.
    Connect(String),
    /// The connection broke: the peer may have done it or not.
    Broken(String),
    /// The peer does not talk with us.
    Refused(String),
    /// The peer has too much to do.
    Overloaded,
}

/// A connection for blocks, and the version that is spoken over it.
struct Blocks {
    sender: http1::SendRequest<Chunks>,
    version: u8,
}

type Connecting = Shared<BoxFuture<'static, Result<Messages, String>>>;

enum Slot {
    Empty,
    Connecting(Connecting),
    Open(Messages),
}

struct Idle {
    connection: Blocks,
    since: Instant,
}

/// The way to a peer.
pub(super) struct Link {
    party: Arc<Party>,
    peer: String,
    address: Mutex<String>,
    fallback: Mutex<Option<String>>,
    connect_deadline: Duration,
    host: String,
    for_messages: Arc<ClientConfig>,
    for_blocks: Arc<ClientConfig>,
    pub breaker: Breaker,
    /// One connection can use only one core, so a large machine has several.
    messages: Vec<Mutex<Slot>>,
    idle: Mutex<Vec<Idle>>,
}

impl Link {
    pub fn new(
        party: Arc<Party>,
        peer: &str,
        address: &str,
        config: &ClientConfig,
        connect_deadline: Duration,
    ) -> Arc<Link> {
        Arc::new(Link {
            host: host_name(peer, party.cluster()),
            for_messages: Arc::new(with_alpn(config, party.versions().offered(Carries::Messages))),
            for_blocks: Arc::new(with_alpn(config, party.versions().offered(Carries::Blocks))),
            party,
            peer: peer.to_owned(),
            address: Mutex::new(address.to_owned()),
            fallback: Mutex::default(),
            connect_deadline,
            breaker: Breaker::new(peer),
            messages: (0..crate::budget::grown(1)).map(|_| Mutex::new(Slot::Empty)).collect(),
            idle: Mutex::default(),
        })
    }

    pub fn peer(&self) -> &str {
        &self.peer
    }

    /// New connections go to another address.
    pub fn moved(&self, address: &str) {
        let mut current = self.address.lock();
        if *current != address {
            address.clone_into(&mut current);
            self.reset();
        }
    }

    pub fn set_fallback(&self, address: Option<String>) {
        let mut current = self.fallback.lock();
        if *current != address {
            *current = address;
            self.reset();
        }
    }

    /// Another process answers now: connections to the one before, and its failures, are forgotten.
    pub fn reset(&self) {
        self.messages.iter().for_each(|slot| *slot.lock() = Slot::Empty);
        self.idle.lock().clear();
        self.breaker.succeeded();
    }

    /// Connects, and makes sure that it is the node that is meant; with the version that both speak.
    async fn connect_to(&self, address: String, carries: Carries) -> Result<(TlsStream<Socket>, u8), String> {
        let versions = self.party.versions();
        let config = match carries {
            Carries::Messages => &self.for_messages,
            Carries::Blocks => &self.for_blocks,
        };
        let stream = TcpStream::connect(address).await.map_err(|error| error.to_string())?;
        let stream = socket(stream).map_err(|error| error.to_string())?;
        let host = ServerName::try_from(self.host.clone()).map_err(|error| error.to_string())?;
        let stream = TlsConnector::from(config.clone()).connect(host, stream).await;
        let mut stream = stream.map_err(|error| match explained(&error) {
            error if error.contains("NoApplicationProtocol") => format!(
                "the peer does not support node protocol {versions}: nodes must run the same or adjacent \
                 versions, so upgrade one version at a time ({error})"
            ),
            error => error,
        })?;
        if carries == Carries::Messages {
            // With TLS 1.3 a server looks at our certificate when for us the handshake is over. It speaks
            // first: what it says, or why it does not, shows before anything is sent.
            stream.fill_buf().await.map_err(|error| explained(&error))?;
        }
        let (_, session) = stream.get_ref();
        let agreed = session.alpn_protocol().and_then(|protocol| versions.agreed(protocol));
        let Some((_, version)) = agreed.filter(|(carried, _)| *carried == carries) else {
            return Err("the peer is not a storage node".into());
        };
        let certificate = session.peer_certificates().and_then(|chain| chain.first());
        let identity = identify(certificate.ok_or("no certificate")?, self.party.cluster())?;
        self.party.view().admit(&identity.node, &identity.certificate)?;
        Ok((stream, version))
    }

    /// Connects to either address within the deadline, and tells the breaker of a failure.
    async fn connect(&self, carries: Carries) -> Result<(TlsStream<Socket>, u8), String> {
        let address = self.address.lock().clone();
        let fallback = self.fallback.lock().clone();
        // Boxed, so that a call over an open connection does not reserve space for handshakes.
        let connect = connect_with_fallback(
            self.connect_to(address.clone(), carries).boxed(),
            fallback.map(|fallback| self.connect_to(fallback, carries).boxed()),
        );
        let mut connect = std::pin::pin!(connect);
        let mut deadlines = 0;
        let connected = loop {
            if let Ok(connected) = timeout(self.connect_deadline, &mut connect).await {
                break connected;
            }
            deadlines += 1;
            // Block connections open in bursts while both nodes are busiest, and a failure can end a download.
            let may_be_busy = carries == Carries::Blocks && self.breaker.is_closed();
            if !may_be_busy || deadlines == BLOCK_CONNECT_DEADLINES {
                break Err(format!("connection timed out after {:?}", self.connect_deadline * deadlines));
            }
        };
        connected.map_err(|error| {
            let error = format!("cannot connect to node {} at {address}: {error}", self.peer);
            self.breaker.failed(Instant::now(), error.clone());
            error
        })
    }

    async fn open_messages(&self) -> Result<Messages, String> {
        let (stream, version) = self.connect(Carries::Messages).await?;
        Ok(Messages::open(stream, &self.peer, version))
    }

    /// The connection for messages. It is made by a task of its own: callers that give up early must not
    /// keep others from getting one, nor the breaker from learning that there is none.
    fn messages(self: &Arc<Self>) -> Connecting {
        let number = super::sharded::thread_shard() % self.messages.len();
        let mut slot = self.messages[number].lock();
        match &*slot {
            Slot::Open(open) if !open.is_closed() => {
                let open = open.clone();
                return std::future::ready(Ok(open)).boxed().shared();
            }
            Slot::Connecting(connecting) if connecting.peek().is_none() => return connecting.clone(),
            _ => {}
        }
        let link = self.clone();
        let task = tokio::spawn(async move {
            let opened = link.open_messages().await;
            *link.messages[number].lock() = opened.clone().map_or(Slot::Empty, Slot::Open);
            opened
        });
        let ended = |joined: Result<_, tokio::task::JoinError>| joined.unwrap_or_else(|e| Err(e.to_string()));
        let connecting = task.map(ended).boxed().shared();
        *slot = Slot::Connecting(connecting.clone());
        connecting
    }

    /// Sends a message and waits for its answer. Sent twice only if nothing of it was sent the first time.
    pub async fn message(self: &Arc<Self>, mut frame: Frame) -> Result<Received, Failure> {
        loop {
            let connection = self.messages().await.map_err(Failure::Connect)?;
            // The connection has been lost since; the next turn makes another.
            match connection.call(frame).await {
                Ok(answer) => return answer,
                Err(unsent) => frame = unsent,
            }
        }
    }

    async fn open_blocks(&self) -> Result<Blocks, String> {
        let (stream, version) = self.connect(Carries::Blocks).await?;
        let mut builder = http1::Builder::new();
        builder.max_buf_size(READ_BUFFER);
        let connected = builder.handshake(TokioIo::new(stream)).await;
        let (sender, connection) = connected.map_err(|error| explained(&error))?;
        let peer = self.peer.clone();
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(peer, error = explained(&error), "block connection lost");
            }
        });
        Ok(Blocks { sender, version })
    }

    fn take_idle(&self) -> Option<Blocks> {
        let mut idle = self.idle.lock();
        idle.retain(|idle| idle.since.elapsed() < IDLE && !idle.connection.sender.is_closed());
        idle.pop().map(|idle| idle.connection)
    }

    async fn keep(&self, mut connection: Blocks) {
        if connection.sender.ready().await.is_ok() {
            let mut idle = self.idle.lock();
            if idle.len() < crate::budget::grown(MAX_IDLE) {
                idle.push(Idle { connection, since: Instant::now() });
            }
        }
    }

    /// Sends a message with a block or for one, over a connection that nothing else uses meanwhile.
    pub async fn block(&self, frame: Frame) -> Result<Received, Failure> {
        let broken = |error: &(dyn Error + 'static)| Failure::Broken(explained(error));
        let request = http::Request::post(BULK_PATH).header(header::HOST, &self.host);
        let mut request = request.body(Chunks::from(frame)).map_err(|error| broken(&error))?;
        let (connection, response) = loop {
            let kept = self.take_idle();
            let fresh = kept.is_none();
            let mut connection = match kept {
                Some(kept) => kept,
                None => self.open_blocks().await.map_err(Failure::Connect)?,
            };
            request.body_mut().set_version(connection.version);
            match connection.sender.try_send_request(request).await {
                Ok(response) => break (connection, response),
                // The peer had closed it while it was idle, and nothing was sent.
                Err(mut error) => match error.take_message() {
                    Some(unsent) if !fresh => request = unsent,
                    _ => return Err(broken(error.error())),
                },
            }
        };
        let status = response.status();
        if status == StatusCode::OK {
            let answer = collect_joined(response.into_body(), MAX_ANSWER).await;
            let answer = answer.map_err(|error| broken(&error))?;
            self.keep(connection).await;
            return Ok(answer);
        }
        if status == StatusCode::SERVICE_UNAVAILABLE {
            return Err(Failure::Overloaded);
        }
        let text = http_body_util::Limited::new(response.into_body(), 4096);
        let text =
            http_body_util::BodyExt::collect(text).await.map(|body| body.to_bytes()).unwrap_or_default();
        Err(Failure::Refused(String::from_utf8_lossy(&text).into_owned()))
    }
}

/// An error with its causes, and what to do about those that an operator can cause.
pub(super) fn explained(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let next = error.to_string();
        if !text.ends_with(&next) {
            text = format!("{text}: {next}");
        }
        cause = error.source();
    }
    let hint = if ["UnknownIssuer", "UnknownCA", "BadSignature"].iter().any(|what| text.contains(what)) {
        " (one of the certificates was issued by another cluster's CA: check the address)"
    } else if text.contains("Expired") || text.contains("expired") {
        " (a certificate has expired: check the clocks)"
    } else if text.contains("not valid for name") || text.contains("NotValidForName") {
        " (a different node is listening there: the address in the cluster map is wrong)"
    } else {
        ""
    };
    text + hint
}
