//! A connection: what is wanted, whether it may be had, and then its bytes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use kodiak_sql::error::{Error, Result};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{Mutex, Semaphore};

use super::wire::{self, Request, answer, command, error, option};
use super::{Device, Exports};

/// Options of a negotiation.
const MOST_OPTIONS: usize = 32;
/// Bytes of a permit of a connection's budget.
const PAGE: u32 = 4096;
/// Permits for the bytes that a connection's requests have in memory: 64 MiB.
const BUDGET: u32 = (64 << 20) / PAGE;
/// What the smallest request takes: so many are done at once at most.
const LEAST: u32 = BUDGET / 64;
/// The longest request that the session's own task begins, and the size of its read buffer.
const SMALL: u32 = 64 << 10;
/// The pause before a request is repeated because the database or the object store is unavailable.
const RETRY: Duration = Duration::from_millis(500);

/// What the requests of a connection share.
struct Session<W> {
    device: Arc<dyn Device>,
    replies: Mutex<W>,
    budget: Arc<Semaphore>,
    /// Set once requests must not be repeated: a late write could overwrite what the next connection has written.
    is_ending: AtomicBool,
}

/// Why a request did not succeed.
enum Failure {
    /// The error number for the client.
    Reply(u32),
    /// The session ended first. There is no reply, so a client that reconnects sends the request again.
    Abandoned,
}

/// Ends the retries of a session, also when its task is aborted.
struct EndOnDrop<'a>(&'a AtomicBool);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Until the client has chosen an export; none if it goes away without one.
pub async fn negotiate<R, W>(
    requests: &mut R,
    replies: &mut W,
    exports: &dyn Exports,
) -> Result<Option<Arc<dyn Device>>>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    replies.write_all(&wire::GREETING).await.map_err(Error::internal)?;
    replies.write_u16(wire::HANDSHAKE).await.map_err(Error::internal)?;
    let flags = requests.read_u32().await.map_err(Error::internal)?;
    for _ in 0..MOST_OPTIONS {
        let (chosen, data) = read_option(requests).await?;
        let bytes = match chosen {
            option::ABORT => {
                send(replies, &wire::option_answer(chosen, answer::ACK, &[])).await?;
                return Ok(None);
            }
            option::EXPORT_NAME => {
                // There is no way to refuse but to go away.
                let export = exports.open(std::str::from_utf8(&data).unwrap_or_default()).await?;
                let zeroes = if flags & wire::NO_ZEROES == 0 { 124 } else { 0 };
                let (size, flags) = (export.size().to_be_bytes(), wire::flags(export.is_writable()));
                let bytes = [size.as_slice(), &flags.to_be_bytes(), &vec![0; zeroes]].concat();
                send(replies, &bytes).await?;
                return Ok(Some(export));
            }
            option::INFO | option::GO => match wire::name(&data) {
                None => wire::option_answer(chosen, answer::INVALID, &[]),
                Some(name) => match exports.open(name).await {
                    Err(refusal) => {
                        wire::option_answer(chosen, answer::UNKNOWN, refusal.to_string().as_bytes())
                    }
                    Ok(export) => {
                        let about = wire::export_info(export.size(), wire::flags(export.is_writable()));
                        let infos = [about, wire::block_info()];
                        let infos =
                            infos.map(|info| wire::option_answer(chosen, answer::INFO, &info)).concat();
                        let bytes = [infos, wire::option_answer(chosen, answer::ACK, &[])].concat();
                        if chosen == option::GO {
                            send(replies, &bytes).await?;
                            return Ok(Some(export));
                        }
                        bytes
                    }
                },
            },
            // Lists too: names may have secrets in them.
            _ => wire::option_answer(chosen, answer::UNSUPPORTED, &[]),
        };
        send(replies, &bytes).await?;
    }
    Err(Error::invalid("too many options in the NBD handshake"))
}

async fn send<W: AsyncWrite + Unpin>(replies: &mut W, bytes: &[u8]) -> Result<()> {
    replies.write_all(bytes).await.map_err(Error::internal)
}

async fn read_option<R: AsyncRead + Unpin>(requests: &mut R) -> Result<(u32, Vec<u8>)> {
    let magic = requests.read_u64().await.map_err(Error::internal)?;
    let chosen = requests.read_u32().await.map_err(Error::internal)?;
    let length = requests.read_u32().await.map_err(Error::internal)?;
    if magic != wire::OPTION_MAGIC || length > wire::LONGEST_OPTION {
        return Err(Error::invalid("invalid NBD option header"));
    }
    Ok((chosen, read_bytes(requests, length).await?))
}

async fn read_bytes<R: AsyncRead + Unpin>(requests: &mut R, length: u32) -> Result<Vec<u8>> {
    // Not zeroed first, which costs as much as the read.
    let (mut data, mut rest) = (Vec::with_capacity(length as usize), requests.take(length.into()));
    while rest.limit() > 0 {
        if rest.read_buf(&mut data).await.map_err(Error::internal)? == 0 {
            return Err(Error::invalid("truncated NBD request"));
        }
    }
    Ok(data)
}

/// Does what a client asks for, several things at once and each as soon as it can be, until it goes away.
pub async fn transmit<R, W>(requests: R, replies: W, device: Arc<dyn Device>) -> Result<()>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Send + Unpin + 'static,
{
    let mut requests = BufReader::with_capacity(SMALL as usize, requests);
    let places = Arc::new(Semaphore::new(BUDGET as usize));
    let (replies, is_ending) = (Mutex::new(replies), AtomicBool::new(false));
    let session = Arc::new(Session { device, replies, budget: places.clone(), is_ending });
    let end = EndOnDrop(&session.is_ending);
    loop {
        let mut bytes = [0; Request::SIZE];
        requests.read_exact(&mut bytes).await.map_err(Error::internal)?;
        let request = Request::parse(&bytes).ok_or_else(|| Error::invalid("invalid NBD request header"))?;
        let (is_read, is_write) = (request.command == command::READ, request.command == command::WRITE);
        if request.command == command::DISCONNECT {
            drop(end);
            // What it has asked for before is done first.
            let _all = places.acquire_many(BUDGET).await.map_err(Error::internal)?;
            return Ok(());
        }
        if (is_read || is_write) && request.length > wire::LONGEST {
            // What comes behind a write is not read, so nobody knows how to go on.
            return reply(&session.replies, request, Err(error::INVALID)).await;
        }
        let pages = if is_read || is_write { request.length.div_ceil(PAGE).max(LEAST) } else { LEAST };
        let place = places.clone().acquire_many_owned(pages).await.map_err(Error::internal)?;
        let data =
            if is_write { read_bytes(&mut requests, request.length).await?.into() } else { Bytes::new() };
        let session = session.clone();
        let mut serve = Box::pin(async move {
            let done = match session.perform(request, data).await {
                Ok(pieces) => Ok(pieces),
                Err(Failure::Reply(error)) => Err(error),
                Err(Failure::Abandoned) => return,
            };
            // A client that is gone is noticed when its next request does not come.
            let _ = reply(&session.replies, request, done).await;
            drop(place);
        });
        // A small request that need not wait takes less time than a switch to another task.
        if request.length > SMALL || serve.as_mut().now_or_never().is_none() {
            tokio::spawn(serve);
        }
    }
}

impl<W: AsyncWrite + Unpin> Session<W> {
    /// Returns what was read.
    ///
    /// A guest takes an I/O error as final and remounts its file system read-only. So a request is repeated for as long as
    /// the database or the object store is unavailable and the client stays connected. Every command is idempotent.
    async fn perform(&self, request: Request, data: Bytes) -> Result<Vec<Bytes>, Failure> {
        let end = request.offset.checked_add(request.length.into()).filter(|end| *end <= self.device.size());
        let range = request.offset..end.ok_or(Failure::Reply(error::INVALID))?;
        let changes = matches!(request.command, command::WRITE | command::TRIM | command::ZERO);
        if changes && !self.device.is_writable() {
            return Err(Failure::Reply(error::NOT_PERMITTED));
        }
        let device = &*self.device;
        match request.command {
            command::READ => return self.retry(|| device.read(range.clone())).await,
            command::WRITE => self.retry(|| device.write(range.start, data.clone())).await?,
            command::TRIM | command::ZERO => self.retry(|| device.zero(range.clone())).await?,
            command::FLUSH => self.retry(|| device.flush()).await?,
            _ => return Err(Failure::Reply(error::INVALID)),
        }
        if changes && request.flags & wire::FUA != 0 {
            self.retry(|| device.flush()).await?;
        }
        Ok(Vec::new())
    }

    async fn retry<T, F: Future<Output = Result<T>>>(&self, attempt: impl Fn() -> F) -> Result<T, Failure> {
        loop {
            match attempt().await {
                Err(error) if error.is_database_unavailable() || error.is_store_unavailable() => {}
                Err(error) if self.device.is_fenced().await => {
                    tracing::warn!(%error, "closing the NBD connection of a volume that is no longer served here");
                    self.budget.close();
                    let _already_closed = self.replies.lock().await.shutdown().await;
                    return Err(Failure::Abandoned);
                }
                done => return done.map_err(|error| Failure::Reply(failed(&error))),
            }
            tokio::time::sleep(RETRY).await;
            if !self.is_connected().await {
                return Err(Failure::Abandoned);
            }
        }
    }

    async fn is_connected(&self) -> bool {
        // While the budget is used up, no request is read, so the end of the stream is not seen. An empty write fails if
        // the client has closed a Unix socket. Closing the budget then ends the session.
        if self.replies.lock().await.write(&[]).await.is_err() {
            self.budget.close();
            return false;
        }
        !self.is_ending.load(Ordering::Acquire)
    }
}

fn failed(failure: &Error) -> u32 {
    tracing::warn!(error = %failure, "NBD request failed");
    if matches!(failure, Error::Full(_)) { error::NO_SPACE } else { error::IO }
}

async fn reply<W: AsyncWrite + Unpin>(
    replies: &Mutex<W>,
    request: Request,
    done: Result<Vec<Bytes>, u32>,
) -> Result<()> {
    let (pieces, error) = match done {
        Ok(pieces) => (pieces, 0),
        Err(error) => (Vec::new(), error),
    };
    let head = wire::reply(request.cookie, error);
    let mut replies = replies.lock().await;
    // A small read is one packet.
    if let [piece] = pieces.as_slice()
        && piece.len() <= 64 << 10
    {
        return replies.write_all(&[head.as_slice(), piece].concat()).await.map_err(Error::internal);
    }
    replies.write_all(&head).await.map_err(Error::internal)?;
    for piece in pieces {
        replies.write_all(&piece).await.map_err(Error::internal)?;
    }
    Ok(())
}
