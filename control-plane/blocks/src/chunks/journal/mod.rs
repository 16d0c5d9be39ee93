//! Makes a flush durable without the database: the changes go to the object store as they are, and are folded into chunks
//! later. Changes have the same numbers here as in the local log.
//!
//! A *ring* has a random id and one writer. Its objects are `SPACE/journals/ID/SLOT` and an empty `SPACE/journals/ID/lease`.
//! The manifest's [`Position`] names the rings to replay.
//!
//! # Why no flushed write is lost
//!
//! - A flush writes its entries and then reads the lease. A successor deletes the lease and then reads the entries. The store
//!   is linearizable, so either the flush fails or the successor sees it.
//! - A lease is written once, before the database names its ring. Deleting objects can therefore never lift a fence.
//! - The successor records where its replay ended, by a compare-and-set on the position. That fences the old writer's folds,
//!   and hides entries that arrive late. It starts a ring of its own only with the fold of what it has replayed.
//! - A slot is reused only after its entry was folded. A write with an unknown outcome is repeated with the same bytes, and its
//!   slot is never reused.
//! - A ring is deleted once the database lists it and the position no longer names it.
//!
//! A replay stops at the first gap, so an older copy of the database never gets later writes without the earlier ones.

mod cleanup;
#[cfg(test)]
mod faulty;
mod replay;
mod ring;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use kodiak_sql::error::{Error, Result};
use parking_lot::Mutex;
use tokio::time::Instant;
use uuid::Uuid;

use super::changes::Change;
use super::{Chunks, OWN, store};
pub(super) use replay::Position;
use ring::Ring;

/// How long reads rely on the last check of the lease.
const READ_LEASE: Duration = Duration::from_secs(1);
/// So many unflushed bytes, in writes of this average size, are cheaper to fold than to store twice.
const BULK: (usize, usize) = (8 << 20, 128 << 10);

/// The writing side of one editor's journal.
pub(super) struct Journal {
    chunks: Chunks,
    state: Mutex<State>,
    /// Held while a batch is in flight. The flushes that wait share the next one.
    sending: tokio::sync::Mutex<()>,
    is_fenced: AtomicBool,
}

#[derive(Default)]
struct State {
    ring: Option<Ring>,
    /// The id of a ring that has its lease, and takes over after the next fold.
    spare: Option<String>,
    /// Whether the position still names the previous ring.
    names_previous: bool,
    /// The number of changes that are durable. `None` before the first position.
    durable: Option<u64>,
    /// The changes after those. They share their bytes with the editor's, which are bounded.
    pending: VecDeque<Change>,
    confirmed: Option<Instant>,
}

impl State {
    fn release(&mut self, end: u64) {
        let Some(durable) = &mut self.durable else { return };
        while *durable < end && self.pending.pop_front().is_some() {
            *durable += 1;
        }
    }
}

impl Journal {
    pub fn new(chunks: Chunks) -> Journal {
        Journal { chunks, state: Mutex::default(), sending: Default::default(), is_fenced: false.into() }
    }

    /// Takes every change that the log takes, in the same order.
    pub fn note(&self, change: &Change) {
        let mut state = self.state.lock();
        if state.durable.is_some() {
            state.pending.push_back(change.clone());
        }
    }

    /// The number of changes so far. `None` while there is no ring.
    pub fn end(&self) -> Option<u64> {
        let state = self.state.lock();
        state.ring.as_ref().and(state.durable).map(|durable| durable + state.pending.len() as u64)
    }

    /// Whether the changes before `end` that are not durable yet are a bulk transfer.
    pub fn is_bulk(&self, end: u64) -> bool {
        let state = self.state.lock();
        let count = end.saturating_sub(state.durable.unwrap_or(end)) as usize;
        let bytes: usize = state.pending.iter().take(count).map(Change::payload).sum();
        bytes >= BULK.0 && bytes >= count * BULK.1
    }

    /// Makes the changes before `end` durable. Returns false if only a fold can. Safe to cancel.
    pub async fn flush(&self, end: u64) -> Result<bool> {
        let _sending = self.sending.lock().await;
        loop {
            self.check()?;
            let (id, batch) = {
                let State { ring: Some(ring), durable: Some(durable), pending, .. } = &mut *self.state.lock()
                else {
                    return Ok(false);
                };
                if *durable >= end {
                    return Ok(true);
                }
                let Some(batch) = ring.batch(*durable, pending) else { return Ok(false) };
                (ring.id.clone(), batch)
            };
            let objects = &self.chunks.home_objects()?;
            let put = |(number, bytes): (u64, Bytes)| {
                let name = self.chunks.entry_name(&id, number);
                async move { objects.put(&name, bytes).await }
            };
            try_join_all(batch.entries.into_iter().map(put)).await?;
            self.confirm(&id).await?;
            let mut state = self.state.lock();
            // Otherwise the next ring has taken over, and gets the same changes.
            if let Some(ring) = state.ring.as_mut().filter(|ring| ring.id == id) {
                ring.sent();
                state.release(batch.end);
            }
        }
    }

    /// Fails if `id` is the current ring and has lost its lease.
    async fn confirm(&self, id: &str) -> Result<()> {
        let asked = Instant::now();
        let lease = self.chunks.home_objects()?.get(&self.chunks.lease_name(id), 0..0).await;
        let mut state = self.state.lock();
        match lease {
            Ok(_) => state.confirmed = Some(asked),
            Err(_) if state.ring.as_ref().is_none_or(|ring| ring.id != id) => {}
            Err(Error::NotFound { .. }) => self.fence(),
            Err(error) => return Err(error),
        }
        self.check()
    }

    /// Keeps an editor that was replaced from serving old data.
    pub async fn check_for_read(&self) -> Result<()> {
        let due = {
            let state = self.state.lock();
            let is_due = state.confirmed.is_none_or(|time| time.elapsed() > READ_LEASE);
            state.ring.as_ref().filter(|_| is_due).map(|ring| ring.id.clone())
        };
        match due {
            Some(id) => self.confirm(&id).await,
            None => self.check(),
        }
    }

    /// Records that another editor has taken over. That is final.
    pub fn fence(&self) {
        self.is_fenced.store(true, Ordering::Relaxed);
    }

    /// Fails if another editor is known to have taken over.
    pub fn check(&self) -> Result<()> {
        if self.is_fenced.load(Ordering::Relaxed) { Err(store::lost()) } else { Ok(()) }
    }

    /// Has the next fold replace a ring that holds entries, and the one after it release the ring.
    pub fn retire(&self) {
        self.state.lock().ring.iter_mut().for_each(Ring::retire);
    }

    /// Begins a fold: creates the next ring, if one is due. Folds run one at a time.
    pub async fn prepare(&self) -> Result<()> {
        let is_due = {
            let state = self.state.lock();
            state.spare.is_none() && state.ring.as_ref().is_none_or(Ring::is_spent)
        };
        if is_due && self.chunks.supports_journals().await {
            let id = Uuid::new_v4().simple().to_string();
            self.chunks.home_objects()?.put(&self.chunks.lease_name(&id), Bytes::new()).await?;
            self.state.lock().spare = Some(id);
        }
        Ok(())
    }

    /// Whether a fold would change the rings of the position.
    pub fn is_changing(&self) -> bool {
        let state = self.state.lock();
        state.spare.is_some() || state.names_previous
    }

    /// The position after a fold of all changes so far, which are `folded` many. The caller keeps new ones out.
    pub fn cut(&self, editor: &str, folded: u64) -> Option<Position> {
        let mut state = self.state.lock();
        let current = state.ring.iter().map(|ring| (ring.id.clone(), ring.next));
        let rings: Vec<_> = current.chain(state.spare.clone().map(|id| (id, 0))).collect();
        if rings.is_empty() {
            return None;
        }
        state.durable.get_or_insert(folded);
        Some(Position { editor: editor.to_owned(), folded, end: None, rings })
    }

    /// Ends a fold whose position the database has.
    pub fn folded(&self, position: &Position) {
        let mut state = self.state.lock();
        state.release(position.folded);
        state.names_previous = position.rings.len() > 1;
        match (state.spare.take(), &mut state.ring) {
            (Some(id), ring) => *ring = Some(Ring::new(id)),
            (None, Some(ring)) => ring.folded = position.rings[0].1,
            (None, None) => {}
        }
    }
}

impl Chunks {
    /// See [`Objects::supports_journals`](crate::objects::Objects::supports_journals).
    pub async fn supports_journals(&self) -> bool {
        let Ok(objects) = self.home_objects() else { return false };
        !self.0.has_older_release.load(Ordering::Relaxed) && objects.supports_journals().await
    }

    /// Holds journals back while a release without them uses the database. The store does not notice a node's downgrade.
    pub fn set_older_release(&self, is_running: bool) {
        self.0.has_older_release.store(is_running, Ordering::Relaxed);
    }

    /// See [`Objects::is_reachable`](crate::objects::Objects::is_reachable).
    pub async fn is_reachable(&self) -> bool {
        self.0.stores[OWN].is_reachable().await
    }

    /// Returns when the editors that were replaced before this call have stopped serving reads.
    pub async fn outlast_replaced_editors(&self) {
        tokio::time::sleep(READ_LEASE).await;
    }

    /// These names have no dot, so the audit of an older release leaves them alone.
    fn ring_prefix(&self, ring: &str) -> String {
        format!("{}/journals/{ring}/", self.0.space)
    }

    fn lease_name(&self, ring: &str) -> String {
        self.ring_prefix(ring) + "lease"
    }

    fn entry_name(&self, ring: &str, number: u64) -> String {
        format!("{}{:04x}", self.ring_prefix(ring), number % ring::SLOTS)
    }
}
