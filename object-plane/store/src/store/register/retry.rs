//! Retries of a write that has blocks, and the fence that must precede the deletion of those blocks.
//!
//! A replica that accepts a write and then replaces it queues its blocks for deletion, even if the write was never
//! chosen. Either the retry or the deletion must then give way. `docs/design/replication.md` has the argument.

use std::sync::Arc;

use futures_util::future::{join_all, try_join_all};
use kodiak_storage_api::{Note, NoteReply, Replica, Timestamp, Tree};
use tokio::time::timeout;

use super::rounds::Promises;
use super::{NOTE_TIMEOUT, Register};
use crate::boxed;
use crate::store::{StoreError, quorum};

/// What a compare-and-set must remember between its attempts.
#[derive(Default)]
pub(in crate::store) struct Retries {
    /// The origin of the first attempt with blocks that a replica may have accepted.
    pub(super) buried: Option<Timestamp>,
    pub(in crate::store) turn: Option<Arc<super::turn::Turn>>,
}

impl Register<'_> {
    /// Whether the blocks of the write with this origin may be named again at the promised ballot.
    pub(super) async fn may_retry(&self, origin: Timestamp, promises: &Promises) -> bool {
        let promisers = promises.answers.iter().map(|(index, _)| *index).collect();
        self.replicas.len() > 1
            && self.confirmations(promisers, Note::IsOpen(self.key, origin)).await >= self.majority()
            && self.store.members_close_writes(origin).await
    }

    /// Sends a note to some replicas, and counts those that respond with yes.
    pub(super) async fn confirmations(&self, replicas: Vec<usize>, note: Note) -> usize {
        self.count_replies(replicas, note, NoteReply::Yes).await
    }

    #[boxed]
    pub(super) async fn count_replies(&self, replicas: Vec<usize>, note: Note, wanted: NoteReply) -> usize {
        let mut replies = Vec::with_capacity(replicas.len());
        for index in replicas {
            let Replica { node, device } = &self.replicas[index];
            replies.push(timeout(NOTE_TIMEOUT, node.note(*device, note.clone())));
        }
        join_all(replies).await.into_iter().filter(|reply| *reply == Ok(Ok(wanted))).count()
    }

    /// Decides every write that began before the ballot `before`: it has been chosen, or never will be.
    /// Returns false if that must be tried again later.
    pub(in crate::store) async fn close(&self, before: Timestamp) -> Result<bool, StoreError> {
        if self.available || self.replicas.len() == 1 {
            return Ok(true);
        }
        let key = self.key;
        let close = |_, replica: Replica| async move {
            replica.node.note(replica.device, Note::Close(key, before)).await
        };
        let replies = quorum::read(&self.replicas, close).await?;

        let mut last_attempt = before;
        for (_, reply) in &replies {
            // No write is retried while the cluster has an older node.
            let NoteReply::Closed { barrier, .. } = *reply else { return Ok(true) };
            last_attempt = last_attempt.max(barrier);
        }
        if self.chosen_ballot(&replies) >= Some(last_attempt) {
            return Ok(true);
        }
        // One of them may lag, or a write may have been in progress.
        let replies =
            timeout(NOTE_TIMEOUT, quorum::read_any(&self.replicas, close)).await.unwrap_or(Ok(replies))?;
        if self.chosen_ballot(&replies) >= Some(last_attempt) {
            return Ok(true);
        }

        self.store.clock.observe(last_attempt);
        self.fence_attempts().await
    }

    /// The ballot that a majority holds, if there is one.
    fn chosen_ballot(&self, replies: &[(usize, NoteReply)]) -> Option<Timestamp> {
        let ballots = replies.iter().filter_map(|(_, reply)| match reply {
            NoteReply::Closed { held, .. } => Some(*held),
            _ => None,
        });
        ballots
            .clone()
            .find(|ballot| ballots.clone().filter(|other| other == ballot).count() >= self.majority())
    }

    /// Decides every attempt at an earlier ballot than a new one. Returns whether it could.
    async fn fence_attempts(&self) -> Result<bool, StoreError> {
        // Helping would change the time of a live object's listing entry. Promises are enough if no attempt is left.
        if let Some(live) = self.read(false).await?.filter(|stored| stored.version.live().is_some()) {
            let Some(newest) = self.newest_ballot_anywhere().await? else { return Ok(false) };
            let ballot = self.store.clock.now();
            let promises = self.prepare(ballot, ballot, true).await?;
            let Some(promises) = promises.filter(|it| it.answers.len() == self.replicas.len()) else {
                return Ok(false);
            };

            let holders =
                promises.answers.iter().filter(|(_, promise)| promise.held == Some(live.stamp)).count();
            let is_newest = promises.newest().is_some_and(|(_, held)| held == live.stamp);
            if is_newest && newest <= live.stamp.ballot && holders >= self.majority() {
                return Ok(true);
            }
        }
        Ok(self.help().await?.is_some())
    }

    /// Asks every device of the ring, because repair would complete an attempt that a former replica holds.
    /// `None` if one of them does not respond.
    async fn newest_ballot_anywhere(&self) -> Result<Option<Timestamp>, StoreError> {
        let mut questions = Vec::new();
        for Replica { node, device } in self.map.devices(Tree::Objects(self.key.policy))? {
            questions.push(node.prepare(*device, self.key, Timestamp::ZERO, Timestamp::ZERO));
        }
        let Ok(Ok(answers)) = timeout(NOTE_TIMEOUT, try_join_all(questions)).await else { return Ok(None) };
        Ok(answers.iter().map(|promise| promise.held.unwrap_or_default().ballot).max())
    }
}
