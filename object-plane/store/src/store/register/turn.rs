//! Fairness between the coordinators of a contended name.
//!
//! A retry takes several round trips, and any plain write in between defeats it. A coordinator that has lost a race
//! therefore asks the replicas to delay the others briefly. That is as safe as a slow network.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kodiak_storage_api::{Note, NoteReply, ObjectKey, Replica, Timestamp};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::{NOTE_TIMEOUT, Register};
use crate::store::quorum;

/// The pause before a coordinator asks for its turn again.
const POLL: Duration = Duration::from_millis(4);

/// One request's place among the contenders. Dropping it lets the others continue.
pub(in crate::store) struct Turn {
    key: ObjectKey,
    ticket: Timestamp,
    replicas: Vec<Replica>,
}

/// The turns that this coordinator's requests hold or wait for, the oldest of each key first.
#[derive(Default)]
pub(in crate::store) struct Turns(Mutex<HashMap<ObjectKey, Vec<Weak<Turn>>>>);

impl Turns {
    fn add(&self, turn: Turn) -> Arc<Turn> {
        let turn = Arc::new(turn);
        let mut by_key = self.0.lock();
        by_key.retain(|_, turns| {
            turns.retain(|turn| turn.strong_count() > 0);
            !turns.is_empty()
        });
        by_key.entry(turn.key).or_default().push(Arc::downgrade(&turn));
        turn
    }

    fn oldest(&self, key: &ObjectKey) -> Option<Arc<Turn>> {
        self.0.lock().get(key)?.iter().find_map(Weak::upgrade)
    }
}

impl Register<'_> {
    /// Waits for the turn before another attempt, or for a random time if the replicas grant none.
    pub(in crate::store) async fn take_turn(&self, turn: &mut Option<Arc<Turn>>, attempt: u32) {
        let key = self.key;
        let first = || Turn { key, ticket: self.store.clock.now(), replicas: self.replicas.clone() };
        let ticket = turn.get_or_insert_with(|| self.store.turns.add(first())).ticket;
        let granted = Box::pin(timeout(NOTE_TIMEOUT, self.request_turn(ticket))).await;
        // A turn does not hold back this node's own requests, nor a coordinator with a slow clock.
        if granted != Ok(true) || attempt > super::read::PATIENCE {
            self.pause(attempt).await;
        }
    }

    /// Lets another coordinator's ballot pass this coordinator's turn, which would otherwise delay its own write-back.
    pub(super) async fn admit_to_own_turn(&self, ballot: Timestamp) {
        let Some(turn) = self.store.turns.oldest(&self.key) else { return };
        self.store.clock.observe(ballot);
        // If the turn is not renewed, it expires.
        let _ = Box::pin(timeout(NOTE_TIMEOUT, self.request_turn(turn.ticket))).await;
    }

    async fn request_turn(&self, ticket: Timestamp) -> bool {
        loop {
            let note = Note::TakeTurn { key: self.key, ticket, from: self.store.clock.now() };
            let request = |_, replica: Replica| {
                let note = note.clone();
                async move { replica.node.note(replica.device, note).await }
            };
            let Ok(replies) = quorum::write(self.replicas.clone(), request).await else { return false };
            if !replies.contains(&NoteReply::No) {
                return !replies.contains(&NoteReply::Unsupported);
            }
            sleep(POLL).await;
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        for replica in self.replicas.drain(..) {
            let note = Note::EndTurn(self.key, self.ticket);
            // A turn that is not ended expires.
            runtime.spawn(async move { replica.node.note(replica.device, note).await });
        }
    }
}
