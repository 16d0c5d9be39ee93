//! Fairness between the coordinators of a contended name.
//!
//! A retry takes several round trips, and any plain write in between defeats it. A coordinator that has lost a race
//! therefore asks the replicas to delay the others briefly. That is as safe as a slow network.

use std::time::Duration;

use kodiak_storage_api::{Note, NoteReply, ObjectKey, Replica, Timestamp};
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

impl Register<'_> {
    /// Waits for the turn before another attempt, or for a random time if the replicas grant none.
    pub(in crate::store) async fn take_turn(&self, turn: &mut Option<Turn>, attempt: u32) {
        let key = self.key;
        let first = || Turn { key, ticket: self.store.clock.now(), replicas: self.replicas.clone() };
        let ticket = turn.get_or_insert_with(first).ticket;
        let granted = Box::pin(timeout(NOTE_TIMEOUT, self.request_turn(ticket))).await;
        // A turn does not hold back this node's own requests, nor a coordinator with a slow clock.
        if granted != Ok(true) || attempt > super::read::PATIENCE {
            self.pause(attempt).await;
        }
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
