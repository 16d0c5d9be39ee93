//! Commits versions from another store. Their ids are given, so they can be older than versions that are there.

use kodiak_storage_api::{ObjectPath, ObjectRecord, PolicyIndex, Timestamp, Version, VersionId};

use super::change::{Plan, link_to};
use super::journal::{KeyState, Step};
use super::{NULL, is_delete_marker};
use crate::store::transfer::{Incoming, Listed, ORIGIN, Offer, Outcome, field, is_stub, optional};
use crate::store::{Store, StoreError};

/// No request is still on its way after this many seconds.
const LATE: u64 = 3600;

/// Marks a tombstone's time as the source's, with the highest node number. The key's next change still sorts after it.
fn from_source(time: Timestamp) -> Timestamp {
    let mut bytes = time.to_bytes();
    bytes[size_of::<u64>()..].fill(u8::MAX);
    Timestamp::from_bytes(bytes)
}

impl Plan {
    fn add(
        &mut self,
        id: VersionId,
        record: ObjectRecord,
        incoming: &mut Incoming,
    ) -> Result<(), StoreError> {
        incoming.keep_blocks()?;
        self.inline.clone_from(&incoming.inline);
        self.steps.push(Step::Add(id, ObjectRecord { expires_at: None, ..record }));
        Ok(())
    }
}

impl Store {
    /// Adds a version of an import's source, or gives a stub its content.
    ///
    /// `may_add` decides for a version that the key lacks, after each read of the key. Its argument says whether the key
    /// has ever been written.
    #[doc(hidden)]
    pub async fn add_imported<F: Future<Output = Result<bool, StoreError>>>(
        &self,
        (path, policy): (&ObjectPath, PolicyIndex),
        listed: &Listed,
        mut incoming: Incoming,
        may_add: impl Fn(bool) -> F,
    ) -> Result<(), StoreError> {
        let id = VersionId(incoming.record.timestamp);
        self.clock.observe(id.0);
        if listed.version.as_deref() == Some("null") {
            incoming.record.listing.push((NULL.into(), "true".into()));
        }
        let mut attempts = self.transfer_attempts(path, policy).await?;
        loop {
            let key = attempts.read().await?;
            let held = optional(self.version_record(&key, id).await)?;
            let record = match &held {
                Some(held) => incoming.in_place_of(held).filter(|_| is_stub(held)),
                None => may_add(key.stamp.is_some()).await?.then(|| incoming.record.clone()),
            };
            let Some(record) = record else { return self.fold(&key).await };
            // A journal record carries the data of only one version.
            if attempts.keep_null(&key).await? {
                continue;
            }
            let time = key.time().max(id.0);
            let is_clients = key.head.live().is_some_and(|link| field(&link.listing, ORIGIN).is_none());
            let becomes_latest = held.is_none() && listed.is_latest && !is_clients && key.linked() < Some(id);
            let mut plan = Plan::head(match key.head.live() {
                _ if becomes_latest && listed.is_marker => Version::Deleted(time),
                _ if becomes_latest => link_to(&record, id, time, record.expires_at),
                Some(link) if key.linked() == Some(id) => link_to(&record, id, time, link.expires_at),
                Some(link) => Version::Live(ObjectRecord { timestamp: time, ..link.clone() }),
                None => Version::Deleted(time),
            });
            plan.add(id, record, &mut incoming)?;
            if attempts.commit_plan(&key, plan).await? {
                return Ok(());
            }
        }
    }

    #[doc(hidden)]
    pub async fn apply_offer(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        offer: &Offer,
        mut incoming: Option<Incoming>,
    ) -> Result<Outcome, StoreError> {
        if let Some(incoming) = incoming.as_mut().filter(|_| offer.is_null) {
            incoming.record.listing.push((NULL.into(), "true".into()));
        }
        let mut attempts = self.transfer_attempts(path, policy).await?;
        loop {
            let key = attempts.read().await?;
            let plan = match self.plan_offer(&key, offer, incoming.as_mut()).await? {
                Ok(plan) => plan,
                Err(outcome) => return self.fold(&key).await.map(|()| outcome),
            };
            if !attempts.keep_null(&key).await? && attempts.commit_plan(&key, plan).await? {
                return Ok(Outcome::Equal);
            }
        }
    }

    /// The source's time of the latest change of the current version that has arrived.
    async fn last_offered(&self, key: &KeyState) -> Result<Timestamp, StoreError> {
        if key.head.live().is_some() || key.time() == from_source(key.time()) {
            return Ok(key.time());
        }
        // An expiry leaves a tombstone with this store's time, which must not hide a version that is on its way.
        Ok(self.newest_versions(key, 1).await?.first().map(|(id, _)| id.0).unwrap_or_default())
    }

    /// The plan, or the outcome if nothing is to change. No plan erases a version or replaces its content.
    async fn plan_offer(
        &self,
        key: &KeyState,
        offer: &Offer,
        incoming: Option<&mut Incoming>,
    ) -> Result<Result<Plan, Outcome>, StoreError> {
        let (id, mut plan) = (offer.id, Plan::default());
        let held = optional(self.own_record(key, id).await)?;
        let record = match (&held, incoming) {
            (None, None) => return Ok(Err(Outcome::Missing)),
            (None, Some(incoming)) => {
                plan.add(id, incoming.record.clone(), incoming)?;
                incoming.record.clone()
            }
            (Some(held), _) => match offer.edit(self, held) {
                Ok(edited) => edited
                    .inspect(|edited| plan.edit(id, held.clone(), edited))
                    .unwrap_or_else(|| held.clone()),
                Err(outcome) => return Ok(Err(outcome)),
            },
        };
        let (hides, is_linked) =
            (offer.is_hidden || is_delete_marker(&record), key.linked().or(key.object_id()) == Some(id));
        if offer.is_comparison {
            let is_latest = if hides { key.head.live().is_none() } else { is_linked };
            return Ok(Err(if is_latest || offer.current_since.is_none() {
                Outcome::Equal
            } else {
                Outcome::NotCurrent
            }));
        }
        let latest = self.last_offered(key).await?;
        let since = match offer.current_since {
            // The source has reclaimed its tombstone, so the key was hidden long ago.
            Some(Timestamp::ZERO)
                if hides
                    && key.linked().is_some_and(|linked| linked <= id)
                    && latest.seconds() + LATE < self.now() =>
            {
                latest.just_after()
            }
            since => since.unwrap_or_default(),
        };
        let since = since.max(if offer.is_hidden { id.0.just_after() } else { id.0 });
        self.clock.observe(since.max(offer.revision));
        plan.head = match key.head.live() {
            _ if since > latest && !hides => Some(link_to(&record, id, since, offer.description.expires_at)),
            _ if since > latest.max(id.0) => Some(Version::Deleted(from_source(since))),
            Some(_) if since > latest => Some(Version::Deleted(since)),
            _ if plan.steps.is_empty() => return Ok(Err(Outcome::Equal)),
            Some(link) => is_linked.then(|| link_to(&record, id, latest, link.expires_at)),
            None => Some(Version::Deleted(latest.max(id.0))),
        };
        if held.is_some() && since > latest && !hides && !is_linked {
            (plan.steps, plan.seen) = Default::default();
            plan.note_restore(id, record, since);
        }
        Ok(Ok(plan))
    }
}
