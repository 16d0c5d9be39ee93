//! Writing at any place, as a block device is written.
//!
//! What is written stays as it came, in memory ([`Changes`]), and for clients that outlive the process in a [`Log`] of this machine.
//! A flush to the store brings all of it there at once: chunks of which only a part has changed are read, all that have changed
//! are stored under a manifest of the flush, and one transaction then puts them in the places of those before. Most happen in the
//! background, once there is much to bring.
//!
//! # What is on stable storage when a flush answers
//!
//! Everything that was answered before it was asked for:
//!
//! - in the [`Journal`], if there is a log and the store supports journals;
//! - or folded into chunks: objects first, then the rows that name them;
//! - or in the log, synced, if that is as good: the store has nothing on other machines ([`Objects::is_here`]), and the rows
//!   are a file on the disk that has the log. A disk that dies takes rows and log then, and without the rows nobody would find
//!   what the store has. This is decided anew at each flush: a cloud that has grown brings everything to the store at the next one.
//!   The log is never enough while the database has a [replica](super::DatabaseReplica).
//!
//! [`Editor::settle`] and [`Editor::copy`] always fold.
//!
//! # What is lost
//!
//! - When the process dies: with a log nothing that was answered; without one what came after the last flush.
//! - When the machine loses its power: what came after the last flush, all or some of it, as with any disk.
//! - When its disk dies: where that has the log, everything that came after the last flush to the store. That is a minute old at
//!   most.
//!
//! [`Objects::is_here`]: crate::objects::Objects::is_here

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_sql::error::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::{Mutex as Turn, Notify};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};
use uuid::Uuid;

use super::changes::{Change, Changes, Patch};
use super::delta::{Deltas, Place};
use super::flush::Stage;
use super::journal::{Journal, Position};
use super::left::Left;
use super::log::Log;
use super::places::Places;
use super::store::Chunk;
use super::{Chunks, OWN, Random, Written, reader, store};
use crate::nbd::Device;

/// How long anything stays out of the store.
const OLD: Duration = Duration::from_secs(60);
/// After a flush in the background that has failed.
const PAUSE: Duration = Duration::from_secs(5);
/// How long the flush of a bulk transfer waits for a fold before it uses the journal.
const BULK_WAIT: Duration = Duration::from_secs(3);
/// Once the cache is full, one of so many small reads that miss it fetches its whole chunk. Chunks that are read often
/// still enter the cache, and a random load does not pay for whole chunks.
const ADMIT_EVERY: u64 = 32;

/// Something that is read and written at any place, by one process at a time: whoever opens it last. It is in the cloud's own
/// store, and not sealed.
pub struct Editor {
    disk: Arc<Disk>,
    /// Flushes in the background.
    flushes: AbortHandle,
}

impl Drop for Editor {
    /// A flush that is under way may still come through. Whoever opens the same thing next notices (`store::set_editor`).
    fn drop(&mut self) {
        self.flushes.abort();
    }
}

/// What an editor has, and its flushes.
pub(super) struct Disk {
    pub chunks: Chunks,
    pub id: String,
    /// By which the database knows who has opened it last.
    pub name: String,
    size: u64,
    pub chunk_size: u64,
    pub changes: Mutex<Changes>,
    /// There is much to be flushed, …
    much: Notify,
    /// … and some of it is stored, or cannot be.
    pub less: Notify,
    /// Whether the last flush to the store has failed.
    fails: AtomicBool,
    /// When and where the last fold found no space. Each attempt adds rows to the database, so clients that repeat a
    /// refused write share one attempt in each [`PAUSE`].
    refusal: Mutex<Option<(Instant, &'static str)>>,
    /// One flush to the store after the other. A manifest that is only used by it, until one fails.
    pub stage: Turn<Option<Stage>>,
    pub places: Places,
    /// Whether a disk that dies takes what the database says of this and the log.
    is_beside: bool,
    /// Where there may be a log, …
    logs: Option<PathBuf>,
    /// … and that of what is written from now on, if there is one.
    pub log: OnceLock<Log>,
    /// Whether something was written that is in none.
    is_unlogged: AtomicBool,
    /// Logs of those before, until the next flush to the store.
    pub inherited: Mutex<Vec<Left>>,
    pub journal: Journal,
    pub parent: Option<Random>,
    /// Whether a background fold is wanted, however little has changed.
    is_urgent: AtomicBool,
    /// The position at which background merges continue.
    pub next_merge: AtomicU64,
    /// See [`ADMIT_EVERY`].
    small_misses: AtomicU64,
    /// The sum of the chunk id and the end offset of the latest read that has missed the cache.
    last_miss: AtomicU64,
}

impl Editor {
    /// Opens it, as it was when the last one who had it died: `logs` is the folder where that has its log, if it may have one.
    #[inline(never)]
    pub(super) fn open<'a>(
        chunks: Chunks,
        id: &'a str,
        logs: Option<&'a Path>,
    ) -> BoxFuture<'a, Result<Editor>> {
        Box::pin(Editor::recover(chunks, id, logs))
    }

    async fn recover(chunks: Chunks, id: &str, logs: Option<&Path>) -> Result<Editor> {
        let home = store::store_of(&mut *chunks.0.db.read().await?, id).await?;
        let chunks = chunks.in_store(&home);
        let disk = match Disk::open(&chunks, id, logs).await {
            // A flush of the last one has only just come through. There is no other behind it.
            Err(Error::Conflict(_)) => Disk::open(&chunks, id, logs).await?,
            opened => opened?,
        };
        let disk = Arc::new(disk);
        let flushes = tokio::spawn(flush_in_time(disk.clone())).abort_handle();
        Ok(Editor { disk, flushes })
    }

    /// As it is now, under an id of its own. What is written meanwhile is not part of it. Only a parent's bytes, and chunks with
    /// deltas, are stored anew.
    pub async fn copy(&self) -> Result<Written> {
        self.boxed_copy().await
    }

    #[inline(never)]
    fn boxed_copy(&self) -> BoxFuture<'_, Result<Written>> {
        Box::pin(async {
            let copy = self.snapshot().await?;
            self.disk.merge_copy(&copy.id).await?;
            self.disk.flatten(&copy.id).await?;
            Ok(copy)
        })
    }

    /// Like [`Editor::copy`], but it shares the [parent](Chunks::derive) and the deltas, so only an editor can read it.
    pub async fn snapshot(&self) -> Result<Written> {
        self.boxed_snapshot().await
    }

    #[inline(never)]
    fn boxed_snapshot(&self) -> BoxFuture<'_, Result<Written>> {
        Box::pin(async {
            // Held until the end: nothing else changes what is copied.
            let mut stage = self.disk.stage.lock().await;
            self.disk.bring(&mut stage).await?;
            self.disk.chunks.copy(&self.disk.id).await
        })
    }

    /// Whether it is in a [storage policy of its own](Chunks::in_policy).
    pub fn has_own_policy(&self) -> bool {
        self.disk.chunks.home() != OWN
    }

    #[cfg(test)]
    pub(super) fn disk(&self) -> &Disk {
        &self.disk
    }

    /// The log, to see what of it is on stable storage.
    #[cfg(test)]
    pub(super) fn log(&self) -> Option<&Log> {
        self.disk.log.get()
    }
}

/// Brings everything into the store that is much or old, so that hardly anybody has to wait for it.
async fn flush_in_time(disk: Arc<Disk>) {
    while disk.journal.check().is_ok() {
        let is_old = timeout(OLD, disk.much.notified()).await.is_err();
        let is_urgent = disk.is_urgent.swap(false, Ordering::Relaxed);
        if !is_old && !is_urgent && !disk.changes.lock().are_many() {
            continue;
        }
        if is_old && disk.changes.lock().is_empty() {
            disk.journal.retire();
        }
        if is_old
            && disk.log.get().is_some()
            && let Err(error) = disk.plan_merges().await
        {
            tracing::warn!(%error, "failed to look up a volume's deltas; will retry");
        }
        if let Err(error) = disk.settle().await {
            tracing::warn!(%error, "failed to flush volume writes to the object store; will retry");
            sleep(PAUSE).await;
        } else if let Err(error) = disk.reload_places().await {
            tracing::debug!(%error, "failed to reload a volume's chunk map; will retry");
        }
    }
}

impl Disk {
    async fn open(chunks: &Chunks, id: &str, logs: Option<&Path>) -> Result<Disk> {
        let (last, sizes) = {
            let mut db = chunks.0.db.read().await?;
            (store::editor(&mut db, id).await?, store::manifest(&mut db, id).await?)
        };
        let left = match logs {
            Some(folder) => Left::find(folder, id).await?,
            None => Vec::new(),
        };
        let name = Uuid::new_v4().simple().to_string();
        let mut disk = Disk::new(chunks.clone(), (id, name), sizes)?;
        disk.parent = chunks.parent_of(id).await?;
        let (says, stays) = disk.inherit(&left, last.as_deref().unwrap_or_default()).await?;
        let data = (id.to_owned(), last, says);
        let opened = chunks.0.db.group(data, |(id, last, says), db| {
            Box::pin(async move { store::set_editor(db, id, (last.as_deref(), says)).await })
        });
        if opened.await? != sizes {
            // It has only just become longer.
            return Err(Error::Conflict("The volume was resized while being opened. Try again.".into()));
        }
        let inherited = disk.inherited.get_mut().clone();
        Left::delete(left.into_iter().filter(|one| !inherited.contains(one)).collect()).await?;
        disk.is_beside = logs.is_some_and(|folder| chunks.0.db.lies_beside(folder));
        disk.logs = logs.map(Path::to_owned);
        if !stays {
            disk.settle().await?;
        }
        Ok(disk)
    }

    /// Takes over what those before have in their logs and the store has not: what the database says from now on, and whether the
    /// logs can stay until a flush. They are on stable storage then, as if they were our own.
    async fn inherit(&mut self, left: &[Left], last: &str) -> Result<(String, bool)> {
        let (mut says, mut all_stay, mut inherited) = (Vec::new(), true, Vec::new());
        // The journal belongs to the oldest of the editors. After a power failure it is ahead of that one's log.
        let position = match Position::find(last)? {
            Some(found) => {
                found.replay(&self.chunks, |change| self.add(&change.within(self.size)).map(drop)).await?
            }
            None => None,
        };
        for (editor, stored) in store::editors(last).into_iter().rev() {
            let replayed =
                position.as_ref().filter(|it| it.editor == editor).and_then(|it| it.end).unwrap_or(0);
            let before = inherited.len();
            for file in left.iter().filter(|file| file.is_of((editor, stored))) {
                let Some((changes, stays)) = file.read((editor, stored)).await? else { continue };
                let mut changes = changes.skip(replayed.saturating_sub(file.number) as usize).peekable();
                if changes.peek().is_none() {
                    continue;
                }
                for change in changes {
                    // It was longer for a while.
                    self.add(&change.within(self.size))?;
                }
                all_stay &= stays;
                inherited.push(file.clone());
            }
            if inherited.len() > before {
                says.push(store::stored_of(editor, stored));
            }
        }
        if !inherited.is_empty() {
            Left::sync(inherited.clone()).await?;
        }
        *self.inherited.get_mut() = inherited;
        says.push(store::stored_of(&self.name, 0));
        says.reverse();
        Ok((Position::append(position.as_ref(), says.join(" "))?, all_stay))
    }

    fn new(chunks: Chunks, (id, name): (&str, String), (size, chunk_size): (i64, i64)) -> Result<Disk> {
        Ok(Disk {
            journal: Journal::new(chunks.clone()),
            changes: Mutex::new(Changes::borrowing_from(chunks.0.loans.clone())),
            parent: None,
            is_urgent: AtomicBool::new(false),
            next_merge: AtomicU64::new(0),
            small_misses: AtomicU64::new(0),
            last_miss: AtomicU64::new(0),
            chunks,
            id: id.to_owned(),
            name,
            size: u64::try_from(size).map_err(Error::internal)?,
            chunk_size: u64::try_from(chunk_size).map_err(Error::internal)?.max(1),
            much: Notify::new(),
            less: Notify::new(),
            fails: AtomicBool::new(false),
            refusal: Mutex::default(),
            stage: Turn::new(None),
            places: Places::default(),
            is_beside: false,
            logs: None,
            log: OnceLock::new(),
            is_unlogged: AtomicBool::new(false),
            inherited: Mutex::default(),
        })
    }

    /// The chunks of a range: their positions, and which part of them.
    fn parts(&self, mut range: Range<u64>) -> Result<Vec<(u64, Range<usize>)>> {
        let at = |place: u64| usize::try_from(place).map_err(Error::internal);
        let mut parts = Vec::new();
        while range.start < range.end {
            let (position, begin) = (range.start / self.chunk_size, range.start % self.chunk_size);
            let end = self.chunk_size.min(begin + range.end - range.start);
            parts.push((position, at(begin)?..at(end)?));
            range.start += end - begin;
        }
        Ok(parts)
    }

    /// Bytes of a chunk: the last one may have fewer.
    pub fn length(&self, position: u64) -> Result<usize> {
        let length = self.size.saturating_sub(position * self.chunk_size).min(self.chunk_size);
        usize::try_from(length).map_err(Error::internal)
    }

    /// What a change makes of chunks.
    fn patches(&self, change: &Change) -> Result<Vec<(u64, Patch)>> {
        let (mut patches, parts) = (Vec::new(), self.parts(change.range())?);
        let mut done = 0;
        for (position, within) in parts {
            let patch = match change {
                Change::Write(_, bytes) => Patch::piece(within.start, bytes.slice(done..done + within.len())),
                Change::Zero(_) if within.len() == self.length(position)? => Patch::zeros(),
                Change::Zero(_) => Patch::piece(within.start, vec![0; within.len()].into()),
            };
            done += within.len();
            patches.push((position, patch));
        }
        Ok(patches)
    }

    /// Makes a change in memory, and notes it in the log, if there is one: its number there.
    fn add(&self, change: &Change) -> Result<Option<(&Log, u64)>> {
        let patches = self.patches(change)?;
        let mut changes = self.changes.lock();
        patches.into_iter().for_each(|(position, patch)| changes.add(position, patch));
        if changes.are_many() {
            self.much.notify_one();
        }
        // Still locked: the log has changes in the order in which they were made.
        self.journal.note(change);
        Ok(self.log.get().map(|log| (log, log.note(change.clone()))))
    }

    /// Makes a change. With a log it outlives this process when this returns.
    async fn change(&self, change: Change) -> Result<()> {
        self.journal.check()?;
        if change.range().is_empty() {
            return Ok(());
        }
        self.make_room().await?;
        let Some((log, number)) = self.add(&change)? else {
            self.is_unlogged.store(true, Ordering::Relaxed);
            return Ok(());
        };
        if log.write(number).await {
            return Ok(());
        }
        let mut stage = self.stage.lock().await;
        // Somebody else's flush may have had it.
        if log.write(number).await { Ok(()) } else { self.bring(&mut stage).await }
    }

    /// Waits while too much is on its way. Who writes goes on as fast as that comes into the store, and does not stand still until
    /// all of it is there.
    async fn make_room(&self) -> Result<()> {
        loop {
            // Before the look, so that nothing comes between.
            let less = self.less.notified();
            if !self.changes.lock().are_too_many() {
                return Ok(());
            }
            self.much.notify_one();
            if self.fails.load(Ordering::Relaxed) || timeout(OLD, less).await.is_err() {
                // Whoever tries it themselves learns what is wrong.
                return self.settle().await;
            }
        }
    }

    /// Whether the log, once synced, is as good as the store. Nobody else can have opened this then, and deleted the log: the
    /// store is part of this process.
    fn may_stay_in_log(&self) -> bool {
        self.is_beside
            && self.chunks.database_replica().is_none()
            && self.chunks.objects(OWN).is_ok_and(|objects| objects.is_here())
    }

    pub fn wants_journal(&self) -> bool {
        self.log.get().is_some() && !self.may_stay_in_log()
    }

    pub fn fold_soon(&self) {
        self.is_urgent.store(true, Ordering::Relaxed);
        self.much.notify_one();
    }

    async fn flush(&self) -> Result<()> {
        if let Some(end) = self.journal.end() {
            self.changes.lock().count_flush();
            if self.journal.is_bulk(end) {
                self.fold_soon();
                let _late = timeout(BULK_WAIT, self.bulk_is_folded(end)).await;
            }
            return if self.journal.flush(end).await? { Ok(()) } else { self.settle().await };
        }
        match self.log.get() {
            Some(log) if self.may_stay_in_log() && log.sync().await => Ok(()),
            _ => self.settle().await,
        }
    }

    /// Also returns if folds fail.
    async fn bulk_is_folded(&self, end: u64) {
        loop {
            let less = self.less.notified();
            if !self.journal.is_bulk(end) || self.fails.load(Ordering::Relaxed) {
                return;
            }
            less.await;
        }
    }

    /// Brings everything into the store.
    async fn settle(&self) -> Result<()> {
        let mut stage = self.stage.lock().await;
        if let Some((_, place)) = self.refusal.lock().filter(|(at, _)| at.elapsed() < PAUSE) {
            return Err(Error::Full(place));
        }

        let settled = self.bring(&mut stage).await;
        if let Err(Error::Full(place)) = &settled {
            *self.refusal.lock() = Some((Instant::now(), *place));
        }
        self.fails.store(settled.is_err(), Ordering::Relaxed);
        self.less.notify_waiters();
        settled
    }

    async fn piece(&self, position: u64, within: Range<usize>) -> Result<Bytes> {
        loop {
            let flushes = {
                let changes = self.changes.lock();
                match changes.read(position, &within, None) {
                    Some(bytes) => return Ok(bytes),
                    None => changes.flushes(),
                }
            };
            let Some(place) = self.stored(position, flushes).await? else { continue };
            // An error does not count if a fold has freed the chunk meanwhile.
            let under = self.read_place(position, &place, &within).await;
            let changes = self.changes.lock();
            if changes.flushes() == flushes
                && let Some(bytes) = changes.read(position, &within, Some(&under?))
            {
                return Ok(bytes);
            }
        }
    }

    async fn read_place(&self, position: u64, place: &Place, within: &Range<usize>) -> Result<Bytes> {
        let under = async {
            match &place.chunk {
                Some(chunk) => self.fetch(chunk, within).await,
                None => self.inherited_bytes(position, within).await,
            }
        };
        if place.deltas.is_empty() {
            return under.await;
        }
        let (under, deltas) = tokio::join!(under, self.read_deltas(place));
        let Deltas { patch, loss, .. } = deltas?;
        let mut bytes = match loss {
            _ if patch.hides(within) => vec![0; within.len()],
            Some(error) => return Err(error),
            None => Vec::from(under?),
        };
        patch.cover(within.start, &mut bytes);
        Ok(bytes.into())
    }

    async fn fetch(&self, chunk: &Chunk, within: &Range<usize>) -> Result<Bytes> {
        let (kept, fetch) = (&self.chunks.0.kept, reader::fetch_unhashed(&self.chunks, chunk));
        let bytes = match kept.get(&chunk.id) {
            Some(bytes) => bytes,
            // The client has all of it then, and a scan leaves the cache alone.
            None if within.len() as u64 == self.chunk_size => fetch.await?,
            None if self.reads_only_part(chunk, within) => {
                return reader::fetch_part(&self.chunks, chunk, within.start as u64..within.end as u64).await;
            }
            None => kept.get_or_insert_async(&chunk.id, fetch).await?,
        };
        if within.end <= bytes.len() {
            return Ok(bytes.slice(within.clone()));
        }
        // It was the last one before everything grew.
        Ok(padded(&bytes, within.end)[within.clone()].to_vec().into())
    }

    /// Whether a read that has missed the cache leaves the rest of its chunk in the store.
    fn reads_only_part(&self, chunk: &Chunk, within: &Range<usize>) -> bool {
        let (kept, size) = (&self.chunks.0.kept, chunk.size.cast_unsigned());
        let is_small = within.len() as u64 <= size / 4 && within.end as u64 <= size;
        let at = |offset: usize| chunk.id.cast_unsigned().wrapping_add(offset as u64);
        let is_sequential = self.last_miss.swap(at(within.end), Ordering::Relaxed) == at(within.start);
        chunk.plain
            && is_small
            && !is_sequential
            && kept.weight() + size > kept.capacity()
            && !self.small_misses.fetch_add(1, Ordering::Relaxed).is_multiple_of(ADMIT_EVERY)
    }
}

/// So many bytes: those that there are, and zeros behind them.
pub(super) fn padded(bytes: &[u8], length: usize) -> Vec<u8> {
    let mut padded = Vec::with_capacity(length);
    padded.extend_from_slice(&bytes[..length.min(bytes.len())]);
    padded.resize(length, 0);
    padded
}

#[async_trait]
impl Device for Editor {
    fn size(&self) -> u64 {
        self.disk.size
    }

    fn is_writable(&self) -> bool {
        true
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        self.disk.journal.check_for_read().await?;
        let pieces: Vec<_> = self
            .disk
            .parts(range)?
            .into_iter()
            .map(|(position, within)| self.disk.piece(position, within))
            .collect();
        let permit = (pieces.len() > 1).then(|| self.disk.chunks.0.far_readers.try_acquire().ok()).flatten();
        stream::iter(pieces)
            .buffered(if permit.is_some() { super::reader::FAR_AHEAD } else { 1 })
            .try_collect()
            .await
    }

    async fn write(&self, at: u64, bytes: Bytes) -> Result<()> {
        self.disk.change(Change::Write(at, bytes)).await
    }

    async fn zero(&self, range: Range<u64>) -> Result<()> {
        self.disk.change(Change::Zero(range)).await
    }

    async fn flush(&self) -> Result<()> {
        self.disk.flush().await
    }

    async fn settle(&self) -> Result<()> {
        self.disk.journal.retire();
        *self.disk.refusal.lock() = None;
        self.disk.settle().await?;
        // A second fold releases the retired ring.
        if self.disk.journal.is_changing() { self.disk.settle().await } else { Ok(()) }
    }

    async fn is_fenced(&self) -> bool {
        self.disk.journal.check().is_err()
    }

    async fn keep_unflushed(&self) -> Result<bool> {
        let Some(folder) = &self.disk.logs else { return Ok(false) };
        self.disk.log.get_or_init(|| Log::new(folder, (&self.disk.id, &self.disk.name)));
        if self.disk.is_unlogged.load(Ordering::Relaxed) {
            self.settle().await?;
            self.disk.is_unlogged.store(false, Ordering::Relaxed);
        }
        if self.disk.wants_journal() && self.disk.chunks.supports_journals().await {
            self.disk.fold_soon();
        }
        Ok(true)
    }

    async fn next_data(&self, at: u64) -> Result<u64> {
        let (disk, first) = (&self.disk, at / self.disk.chunk_size);
        let here = disk.changes.lock().next(first);
        // Before the chunks, because a fold can turn a delta into one.
        let delta = disk.with_deltas(&disk.id, first, 1).await?;
        let first = store::integer(first)?;
        let there = store::next(&mut *disk.chunks.0.db.read().await?, &disk.id, first).await?;
        let there = there.map(|at| u64::try_from(at).map_err(Error::internal)).transpose()?;
        let inherited = match &disk.parent {
            Some(parent) => parent.next_chunk(at).await?,
            None => None,
        };
        let next = here
            .into_iter()
            .chain(delta)
            .chain(there)
            .map(|position| position * disk.chunk_size)
            .chain(inherited)
            .min();
        Ok(next.map_or(disk.size, |next| next.clamp(at, disk.size)))
    }
}
