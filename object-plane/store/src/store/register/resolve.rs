//! What has become of a write that was refused, and the completion of writes that others left open.

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kodiak_storage_api::{Accepted, NodeError, Promise, Stamp, StoredVersion, Timestamp, Version};

use super::rounds::{Promises, unanswered};
use super::{ATTEMPTS, Draft, Proposal, Register, undecided};
use crate::boxed;
use crate::store::versions::is_version;
use crate::store::{StoreError, quorum};

/// What has become of a write.
pub(super) enum Fate {
    /// It has taken effect.
    Done,
    /// It has not, and will not at any ballot before that of the fence.
    Open(Fence),
}

/// The promises after which a write is known not to take effect at an earlier ballot.
pub(super) struct Fence {
    pub(super) ballot: Timestamp,
    pub(super) promises: Promises,
}

impl Fence {
    /// The newest version of those who promised.
    pub(super) fn held(&self) -> Option<Stamp> {
        self.promises.newest().map(|(_, held)| held)
    }
}

impl Register<'_> {
    /// Finds out whether a write whose ballot was refused has taken effect, or finishes it.
    ///
    /// A majority promises a new ballot first: so nobody can have the write accepted at an older one any
    /// more, and whoever had it accepted by a majority before is known to one of them.
    #[boxed]
    pub(super) async fn resolve(&self, proposal: &Proposal) -> Result<Fate, StoreError> {
        for attempt in 0..ATTEMPTS {
            let ballot = self.store.clock.now();
            let Some(promises) = self.prepare(ballot, proposal.stamp.origin, true).await? else {
                self.pause(attempt).await;
                continue;
            };
            if promises.newest().is_some_and(|(_, held)| held.origin == proposal.stamp.origin) {
                let again = proposal.again(ballot);
                let round = self.accept(&again, &[]).await;
                if round.chosen() {
                    self.listed(&again, self.finish(&again, &round).await).await?;
                    return Ok(Fate::Done);
                }
                self.learn(&round);
                if round.lacks_space() {
                    return Err(StoreError::Full);
                }
                if round.unopposed() {
                    return Err(undecided());
                }
                self.pause(attempt).await;
                continue;
            }
            return match judge(&promises) {
                Verdict::Done(ballot) => {
                    let chosen = proposal.again(ballot);
                    let rows = self.rows(&chosen, &vec![false; self.containers.len()]).await;
                    self.listed(&chosen, rows).await?;
                    Ok(Fate::Done)
                }
                // The replica that refused is reachable, and will tell what it knows at a newer ballot.
                Verdict::Unknown if promises.contested => {
                    self.pause(attempt).await;
                    continue;
                }
                // The silent replica may only be busy, or waiting for another coordinator's turn to end.
                Verdict::Unknown if promises.is_incomplete && attempt < super::read::PATIENCE => continue,
                Verdict::Unknown => Err(undecided()),
                Verdict::Not => Ok(Fate::Open(Fence { ballot, promises })),
            };
        }
        Err(undecided())
    }

    /// Makes sure that a write that was given up is never taken up by others: where a replica may still
    /// hold it, a majority gets something newer. Whether that was done.
    pub(super) async fn bury(&self, proposal: &Proposal, fence: &Fence) -> Result<bool, StoreError> {
        let newer = |held: &Stamp| held.ballot > proposal.stamp.ballot;
        let beyond =
            fence.promises.answers.iter().filter(|(_, promise)| promise.held.as_ref().is_some_and(newer));
        if beyond.count() >= self.majority() {
            return Ok(true);
        }
        Ok(self.adopt(&fence.promises).await?.is_some())
    }

    /// Completes what another coordinator has left open, and answers the newest version.
    pub(super) async fn help(&self) -> Result<Option<StoredVersion>, StoreError> {
        match self.help_outside_reserve().await {
            Err(StoreError::Full) => Box::pin(self.help_from_reserve()).await,
            helped => helped,
        }
    }

    pub(super) async fn help_outside_reserve(&self) -> Result<Option<StoredVersion>, StoreError> {
        let ballot = self.store.clock.now();
        match self.prepare(ballot, ballot, false).await? {
            Some(promises) => self.adopt(&promises).await,
            None => Ok(None),
        }
    }

    /// Where no replica has intact bytes of the newest version, which is `damaged`: if it never took effect, the one before
    /// it is made newer, and is the answer. None if something newer is there by now; `error` if nobody can tell.
    #[boxed]
    pub(super) async fn pass_over(
        &self,
        damaged: Stamp,
        error: StoreError,
    ) -> Result<Option<StoredVersion>, StoreError> {
        tracing::warn!(path = %self.path, %error, "the newest version of an object is damaged");
        self.store.clock.observe(damaged.ballot);
        let Some(promises) = self.prepare(self.store.clock.now(), damaged.origin, true).await? else {
            return Ok(None);
        };
        if promises.newest().is_some_and(|(_, held)| held.ballot > damaged.ballot) {
            return Ok(None);
        }
        if !matches!(judge(&promises), Verdict::Not) {
            return Err(error);
        }
        let Some(others) = promises.without(damaged) else { return Err(error) };
        self.renew(self.newest_of(&others).await?, others.ballot).await
    }

    /// The newest version of those who promised, from whoever of them has it intact.
    async fn newest_of(&self, promises: &Promises) -> Result<Newest, StoreError> {
        let Some((_, newest)) = promises.newest() else { return Ok(Newest::Nothing) };
        let mut errors = Vec::new();
        for (index, _) in promises.answers.iter().filter(|(_, promise)| promise.held == Some(newest)) {
            let replica = &self.replicas[*index];
            match replica.node.read_object(replica.device, self.key, true).await {
                Ok(Some(stored)) if stored.stamp == newest => return Ok(Newest::Version(Box::new(stored))),
                Ok(_) => return Ok(Newest::Replaced),
                Err(error) => errors.push(error),
            }
        }
        Err(unanswered(errors))
    }

    /// A write that took effect where its container is gone is answered with that, so it must not stay: unless
    /// something else has taken its place since, perhaps in a container that was made again.
    pub(super) async fn listed(
        &self,
        proposal: &Proposal,
        rows: Result<(), NodeError>,
    ) -> Result<(), StoreError> {
        // A version record stays: its change is committed, and another coordinator may have listed it meanwhile.
        // So does a shard map: another coordinator may have installed its bounds.
        let stays = || is_version(&self.path) || crate::store::shards::is_own(self.path.account());
        if rows == Err(NodeError::NoDirectory) && proposal.version.live().is_some() && !stays() {
            self.withdraw(proposal.stamp.origin).await;
        }
        Ok(rows?)
    }

    /// Deletes what the write of this origin has stored, if it is still there. Boxed, since a deletion is a write too.
    fn withdraw(&self, origin: Timestamp) -> BoxFuture<'_, ()> {
        async move {
            let deleted = self.swap(false, |seen| match seen {
                Some(seen) if seen.stamp.origin == origin && seen.version.live().is_some() => {
                    Ok(Draft { version: Version::Deleted(Timestamp::ZERO), inline: Vec::new(), at: None })
                }
                _ => Err(StoreError::NoObject),
            });
            match deleted.await {
                Ok(_) | Err(StoreError::NoObject | StoreError::NoContainer) => {}
                Err(error) => {
                    tracing::warn!(path = %self.path, %error, "failed to remove an object of a deleted container")
                }
            }
        }
        .boxed()
    }

    /// Has the newest version of those who promised accepted at their ballot, under its own identity. Where
    /// there is none, a tombstone. None if another coordinator was quicker.
    pub(super) async fn adopt(&self, promises: &Promises) -> Result<Option<StoredVersion>, StoreError> {
        match (self.newest_of(promises).await, promises.newest()) {
            (Err(error @ StoreError::Corrupt(_)), Some((_, damaged))) => self.pass_over(damaged, error).await,
            (newest, _) => self.renew(newest?, promises.ballot).await,
        }
    }

    /// Has a version accepted at a ballot that a majority has promised.
    async fn renew(&self, newest: Newest, at: Timestamp) -> Result<Option<StoredVersion>, StoreError> {
        let newest = match newest {
            Newest::Version(stored) => *stored,
            Newest::Replaced => return Ok(None),
            Newest::Nothing => {
                StoredVersion { version: Version::Deleted(at), stamp: Stamp::first(at), inline: None }
            }
        };
        let inline = newest.inline.filter(|_| newest.version.is_inline());
        let newest = StoredVersion { inline, ..newest };
        let proposal = Proposal::of(&newest).again(at);
        let round = self.accept(&proposal, &[]).await;
        if !round.chosen() {
            self.learn(&round);
            return if round.unopposed() { Err(round.error().into()) } else { Ok(None) };
        }
        self.finish_read(&proposal, &round).await?;
        Ok(Some(StoredVersion { stamp: proposal.stamp, ..newest }))
    }
}

/// See [`Register::newest_of`].
enum Newest {
    Version(Box<StoredVersion>),
    /// Whoever held it holds something else by now.
    Replaced,
    Nothing,
}

enum Verdict {
    /// It has taken effect at this ballot.
    Done(Timestamp),
    /// It has not taken effect and never will.
    Not,
    /// Those who know do not answer.
    Unknown,
}

/// Whether a write has taken effect: at one ballot a majority has accepted it. A ballot at which that
/// happened is known to one of those who promised, unless they have forgotten.
fn judge(promises: &Promises) -> Verdict {
    let majority = quorum::majority(promises.replicas);
    let known = promises.answers.iter().map(|(_, promise)| Accepted {
        // Who is being filled may have accepted anything and lost it.
        forgotten: promise.accepted.forgotten || promise.doubtful,
        ..promise.accepted.clone()
    });
    let known: Vec<Accepted> = known.collect();
    let answers = || known.iter();
    let in_doubt =
        promises.replicas - promises.answers.len() + answers().filter(|accepted| accepted.forgotten).count();
    let mut ballots: Vec<Timestamp> =
        answers().flat_map(|accepted| accepted.ballots.iter().copied()).collect();
    ballots.sort_unstable();
    ballots.dedup();
    let counts = ballots.iter().map(|ballot| {
        let sure = answers().filter(|accepted| accepted.ballots.contains(ballot)).count();
        let has =
            |promise: &&(usize, Promise)| promise.1.accepted.ballots.contains(ballot) && !promise.1.doubtful;
        let voting = promises.answers.iter().filter(has).count();
        let sure = if voting > promises.replicas - majority { sure } else { sure.min(majority - 1) };
        let forgotten =
            answers().filter(|accepted| accepted.forgotten && !accepted.ballots.contains(ballot)).count();
        (*ballot, sure, sure + forgotten + promises.replicas - promises.answers.len())
    });
    let counts: Vec<_> = counts.collect();
    if let Some((ballot, ..)) = counts.iter().find(|(_, sure, _)| *sure >= majority) {
        return Verdict::Done(*ballot);
    }
    let possible = in_doubt >= majority || counts.iter().any(|(_, _, possible)| *possible >= majority);
    if possible { Verdict::Unknown } else { Verdict::Not }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(micros: u64) -> Timestamp {
        Timestamp::from_micros(micros, 0)
    }

    fn verdict(replicas: usize, answers: &[(&[u64], bool)]) -> &'static str {
        let promise = |(ballots, forgotten): &(&[u64], bool)| Promise {
            held: None,
            accepted: Accepted { ballots: ballots.iter().map(|b| at(*b)).collect(), forgotten: *forgotten },
            doubtful: false,
        };
        let answers = answers.iter().map(promise).enumerate().collect();
        match judge(&Promises { ballot: at(100), replicas, answers, contested: false, is_incomplete: false })
        {
            Verdict::Done(_) => "done",
            Verdict::Not => "not",
            Verdict::Unknown => "unknown",
        }
    }

    #[test]
    fn a_write_has_taken_effect_where_a_majority_accepted_it_at_one_ballot() {
        assert_eq!(verdict(3, &[(&[5], false), (&[5], false), (&[], false)]), "done");
        assert_eq!(verdict(3, &[(&[5], false), (&[], false), (&[], false)]), "not");
        assert_eq!(verdict(3, &[(&[5], false), (&[6], false), (&[], false)]), "not");
        assert_eq!(verdict(3, &[(&[], false), (&[], false)]), "not");
    }

    #[test]
    fn who_is_away_or_has_forgotten_may_have_accepted_it() {
        assert_eq!(verdict(3, &[(&[5], false), (&[], false)]), "unknown");
        assert_eq!(verdict(3, &[(&[5], false), (&[], false), (&[], true)]), "unknown");
        assert_eq!(verdict(3, &[(&[], false), (&[], true)]), "unknown");
        assert_eq!(verdict(3, &[(&[], false), (&[], false), (&[], true)]), "not");
        assert_eq!(verdict(2, &[(&[], false), (&[], false)]), "not");
    }
}
