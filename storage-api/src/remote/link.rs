//! The connections to one peer.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use http::header;
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::AsyncBufReadExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::blocks::{Blocks, Outcome};
use super::breaker::Breaker;
use super::messages::Messages;
use super::{
    BULK_PATH, Call, Carries, Chunks, Frame, Party, Received, Socket, host_name, identify, socket, with_alpn,
};
use crate::connect_with_fallback;
use crate::fair::Flow;

/// Connections for blocks that are kept for the next.
const MAX_IDLE: usize = 16;
/// They are closed after this long without use, before the server does it.
const IDLE: Duration = Duration::from_secs(20);
/// Connections beyond [`MAX_IDLE`] are kept for up to this long. Calls end in bursts, and a handshake costs more than a call.
const SURPLUS_IDLE: Duration = Duration::from_secs(2);
/// The longest wait for a block connection, in connect deadlines.
const BLOCK_CONNECT_DEADLINES: u32 = 5;
/// The bytes of the largest message that counts as small.
const SMALL_MESSAGE: usize = 64 << 10;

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

/// The kind of connection that a call needs. A connection delivers in order, so small messages have their own.
#[derive(Clone, Copy)]
pub(super) enum Route {
    Message,
    LargeMessage,
    Block(Flow),
}

impl Route {
    pub fn of(call: &Call) -> Route {
        if call.is_bulk() {
            Route::Block(call.flow())
        } else if call.asks_for_many_entries() {
            Route::LargeMessage
        } else {
            Route::Message
        }
    }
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
    /// One connection can use only one core, so a large machine has several. The second half is for large messages.
    messages: Vec<Mutex<Slot>>,
    idle: Mutex<Vec<Idle>>,
    is_trim_scheduled: AtomicBool,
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
            messages: (0..crate::budget::grown(2)).map(|_| Mutex::new(Slot::Empty)).collect(),
            idle: Mutex::default(),
            is_trim_scheduled: AtomicBool::new(false),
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

    async fn open_messages(self: &Arc<Self>) -> Result<Messages, String> {
        let (stream, version) = self.connect(Carries::Messages).await?;
        let link = Arc::downgrade(self);
        let on_failure = move || link.upgrade().iter().for_each(|link| link.discard_open_connections());
        Ok(Messages::open(stream, &self.peer, version, on_failure))
    }

    /// A network fault that breaks one connection has usually broken the others too, and each of them would fail its
    /// next call. Calls in progress keep their connections.
    fn discard_open_connections(&self) {
        for slot in &self.messages {
            let mut slot = slot.lock();
            if matches!(*slot, Slot::Open(_)) {
                *slot = Slot::Empty;
            }
        }
        self.idle.lock().clear();
    }

    /// The connection for messages. It is made by a task of its own: callers that give up early must not
    /// keep others from getting one, nor the breaker from learning that there is none.
    fn messages(self: &Arc<Self>, number: usize) -> Connecting {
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

    /// Makes a call over the connection that suits it.
    pub async fn send(self: &Arc<Self>, route: Route, frame: Frame) -> Result<Received, Failure> {
        let half = self.messages.len() / 2;
        let first = match route {
            Route::Block(flow) => return self.block(frame, flow).await,
            Route::Message if frame.len() <= SMALL_MESSAGE => 0,
            Route::Message | Route::LargeMessage => half,
        };
        self.message(first + super::sharded::thread_shard() % half, frame).await
    }

    /// Sends a message and waits for its answer. Sent twice only if nothing of it was sent the first time.
    async fn message(self: &Arc<Self>, number: usize, mut frame: Frame) -> Result<Received, Failure> {
        loop {
            let connection = self.messages(number).await.map_err(Failure::Connect)?;
            // The connection has been lost since; the next turn makes another.
            match connection.call(frame).await {
                Ok(answer) => return answer,
                Err(unsent) => frame = unsent,
            }
        }
    }

    async fn open_blocks(&self) -> Result<Blocks, String> {
        let (stream, version) = self.connect(Carries::Blocks).await?;
        Blocks::open(stream, self.party.clone(), self.peer.clone(), version).await
    }

    fn take_idle(&self) -> Option<Blocks> {
        let mut idle = self.idle.lock();
        idle.retain(|idle| idle.since.elapsed() < IDLE && !idle.connection.is_closed());
        idle.pop().map(|idle| idle.connection)
    }

    fn keep(self: &Arc<Self>, connection: Blocks) {
        let limit = crate::budget::grown(MAX_IDLE);
        let mut idle = self.idle.lock();
        idle.push(Idle { connection, since: Instant::now() });
        if idle.len() <= limit || self.is_trim_scheduled.swap(true, Ordering::Relaxed) {
            return;
        }

        let link = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(SURPLUS_IDLE).await;
            let mut idle = link.idle.lock();
            let surplus = idle.len().saturating_sub(limit);
            idle.drain(..surplus);
            link.is_trim_scheduled.store(false, Ordering::Relaxed);
        });
    }

    /// Sends a message with a block or for one, over a connection that nothing else uses meanwhile.
    async fn block(self: &Arc<Self>, frame: Frame, flow: Flow) -> Result<Received, Failure> {
        let request = http::Request::post(BULK_PATH).header(header::HOST, &self.host);
        let request = request.body(Chunks::from(frame)).map_err(|error| Failure::Broken(explained(&error)));
        let mut request = Box::new(request?);
        loop {
            let kept = self.take_idle();
            let fresh = kept.is_none();
            let mut connection = match kept {
                Some(kept) => kept,
                None => self.open_blocks().await.map_err(Failure::Connect)?,
            };
            match connection.call(request, flow).await {
                Outcome::Received(received) => {
                    self.keep(connection);
                    return Ok(received);
                }
                Outcome::Failed(failure) => return Err(failure),
                // The peer had closed it while it was idle.
                Outcome::Unsent(unsent) if !fresh => request = unsent,
                Outcome::Unsent(_) => {
                    return Err(Failure::Broken("the peer has closed the connection".into()));
                }
            }
        }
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
