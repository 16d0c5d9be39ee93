//! Reads: the newest version at a majority, which has it before the answer.

use kodiak_storage_api::{
    Entry, ListQuery, NodeError, Replica, Row, Stamp, StoredVersion, Timestamp, Version,
};

use super::full::ReadMode;
use super::rounds::Round;
use super::{ATTEMPTS, Draft, Proposal, Register};
use crate::boxed;
use crate::observe::record::Timer;
use crate::store::{StoreError, Weakness, quorum};

/// What a replica has of the name.
enum Seen {
    /// What it answered.
    Intact(Option<StoredVersion>),
    /// It holds a version whose bytes are damaged. That costs it the bytes, not its vote.
    Damaged(Option<Stamp>),
}

impl Seen {
    fn stamp(&self) -> Option<Stamp> {
        match self {
            Seen::Intact(stored) => stored.as_ref().map(|stored| stored.stamp),
            Seen::Damaged(stamp) => *stamp,
        }
    }
}

/// Times a version that a promise keeps from being written back is looked at again before it is helped.
pub(super) const PATIENCE: u32 = 2;

impl Register<'_> {
    /// The newest version, with its inline bytes if `data`. When this answers, a majority of the replicas
    /// has it on stable storage, and a majority of the container's its row: no later read sees less.
    pub(in crate::store) async fn read(&self, data: bool) -> Result<Option<StoredVersion>, StoreError> {
        match self.read_by_map(data).await {
            Err(StoreError::OldMap) => Box::pin(self.read_by_newer_map(data)).await,
            read => read,
        }
    }

    async fn read_by_newer_map(&self, data: bool) -> Result<Option<StoredVersion>, StoreError> {
        self.store.newer_map(&self.map).await?;
        let read =
            || async { Register::of(self.store, &self.path, self.key.policy)?.read_by_map(data).await };
        self.store.by_newest_map(read).await
    }

    /// As [`Register::read`]. [`StoreError::OldMap`]: there is a newer map than that of this register.
    pub(super) async fn read_by_map(&self, data: bool) -> Result<Option<StoredVersion>, StoreError> {
        if self.available {
            return self.read_available(data).await;
        }
        if let [only] = self.replicas.as_slice() {
            return Ok(Timer::read(only).time(only.node.read_object(only.device, self.key, data)).await?);
        }
        let mut mode = ReadMode::Nearest;
        for attempt in 0..ATTEMPTS {
            let answers = self.look(data, mode).await?;
            let stamps = answers.iter().filter_map(|(_, seen)| seen.stamp());
            let Some(stamp) = stamps.max_by_key(|stamp| stamp.ballot) else { return Ok(None) };
            let ballot = stamp.ballot;
            let holders: Vec<usize> = answers
                .iter()
                .filter(|(_, seen)| seen.stamp() == Some(stamp))
                .map(|(index, _)| *index)
                .collect();
            let newest = match self.intact(answers, ballot, data).await {
                Ok(Some(newest)) => newest,
                Ok(None) => continue,
                Err(error @ StoreError::Corrupt(_)) => match self.pass_over(stamp, error).await? {
                    Some(before) => return Ok(Some(before)),
                    None => continue,
                },
                Err(error) => return Err(error),
            };
            if holders.len() >= self.majority() || self.is_weak(Weakness::NoWriteBack) {
                return Ok(Some(newest));
            }
            let full = match self.with_bytes(newest.clone(), &holders).await {
                Ok(Some(full)) => full,
                Ok(None) => continue,
                Err(error @ StoreError::Corrupt(_)) => match self.pass_over(stamp, error).await? {
                    Some(before) => return Ok(Some(before)),
                    None => continue,
                },
                Err(error) => return Err(error),
            };
            match Box::pin(self.write_back(newest, &Proposal::of(&full), &holders, attempt, mode)).await {
                Ok(None) => {}
                Err(StoreError::Full) => mode = mode.next()?,
                read => return read,
            }
        }
        Err(StoreError::lost_race())
    }

    /// Makes sure that `newest`, or a later version, is chosen, and returns it. `None` means that the read starts again.
    async fn write_back(
        &self,
        newest: StoredVersion,
        proposal: &Proposal,
        holders: &[usize],
        attempt: u32,
        mode: ReadMode,
    ) -> Result<Option<StoredVersion>, StoreError> {
        let ballot = newest.stamp.ballot;
        if mode == ReadMode::Reserve {
            self.announce_write_back(ballot).await;
        }
        self.admit_to_own_turn(ballot).await;
        let round = self.accept(proposal, holders).await;
        if round.chosen() {
            return match self.finish_read(proposal, &round).await {
                // The read does not depend on the listing entry, which repair copies later.
                Ok(()) | Err(StoreError::Full) => Ok(Some(newest)),
                Err(error) => Err(error),
            };
        }

        self.learn(&round);
        if (round.met_full() || attempt >= PATIENCE) && self.is_marked_chosen(ballot, holders).await {
            return Ok(Some(newest));
        }
        if round.unopposed() {
            return Err(round.error().into());
        }
        // What is newer may be a remnant at a replica that is not among those who are asked.
        if round.outrun(ballot) && attempt < PATIENCE {
            return Ok(None);
        }

        self.pause(attempt).await;
        match mode {
            _ if attempt < PATIENCE => Ok(None),
            ReadMode::Reserve => Box::pin(self.help_from_reserve()).await,
            ReadMode::Nearest | ReadMode::Oldest => Box::pin(self.help_outside_reserve()).await,
        }
    }

    /// Asks a majority. A replica whose bytes are damaged still says what it holds.
    async fn look(&self, data: bool, mode: ReadMode) -> Result<Vec<(usize, Seen)>, StoreError> {
        let key = self.key;
        let ask = |_, replica: Replica| async move {
            match replica.node.read_object(replica.device, key, data).await {
                Ok(stored) => Ok(Seen::Intact(stored)),
                Err(NodeError::Corrupt(what)) => {
                    let node = self.map.node_name(&replica);
                    tracing::warn!(node, object = %self.path, what, "a replica of an object is damaged");
                    let nothing = Timestamp::ZERO;
                    let known = replica.node.prepare(replica.device, key, nothing, nothing).await?;
                    Ok(Seen::Damaged(known.held))
                }
                Err(error) => Err(error),
            }
        };
        if mode != ReadMode::Nearest {
            let mut answers = Box::pin(quorum::read_any(&self.replicas, ask)).await?;
            if answers.len() >= self.majority() {
                answers.sort_by_key(|(_, seen)| seen.stamp().map(|stamp| stamp.ballot));
                answers.truncate(self.majority());
                return Ok(answers);
            }
        }
        Ok(quorum::read(&self.replicas, ask).await?)
    }

    /// An intact copy of the version of a ballot: of those that answered, or else of the others. None if it
    /// has been replaced meanwhile.
    async fn intact(
        &self,
        answers: Vec<(usize, Seen)>,
        ballot: Timestamp,
        data: bool,
    ) -> Result<Option<StoredVersion>, StoreError> {
        let asked: Vec<usize> = answers.iter().map(|(index, _)| *index).collect();
        for (_, seen) in answers {
            if let Seen::Intact(Some(stored)) = seen
                && stored.stamp.ballot == ballot
            {
                return Ok(Some(stored));
            }
        }
        for (_, replica) in self.replicas.iter().enumerate().filter(|(index, _)| !asked.contains(index)) {
            match replica.node.read_object(replica.device, self.key, data).await {
                Ok(Some(stored)) if stored.stamp.ballot == ballot => return Ok(Some(stored)),
                Ok(Some(stored)) if stored.stamp.ballot > ballot => return Ok(None),
                _ => {}
            }
        }
        Err(StoreError::Corrupt("no intact replica of the newest version is reachable".into()))
    }

    /// A version with its inline bytes, from one of those that hold it. None if it has been replaced meanwhile.
    async fn with_bytes(
        &self,
        newest: StoredVersion,
        holders: &[usize],
    ) -> Result<Option<StoredVersion>, StoreError> {
        if !newest.version.is_inline() {
            return Ok(Some(StoredVersion { inline: None, ..newest }));
        }
        if newest.inline.is_some() {
            return Ok(Some(newest));
        }
        // Those that hold it may all be damaged: then somebody who was not asked has it.
        let others = (0..self.replicas.len()).filter(|index| !holders.contains(index));
        let (mut replaced, mut errors) = (false, Vec::new());
        for index in holders.iter().copied().chain(others) {
            let replica = &self.replicas[index];
            match replica.node.read_object(replica.device, self.key, true).await {
                Ok(Some(stored)) if stored.stamp == newest.stamp => return Ok(Some(stored)),
                Ok(Some(stored)) if stored.stamp.ballot > newest.stamp.ballot => replaced = true,
                Ok(_) => {}
                Err(error) => errors.push(error),
            }
        }
        if replaced { Ok(None) } else { Err(super::rounds::unanswered(errors)) }
    }

    /// Makes the listing show the newest version, if there is any. A client's object whose container is gone goes too.
    #[boxed]
    pub(in crate::store) async fn show(&self) -> Result<(), StoreError> {
        let newest = self.read(false).await?;
        let known = newest.as_ref().map_or(Timestamp::ZERO, |newest| newest.stamp.ballot);
        let lives = newest.as_ref().is_some_and(|newest| newest.version.live().is_some());
        let row = self.row().await?;
        if let Some(row) = row.filter(|row| row.timestamp > known && (lives || !row.deleted)) {
            return self.outlast(row.timestamp).await;
        }
        let Some(newest) = newest else { return Ok(()) };
        let proposal = Proposal::of(&newest);
        let rows = match self.available {
            true => self.rows_available(&proposal).await,
            false => self.rows(&proposal, &vec![false; self.containers.len()]).await,
        };
        let shown = match self.path.account().starts_with('\0') {
            // Kodiak's own need no container.
            true => rows.map_err(StoreError::from),
            false => self.listed(&proposal, rows).await,
        };
        match shown {
            Ok(()) | Err(StoreError::NoContainer) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// What the listing has of the name.
    async fn row(&self) -> Result<Option<Row>, StoreError> {
        let prefix = self.path.object().to_owned();
        let query = ListQuery { prefix, limit: 1, tombstones: true, ..ListQuery::default() };
        let ask = |_, replica: Replica| {
            let (query, directory) = (query.clone(), self.directory);
            async move { replica.node.list_rows(replica.device, directory, query).await }
        };
        let pages = match quorum::read(&self.containers, ask).await {
            Ok(pages) => pages,
            Err(NodeError::NoDirectory | NodeError::Moved) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        let rows = pages.into_iter().filter_map(|(_, mut page)| match page.entries.pop()? {
            Entry::Row(row) if row.name == self.path.object() => Some(row),
            _ => None,
        });
        Ok(rows.max_by_key(|row| row.timestamp))
    }

    /// Makes the newest version newer than a row of one that nobody has: it never took effect, and whoever had it has lost
    /// its disk after the row had gone to others.
    async fn outlast(&self, row: Timestamp) -> Result<(), StoreError> {
        self.store.clock.observe(row);
        if !self.available && self.replicas.len() > 1 {
            let mut turn = None;
            for attempt in 0..ATTEMPTS {
                if self.help().await?.is_some() {
                    return Ok(());
                }
                self.take_turn(&mut turn, attempt).await;
            }
            return Err(StoreError::lost_race());
        }
        let deleted = self.swap(false, |seen| match seen.and_then(|seen| seen.version.live()) {
            None => Ok(Draft { version: Version::Deleted(Timestamp::ZERO), inline: Vec::new(), at: None }),
            Some(_) => Err(StoreError::NoObject),
        });
        match deleted.await {
            Ok(_) | Err(StoreError::NoObject | StoreError::NoContainer) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// As [`Register::finish`], where the container may have gone: the version is read all the same.
    pub(super) async fn finish_read(&self, proposal: &Proposal, round: &Round) -> Result<(), StoreError> {
        match self.finish(proposal, round).await {
            Ok(()) | Err(NodeError::NoDirectory) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
