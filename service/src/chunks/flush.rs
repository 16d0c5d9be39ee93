//! The flush of what was changed in place into the store.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep};

use super::changes::Patches;
use super::editor::{Disk, padded};
use super::journal::Position;
use super::left::Left;
use super::log::Log;
use super::store::{self, Splice};
use super::writer::store_chunk;
use super::{Chunks, LEASE, OWN, codec, reader};
use crate::error::{Error, Result};

/// Chunks of a flush that are under way at once.
const AT_ONCE: usize = 32;

/// The manifest that has the new chunks until they are in their places.
pub(super) struct Stage {
    id: String,
    renewed: Instant,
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
            None => Stage { id: self.chunks.begin(self.chunk_size, OWN).await?, renewed: Instant::now() },
        };
        let id = own.id.clone();
        let positions: Vec<u64> = leaving.keys().copied().collect();
        let storing = stream::iter(positions)
            .map(async |position| {
                let stored = self.store_one(&id, position, leaving).await?;
                self.changes.lock().is_stored();
                self.less.notify_waiters();
                Ok::<_, Error>(stored)
            })
            .buffer_unordered(AT_ONCE)
            .try_collect::<Vec<_>>();
        let stored = tokio::select! {
            stored = storing => stored?,
            error = own.live(&self.chunks) => return Err(error),
        };
        let splice = Splice {
            manifest: self.id.clone(),
            editor: self.name.clone(),
            says,
            rings,
            stage: id.clone(),
            positions: leaving.keys().map(|at| store::integer(*at)).collect::<Result<_>>()?,
            stored: stored.into_iter().flatten().collect(),
        };
        if let Err(error) =
            self.chunks.0.db.group(splice, |splice, db| Box::pin(store::splice(db, splice))).await
        {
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

    /// Stores a chunk as it is now, unless it is zeros. Its id, and whether its object is its bytes as they are, if others do not
    /// know that yet.
    async fn store_one(&self, stage: &str, position: u64, leaving: &Patches) -> Result<Option<(i64, bool)>> {
        let hides_parent = self.inherits(position).await?;
        let Some(patch) = leaving.get(&position).filter(|patch| hides_parent || !patch.is_zeros()) else {
            return Ok(None);
        };
        let length = self.length(position)?;
        let bytes = match patch.whole(length) {
            Some(bytes) => bytes,
            None => patch.over(padded(&self.before(position).await?, length)),
        };
        if !hides_parent && codec::is_zero(&bytes) {
            return Ok(None);
        }
        let place = (stage.to_owned(), store::integer(position)?);
        let (id, news) = store_chunk(&self.chunks, place, (bytes.clone(), None)).await?;
        // What was written is often read soon, or changed again.
        self.chunks.0.kept.insert(id, bytes);
        Ok(news.map(|plain| (id, plain)))
    }

    /// What the store has of a chunk that is about to be replaced.
    async fn before(&self, position: u64) -> Result<Bytes> {
        let chunk = loop {
            let flushes = self.changes.lock().flushes();
            if let Some(chunk) = self.stored(position, flushes).await? {
                break chunk;
            }
        };
        let Some(chunk) = chunk else {
            return self.inherited_bytes(position, &(0..self.length(position)?)).await;
        };
        match self.chunks.0.kept.get(&chunk.id) {
            Some(bytes) => Ok(bytes),
            None => reader::fetch(&self.chunks, &chunk, None).await,
        }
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
