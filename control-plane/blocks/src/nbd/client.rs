//! The other side of the protocol: many requests at once over one connection.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use kodiak_sql::error::{Error, Result};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

use super::wire::{self, Request, answer, chunk, command, option};
use super::{Device, PATIENCE, ReadHalf, WriteHalf};

/// What is asked to know which parts are zeros.
const ALLOCATION: &str = "base:allocation";
/// Of such a part.
const ZEROS: u32 = 0b10;
/// Bytes of the longest chunk that is taken: those of a read, or what is said of the parts of one request.
const LONGEST_CHUNK: u32 = wire::LONGEST + 64;
/// Bytes whose parts are asked for at once.
const PARTS: u64 = 1 << 30;
/// Requests that wait to be sent; who has one more waits.
const WAITING: usize = 16;
/// Most replies to one option. Servers send at most four.
const MAX_OPTION_REPLIES: usize = 64;
/// Largest export, as in QEMU. Adding a request's length to an offset then cannot overflow.
const MAX_SIZE: u64 = u64::MAX / 2;

/// An export that is open. Dropped, it is closed.
pub struct Client {
    size: u64,
    writable: bool,
    /// Whether the server says which parts are zeros.
    knows_zeros: bool,
    last: AtomicU64,
    /// Heads, and what is written. They are sent whole, whoever stops waiting.
    requests: mpsc::Sender<(Vec<u8>, Bytes)>,
    waiting: Arc<Waiting>,
    talking: AbortHandle,
}

/// Requests that are not answered yet; none after the connection's end.
struct Waiting(Mutex<Option<HashMap<u64, Asked>>>);

struct Asked {
    offset: u64,
    /// What is read, as it comes.
    data: Vec<u8>,
    /// Bytes of `data` that the server has not sent yet.
    missing: usize,
    /// Lengths of parts, and what they are.
    parts: Vec<(u32, u32)>,
    failure: Option<u32>,
    done: oneshot::Sender<Result<Told>>,
}

/// What came of a request.
struct Told {
    data: Vec<u8>,
    parts: Vec<(u32, u32)>,
}

fn nonsense() -> Error {
    Error::internal("invalid NBD response from the server")
}

fn closed() -> Error {
    Error::Unavailable("The NBD connection was lost.".into())
}

/// An answer to an option: its kind, and what it says.
async fn answered<R: AsyncRead + Unpin>(replies: &mut R) -> Result<(u32, Vec<u8>)> {
    if replies.read_u64().await.map_err(Error::internal)? != wire::ANSWER_MAGIC {
        return Err(nonsense());
    }
    let _option = replies.read_u32().await.map_err(Error::internal)?;
    let kind = replies.read_u32().await.map_err(Error::internal)?;
    let length = replies.read_u32().await.map_err(Error::internal)?;
    if length > wire::LONGEST_OPTION {
        return Err(nonsense());
    }
    let mut data = vec![0; length as usize];
    replies.read_exact(&mut data).await.map_err(Error::internal)?;
    Ok((kind, data))
}

/// The answers to an option, but for the acknowledgement at their end; none if it is refused.
async fn choose<R, W>(
    (replies, requests): (&mut R, &mut W),
    (chosen, data): (u32, &[u8]),
) -> Result<std::result::Result<Vec<Vec<u8>>, String>>
where
    R: AsyncRead + Unpin,
    W: AsyncWrite + Unpin,
{
    requests.write_all(&wire::option(chosen, data)).await.map_err(Error::internal)?;
    let mut all = Vec::new();
    for _ in 0..MAX_OPTION_REPLIES {
        match answered(replies).await? {
            (answer::ACK, _) => return Ok(Ok(all)),
            (answer::INFO | answer::CONTEXT, data) => all.push(data),
            (_, words) => return Ok(Err(String::from_utf8_lossy(&words).into_owned())),
        }
    }
    Err(nonsense())
}

impl Client {
    /// Opens an export over a connection that is made already, both of its halves.
    pub async fn open<R, W>((replies, requests): (R, W), name: &str) -> Result<Client>
    where
        R: AsyncRead + Send + Unpin + 'static,
        W: AsyncWrite + Send + Unpin + 'static,
    {
        let opened = Client::boxed_negotiation(Box::new(replies), Box::new(requests), name);
        tokio::time::timeout(PATIENCE, opened).await.map_err(|_| closed())?
    }

    #[inline(never)]
    fn boxed_negotiation<'a>(
        replies: ReadHalf<'static>,
        requests: WriteHalf,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Client>> {
        Box::pin(Client::negotiate((BufReader::new(replies), requests), name))
    }

    async fn negotiate<R, W>((mut replies, mut requests): (R, W), name: &str) -> Result<Client>
    where
        R: AsyncRead + Send + Unpin + 'static,
        W: AsyncWrite + Send + Unpin + 'static,
    {
        let mut greeting = [0; wire::GREETING.len()];
        replies.read_exact(&mut greeting).await.map_err(Error::internal)?;
        if greeting != wire::GREETING {
            return Err(nonsense());
        }
        let flags = replies.read_u16().await.map_err(Error::internal)?;
        requests.write_u32(u32::from(flags & wire::HANDSHAKE)).await.map_err(Error::internal)?;
        let chunks = choose((&mut replies, &mut requests), (option::CHUNKS, &[])).await?.is_ok();
        let context = [&wire::named(name), &1_u32.to_be_bytes()[..], &wire::named(ALLOCATION)].concat();
        let knows_zeros = chunks && {
            let context = choose((&mut replies, &mut requests), (option::SET_CONTEXT, &context)).await?;
            context.is_ok_and(|contexts| contexts.len() == 1)
        };
        let wanted = [wire::named(name), vec![0, 0]].concat();
        let about = choose((&mut replies, &mut requests), (option::GO, &wanted)).await?;
        let about = about.map_err(|why| Error::internal(format!("cannot open the NBD export: {why}")))?;
        let export = about.iter().find(|info| info.starts_with(&[0, 0]) && info.len() == 12);
        let mut export = &export.ok_or_else(nonsense)?[2..];
        let (size, flags) = (export.get_u64(), export.get_u16());
        if size > MAX_SIZE {
            return Err(nonsense());
        }
        let waiting = Arc::new(Waiting(Mutex::new(Some(HashMap::new()))));
        let (kept, (sender, sent)) = (waiting.clone(), mpsc::channel(WAITING));
        let talking = tokio::spawn(async move {
            let ended = tokio::select! {
                read = kept.read(replies) => read,
                written = write(requests, sent) => written,
            };
            if let Err(error) = ended {
                tracing::debug!(%error, "NBD connection closed");
            }
            // Who waits learns it by this.
            kept.0.lock().take();
        });
        Ok(Client {
            size,
            writable: flags & 0b10 == 0,
            knows_zeros,
            last: AtomicU64::new(0),
            requests: sender,
            waiting,
            talking: talking.abort_handle(),
        })
    }

    /// Whether nothing can be asked any more.
    pub fn is_closed(&self) -> bool {
        self.waiting.0.lock().is_none()
    }

    async fn ask(&self, command: u16, range: Range<u64>, data: Bytes) -> Result<Told> {
        let length = u32::try_from(range.end - range.start).map_err(Error::internal)?;
        let (done, told) = oneshot::channel();
        let room = if command == command::READ { length as usize } else { 0 };
        let asked = Asked {
            offset: range.start,
            data: vec![0; room],
            missing: room,
            parts: Vec::new(),
            failure: None,
            done,
        };
        let cookie = self.last.fetch_add(1, Ordering::Relaxed);
        self.waiting.0.lock().as_mut().ok_or_else(closed)?.insert(cookie, asked);
        let head = Request { flags: 0, command, cookie, offset: range.start, length }.to_bytes();
        self.requests.send((head, data)).await.map_err(|_| closed())?;
        told.await.map_err(|_| closed())?
    }
}

/// Sends requests until nobody can make any more.
async fn write<W: AsyncWrite + Unpin>(
    mut requests: W,
    mut sent: mpsc::Receiver<(Vec<u8>, Bytes)>,
) -> Result<()> {
    while let Some((head, data)) = sent.recv().await {
        requests.write_all(&head).await.map_err(Error::internal)?;
        requests.write_all(&data).await.map_err(Error::internal)?;
    }
    Ok(())
}

impl Drop for Client {
    fn drop(&mut self) {
        self.talking.abort();
    }
}

impl Waiting {
    /// Takes answers until the server goes away.
    async fn read<R: AsyncRead + Unpin>(&self, mut replies: R) -> Result<()> {
        loop {
            let magic = replies.read_u32().await.map_err(Error::internal)?;
            match magic {
                wire::REPLY_MAGIC => {
                    let error = replies.read_u32().await.map_err(Error::internal)?;
                    let cookie = replies.read_u64().await.map_err(Error::internal)?;
                    let mut asked = self.take(cookie)?;
                    if error == 0 {
                        replies.read_exact(&mut asked.data).await.map_err(Error::internal)?;
                        asked.missing = 0;
                    } else {
                        asked.failure = Some(error);
                    }
                    asked.tell();
                }
                wire::CHUNK_MAGIC => self.chunk(&mut replies).await?,
                _ => return Err(nonsense()),
            }
        }
    }

    fn take(&self, cookie: u64) -> Result<Asked> {
        self.0.lock().as_mut().and_then(|waiting| waiting.remove(&cookie)).ok_or_else(nonsense)
    }

    async fn chunk<R: AsyncRead + Unpin>(&self, replies: &mut R) -> Result<()> {
        let flags = replies.read_u16().await.map_err(Error::internal)?;
        let kind = replies.read_u16().await.map_err(Error::internal)?;
        let cookie = replies.read_u64().await.map_err(Error::internal)?;
        let length = replies.read_u32().await.map_err(Error::internal)?;
        if length > LONGEST_CHUNK {
            return Err(nonsense());
        }
        let mut asked = self.take(cookie)?;
        if kind == chunk::DATA {
            let offset = replies.read_u64().await.map_err(Error::internal)?;
            let part = asked.part(offset, length.checked_sub(8).ok_or_else(nonsense)?)?;
            replies.read_exact(part).await.map_err(Error::internal)?;
        } else {
            let mut said = vec![0; length as usize];
            replies.read_exact(&mut said).await.map_err(Error::internal)?;
            asked.hear(kind, &said)?;
        }
        if flags & chunk::LAST != 0 {
            asked.tell();
        } else if let Some(waiting) = &mut *self.0.lock() {
            waiting.insert(cookie, asked);
        }
        Ok(())
    }
}

impl Asked {
    fn part(&mut self, offset: u64, length: u32) -> Result<&mut [u8]> {
        self.missing = self.missing.checked_sub(length as usize).ok_or_else(nonsense)?;
        let at = offset.checked_sub(self.offset).and_then(|at| usize::try_from(at).ok());
        let part = at.and_then(|at| self.data.get_mut(at..at.checked_add(length as usize)?));
        part.ok_or_else(nonsense)
    }

    fn hear(&mut self, kind: u16, mut said: &[u8]) -> Result<()> {
        match kind {
            chunk::HOLE if said.len() == 12 => {
                let (offset, length) = (said.get_u64(), said.get_u32());
                self.part(offset, length)?.fill(0);
            }
            // One context was negotiated, so there is one such chunk.
            chunk::STATUS if said.len() >= 4 && self.parts.is_empty() => {
                said.advance(4);
                while said.len() >= 8 {
                    self.parts.push((said.get_u32(), said.get_u32()));
                }
                if self.parts.iter().any(|(length, _)| *length == 0) {
                    return Err(nonsense());
                }
            }
            kind if kind & chunk::ERROR != 0 && said.len() >= 4 => self.failure = Some(said.get_u32()),
            chunk::NONE => {}
            _ => return Err(nonsense()),
        }
        Ok(())
    }

    fn tell(self) {
        let told = match self.failure {
            // The gap would pass for zeros.
            None if self.missing > 0 => Err(nonsense()),
            None => Ok(Told { data: self.data, parts: self.parts }),
            Some(wire::error::NO_SPACE) => Err(Error::Full("for the volume")),
            Some(error) => Err(Error::internal(format!("the NBD server returned error {error}"))),
        };
        // Whoever asked may have given up.
        let _ = self.done.send(told);
    }
}

/// A range in steps that one request may have.
fn steps(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let longest = u64::from(wire::LONGEST);
    let end = range.end;
    range.step_by(longest as usize).map(move |at| at..end.min(at + longest))
}

#[async_trait]
impl Device for Client {
    fn size(&self) -> u64 {
        self.size
    }

    fn is_writable(&self) -> bool {
        self.writable
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        let mut pieces = Vec::new();
        for step in steps(range) {
            pieces.push(self.ask(command::READ, step, Bytes::new()).await?.data.into());
        }
        Ok(pieces)
    }

    async fn write(&self, at: u64, bytes: Bytes) -> Result<()> {
        for step in steps(at..at + bytes.len() as u64) {
            let data = bytes.slice((step.start - at) as usize..(step.end - at) as usize);
            self.ask(command::WRITE, step, data).await?;
        }
        Ok(())
    }

    async fn zero(&self, range: Range<u64>) -> Result<()> {
        for step in steps(range) {
            self.ask(command::ZERO, step, Bytes::new()).await?;
        }
        Ok(())
    }

    async fn flush(&self) -> Result<()> {
        self.ask(command::FLUSH, 0..0, Bytes::new()).await.map(drop)
    }

    async fn next_data(&self, mut at: u64) -> Result<u64> {
        while self.knows_zeros && at < self.size {
            let parts = self.ask(command::STATUS, at..self.size.min(at + PARTS), Bytes::new()).await?.parts;
            if parts.is_empty() {
                return Ok(at);
            }
            for (length, about) in parts {
                if about & ZEROS == 0 {
                    return Ok(at.min(self.size));
                }
                at += u64::from(length);
            }
        }
        Ok(at.min(self.size))
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use tokio::net::UnixStream;

    use super::*;
    use kodiak_sql::testing::{skip_without_qemu, until};

    /// Until the server is there.
    async fn connect(socket: &std::path::Path) -> UnixStream {
        until(|| UnixStream::connect(socket), Result::is_ok).await.unwrap()
    }

    #[tokio::test]
    async fn what_qemu_serves_is_read_and_changed() {
        if skip_without_qemu() {
            return;
        }
        const SIZE: u64 = 100 << 20;
        let folder = tempfile::tempdir().unwrap();
        let (disk, socket) = (folder.path().join("disk"), folder.path().join("socket"));
        std::fs::File::create(&disk).unwrap().set_len(SIZE).unwrap();
        let mut qemu = tokio::process::Command::new("qemu-nbd")
            .args(["--format=raw", "--export-name=it", "--shared=3", "--socket"])
            .args([&socket, &disk])
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let client = Client::open(connect(&socket).await.into_split(), "it").await.unwrap();
        assert_eq!((client.size(), client.is_writable(), client.knows_zeros), (SIZE, true, true));
        assert_eq!(client.next_data(0).await.unwrap(), SIZE);
        let long: Bytes = (0..40_u32 << 20).map(|at| (at >> 12) as u8 | 1).collect::<Vec<u8>>().into();
        client.write(50 << 20, long.clone()).await.unwrap();
        assert_eq!(client.next_data(4096).await.unwrap(), 50 << 20);
        client.zero(60 << 20..61 << 20).await.unwrap();
        client.flush().await.unwrap();
        let read = client.read(50 << 20..90 << 20).await.unwrap().concat();
        assert_eq!(read.len(), long.len());
        assert!(read[..10 << 20] == long[..10 << 20] && read[11 << 20..] == long[11 << 20..]);
        assert!(read[10 << 20..11 << 20].iter().all(|byte| *byte == 0));
        let some = (0..50_u64).map(|at| client.read(at << 20..(at << 20) + 5000));
        let some = futures_util::future::try_join_all(some).await.unwrap();
        assert!(some.iter().all(|pieces| pieces.concat().len() == 5000));
        assert!(client.read(SIZE..SIZE + 1).await.is_err());
        assert!(Client::open(connect(&socket).await.into_split(), "another").await.is_err());
        qemu.kill().await.unwrap();
        assert!(client.read(0..1).await.is_err());
        assert!(client.is_closed());
    }
}
