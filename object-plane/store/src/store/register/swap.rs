//! Compare and set: a version that depends on the one before it.

use bytes::Bytes;
use kodiak_storage_api::{Stamp, StoredVersion, Timestamp, Version};

use super::read::PATIENCE;
use super::resolve::Fate;
use super::rounds::Promises;
use super::{ATTEMPTS, Proposal, Register, Retries, has_blocks, in_doubt, timed, undecided};
use crate::boxed;
use crate::store::{StoreError, Weakness};

/// What is to be written, given what is there.
pub(in crate::store) struct Draft {
    /// The version; its time is set.
    pub(in crate::store) version: Version,
    /// Its bytes.
    pub(in crate::store) inline: Vec<Bytes>,
    /// Its time, where that is not its ballot's.
    pub(in crate::store) at: Option<Timestamp>,
}

impl Register<'_> {
    /// Reads the name (with its bytes if `data`), lets `decide` look at it, and replaces exactly that by
    /// what it answers; begins again if something else came in between. An error of `decide` is the answer,
    /// and as true as a read.
    pub(in crate::store) async fn swap(
        &self,
        data: bool,
        mut decide: impl FnMut(Option<&StoredVersion>) -> Result<Draft, StoreError>,
    ) -> Result<Version, StoreError> {
        if self.available {
            return self.swap_available(data, &mut decide).await;
        }
        let mut renewed: Option<Box<Register>> = None;
        let mut retries = Retries::default();
        for attempt in 0..ATTEMPTS {
            let register = renewed.as_deref().unwrap_or(self);
            if attempt > 0 {
                register.take_turn(&mut retries.turn, attempt).await;
            }
            match register.swap_once(data, attempt, &mut retries, &mut decide).await {
                Ok(Some(version)) => return Ok(version),
                Ok(None) => {}
                Err(StoreError::OldMap) => renewed = Some(Box::new(register.renewed().await?)),
                Err(error) => return Err(error),
            }
        }
        Err(StoreError::lost_race())
    }

    /// None, and [`StoreError::OldMap`]: nothing was done.
    async fn swap_once(
        &self,
        data: bool,
        attempt: u32,
        retries: &mut Retries,
        decide: &mut impl FnMut(Option<&StoredVersion>) -> Result<Draft, StoreError>,
    ) -> Result<Option<Version>, StoreError> {
        let seen = self.read_by_map(data).await?;
        let draft = decide(seen.as_ref())?;
        let swapped = self.swap_from(seen.map(|stored| stored.stamp), draft, attempt, retries).await?;
        Ok(swapped.map(|proposal| proposal.version))
    }

    /// One attempt to replace exactly the version `seen`, which a read has returned. `None` means that the draft
    /// has not taken effect and never will.
    pub(in crate::store) async fn replace(
        &self,
        seen: Option<Stamp>,
        draft: Draft,
        attempt: u32,
    ) -> Result<Option<Stamp>, StoreError> {
        let mut retries = Retries::default();
        let replaced = self.replace_with_retries(seen, draft, attempt, &mut retries).await?;
        // The caller must not offer the draft's blocks again.
        if retries.buried.is_some() { Err(undecided()) } else { Ok(replaced) }
    }

    /// [`Register::replace`] for a caller that passes the same `retries` to every attempt with the same blocks.
    pub(in crate::store) async fn replace_with_retries(
        &self,
        seen: Option<Stamp>,
        draft: Draft,
        attempt: u32,
        retries: &mut Retries,
    ) -> Result<Option<Stamp>, StoreError> {
        if self.available {
            return Err(StoreError::Refused("versioning requires a `strict` storage policy".into()));
        }
        match self.swap_from(seen, draft, attempt, retries).await {
            Err(StoreError::OldMap) => self.renewed().await.map(|_| None),
            swapped => Ok(swapped?.map(|proposal| proposal.stamp)),
        }
    }

    /// Offers a version at the ballot `at` only, and returns whether it was chosen. Several coordinators may offer
    /// the same version. It cannot overwrite anything that was written after `at`.
    pub(in crate::store) async fn offer_at(&self, draft: Draft, at: Timestamp) -> Result<bool, StoreError> {
        let Draft { version, inline, .. } = draft;
        let proposal = Proposal { version, stamp: Stamp::first(at), inline, expect: None };
        let round = self.accept(&proposal, &[]).await;
        if round.chosen() {
            self.finish(&proposal, &round).await?;
        }
        self.learn(&round);
        Ok(round.chosen())
    }

    #[boxed]
    async fn swap_from(
        &self,
        seen: Option<Stamp>,
        Draft { version, inline, at }: Draft,
        attempt: u32,
        retries: &mut Retries,
    ) -> Result<Option<Proposal>, StoreError> {
        let seen = seen.unwrap_or_default();
        self.store.clock.observe(seen.ballot);
        let mut ballot = self.store.clock.now();
        let single = self.replicas.len() == 1;
        if !single && !self.is_weak(Weakness::NoPrepare) {
            let Some(promises) = self.prepare_over(seen, ballot, attempt).await? else { return Ok(None) };
            if let Some(origin) = retries.buried
                && !Box::pin(self.may_retry(origin, &promises)).await
            {
                return Err(undecided());
            }
            ballot = promises.ballot;
        } else if retries.buried.is_some() {
            return Err(undecided());
        }
        let proposal = Proposal {
            version: timed(version, at.unwrap_or(ballot)),
            stamp: Stamp::first(ballot),
            inline,
            expect: single.then_some(seen.ballot),
        };
        Ok(self.try_swap(&proposal, attempt, retries).await?.then_some(proposal))
    }

    /// Promises for `ballot` or a later one, from a majority whose newest version is `seen`.
    async fn prepare_over(
        &self,
        seen: Stamp,
        ballot: Timestamp,
        attempt: u32,
    ) -> Result<Option<Promises>, StoreError> {
        let newest = |promises: &Promises| promises.newest().map(|(_, held)| held).unwrap_or_default();
        // A majority takes nothing older from now on; whatever it took before is in its answers.
        let Some(promises) = self.prepare(ballot, ballot, false).await? else { return Ok(None) };
        if newest(&promises).ballot == seen.ballot {
            return Ok(Some(promises));
        }
        if attempt < PATIENCE {
            return Ok(None);
        }
        // A remnant that those who are read from do not have.
        match self.adopt(&promises).await {
            // A helper may have left the same write at a newer ballot on the replicas with space.
            Err(StoreError::Full) => Ok(Box::pin(self.prepare_oldest())
                .await?
                .filter(|oldest| newest(oldest).origin == seen.origin)),
            adopted => adopted.map(|_| None),
        }
    }

    /// Whether it was done; if not, and with [`StoreError::OldMap`], nothing was.
    async fn try_swap(
        &self,
        proposal: &Proposal,
        attempt: u32,
        retries: &mut Retries,
    ) -> Result<bool, StoreError> {
        let round = self.accept(proposal, &[]).await;
        if round.chosen() {
            self.listed(proposal, self.finish(proposal, &round).await).await.map_err(in_doubt)?;
            return Ok(true);
        }
        self.learn(&round);
        match round.outdated() {
            Some(false) => return Err(StoreError::OldMap),
            Some(true) => {
                let renewed = self.renewed().await.map_err(in_doubt)?;
                return renewed.end_swap(proposal, attempt, retries).await.map_err(in_doubt);
            }
            None => {}
        }
        if round.never() {
            return Ok(false);
        }
        if !round.contested() || round.lacks_space() {
            return Err(in_doubt(round.error().into()));
        }
        self.end_swap(proposal, attempt, retries).await.map_err(in_doubt)
    }

    /// Finds out whether it was done, and if not, sees to it that it never will be.
    #[boxed]
    async fn end_swap(
        &self,
        proposal: &Proposal,
        attempt: u32,
        retries: &mut Retries,
    ) -> Result<bool, StoreError> {
        for attempt in attempt..attempt + ATTEMPTS {
            self.take_turn(&mut retries.turn, attempt).await;
            match self.resolve(proposal).await? {
                Fate::Done => return Ok(true),
                Fate::Open(fence) if self.bury(proposal, &fence).await? => {
                    if has_blocks(&proposal.version) {
                        retries.buried.get_or_insert(proposal.stamp.origin);
                    }
                    return Ok(false);
                }
                Fate::Open(_) => {}
            }
        }
        Err(undecided())
    }
}
