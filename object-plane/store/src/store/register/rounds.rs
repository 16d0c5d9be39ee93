//! One ballot at all replicas: accepting a version, promising, and the rows that go with a version.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kodiak_storage_api::{
    DirectoryKey, Home, NodeError, ObjectWrite, Promise, Refusal, Replica, RowTarget, Stamp, Timestamp, Tree,
};
use tokio::time::timeout;

use super::super::error::worst;
use super::{ATTEMPTS, GRACE, Proposal, Register};
use crate::boxed;
use crate::observe::record::Timer;
use crate::store::{StoreError, Weakness, handoff, missing_record, pair, quorum};

/// How long to wait for a replica that stores the listing entry with the object, before the entry is written separately.
const PAIRED_WAIT: Duration = Duration::from_millis(20);

/// What the replicas answered to a version at one ballot.
pub(super) struct Round {
    replicas: usize,
    needed: usize,
    /// By replica: whether it has accepted the version at this ballot.
    accepted: Vec<bool>,
    /// How many of those have a vote: not those that are being filled.
    voting: usize,
    /// By replica of the container: whether it has the row.
    rows: Vec<bool>,
    refusals: Vec<Refusal>,
    errors: Vec<NodeError>,
    /// The replicas that had no space.
    pub(super) full: Vec<usize>,
}

impl Round {
    fn count(&self) -> usize {
        self.accepted.iter().filter(|accepted| **accepted).count()
    }

    /// The replicas that could not store the version, whatever the cluster map.
    fn failures(&self) -> usize {
        self.errors.iter().filter(|error| **error != NodeError::OldMap).count()
    }

    /// Whether the listing entry lacks a majority, and `more` replicas would complete it.
    fn rows_would_suffice_with(&self, more: usize) -> bool {
        let stored = self.rows.iter().filter(|stored| **stored).count();
        (stored + 1..=stored + more).contains(&quorum::majority(self.rows.len()))
    }

    /// The version has taken effect.
    ///
    /// One of its replicas is in every majority, also for those who still go by the rings of before: of them, a replica that is
    /// being filled is none.
    pub(super) fn chosen(&self) -> bool {
        let votes = self.replicas + 1 - quorum::majority(self.replicas);
        self.count() >= self.needed && self.voting >= votes.min(self.needed)
    }

    /// No replica has accepted the write at any ballot, and none will at this one.
    pub(super) fn never(&self) -> bool {
        self.refusals.len() == self.replicas && self.refusals.iter().all(|refusal| refusal.accepted.never())
    }

    /// Replicas refuse it since they go by a newer map, and the others have said what they did: by this map it has not taken
    /// effect and never will. Whether one may hold it, so that it could be completed by the newer map. None if it is not so,
    /// or not known.
    pub(super) fn outdated(&self) -> Option<bool> {
        let outdated = self.errors.iter().filter(|error| **error == NodeError::OldMap).count();
        let taken = self.count() + self.refusals.len();
        (outdated > 0 && outdated + taken == self.replicas).then_some(taken > 0)
    }

    /// A replica has taken part: more must be known before the write is tried again or given up.
    pub(super) fn contested(&self) -> bool {
        self.count() + self.refusals.len() > 0
    }

    /// The newest that a replica holds in its place.
    pub(super) fn held(&self) -> Option<Stamp> {
        self.refusals.iter().filter_map(|refusal| refusal.held).max_by_key(|held| held.ballot)
    }

    /// A replica holds something newer than this ballot.
    pub(super) fn outrun(&self, ballot: Timestamp) -> bool {
        self.held().is_some_and(|held| held.ballot > ballot)
    }

    /// It was refused by nobody: more replicas must answer.
    pub(super) fn unopposed(&self) -> bool {
        self.refusals.is_empty()
    }

    pub(super) fn acceptors(&self) -> Vec<usize> {
        (0..self.replicas).filter(|index| self.accepted[*index]).collect()
    }

    /// Whether any replica had no space for the version.
    pub(super) fn met_full(&self) -> bool {
        !self.full.is_empty()
    }

    /// Whether so many replicas had no space that the others are no majority.
    pub(super) fn lacks_space(&self) -> bool {
        self.full.len() + self.needed > self.replicas
    }

    pub(super) fn error(&self) -> NodeError {
        worst(self.errors.clone())
    }
}

/// The promises of a majority.
pub(super) struct Promises {
    pub(super) ballot: Timestamp,
    pub(super) replicas: usize,
    /// By replica.
    pub(super) answers: Vec<(usize, Promise)>,
    /// Whether a replica has refused, because it has promised a newer ballot.
    pub(super) contested: bool,
    /// Whether a replica has neither responded nor failed yet.
    pub(super) is_incomplete: bool,
}

impl Promises {
    /// Whether a majority has promised, and they know every version that has taken effect: one of any majority is among
    /// those that are filled.
    fn suffice(&self) -> bool {
        let majority = quorum::majority(self.replicas);
        let sure = self.answers.iter().filter(|(_, promise)| !promise.doubtful).count();
        self.answers.len() >= majority && sure > self.replicas - majority
    }

    /// The same without those who hold one version. None if so few are left that they may not know another one that has
    /// taken effect.
    pub(super) fn without(mut self, version: Stamp) -> Option<Promises> {
        self.answers.retain(|(_, promise)| promise.held != Some(version));
        let sure = self.answers.iter().filter(|(_, promise)| !promise.doubtful).count();
        (sure > self.replicas - quorum::majority(self.replicas)).then_some(self)
    }

    /// The fewest promises that suffice, starting with the replicas that hold the oldest versions.
    pub(super) fn oldest(mut self) -> Promises {
        let mut answers = std::mem::take(&mut self.answers);
        answers.sort_by_key(|(_, promise)| promise.held.map(|held| held.ballot));
        for answer in answers {
            if !self.suffice() {
                self.answers.push(answer);
            }
        }
        self
    }

    /// The newest version among them, and a replica that holds it.
    pub(super) fn newest(&self) -> Option<(usize, Stamp)> {
        let held = self.answers.iter().filter_map(|(index, promise)| Some((*index, promise.held?)));
        held.max_by_key(|(_, held)| held.ballot)
    }
}

impl Register<'_> {
    /// Offers a version to every replica but those that `have` it, until a majority has accepted it, or
    /// cannot any more: then the others are heard too. What has begun is finished in the background.
    pub(super) async fn accept(&self, proposal: &Proposal, have: &[usize]) -> Round {
        let mut round = Round {
            replicas: self.replicas.len(),
            needed: self.majority(),
            accepted: vec![false; self.replicas.len()],
            voting: have.len(),
            rows: vec![false; self.containers.len()],
            refusals: Vec::new(),
            errors: Vec::new(),
            full: Vec::new(),
        };
        have.iter().for_each(|index| round.accepted[*index] = true);
        if let [only] = self.replicas.as_slice() {
            let answer = self.offer(only, 0, proposal).await;
            self.count(&mut round, proposal, 0, answer);
            self.note_full_replicas(&round, &proposal.version);
            return round;
        }
        // Tasks, not bare futures: a write that has begun is finished even when the majority is reached.
        let offer = |index: usize| {
            let answer = tokio::spawn(self.offer(&self.replicas[index], index, proposal));
            async move { (index, answer.await) }
        };
        let mut deferred = self.deferred_replicas(proposal, have);
        let first =
            (0..self.replicas.len()).filter(|index| !have.contains(index) && !deferred.contains(index));
        let mut asked: FuturesUnordered<_> = first.map(offer).collect();
        let is_awaited = |it: &usize| self.paired[*it].is_some() && !self.replicas[*it].is_slow();
        let mut paired_pending =
            (0..self.paired.len()).filter(|it| is_awaited(it) && !have.contains(it)).count();
        while !round.chosen() || round.rows_would_suffice_with(paired_pending) {
            let next = if round.chosen() {
                timeout(PAIRED_WAIT, asked.next()).await
            } else if round.count() + asked.len() + deferred.len() < self.majority() {
                timeout(GRACE, asked.next()).await
            } else {
                Ok(asked.next().await)
            };
            let Ok(Some((index, answer))) = next else { break };
            paired_pending = paired_pending.saturating_sub(is_awaited(&index).into());
            let broken = |error: tokio::task::JoinError| Err(NodeError::Unavailable(error.to_string()));
            self.count(&mut round, proposal, index, answer.unwrap_or_else(broken));
            if round.failures() + asked.len() + round.needed <= round.replicas {
                asked.extend(deferred.drain(..).map(offer));
            }
        }
        if self.note_full_replicas(&round, &proposal.version) && round.chosen() {
            Box::pin(self.mark_chosen(proposal.stamp.ballot, &round)).await;
        }
        round
    }

    /// The replicas that get a new version only once full ones can no longer deny it a majority. A version that
    /// only they have would take their space, appear in listings and make reads depend on a write-back.
    fn deferred_replicas(&self, proposal: &Proposal, have: &[usize]) -> Vec<usize> {
        let blocking = self.blocking_replicas();
        if blocking.is_empty() || !have.is_empty() || proposal.version.live().is_none() {
            return Vec::new();
        }
        (0..self.replicas.len()).filter(|index| !blocking.contains(index)).collect()
    }

    fn offer(
        &self,
        replica: &Replica,
        index: usize,
        proposal: &Proposal,
    ) -> impl Future<Output = Result<(), NodeError>> + Send + use<> {
        let write = self.object_write(index, proposal);
        let replica = replica.clone();
        Timer::write(&replica).time(async move { replica.node.write_object(replica.device, write).await })
    }

    pub(super) fn object_write(&self, index: usize, proposal: &Proposal) -> ObjectWrite {
        let target = |container: usize| RowTarget {
            directory: self.directory,
            device: self.containers[container].device,
        };
        let live = proposal.version.live().is_some();
        ObjectWrite {
            key: self.key,
            path: self.path.clone(),
            version: proposal.version.clone(),
            stamp: proposal.stamp,
            expect: proposal.expect,
            inline: if live { proposal.inline.clone() } else { Vec::new() },
            row: self.paired[index].map(target),
        }
    }

    fn count(&self, round: &mut Round, proposal: &Proposal, index: usize, answer: Result<(), NodeError>) {
        match answer {
            Ok(()) => {
                round.accepted[index] = true;
                round.voting += 1;
                self.paired[index].into_iter().for_each(|container| round.rows[container] = true);
            }
            // The version is stored; its row was not taken, or by a replica that has no say about it.
            Err(NodeError::NoDirectory | NodeError::Moved | NodeError::NoVote) => {
                round.accepted[index] = true;
                round.voting += 1;
            }
            Err(NodeError::Filling) => round.accepted[index] = true,
            // It was stored, and has been replaced since.
            Err(NodeError::Stale(refusal)) if refusal.accepted.ballots.contains(&proposal.stamp.ballot) => {
                round.accepted[index] = true;
                round.voting += 1;
            }
            Err(NodeError::Stale(refusal)) => round.refusals.push(refusal),
            Err(NodeError::Full) => {
                round.full.push(index);
                round.errors.push(NodeError::Full);
            }
            Err(error) => round.errors.push(error),
        }
    }

    /// After a version was chosen: its row is on stable storage at a majority of the container's replicas
    /// when this returns. [`NodeError::NoDirectory`]: a majority says that there is no such container.
    pub(super) async fn finish(&self, proposal: &Proposal, round: &Round) -> Result<(), NodeError> {
        self.hand_off(proposal);
        self.rows(proposal, &round.rows).await
    }

    /// Gives a version that was chosen to devices that stand in for replicas that are down. Not before: one
    /// that was given up must not come back from where no coordinator looks.
    fn hand_off(&self, proposal: &Proposal) {
        let place = (Tree::Objects(self.key.policy), self.key.place());
        let stand_ins = handoff::stand_ins(&self.store.map(), place, &self.replicas);
        handoff::give(stand_ins, |replica| {
            let write = ObjectWrite { row: None, expect: None, ..self.object_write(0, proposal) };
            async move { replica.node.learn_object(replica.device, write).await }
        });
    }

    /// Writes a version's row to the replicas of the directory where it belongs; of the one that was known at
    /// first, some `have` it.
    pub(super) async fn rows(&self, proposal: &Proposal, have: &[bool]) -> Result<(), NodeError> {
        let first = (self.directory, self.containers.as_slice());
        match self.rows_at(first, &self.paired, proposal, have).await {
            Err(NodeError::Moved | NodeError::OldMap) => {}
            Err(NodeError::NoDirectory) if self.home != Home::Container => {}
            done => return done,
        }
        for attempt in 0..ATTEMPTS {
            let container = self.path.container_path();
            match Box::pin(self.store.learn_map(container)).await {
                Ok(map) => {
                    let home = map.range_of(self.path.object()).home;
                    let part = self.store.part(container, home, Timestamp::ZERO);
                    let none = vec![false; part.replicas.len()];
                    match self.rows_at((part.key, &part.replicas), &[], proposal, &none).await {
                        Err(NodeError::Moved | NodeError::OldMap) => {}
                        Err(NodeError::NoDirectory) if home != Home::Container => {}
                        done => return done,
                    }
                }
                Err(StoreError::NoContainer) => return Err(NodeError::NoDirectory),
                Err(StoreError::Overloaded | StoreError::OldMap) => {}
                Err(error) if error.is_lost_race() => {}
                Err(error) => return Err(NodeError::Unavailable(error.to_string())),
            }
            self.pause(attempt).await;
        }
        Err(NodeError::Unavailable("the listing is being sharded or deleted".into()))
    }

    /// Writes a version's row to the replicas of a directory that do not `have` it. It is there when it is on stable
    /// storage at a majority, and so many of these have a vote that any majority shares one of them: had the
    /// directory other bounds, one of those who took them would have refused.
    async fn rows_at(
        &self,
        (directory, replicas): (DirectoryKey, &[Replica]),
        paired: &[Option<usize>],
        proposal: &Proposal,
        have: &[bool],
    ) -> Result<(), NodeError> {
        let needed = quorum::majority(replicas.len());
        let votes = replicas.len() - needed + 1;
        let had = have.iter().filter(|have| **have).count();
        let (mut stored, mut vouched) = (had, had);
        let paired = |index: &usize| paired.contains(&Some(*index));
        // Those that are paired get it with the object, late as it may be.
        let wanted = |index: &usize| !have[*index] && (had < needed || !paired(index));
        if had >= needed.max(votes) && !(0..replicas.len()).any(|index| wanted(&index)) {
            return Ok(());
        }
        let row = proposal.version.row(&self.path, self.key.policy, proposal.stamp.ballot);
        let write = |index: usize| {
            let sources = pair::sources(replicas);
            tokio::spawn(Timer::write(&replicas[index]).time(pair::write_row(
                replicas[index].clone(),
                sources,
                directory,
                row.clone(),
            )))
        };
        let mut asked: FuturesUnordered<_> = (0..replicas.len()).filter(wanted).map(write).collect();
        let (mut gone, mut moved, mut errors) = (0, 0, Vec::new());
        let mut is_repaired = false;
        while stored < needed || vouched < votes {
            match asked.next().await {
                Some(Ok(Ok(()))) => (stored, vouched) = (stored + 1, vouched + 1),
                Some(Ok(Err(NodeError::NoVote))) => {
                    stored += 1;
                    errors.push(NodeError::NoVote);
                }
                Some(Ok(Err(NodeError::NoDirectory))) => gone += 1,
                Some(Ok(Err(NodeError::Moved))) => moved += 1,
                Some(Ok(Err(error))) => errors.push(error),
                Some(Err(broken)) => errors.push(NodeError::Unavailable(broken.to_string())),
                None if gone == 0 || is_repaired || errors.contains(&NodeError::OldMap) => break,
                None => {
                    is_repaired = Box::pin(missing_record::repair(replicas, directory)).await;
                    if !is_repaired {
                        break;
                    }
                    (stored, vouched, gone, moved, errors) = (had, had, 0, 0, Vec::new());
                    asked = (0..replicas.len()).filter(wanted).map(write).collect();
                }
            }
            if gone + moved + needed > replicas.len() {
                return Err(if moved > 0 { NodeError::Moved } else { NodeError::NoDirectory });
            }
        }
        if stored >= needed && vouched >= votes {
            return Ok(());
        }
        if moved > 0 {
            return Err(NodeError::Moved);
        }
        if errors.is_empty() { Err(NodeError::NoDirectory) } else { Err(worst(errors)) }
    }

    /// Asks every replica to promise a ballot, until a majority has; with `all`, the others are heard too.
    /// None if so many refuse that none has.
    #[boxed]
    pub(super) async fn prepare(
        &self,
        ballot: Timestamp,
        origin: Timestamp,
        all: bool,
    ) -> Result<Option<Promises>, StoreError> {
        let ask = |(index, replica): (usize, &Replica)| {
            let (replica, key) = (replica.clone(), self.key);
            async move {
                (
                    index,
                    Timer::write(&replica)
                        .time(replica.node.prepare(replica.device, key, ballot, origin))
                        .await,
                )
            }
        };
        let mut asked: FuturesUnordered<_> = self.replicas.iter().enumerate().map(ask).collect();
        let mut promises = Promises {
            ballot,
            replicas: self.replicas.len(),
            answers: Vec::new(),
            contested: false,
            is_incomplete: false,
        };
        let (mut refused, mut errors) = (0, Vec::new());
        let enough = |promises: &Promises| match self.is_weak(Weakness::SmallQuorum) {
            true => promises.answers.len() >= self.majority(),
            false => promises.suffice(),
        };
        while !enough(&promises) || all {
            let enough = enough(&promises);
            let next = if enough { timeout(GRACE, asked.next()).await } else { Ok(asked.next().await) };
            match next {
                Ok(Some((index, Ok(promise)))) => promises.answers.push((index, promise)),
                Ok(Some((_, Err(NodeError::Stale(refusal))))) => {
                    self.store.clock.observe(refusal.barrier);
                    refused += 1;
                }
                Ok(Some((_, Err(error)))) => errors.push(error),
                Ok(None) | Err(_) => break,
            }
        }
        if enough(&promises) {
            return Ok(Some(Promises {
                contested: refused > 0,
                is_incomplete: !asked.is_empty(),
                ..promises
            }));
        }
        if refused > 0 { Ok(None) } else { Err(unanswered(errors)) }
    }

    /// Lets the clock know what stands in the way of a ballot.
    pub(super) fn learn(&self, round: &Round) {
        round.refusals.iter().for_each(|refusal| self.store.clock.observe(refusal.barrier));
    }
}

/// Too few replicas answer.
pub(super) fn unanswered(errors: Vec<NodeError>) -> StoreError {
    worst(errors).into()
}
