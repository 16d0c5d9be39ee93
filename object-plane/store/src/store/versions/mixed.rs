//! Changes to versioned keys while a member of the cluster runs a release without journal records.
//!
//! The parts of a plan are written one by one, in an order that such a member can follow. A crash loses nothing that
//! was acknowledged, and locks hold. Changes to one key through different nodes are not atomic.

use kodiak_storage_api::{ObjectRecord, Pending, StoredVersion, Timestamp, Version, VersionId};

use super::change::Plan;
use super::fold::{added, edited};
use super::journal::{KeyState, Step};
use super::{is_marker_row, is_null, version_path};
use crate::boxed;
use crate::store::object_lock::{DELETING, has_object_lock};
use crate::store::register::{Draft, Register};
use crate::store::{Store, StoreError};

impl Store {
    /// Returns `false` if the caller must plan again.
    pub(super) async fn change_without_journal(
        &self,
        key: &KeyState,
        mut plan: Plan,
        attempt: u32,
    ) -> Result<bool, StoreError> {
        if key.pending {
            self.fold(key).await?;
            return Ok(false);
        }
        if !self.begin_delete(key, &mut plan).await? {
            return Ok(false);
        }
        let next = plan.after(key);
        let (erases, writes): (Vec<_>, Vec<_>) =
            plan.steps.iter().partition(|step| matches!(step, Step::Erase(_)));
        for step in &writes {
            if !self.write_step(&next, &plan, step).await? {
                return Ok(false);
            }
        }
        if plan.head.is_some() {
            let register = Register::of(self, &key.path, key.policy)?;
            let head = next.bare_head();
            // A new version is stored already, so its change cannot start again.
            if writes.iter().any(|step| matches!(step, Step::Add(id, _) if id.0 > key.time())) {
                register.write(head.version, head.inline, None).await?;
            } else if register.replace(key.stamp, head, attempt).await?.is_none() {
                return Ok(false);
            }
        }
        for step in erases {
            // A version that has changed may have been locked. A delete plans again, and a write leaves it.
            if !self.write_step(&next, &plan, step).await? && plan.kind() == Pending::Delete {
                return Ok(false);
            }
            if plan.head.is_none() {
                self.unlink_erased(key, step.id()).await?;
            }
        }
        Ok(true)
    }

    /// Keeps the current version from being locked while it is deleted. Its link goes before its record, so a lock
    /// that arrived in between would save the version but leave it noncurrent.
    async fn begin_delete(&self, key: &KeyState, plan: &mut Plan) -> Result<bool, StoreError> {
        let erases =
            |id: &VersionId| plan.steps.iter().any(|step| matches!(step, Step::Erase(of) if of == id));
        let Some(id) = key.linked().filter(erases) else { return Ok(true) };
        if !has_object_lock(&*self.container_record(key.path.account(), key.path.container()).await?) {
            return Ok(true);
        }
        let Some(index) = plan.seen.iter().position(|(of, _)| *of == id) else { return Ok(true) };
        let mut marked = plan.seen[index].1.clone();
        marked.headers.retain(|(name, _)| name != DELETING);
        marked.headers.push((DELETING.into(), self.now().to_string()));
        let written = self.write_step(key, plan, &Step::Edit(id, marked.clone())).await?;
        plan.seen[index].1 = marked;
        Ok(written)
    }

    /// Another node may have made a version current while it was erased. The next one then takes its place.
    async fn unlink_erased(&self, before: &KeyState, id: VersionId) -> Result<(), StoreError> {
        let key = self.read_key(&before.path, before.policy, true).await?;
        if key.linked() != Some(id) {
            return Ok(());
        }
        self.clock.observe(key.time());
        let mut plan = Plan::head(Version::Deleted(self.clock.now()));
        if let Some((next, _)) =
            self.newest_versions(&key, 1).await?.pop().filter(|(_, row)| !is_marker_row(row))
        {
            self.plan_promotion(&key, next, &mut plan).await?;
        }
        Box::pin(self.change_without_journal(&key, plan, 0)).await.map(drop)
    }

    async fn add_unjournaled(
        &self,
        next: &KeyState,
        id: VersionId,
        record: &ObjectRecord,
    ) -> Result<(), StoreError> {
        self.make_versions_container(next.path.account(), next.path.container(), next.policy).await?;
        let register = Register::of(self, &version_path(&next.path, id), next.policy)?;
        if register.offer_at(added(next, record), id.0).await? {
            return Ok(());
        }
        // A device that has restarted since the version's time rejects that ballot.
        let swapped = register.swap(false, |seen| match seen.map(|seen| seen.version.live()) {
            Some(Some(_)) => Err(StoreError::PreconditionFailed),
            Some(None) if !is_null(record) => Err(StoreError::lost_race()),
            _ => Ok(added(next, record)),
        });
        match swapped.await {
            // An earlier attempt has stored it.
            Err(StoreError::PreconditionFailed) => register.show().await,
            swapped => swapped.map(drop),
        }
    }

    /// Returns `false` if the version record is no longer the one that the plan read.
    #[boxed]
    async fn write_step(&self, next: &KeyState, plan: &Plan, step: &Step) -> Result<bool, StoreError> {
        let path = version_path(&next.path, step.id());
        if let Step::Add(id, record) = step {
            return self.add_unjournaled(next, *id, record).await.map(|()| true);
        }
        let planned = plan.seen.iter().find(|(id, _)| *id == step.id()).map(|(_, record)| record);
        let decide = |seen: Option<&StoredVersion>| {
            let draft = match step {
                _ if seen.and_then(|seen| seen.version.live()) != planned => None,
                Step::Edit(_, record) => edited(seen.cloned(), record),
                _ => Some(Draft { version: Version::Deleted(Timestamp::ZERO), inline: Vec::new(), at: None }),
            };
            draft.ok_or(StoreError::PreconditionFailed)
        };
        match Register::of(self, &path, next.policy)?.swap(true, decide).await {
            Err(StoreError::PreconditionFailed) => Ok(false),
            swapped => swapped.map(|_| true),
        }
    }
}
