//! What imports and replication read of a versioned key, and how they learn of its changes.
//!
//! An object from before versioning goes by the id that it will have among the versions.

use std::sync::Arc;

use kodiak_storage_api::{ListQuery, ObjectPath, ObjectRecord, PolicyIndex, Timestamp, Version, VersionId};

use super::change::Plan;
use super::journal::{KeyState, Step};
use super::{NULL, WhichVersion, is_marker_row, is_null, version_path};
use crate::access::Acl;
use crate::store::transfer::{Change, REPLICATION_SETTING, date_edit, is_importing};
use crate::store::{OpenObject, Store, StoreError};

const PAGE: usize = 1000;

impl KeyState {
    /// Identifies the write of the head, and grows with each.
    pub fn origin(&self) -> Timestamp {
        self.stamp.unwrap_or_default().origin
    }

    pub fn current_since(&self) -> Timestamp {
        self.time()
    }

    pub fn expiry(&self) -> Option<u64> {
        self.head.live()?.expires_at
    }

    pub(super) fn object_id(&self) -> Option<VersionId> {
        self.object().map(|object| VersionId(object.timestamp))
    }
}

fn change_of(key: &KeyState, plan: &Plan) -> Change {
    let kept = plan.steps.iter().filter(|step| !matches!(step, Step::Erase(_)));
    Change {
        key: key.path.object().to_owned(),
        replaces: key.origin(),
        versions: kept.map(Step::id).collect(),
        withdrawn: Vec::new(),
        is_new: matches!(&plan.steps[..], [Step::Add(_, record)] if !is_null(record)),
    }
}

impl Store {
    /// Reads a key's head without asking an import's source.
    #[doc(hidden)]
    pub async fn own_key(&self, path: &ObjectPath, policy: PolicyIndex) -> Result<KeyState, StoreError> {
        self.key_state(path, policy, false).await
    }

    #[doc(hidden)]
    pub async fn own_record(&self, key: &KeyState, id: VersionId) -> Result<ObjectRecord, StoreError> {
        let Some(mut object) = key.object().filter(|object| object.timestamp == id.0).cloned() else {
            return self.version_record(key, id).await;
        };
        object.listing.push((NULL.into(), "true".into()));
        Ok(object)
    }

    #[doc(hidden)]
    pub async fn open_own(self: &Arc<Self>, key: &KeyState, id: VersionId) -> Result<OpenObject, StoreError> {
        let key = self.read_key(&key.path, key.policy, true).await?;
        let which = if key.object_id() == Some(id) { WhichVersion::Current } else { WhichVersion::Id(id) };
        self.open_found(key, which).await
    }

    /// The current version or else the newest, and whether that is hidden without a delete marker.
    #[doc(hidden)]
    pub async fn latest_id(&self, key: &KeyState) -> Result<(Option<VersionId>, bool), StoreError> {
        if key.head.live().is_some() {
            return Ok((key.linked().or(key.object_id()), false));
        }
        let newest = self.newest_versions(key, 1).await?.pop();
        // The listing can be newer than the head. The later change has its own queue entry.
        let is_unchanged = self.read_key(&key.path, key.policy, false).await?.is(key);
        Ok(newest
            .filter(|_| is_unchanged)
            .map_or((None, false), |(id, row)| (Some(id), !is_marker_row(&row))))
    }

    /// A page of a key's ids, oldest first, and whether more may follow.
    #[doc(hidden)]
    pub async fn ids_after(
        &self,
        key: &KeyState,
        after: Option<VersionId>,
    ) -> Result<(Vec<VersionId>, bool), StoreError> {
        let marker = after.map(|id| version_path(&key.path, id).object().to_owned());
        let rows = self
            .version_rows(key, ListQuery { marker, limit: PAGE, reverse: true, ..ListQuery::default() })
            .await?;
        let mut ids: Vec<VersionId> = rows.into_iter().map(|(id, _)| id).collect();
        let has_more = ids.len() == PAGE;
        let object = key.object_id().filter(|id| !has_more && Some(*id) > after && !ids.contains(id));
        ids.extend(object);
        Ok((ids, has_more))
    }

    /// Rewrites a head that still has this origin, so that no change that was planned from it can commit.
    #[doc(hidden)]
    pub async fn fence_key(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        origin: Timestamp,
    ) -> Result<(), StoreError> {
        let mut attempts = self.transfer_attempts(path, policy).await?;
        loop {
            let key = attempts.read().await?;
            if key.origin() != origin || attempts.commit_plan(&key, Plan::default()).await? {
                return Ok(());
            }
        }
    }

    /// Tells the bucket's import and replication of a change before its commit. Returns whether it was queued.
    pub(super) async fn record_change(&self, key: &KeyState, plan: &mut Plan) -> Result<bool, StoreError> {
        let Some(bucket) = self.find_bucket(key.path.account(), key.path.container()).await? else {
            return Ok(false);
        };
        let removes = matches!(plan.head, Some(Version::Deleted(_)))
            || matches!(plan.steps.first(), Some(Step::Erase(_)));
        if removes && is_importing(&bucket) {
            self.claim_key(&key.path).await?;
        }
        for step in &mut plan.steps {
            if let Step::Edit(id, new) = step
                && let Some((_, old)) = plan.seen.iter().find(|(seen, _)| seen == id)
            {
                date_edit(old, new, self.clock.now());
            }
        }
        if bucket.header(REPLICATION_SETTING).is_none() {
            return Ok(false);
        }
        let hooks = self.transfer_hooks()?;
        // Earlier rules may have copied a version that the present ones do not cover.
        let withdrawn = self.withdrawn_versions(key, plan).await;
        if withdrawn.is_empty() && !hooks.replicates(self, &bucket, key.path.object())? {
            return Ok(false);
        }
        let change = Change { withdrawn, ..change_of(key, plan) };
        let versions = plan.steps.iter_mut().filter_map(|step| match step {
            // An object from before versioning only moves.
            Step::Add(_, record) if is_null(record) => None,
            Step::Add(_, record) | Step::Edit(_, record) => Some(record),
            Step::Erase(_) => None,
        });
        hooks.queue_change(&bucket, change, versions.collect()).await?;

        Ok(true)
    }

    /// See [`Change::withdrawn`]. A version that cannot be read counts as public.
    async fn withdrawn_versions(&self, key: &KeyState, plan: &Plan) -> Vec<VersionId> {
        let is_public = |record: &ObjectRecord| Acl::own(record).is_some_and(|acl| acl.is_public());
        let mut ids = Vec::from_iter(key.object_id().filter(|_| key.object().is_some_and(is_public)));
        for step in &plan.steps {
            let (Step::Edit(id, _) | Step::Erase(id)) = step else { continue };
            let seen = plan.seen.iter().find(|(seen, _)| seen == id);
            let was_public = match seen {
                Some((_, old)) => is_public(old),
                None => match Box::pin(self.own_record(key, *id)).await {
                    Ok(old) => is_public(&old),
                    Err(error) => !matches!(error, StoreError::NoObject),
                },
            };
            ids.extend(was_public.then_some(*id));
        }
        ids
    }

    /// Queues a committed change if rules have appeared meanwhile. Their first pass may have missed it.
    pub(super) async fn record_late_change(&self, key: &KeyState, plan: &Plan) -> Result<(), StoreError> {
        let Some(bucket) = self.find_bucket(key.path.account(), key.path.container()).await? else {
            return Ok(());
        };
        if bucket.header(REPLICATION_SETTING).is_none() {
            return Ok(());
        }
        let hooks = self.transfer_hooks()?;
        if hooks.replicates(self, &bucket, key.path.object())? {
            hooks.queue_change(&bucket, change_of(key, plan), Vec::new()).await?;
        }
        Ok(())
    }
}
