//! Bytes on their way out.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use kodiak_sql::error::{Error, Result};

use super::key::MORE;
use super::store::Chunk;
use super::{Chunks, Key, codec, policies, store};

/// Chunks that are read before whoever reads has taken the ones before.
const READ_AHEAD: usize = 3;
/// The same while there are few readers.
pub(super) const FAR_AHEAD: usize = 8;
/// Positions whose chunks are looked up at once.
const PAGE: i64 = 256;

/// Together they hold at most a quarter as much as the cache.
pub(super) fn far_readers(settings: &super::ChunkSettings) -> usize {
    (settings.memory / 4) as usize / FAR_AHEAD / settings.size.max(1)
}

/// Something that can be read, as often as wanted.
#[derive(Clone)]
pub struct Reader {
    pub(super) chunks: Chunks,
    pub(super) id: Arc<str>,
    size: u64,
    pub(super) chunk_size: u64,
    pub(super) key: Option<Key>,
}

/// Part of a chunk.
struct Piece {
    /// None: zeros.
    chunk: Option<Chunk>,
    range: Range<u64>,
}

/// Pieces of a range, looked up a page at a time.
struct Pieces {
    reader: Reader,
    range: Range<u64>,
    page: VecDeque<Piece>,
}

impl Reader {
    pub(super) async fn open(chunks: Chunks, id: &str) -> Result<Reader> {
        let (size, chunk_size) = store::manifest(&mut *chunks.0.db.read().await?, id).await?;
        let number = |size: i64| u64::try_from(size).map_err(Error::internal);
        let sizes = (number(size)?, number(chunk_size)?);
        Ok(Reader::new(chunks, id, sizes))
    }

    pub(super) fn new(chunks: Chunks, id: &str, (size, chunk_size): (u64, u64)) -> Reader {
        Reader { id: id.into(), size, chunk_size: chunk_size.max(1), key: None, chunks }
    }

    /// For what was written with a key.
    #[must_use]
    pub fn with_key(self, key: Option<Key>) -> Reader {
        Reader { key, ..self }
    }

    /// Bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The bytes of a range, as far as there are any. Ends with an error rather than with wrong bytes.
    pub fn read(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
        self.pieces(range, false)
    }

    /// The same for those who check the whole by themselves: what lies in the cloud's own store as it is, and was checked there,
    /// is not hashed once more.
    pub fn read_unhashed(&self, range: Range<u64>) -> BoxStream<'static, Result<Bytes>> {
        self.pieces(range, true)
    }

    fn pieces(&self, range: Range<u64>, unhashed: bool) -> BoxStream<'static, Result<Bytes>> {
        let range = range.start..range.end.min(self.size);
        let pieces = Pieces { reader: self.clone(), range, page: VecDeque::new() };
        let (chunks, key) = (self.chunks.clone(), self.key.clone());
        let pieces = stream::try_unfold(pieces, async |mut pieces| {
            Ok(pieces.next().await?.map(|piece| (piece, pieces)))
        });
        let permit = chunks.0.far_readers.clone().try_acquire_owned();
        let ahead = if permit.is_ok() { FAR_AHEAD } else { READ_AHEAD };
        let read = move |piece: Piece| {
            let _held = &permit;
            piece.read((chunks.clone(), key.clone()), unhashed)
        };
        pieces.map_ok(read).try_buffered(ahead).boxed()
    }
}

impl Pieces {
    async fn next(&mut self) -> Result<Option<Piece>> {
        if self.page.is_empty() && self.range.start < self.range.end {
            self.look_up().await?;
        }
        Ok(self.page.pop_front())
    }

    async fn look_up(&mut self) -> Result<()> {
        let size = self.reader.chunk_size;
        let first = store::integer(self.range.start / size)?;
        let last = store::integer((self.range.end - 1) / size)?.min(first + PAGE - 1);
        let Reader { chunks, id, .. } = self.reader.clone();
        // In a task, so that a slow client cannot hold the connection.
        let lookup = tokio::spawn(async move {
            store::chunks(&mut *chunks.0.db.read().await?, &id, first..last + 1).await
        });
        let found = lookup.await.map_err(Error::internal)??;
        let mut found = found.into_iter().peekable();
        for position in first..=last {
            let chunk = found.next_if(|(at, _)| *at == position).map(|(_, chunk)| chunk);
            let begins = u64::try_from(position).map_err(Error::internal)? * size;
            let end = (begins + size).min(self.range.end);
            self.page.push_back(Piece { chunk, range: self.range.start - begins..end - begins });
            self.range.start = end;
        }
        Ok(())
    }
}

/// A whole chunk, as it was written or not at all.
pub(super) async fn fetch(chunks: &Chunks, chunk: &Chunk, key: Option<&Key>) -> Result<Bytes> {
    fetch_object(chunks, (&chunks.name(chunk), chunk), key).await
}

/// An unencrypted chunk of the cloud's own store. Unless it is compressed, the store's checksums replace the digest.
pub(super) async fn fetch_unhashed(chunks: &Chunks, chunk: &Chunk) -> Result<Bytes> {
    let size = usize::try_from(chunk.size).map_err(Error::internal)?;
    let object = chunks.objects(&chunk.store)?.get_immutable(&chunks.name(chunk), 0..size as u64).await;
    match object.map_err(missing_is_unavailable)? {
        plain if plain.len() == size => Ok(plain),
        packed => codec::unpack(packed, size, (&chunk.digest, None)),
    }
}

/// Like [`fetch`], for a chunk whose object has this name.
pub(super) async fn fetch_object(
    chunks: &Chunks,
    (name, chunk): (&str, &Chunk),
    key: Option<&Key>,
) -> Result<Bytes> {
    let size = u64::try_from(chunk.size).map_err(Error::internal)?;
    let length = size + key.map_or(0, |_| MORE);
    let object =
        chunks.objects(&chunk.store)?.get_immutable(name, 0..length).await.map_err(missing_is_unavailable)?;
    codec::unpack(object, usize::try_from(size).map_err(Error::internal)?, (&chunk.digest, key))
}

/// Some bytes of a chunk whose object is its bytes as they are. The store sees to it that they are what was written.
pub(super) async fn fetch_part(chunks: &Chunks, chunk: &Chunk, range: Range<u64>) -> Result<Bytes> {
    let (wanted, size) = (range.end - range.start, chunk.size.cast_unsigned());
    let part = chunks.objects(&chunk.store)?.get_part(&chunks.name(chunk), range.clone(), size).await;
    let part = match part.map_err(missing_is_unavailable)? {
        Some(part) => part,
        // A process with another `compress` setting has stored the same chunk.
        None => {
            let whole = Box::pin(fetch(chunks, chunk, None)).await?;
            whole.slice(range.start.min(size) as usize..range.end.min(size) as usize)
        }
    };
    if part.len() as u64 == wanted {
        return Ok(part);
    }
    Err(Error::internal(format!("chunk {} is shorter than expected", chunk.digest)))
}

/// The database says that the chunk exists, so a store that cannot find it is at fault. It may return with a disk or a mount.
fn missing_is_unavailable(error: Error) -> Error {
    let Error::NotFound { id, .. } = error else { return error };
    tracing::error!(object = id, "a referenced chunk is missing from its store");
    incomplete()
}

pub(super) fn incomplete() -> Error {
    Error::Unavailable("Some of the data is unavailable in its store.".into())
}

impl Piece {
    async fn read(self, (chunks, key): (Chunks, Option<Key>), unhashed: bool) -> Result<Bytes> {
        let at = |place: u64| usize::try_from(place).map_err(Error::internal);
        let range = at(self.range.start)?..at(self.range.end)?;
        let Some(chunk) = self.chunk else { return Ok(vec![0; range.len()].into()) };
        if unhashed && chunk.plain && policies::is_own(&chunk.store) {
            return fetch_part(&chunks, &chunk, self.range).await;
        }
        let bytes = fetch(&chunks, &chunk, key.as_ref()).await?;
        if range.end > bytes.len() {
            return Err(Error::internal(format!("chunk {} is shorter than expected", chunk.digest)));
        }
        Ok(bytes.slice(range))
    }
}
