//! The flush of what was changed in place into the store.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_sql::error::{Error, Result};
use tokio::time::{Instant, sleep};

use super::changes::{Patch, Patches};
use super::delta::{self, Deltas, SMALL_FOLD, delta_row, mirror};
use super::editor::Disk;
use super::journal::Position;
use super::left::Left;
use super::log::Log;
use super::store::{self, Splice};
use super::writer::store_chunk;
use super::{Chunks, LEASE, codec};

/// Chunks of a flush that are under way at once.
const AT_ONCE: usize = 64;

/// The manifest that has the new chunks until they are in their places.
pub(super) struct Stage {
    id: String,
    renewed: Instant,
}

/// What a fold has stored for one position.
struct Folded {
    /// The manifest's rows that it replaces. A new chunk takes the first.
    rows: Vec<i64>,
    /// The id of a new chunk, and whether it is uncompressed.
    new: Option<(i64, bool)>,
}

/// What a fold stores for one position.
enum Content {
    Chunk(Bytes),
    /// With the rows that it replaces.
    Delta(Bytes, Vec<i64>),
    /// A background merge has met lost data.
    Unchanged,
}

impl Disk {
    /// Brings everything into the store, and takes it out of the log. What is changed meanwhile stays there.
    pub async fn bring(&self, stage: &mut Option<Stage>) -> Result<()> {
        self.journal.check()?;
        if self.wants_journal()
            && let Err(error) = self.journal.prepare().await
        {
            tracing::warn!(%error, "failed to start a volume journal; will retry");
        }
        let (leaving, next, position) = {
            let mut changes = self.changes.lock();
            // All at once: the files before the next one have what leaves, and nothing else.
            let next = self.log.get().map(Log::turn);
            (changes.leave(), next, next.and_then(|next| self.journal.cut(&self.name, next)))
        };
        if !leaving.is_empty() || self.journal.is_changing() {
            // Of those before there is nothing to say any more.
            let says = Position::append(position.as_ref(), store::stored_of(&self.name, next.unwrap_or(0)))?;
            let rings = position.iter().flat_map(|it| &it.rings).map(|(id, _)| id.clone()).collect();
            self.store(stage, &leaving, (says, rings)).await?;
            position.iter().for_each(|position| self.journal.folded(position));
        }
        if let Err(error) = self.forget(next).await {
            tracing::warn!(%error, "failed to delete an obsolete volume write log");
        }
        Ok(())
    }

    /// Deletes what is in logs and in the store.
    async fn forget(&self, next: Option<u64>) -> Result<()> {
        let inherited = std::mem::take(&mut *self.inherited.lock());
        if !inherited.is_empty() {
            Left::delete(inherited).await?;
        }
        match (self.log.get(), next) {
            (Some(log), Some(next)) => log.forget(next).await,
            _ => Ok(()),
        }
    }

    /// On stable storage when it returns: the chunks' objects, and then the rows that name them. After an error it is all in
    /// memory still, and the next flush tries again.
    async fn store(
        &self,
        stage: &mut Option<Stage>,
        leaving: &Patches,
        (says, rings): (String, Vec<String>),
    ) -> Result<()> {
        // One that was not used to its end may name chunks: its lease ends.
        let mut own = match stage.take().filter(|stage| stage.renewed.elapsed() < LEASE / 2) {
            Some(own) => own,
            None => Stage {
                id: self.chunks.begin(self.chunk_size, &self.chunks.home()).await?,
                renewed: Instant::now(),
            },
        };
        let id = own.id.clone();
        let allows_deltas = !rings.is_empty() && leaving.len() > SMALL_FOLD;
        let stored = tokio::select! {
            stored = self.store_all(&id, leaving, allows_deltas) => stored?,
            error = own.live(&self.chunks) => return Err(error),
        };
        let splice = Splice {
            manifest: self.id.clone(),
            editor: self.name.clone(),
            says,
            rings,
            has_deltas: stored.iter().any(|it| it.rows.first().is_some_and(|row| *row < 0)),
            has_replica: self.chunks.database_replica().is_some(),
            stage: id.clone(),
            stored: stored.iter().filter_map(|it| it.new).collect(),
            positions: stored.into_iter().flat_map(|it| it.rows).collect(),
        };
        let mut spliced =
            self.chunks.0.db.group(splice, |splice, db| Box::pin(store::splice(db, splice))).await;
        if spliced.is_ok() {
            spliced = self.chunks.sync_replica(false).await;
        }
        if let Err(error) = spliced {
            if store::is_lost(&error) {
                self.journal.fence();
            }
            // The commit may have succeeded all the same.
            self.forget_places(&self.changes.lock(), leaving.keys().copied());
            return Err(error);
        }
        let mut changes = self.changes.lock();
        changes.have_left();
        self.forget_places(&changes, leaving.keys().copied());
        drop(changes);
        self.less.notify_waiters();
        *stage = Some(own);
        Ok(())
    }

    /// Stores every position. On a full store it finishes the uploads in progress and records the stored chunks, so
    /// that the next attempt needs space only for the others.
    async fn store_all(&self, stage: &str, leaving: &Patches, allows_deltas: bool) -> Result<Vec<Folded>> {
        let refusal = OnceLock::new();
        let positions: Vec<u64> = leaving.keys().copied().collect();
        let storing = stream::iter(positions).map(async |position| {
            if refusal.get().is_some() {
                return Ok(None);
            }
            let stored = match self.store_one(stage, position, &leaving[&position], allows_deltas).await {
                Err(error @ Error::Full(_)) => {
                    let _not_the_first = refusal.set(error);
                    return Ok(None);
                }
                stored => stored?,
            };
            self.changes.lock().is_stored();
            self.less.notify_waiters();
            Ok::<_, Error>(Some(stored))
        });
        let results: Vec<Option<Folded>> = storing.buffer_unordered(AT_ONCE).try_collect().await?;
        let stored: Vec<Folded> = results.into_iter().flatten().collect();
        let Some(error) = refusal.into_inner() else { return Ok(stored) };

        let new: Vec<(i64, bool)> = stored.iter().filter_map(|it| it.new).collect();
        self.chunks.0.db.group(new, |new, db| Box::pin(store::set_all_stored(db, new))).await?;
        Err(error)
    }

    /// Stores a position as it is now, unless it is zeros.
    async fn store_one(
        &self,
        stage: &str,
        position: u64,
        patch: &Patch,
        allows_delta: bool,
    ) -> Result<Folded> {
        let (row, hides_parent) = (store::integer(position)?, self.inherits(position).await?);
        let rows = vec![row, mirror(row)];
        if patch.is_zeros() && !hides_parent {
            return Ok(Folded { rows, new: None });
        }
        let whole = patch.whole(self.length(position)?);
        let is_partial = whole.is_none();
        let content = match whole {
            Some(bytes) => Content::Chunk(bytes),
            None => self.complete(position, patch, allows_delta).await?,
        };
        let (bytes, rows, is_delta) = match content {
            Content::Chunk(bytes) if !hides_parent && codec::is_zero(&bytes) => {
                return Ok(Folded { rows, new: None });
            }
            Content::Chunk(bytes) => (bytes, rows, false),
            Content::Delta(bytes, rows) => (bytes, rows, true),
            Content::Unchanged => return Ok(Folded { rows: Vec::new(), new: None }),
        };
        let (id, news) =
            store_chunk(&self.chunks, (stage.to_owned(), rows[0]), (bytes.clone(), None)).await?;
        // It is likely to change again. Bulk data, and the chunks under deltas, would only displace the rest.
        if is_delta || is_partial && !allows_delta {
            self.chunks.0.kept.insert(id, bytes);
        }
        Ok(Folded { rows, new: news.map(|plain| (id, plain)) })
    }

    /// Adds a patch to what the store has.
    async fn complete(&self, position: u64, patch: &Patch, allows_delta: bool) -> Result<Content> {
        let place = loop {
            let flushes = self.changes.lock().flushes();
            if let Some(place) = self.stored(position, flushes).await? {
                break place;
            }
        };
        let Deltas { patch: mut both, unread, loss } = self.read_deltas(&place).await?;
        both.add(patch.clone());
        for replaced in &place.deltas[unread..] {
            self.chunks.0.kept.remove(&replaced.id);
        }
        let levels = unread..place.deltas.len().max(unread + 1);
        let rows = levels.map(|level| delta_row(position.cast_signed(), level)).collect::<Result<_>>()?;
        if let Some(delta) = allows_delta.then(|| self.as_delta(&both)).flatten() {
            return Ok(Content::Delta(delta, rows));
        }
        let error = match self.merge(position, &place, &both, loss).await {
            Err(error) if delta::is_loss(&error) => error,
            merged => return merged.map(Content::Chunk),
        };
        let offset = position * self.chunk_size;
        tracing::error!(?error, manifest = self.id, offset, "a part of a volume is unreadable");
        if patch.pieces().is_some_and(BTreeMap::is_empty) {
            return Ok(Content::Unchanged);
        }
        let is_supported = !place.deltas.is_empty() || self.chunks.supports_journals().await;
        delta::encode(&both).filter(|_| is_supported).map(|delta| Content::Delta(delta, rows)).ok_or(error)
    }
}

impl Stage {
    /// Keeps it while a flush goes on, which may take longer than a lease. Ends when that cannot be.
    async fn live(&mut self, chunks: &Chunks) -> Error {
        loop {
            sleep(LEASE / 6).await;
            let renewed = chunks.0.db.group(self.id.clone(), |id, db| {
                Box::pin(async move { store::renew(db, id, Chunks::until()).await })
            });
            match renewed.await {
                Ok(()) => self.renewed = Instant::now(),
                Err(error) => return error,
            }
        }
    }
}
