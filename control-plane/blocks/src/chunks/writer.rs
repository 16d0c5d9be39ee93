//! Bytes on their way in.

use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_sql::db::{Connection, execute};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::store::Name;
use super::{Chunks, Key, LEASE, codec, store};

/// Bytes of one writer that are hashed, named or stored at once, in 4 to 16 chunks: while some wait for the database, others
/// come.
const AT_ONCE: usize = 16 << 20;
/// So many bytes are hashed sooner than another thread begins to.
const QUICK: usize = 256 << 10;
/// Ranges that are shared at once: those that wait for the database together share a transaction.
const RANGES: usize = 32;
/// How often the lease is renewed.
const RENEWAL: Duration = Duration::from_secs(LEASE.as_secs() / 6);
/// Positions of such a range.
pub(super) const LONGEST: u64 = 1000;

/// Bytes on their way in. Dropped, what it has stored is freed when its lease ends.
pub struct Writer {
    pub(super) chunks: Chunks,
    pub(super) key: Option<Key>,
    pub(super) id: String,
    gathered: Gather,
    /// Whole chunks before what is gathered.
    pub(super) position: i64,
    size: u64,
    renewed: Instant,
    storing: JoinSet<Result<()>>,
    /// The manifest whose chunks are expected, …
    pub(super) expected: String,
    /// … and where they were, and are not shared yet.
    pub(super) same: Vec<i64>,
}

/// What was written, all of it on stable storage. It is freed in an hour unless somebody keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Written {
    /// Of its manifest.
    pub id: String,
    /// Bytes.
    pub size: u64,
}

/// Makes pieces of one size of pieces of any size.
pub struct Gather {
    size: usize,
    bytes: BytesMut,
}

impl Gather {
    /// Pieces of so many bytes.
    pub fn new(size: usize) -> Gather {
        Gather { size, bytes: BytesMut::new() }
    }

    /// Takes bytes until a piece is whole, or all of them. What is whole as it comes is not copied.
    pub fn next(&mut self, bytes: &mut Bytes) -> Option<Bytes> {
        if self.bytes.is_empty() && bytes.len() >= self.size {
            return Some(bytes.split_to(self.size));
        }
        if self.bytes.is_empty() && !bytes.is_empty() {
            self.bytes = BytesMut::with_capacity(self.size);
        }
        let fits = bytes.len().min(self.size - self.bytes.len());
        self.bytes.extend_from_slice(&bytes.split_to(fits));
        if self.bytes.len() == self.size { self.rest() } else { None }
    }

    /// What is left at the end.
    pub fn rest(&mut self) -> Option<Bytes> {
        Some(std::mem::take(&mut self.bytes).freeze()).filter(|bytes| !bytes.is_empty())
    }
}

impl Written {
    /// Makes it last, together with what names it: a change in the same transaction.
    pub async fn keep(&self, db: &mut Connection) -> Result<()> {
        let sql = "UPDATE manifests SET until = NULL, size = $1 WHERE id = $2 AND until > 0";
        match execute(db, sql, values![store::integer(self.size)?, self.id]).await? {
            0 => Err(store::given_up()),
            _ => Ok(()),
        }
    }
}

impl Writer {
    pub(super) async fn begin(chunks: Chunks, store: &str, key: Option<Key>) -> Result<Writer> {
        let chunk_size = chunks.0.settings.size;
        Ok(Writer {
            id: chunks.begin(chunk_size as u64, store).await?,
            chunks,
            key,
            gathered: Gather::new(chunk_size),
            position: 0,
            size: 0,
            renewed: Instant::now(),
            storing: JoinSet::new(),
            expected: String::new(),
            same: Vec::new(),
        })
    }

    /// Begins with what something else has in some ranges. None: that one is not whole, or its chunks are elsewhere, or of another
    /// size.
    pub(super) async fn begin_with(
        chunks: Chunks,
        (store, key): (&str, Option<Key>),
        (other, ranges): (&str, &[Range<u64>]),
    ) -> Result<Option<Writer>> {
        let size = chunks.0.settings.size as u64;
        let mut db = chunks.0.db.read().await?;
        let fits = store::manifest(&mut db, other).await?.1 == store::integer(size)?
            && store::store_of(&mut db, other).await? == store;
        drop(db);
        // It takes a while with large ones: the writer's lease has not begun.
        if !fits || !chunks.is_whole(other).await? {
            return Ok(None);
        }
        let mut writer = Writer::begin(chunks, store, key).await?;
        writer.share(other, positions(ranges, size)?).await?;
        writer.renewed = Instant::now();
        Ok(Some(writer))
    }

    pub(super) async fn share(&self, other: &str, positions: Vec<Range<i64>>) -> Result<()> {
        let share = |some: Range<i64>| {
            self.chunks.0.db.group((other.to_owned(), self.id.clone(), some), |(from, to, some), db| {
                Box::pin(
                    async move { store::share_names(db, (from, to), some.clone(), Chunks::until()).await },
                )
            })
        };
        stream::iter(positions).map(share).buffer_unordered(RANGES).try_collect().await
    }

    /// Bytes taken so far.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Takes the next bytes; waits while the store is behind.
    pub async fn push(&mut self, mut bytes: Bytes) -> Result<()> {
        self.renew().await?;
        self.size += bytes.len() as u64;
        while let Some(chunk) = self.gathered.next(&mut bytes) {
            self.send(chunk).await?;
        }
        Ok(())
    }

    /// Takes so many zeros, of which next to nothing is done.
    pub async fn push_zeros(&mut self, mut length: u64) -> Result<()> {
        let whole = self.gathered.size as u64;
        while length > 0 {
            if self.gathered.bytes.is_empty() && length >= whole {
                self.renew().await?;
                self.skip();
                length -= whole;
                continue;
            }
            let some = length.min(whole - self.gathered.bytes.len() as u64);
            self.push(vec![0; usize::try_from(some).map_err(Error::internal)?].into()).await?;
            length -= some;
        }
        Ok(())
    }

    /// Goes past a whole chunk of which nothing is to be stored.
    pub(super) fn skip(&mut self) {
        self.position += 1;
        self.size += self.gathered.size as u64;
    }

    /// Ends it: everything is on stable storage. It belongs to nobody before [`Written::keep`].
    pub async fn finish(mut self) -> Result<Written> {
        self.renew().await?;
        if let Some(chunk) = self.gathered.rest() {
            self.send(chunk).await?;
        }
        self.drain(0).await?;
        self.share_same(0).await?;
        Ok(Written { id: self.id, size: self.size })
    }

    /// Has a chunk stored while the next one is gathered.
    #[inline(never)]
    fn send(&mut self, bytes: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.start_storing(bytes))
    }

    async fn start_storing(&mut self, bytes: Bytes) -> Result<()> {
        let position = self.position;
        self.position += 1;
        if codec::is_zero(&bytes) {
            return Ok(());
        }
        self.drain((AT_ONCE / self.gathered.size).clamp(4, 16) - 1).await?;
        let (chunks, key, place) = (self.chunks.clone(), self.key.clone(), (self.id.clone(), position));
        let mut permit = pin!(chunks.0.places.clone().acquire_owned());
        let permit = loop {
            match timeout(RENEWAL, &mut permit).await {
                Ok(permit) => break permit.map_err(Error::internal)?,
                Err(_) => self.renew().await?,
            }
        };
        self.storing.spawn(async move {
            let _permit = permit;
            let digest = digest(&bytes, key.as_ref()).await?;
            let (id, news) = store_called(&chunks, place, (digest, bytes, key)).await?;
            if let Some(plain) = news {
                let set =
                    chunks.0.db.group((id, plain), |stored, db| Box::pin(store::set_stored(db, *stored)));
                set.await?;
            }
            Ok(())
        });
        Ok(())
    }

    /// Waits until at most `left` chunks are under way. The first error ends the writer.
    async fn drain(&mut self, left: usize) -> Result<()> {
        while self.storing.len() > left {
            if let Ok(Some(stored)) = timeout(RENEWAL, self.storing.join_next()).await {
                stored.map_err(Error::internal)??;
            }
            // On a slow link, the wait can be longer than the lease.
            self.renew().await?;
        }
        Ok(())
    }

    pub(super) async fn renew(&mut self) -> Result<()> {
        if self.renewed.elapsed() < RENEWAL {
            return Ok(());
        }
        let renewed = self.chunks.0.db.group(self.id.clone(), |id, db| {
            Box::pin(async move { store::renew(db, id, Chunks::until()).await })
        });
        renewed.await?;
        self.renewed = Instant::now();
        Ok(())
    }
}

/// The positions of the chunks of some ranges, not too many at once.
fn positions(ranges: &[Range<u64>], size: u64) -> Result<Vec<Range<i64>>> {
    let mut positions = Vec::new();
    for range in ranges {
        let (mut begin, end) = (range.start / size, range.end.div_ceil(size));
        while begin < end {
            let next = end.min(begin + LONGEST);
            positions.push(store::integer(begin)?..store::integer(next)?);
            begin = next;
        }
    }
    Ok(positions)
}

/// What a chunk is called.
async fn digest(bytes: &Bytes, key: Option<&Key>) -> Result<String> {
    if bytes.len() <= QUICK {
        return Ok(codec::digest(bytes, key));
    }
    let (bytes, key) = (bytes.clone(), key.cloned());
    let digest = tokio::task::spawn_blocking(move || codec::digest(&bytes, key.as_ref()));
    digest.await.map_err(Error::internal)
}

/// Names a chunk, and stores it if nobody has: its object is on stable storage when this returns. Its id; and if others do not
/// know that yet, whether it is its bytes as they are.
pub(super) async fn store_chunk(
    chunks: &Chunks,
    place: (String, i64),
    (bytes, key): (Bytes, Option<Key>),
) -> Result<(i64, Option<bool>)> {
    let digest = digest(&bytes, key.as_ref()).await?;
    store_called(chunks, place, (digest, bytes, key)).await
}

/// The same, if it is known what the chunk is called.
async fn store_called(
    chunks: &Chunks,
    (manifest, position): (String, i64),
    (digest, bytes, key): (String, Bytes, Option<Key>),
) -> Result<(i64, Option<bool>)> {
    let size = store::integer(bytes.len() as u64)?;
    let (chunk, stored) = chunks.0.names.name(Name { manifest, position, digest, size }).await?;
    // Whoever is storing the same may die: it is stored again then, under the same name. So is what should be there and is
    // not: a database that was restored from a copy knows chunks that have been freed since.
    if stored && chunks.holds(&chunk).await? {
        return Ok((chunk.id, None));
    }
    let length = bytes.len();
    let compress = chunks.0.settings.compress;
    let bytes = if compress || key.is_some() {
        let digest = chunk.digest.clone();
        let packed = tokio::task::spawn_blocking(move || {
            let packed = if compress { codec::pack(bytes) } else { bytes };
            match key {
                Some(key) => key.seal(&digest, &packed),
                None => Ok(packed),
            }
        });
        packed.await.map_err(Error::internal)??
    } else {
        bytes
    };
    let plain = bytes.len() == length;
    let put = chunks.objects(&chunk.store)?.put(&chunks.name(&chunk), bytes).await;
    put.inspect_err(|error| chunks.0.witness.note_failed_put(error))?;
    Ok((chunk.id, Some(plain)))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::chunks::ChunkSettings;
    use crate::testing::MemoryObjects;
    use kodiak_sql::db::row;
    use kodiak_sql::testing::{on_each_database, until};

    #[tokio::test]
    async fn a_writer_renews_its_lease_while_it_waits_for_the_store() {
        on_each_database(async |database| {
            let objects = Arc::new(MemoryObjects::default());
            let chunks = Chunks::open(ChunkSettings::default(), database.clone(), objects).await.unwrap();
            let mut writer = chunks.write().await.unwrap();
            let lease = async || {
                let mut db = database.read().await.unwrap();
                let found = row(&mut db, "SELECT until FROM manifests", values![]).await.unwrap();
                found.unwrap().get::<i64>("until").unwrap()
            };
            let first = lease().await;
            let (release, released) = tokio::sync::oneshot::channel::<()>();
            writer.storing.spawn(async move { released.await.map_err(Error::internal) });
            let (written, ()) = tokio::join!(writer.finish(), async {
                tokio::time::pause();
                tokio::time::advance(RENEWAL).await;
                tokio::time::resume();
                until(lease, |renewed| *renewed > first).await;
                release.send(()).unwrap();
            });
            written.unwrap();
        })
        .await;
    }
}
