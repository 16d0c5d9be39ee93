//! Relays the NBD connection of a volume's only writer, and replays its unflushed changes after a reconnect.
//!
//! A change is acknowledged to the client in one of two ways:
//!
//! - It is in the journal.
//! - A flush that was sent after it has succeeded. That flush also releases every older record, so a replay cannot undo
//!   the change. This is the way of a FUA request, of a change that does not fit into the journal, and of overlapping
//!   changes in flight, whose order only the export knows.
//!
//! A change that was not acknowledged is the client's to repeat.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

use super::Journal;
use super::wire::{self, Peer, Reply, Request, flush_if_idle, forward, read_array};
use crate::Duplex;

/// The longest write that QEMU sends.
const MAX_PAYLOAD: usize = 32 << 20;
/// Bytes of requests in flight.
const BUDGET: usize = 2 * MAX_PAYLOAD;
/// What a small request takes from the budget, which bounds their number.
const MIN_COST: usize = BUDGET / 256;
const SHRINK_INTERVAL: Duration = Duration::from_secs(10);
/// The client reconnects as soon as its connection closes.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// Relays until either side closes. `pid` is the client's process. The export must have finished with earlier connections.
pub async fn relay(client: impl Duplex, pid: Option<u32>, export: impl Duplex, mut journal: Journal) {
    let (mut client, mut export) = (Peer::new(client), Peer::new(export));
    if let Err(error) = negotiate(&mut client, &mut export).await {
        return tracing::debug!(%error, "a volume's connection ended in the handshake");
    }
    if let Err(error) = replay(&mut journal, &mut export).await.and_then(|()| journal.claim(pid)) {
        tracing::warn!(%error, "failed to replay a guest's unflushed writes; it stays paused until that succeeds");
        return tokio::time::sleep(FAILURE_PAUSE).await;
    }
    let (budget, (outbox, queued)) = (Semaphore::new(BUDGET), mpsc::unbounded_channel());
    let state = Mutex::new(State { journal, outbox, pending: HashMap::new(), cookie: 0, is_flushing: false });
    let Err(error) = tokio::select! {
        result = receive_requests(&mut client.reader, &budget, &state) => result,
        result = send_requests(queued, &mut export.writer) => result,
        result = forward_replies(&mut export.reader, &mut client.writer, &state) => result,
        never = keep_shrinking(&state) => match never {},
    };
    tracing::debug!(%error, "a volume's connection ended");
}

/// Passes the handshake on until the client has chosen an export. It refuses extensions, so all replies are simple ones.
async fn negotiate(client: &mut Peer<impl Duplex>, export: &mut Peer<impl Duplex>) -> io::Result<()> {
    const EXPORT_NAME: u32 = 1;
    const ABORT: u32 = 2;
    const INFO: u32 = 6;
    const GO: u32 = 7;
    const REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
    const ACK: u32 = 1;
    const ERROR: u32 = 1 << 31;
    const UNSUPPORTED: u32 = ERROR | 1;

    // The greeting, and the client's flags.
    forward(&mut export.reader, &mut client.writer, 18).await?;
    client.writer.flush().await?;
    forward(&mut client.reader, &mut export.writer, 4).await?;
    loop {
        let header = read_array::<16>(&mut client.reader).await?;
        let (option, length) = ((&header[8..]).get_u32(), (&header[12..]).get_u32());
        if !header.starts_with(wire::OPTION_MAGIC) || matches!(option, EXPORT_NAME | ABORT) {
            return Err(wire::invalid("option"));
        }
        if !matches!(option, INFO | GO) {
            forward(&mut client.reader, &mut tokio::io::sink(), length.into()).await?;
            client.writer.write_u64(REPLY_MAGIC).await?;
            client.writer.write_all([option, UNSUPPORTED, 0].map(u32::to_be_bytes).as_flattened()).await?;
            client.writer.flush().await?;
            continue;
        }
        export.writer.write_all(&header).await?;
        forward(&mut client.reader, &mut export.writer, length.into()).await?;
        export.writer.flush().await?;
        let mut kind = 0;
        while kind != ACK && kind & ERROR == 0 {
            let header = read_array::<20>(&mut export.reader).await?;
            kind = (&header[12..]).get_u32();
            client.writer.write_all(&header).await?;
            forward(&mut export.reader, &mut client.writer, (&header[16..]).get_u32().into()).await?;
        }
        client.writer.flush().await?;
        if option == GO && kind == ACK {
            return Ok(());
        }
    }
}

/// Repeats the journal's changes one at a time, because an export may reorder requests. Leaves the journal empty.
async fn replay(journal: &mut Journal, export: &mut Peer<impl Duplex>) -> io::Result<()> {
    journal.discard_if_orphaned()?;
    let (mut position, mut count) = (journal.head(), 0);
    while position < journal.tail() {
        let (request, payload, next) = journal.record(position)?;
        call(export, Request { flags: request.flags & !wire::FAST_ZERO, ..request }, &payload).await?;
        (position, count) = (next, count + 1);
    }
    if count > 0 {
        call(export, Request { command: wire::FLUSH, ..Request::default() }, &[]).await?;
        tracing::info!(count, "replayed a guest's unflushed writes");
    }
    journal.release(position)
}

async fn call(export: &mut Peer<impl Duplex>, request: Request, payload: &[u8]) -> io::Result<()> {
    export.writer.write_all(&request.to_bytes()).await?;
    export.writer.write_all(payload).await?;
    export.writer.flush().await?;
    match Reply::read(&mut export.reader).await? {
        Reply { cookie, .. } if cookie != request.cookie => Err(wire::invalid("cookie")),
        Reply { error: 0, .. } => Ok(()),
        Reply { error, .. } => Err(io::Error::from_raw_os_error(error.cast_signed())),
    }
}

/// The client's claim to a reply.
struct Caller<'a> {
    cookie: u64,
    _cost: SemaphorePermit<'a>,
}

/// A request that the export has not answered.
enum Pending<'a> {
    Change {
        caller: Caller<'a>,
        request: Bytes,
        range: Range<u64>,
        needs_flush: bool,
    },
    /// It covers the journal's records before `position`. Without a caller, it only makes space.
    Flush {
        caller: Option<Caller<'a>>,
        position: u64,
    },
    /// A successful reply has `length` bytes of data.
    Other {
        caller: Caller<'a>,
        length: u32,
    },
}

struct State<'a> {
    journal: Journal,
    /// Bounded by the budget: each entry belongs to a caller, except for one flush.
    outbox: mpsc::UnboundedSender<Bytes>,
    /// By the cookie that the export sees.
    pending: HashMap<u64, Pending<'a>>,
    cookie: u64,
    /// Whether a flush without a caller is pending.
    is_flushing: bool,
}

impl<'a> State<'a> {
    /// `bytes` has space for the header, and then the payload.
    fn submit(&mut self, request: Request, mut bytes: Vec<u8>, caller: Caller<'a>) {
        if request.command == wire::FLUSH {
            return self.flush(Some(caller));
        }
        let header = Request { flags: request.flags & !wire::FUA, cookie: self.cookie, ..request };
        bytes[..Request::SIZE].copy_from_slice(&header.to_bytes());
        let bytes = Bytes::from(bytes);
        if !wire::is_change(request.command) {
            let length = if request.command == wire::READ { request.length } else { 0 };
            return self.send(bytes, Pending::Other { caller, length });
        }
        let (range, mut needs_flush) = (request.range(), request.flags & wire::FUA != 0);
        for other in self.pending.values_mut() {
            if let Pending::Change { range: theirs, needs_flush: they_need_flush, .. } = other
                && theirs.start < range.end
                && range.start < theirs.end
            {
                (needs_flush, *they_need_flush) = (true, true);
            }
        }
        self.send(bytes.clone(), Pending::Change { caller, request: bytes, range, needs_flush });
    }

    fn flush(&mut self, caller: Option<Caller<'a>>) {
        let request = Request { command: wire::FLUSH, cookie: self.cookie, ..Request::default() };
        self.is_flushing |= caller.is_none();
        let pending = Pending::Flush { caller, position: self.journal.tail() };
        self.send(Bytes::copy_from_slice(&request.to_bytes()), pending);
    }

    fn send(&mut self, request: Bytes, pending: Pending<'a>) {
        self.pending.insert(self.cookie, pending);
        self.cookie += 1;
        // The receiver lives as long as the relay.
        let _ = self.outbox.send(request);
    }

    /// Returns the caller to reply to, if any, and the length of the data that follows the reply.
    fn complete(&mut self, reply: Reply) -> io::Result<Option<(Caller<'a>, u32)>> {
        let is_done = reply.error == 0;
        match self.pending.remove(&reply.cookie).ok_or_else(|| wire::invalid("cookie"))? {
            Pending::Other { caller, length } => Ok(Some((caller, if is_done { length } else { 0 }))),
            Pending::Change { caller, .. } if !is_done => Ok(Some((caller, 0))),
            Pending::Change { caller, request, needs_flush, .. } => {
                if needs_flush || !self.journal.append(&request) {
                    self.flush(Some(caller));
                    return Ok(None);
                }
                if self.journal.is_half_full() && !self.is_flushing {
                    self.flush(None);
                }
                Ok(Some((caller, 0)))
            }
            Pending::Flush { caller, position } => {
                self.is_flushing &= caller.is_some();
                if is_done {
                    self.journal.release(position)?;
                }
                Ok(caller.map(|caller| (caller, 0)))
            }
        }
    }
}

async fn receive_requests<'a>(
    client: &mut (impl AsyncRead + Unpin),
    budget: &'a Semaphore,
    state: &Mutex<State<'a>>,
) -> io::Result<Infallible> {
    loop {
        let header = read_array(client).await?;
        let request = Request::parse(&header)?;
        if request.payload() > MAX_PAYLOAD {
            return Err(wire::invalid("write length"));
        }
        let cost = budget.acquire_many(request.payload().max(MIN_COST) as u32).await;
        let caller = Caller { cookie: request.cookie, _cost: cost.map_err(io::Error::other)? };
        let mut bytes = Vec::with_capacity(Request::SIZE + request.payload());
        bytes.extend(header);
        let mut payload = (&mut *client).take(request.payload() as u64);
        while payload.limit() > 0 {
            if payload.read_buf(&mut bytes).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        state.lock().submit(request, bytes, caller);
    }
}

async fn send_requests(
    mut queued: mpsc::UnboundedReceiver<Bytes>,
    export: &mut (impl AsyncWrite + Unpin),
) -> io::Result<Infallible> {
    while let Some(request) = queued.recv().await {
        export.write_all(&request).await?;
        if queued.is_empty() {
            export.flush().await?;
        }
    }
    Err(io::ErrorKind::BrokenPipe.into())
}

async fn forward_replies(
    export: &mut BufReader<impl AsyncRead + Unpin>,
    client: &mut (impl AsyncWrite + Unpin),
    state: &Mutex<State<'_>>,
) -> io::Result<Infallible> {
    loop {
        flush_if_idle(export, client).await?;
        let reply = Reply::read(export).await?;
        let Some((caller, length)) = state.lock().complete(reply)? else { continue };
        client.write_all(&Reply { cookie: caller.cookie, ..reply }.to_bytes()).await?;
        forward(export, client, length.into()).await?;
    }
}

async fn keep_shrinking(state: &Mutex<State<'_>>) -> Infallible {
    loop {
        tokio::time::sleep(SHRINK_INTERVAL).await;
        state.lock().journal.shrink();
    }
}
