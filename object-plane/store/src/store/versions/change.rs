//! The commit protocol of a versioned key: read the head, plan, and swap in a journal record.
//!
//! Version records change only through the journal. A plan may therefore read them: if the swap succeeds, the head
//! has not changed since it was read, and neither have they.

use bytes::Bytes;
use kodiak_storage_api::{
    Layout, ObjectPath, ObjectRecord, Pending, PolicyIndex, Timestamp, Version, VersionId,
};

use super::NULL;
use super::journal::{KeyState, Step};
use crate::boxed;
use crate::store::locks::KeyGuard;
use crate::store::register::{Register, Retries};
use crate::store::transfer::{is_importing, refuse_on_replica};
use crate::store::{NewObject, Store, StoreError, WriteError};

/// Conflicts with other nodes before a request gives up.
const ATTEMPTS: u32 = 64;

/// A change to a key and its versions.
#[derive(Default)]
pub(super) struct Plan {
    /// `None` leaves the head as it is.
    pub(super) head: Option<Version>,
    pub(super) steps: Vec<Step>,
    /// The inline bytes of the added version, or of a new head that is an object.
    pub(super) inline: Vec<Bytes>,
    /// The version records as the plan found them, for those that it edits or erases.
    pub(super) seen: Vec<(VersionId, ObjectRecord)>,
    /// Whether it unmarks the older `null` versions itself.
    pub(super) names_nulls: bool,
}

impl Plan {
    pub(super) fn head(head: Version) -> Plan {
        Plan { head: Some(head), ..Plan::default() }
    }

    pub(super) fn edit(&mut self, id: VersionId, old: ObjectRecord, new: &ObjectRecord) {
        self.steps.push(Step::Edit(id, ObjectRecord { layout: Layout::Inline, ..new.clone() }));
        self.seen.push((id, old));
    }

    pub(super) fn erase(&mut self, id: VersionId, old: ObjectRecord) {
        // First, because a full device accepts it.
        self.steps.insert(0, Step::Erase(id));
        self.seen.push((id, old));
    }

    pub(super) fn kind(&self) -> Pending {
        let stores_object = self.head.as_ref().and_then(Version::live).map(|head| &head.layout);
        match (self.steps.last(), stores_object) {
            (Some(Step::Add(..)), _) => Pending::Add,
            (_, Some(Layout::Inline | Layout::Extents(_))) => Pending::Write,
            _ if matches!(self.steps.first(), Some(Step::Edit(..))) => Pending::Write,
            _ => Pending::Delete,
        }
    }

    /// The state of the key after the change.
    pub(super) fn after(&self, key: &KeyState) -> KeyState {
        let (head, inline) = match &self.head {
            Some(head) => (head.clone(), self.inline.clone()),
            None if key.object().is_some() => (key.head.clone(), key.inline.clone()),
            None => (key.head.clone(), self.inline.clone()),
        };
        let (path, steps) = (key.path.clone(), self.steps.clone());
        KeyState { path, policy: key.policy, stamp: None, head, pending: true, steps, inline }
    }
}

/// Why planning a change has failed.
pub(super) trait PlanError: From<StoreError> {
    /// Whether the key's state caused it, so that it holds only if the key has not changed meanwhile.
    fn depends_on_state(&self) -> bool;
}

impl PlanError for StoreError {
    fn depends_on_state(&self) -> bool {
        use StoreError::{Denied, NoObject, Overloaded, Refused};
        matches!(self, NoObject | Refused(_) | Denied | Overloaded) || self.is_lost_race()
    }
}

impl PlanError for WriteError {
    fn depends_on_state(&self) -> bool {
        match self {
            WriteError::Store(error) => error.depends_on_state(),
            WriteError::Denied(_) | WriteError::Invalid(_) | WriteError::OverQuota { .. } => true,
        }
    }
}

/// One request's attempts to change a key. The caller loops over [`Attempts::read`] and [`Attempts::commit`].
pub(super) struct Attempts<'a> {
    store: &'a Store,
    path: &'a ObjectPath,
    policy: PolicyIndex,
    has_journal: bool,
    /// False for the changes that imports and replication make themselves.
    is_recorded: bool,
    conflicts: u32,
    retries: Retries,
    _turn: KeyGuard<'a>,
}

impl Store {
    /// For a client's change.
    pub(super) async fn attempts<'a>(
        &'a self,
        path: &'a ObjectPath,
        policy: PolicyIndex,
    ) -> Result<Attempts<'a>, WriteError> {
        if let Some(bucket) = self.find_bucket(path.account(), path.container()).await? {
            refuse_on_replica(&bucket)?;
            if is_importing(&bucket) {
                self.import_key(path).await?;
            }
        }
        Ok(self.expiry_attempts(path, policy).await?)
    }

    /// For an expiry, which also applies in a replica.
    pub(super) async fn expiry_attempts<'a>(
        &'a self,
        path: &'a ObjectPath,
        policy: PolicyIndex,
    ) -> Result<Attempts<'a>, StoreError> {
        Ok(Attempts { is_recorded: true, ..self.transfer_attempts(path, policy).await? })
    }

    pub(super) async fn transfer_attempts<'a>(
        &'a self,
        path: &'a ObjectPath,
        policy: PolicyIndex,
    ) -> Result<Attempts<'a>, StoreError> {
        let has_journal = self.has_journal().await?;
        let hash = self.map().object(path, policy)?.hash;
        let _turn = self.version_locks.lock(hash).await;
        Ok(Attempts {
            store: self,
            path,
            policy,
            has_journal,
            is_recorded: false,
            conflicts: 0,
            retries: Retries::default(),
            _turn,
        })
    }
}

impl Attempts<'_> {
    /// The key, with every committed change applied to its version records. From now on the clock is ahead of
    /// every version's id.
    pub(super) async fn read(&self) -> Result<KeyState, StoreError> {
        let mut key = self.store.read_key(self.path, self.policy, true).await?;
        self.store.clock.observe(key.stamp.unwrap_or_default().ballot.max(key.time()));
        if key.pending {
            let applied = self.store.apply_steps(&key).await;
            if applied == Err(StoreError::Full) && key.is_small_put() && self.store.folds.contains(self.path)
            {
                return Box::pin(self.store.apply_queued_in_reserve(&key)).await;
            }
            applied?;
            key.steps.clear();
        }
        Ok(key)
    }

    /// Commits a plan that was made from `key`, or returns the error that planning ended with. `None` means that the
    /// key has changed meanwhile, and the caller must start again.
    pub(super) async fn commit<T, E: PlanError>(
        &mut self,
        key: &KeyState,
        planned: Result<(Plan, T), E>,
    ) -> Result<Option<T>, E> {
        match planned {
            Ok((plan, result)) => {
                // Otherwise an older `null` version could take the place of the one that the plan changes.
                let mut renames = Plan::default();
                if !plan.names_nulls && plan.changes_null(key) {
                    Box::pin(self.store.name_older_nulls(key, &mut renames)).await?;
                }
                let (plan, result) =
                    if renames.steps.is_empty() { (plan, Some(result)) } else { (renames, None) };
                if self.swap(key, plan).await? {
                    return Ok(result);
                }
            }
            // The plan may have read version records of a later state than that of `key`.
            Err(error) if error.depends_on_state() => {
                if self.store.read_key(self.path, self.policy, false).await?.is(key) {
                    // This may be the retry of a delete whose coordinator crashed. Its record must not stay.
                    Box::pin(self.store.fold(key)).await?;
                    return Err(error);
                }
            }
            Err(error) => return Err(error),
        }
        self.conflicts += 1;
        if self.conflicts == ATTEMPTS {
            return Err(StoreError::lost_race().into());
        }
        Register::of(self.store, self.path, self.policy)
            .map_err(StoreError::from)?
            .take_turn(&mut self.retries.turn, self.conflicts - 1)
            .await;
        Ok(None)
    }

    /// [`Attempts::commit`] for a plan that cannot fail. Returns whether it was committed.
    #[boxed]
    pub(super) async fn commit_plan(&mut self, key: &KeyState, plan: Plan) -> Result<bool, StoreError> {
        self.commit::<(), StoreError>(key, Ok((plan, ()))).await.map(|committed| committed.is_some())
    }

    /// Moves an object without an id among the versions, in a change of its own, and links to it. Returns whether
    /// there was such an object: the caller must then start again.
    pub(super) async fn keep_null(&mut self, key: &KeyState) -> Result<bool, StoreError> {
        self.move_null(key, Vec::new()).await
    }

    /// [`Attempts::keep_null`] as the first step of a delete, which a full device accepts.
    pub(super) async fn keep_null_for_delete(&mut self, key: &KeyState) -> Result<bool, StoreError> {
        self.move_null(key, NewObject::reserved().listing).await
    }

    async fn move_null(&mut self, key: &KeyState, fields: Vec<(String, String)>) -> Result<bool, StoreError> {
        let Some(object) = key.object().filter(|object| !object.expired(self.store.expiry_now())) else {
            return Ok(false);
        };
        let id = VersionId(object.timestamp);
        let mut version = ObjectRecord { expires_at: None, ..object.clone() };
        version.listing.push((NULL.into(), "true".into()));
        let mut plan = Plan::head(link_to(&version, id, id.0, object.expires_at));
        version.listing.extend(fields);
        plan.steps.push(Step::Add(id, version));
        plan.inline.clone_from(&key.inline);
        self.commit_plan(key, plan).await.map(|_| true)
    }

    #[boxed]
    async fn swap(&mut self, key: &KeyState, mut plan: Plan) -> Result<bool, StoreError> {
        if !self.has_journal {
            return Box::pin(self.store.change_without_journal(key, plan, self.conflicts)).await;
        }
        let is_unqueued = self.is_recorded && !self.store.record_change(key, &mut plan).await?;
        let mut next = plan.after(key);
        if next.time() == Timestamp::ZERO {
            // The tombstone had been reclaimed.
            next.head = Version::Deleted(self.store.clock.now());
        }
        let register = Register::of(self.store, self.path, self.policy)?;
        let journal = next.journal(plan.kind(), key)?;
        let is_deferred = is_unqueued && self.store.defer_fold(&next).await?;
        next.stamp =
            register.replace_with_retries(key.stamp, journal, self.conflicts, &mut self.retries).await?;
        if next.stamp.is_none() {
            return Ok(false);
        }
        let mut folded = if is_deferred { Ok(()) } else { self.store.fold(&next).await };
        if is_unqueued {
            folded = self.store.record_late_change(key, &plan).await.and(folded);
        }
        match folded {
            // The journal record is durable and readers honour it. It is folded when there is free space again.
            Err(StoreError::Full) if next.is_listed(key) => Ok(true),
            Err(StoreError::Full) => Err(StoreError::Full),
            Ok(()) => Ok(true),
            // Any other error would tell the client that nothing has happened.
            Err(error) => Err(StoreError::Unavailable(error.to_string())),
        }
    }
}

/// The head that makes a version the current one at the time `at`.
pub(super) fn link_to(
    version: &ObjectRecord,
    id: VersionId,
    at: Timestamp,
    expires_at: Option<u64>,
) -> Version {
    Version::Live(ObjectRecord {
        timestamp: at,
        size: version.size,
        etag: version.etag.clone(),
        content_type: version.content_type.clone(),
        headers: Vec::new(),
        listing: version.listing.iter().filter(|(name, _)| name != NULL).cloned().collect(),
        expires_at,
        layout: Layout::Version(id),
    })
}
