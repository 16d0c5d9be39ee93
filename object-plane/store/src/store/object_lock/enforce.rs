//! Applying, changing and checking the locks of versions.

use std::sync::Arc;

use kodiak_storage_api::{ObjectPath, ObjectRecord, PolicyIndex};

use super::{Bypass, LockConfiguration, ObjectLock, Retention, protected};
use crate::store::{Edited, Store, StoreError, WhichVersion, WriteError, is_delete_marker};

/// Seconds since 1970 at which a node without journal records began to delete the version.
pub(in crate::store) const DELETING: &str = "x-object-sysmeta-s3-lock-deleting";
/// Seconds after which such a delete counts as abandoned.
const DELETE_TIMEOUT: u64 = 60;
/// Seconds by which the start of a default retention may be uncertain.
const CLOCK_TOLERANCE: u64 = 60;
/// Headers of Swift manifests and symlinks. Their content is stored in other objects, which a lock would not protect.
pub(super) const INDIRECT: [&str; 3] =
    ["x-static-large-object", "x-object-manifest", "x-object-sysmeta-symlink-target"];

/// A change to one part of a version's lock.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum LockChange {
    Retention(Option<Retention>, Bypass),
    LegalHold(bool),
}

impl LockChange {
    /// The lock after the change. While a retention binds the caller, it can only be extended.
    pub(super) fn apply(self, lock: ObjectLock, now: u64) -> Result<ObjectLock, WriteError> {
        match self {
            LockChange::LegalHold(held) => Ok(ObjectLock { legal_hold: Some(held), ..lock }),
            LockChange::Retention(retention, bypass) => {
                if let Some(old) = lock.retention.filter(|old| old.binds(now, bypass))
                    && !retention.is_some_and(|new| new.mode == old.mode && new.until >= old.until)
                {
                    return Err(protected(&format!("{} retention can only be extended.", old.mode.name())));
                }
                Ok(ObjectLock { retention, ..lock })
            }
        }
    }
}

impl Store {
    /// Milliseconds since 1970.
    #[doc(hidden)]
    pub fn now_millis(&self) -> u64 {
        self.clock.wall_micros() / 1000
    }

    /// Only a confirmed time ends a retention.
    fn confirmed_millis(&self) -> u64 {
        self.clock.confirmed_micros() / 1000
    }

    /// Changes the lock of a version in a bucket that has object lock. Delete markers count as missing.
    #[doc(hidden)]
    pub async fn change_lock(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        which: WhichVersion,
        change: LockChange,
    ) -> Result<Edited, WriteError> {
        let store = self.clone();
        let edit = move |record: &mut ObjectRecord| {
            if is_delete_marker(record) {
                return Err(StoreError::NoObject.into());
            }
            let deleting = record.header(DELETING).and_then(|since| since.parse::<u64>().ok());
            if deleting.is_some_and(|since| store.now() < since + DELETE_TIMEOUT) {
                return Err(StoreError::Refused("The version is being deleted.".into()).into());
            }
            let lock = change.apply(ObjectLock::of(record), store.confirmed_millis())?;
            refuse_indirect(record, lock)?;
            lock.write_to(&mut record.headers);
            Ok(())
        };
        let (store, path) = (self.clone(), path.clone());
        self.finish_even_if_dropped(
            async move { store.edit_versioned(&path, policy, (which, true), edit).await },
        )
        .await
    }

    /// Gives a new version the bucket's default retention, unless it has its own.
    #[doc(hidden)]
    pub async fn lock_new_version(
        &self,
        path: &ObjectPath,
        record: &mut ObjectRecord,
    ) -> Result<(), WriteError> {
        let bucket = self.container_record(path.account(), path.container()).await?;
        let Some(configuration) = self.setting::<LockConfiguration>(&bucket)? else { return Ok(()) };
        let mut lock = ObjectLock::of(record);
        // A retention can never be shortened, and one that starts in the past protects nothing.
        let is_unconfirmed = self.now().abs_diff(self.confirmed_now()) > CLOCK_TOLERANCE;
        if is_unconfirmed && configuration.default.is_some() && lock.retention.is_none() {
            return Err(StoreError::Unavailable(
                "this node's clock is not confirmed: see `kodiak status`".into(),
            )
            .into());
        }
        let default = configuration.default.map(|default| default.starting(self.now_millis()));
        lock.retention = lock.retention.or(default);
        refuse_indirect(record, lock)?;
        lock.write_to(&mut record.headers);
        Ok(())
    }

    /// Fails if a lock forbids deleting or modifying the version.
    pub(in crate::store) fn require_unlocked(
        &self,
        record: &ObjectRecord,
        bypass: Bypass,
    ) -> Result<(), WriteError> {
        ObjectLock::of(record).check(self.confirmed_millis(), bypass)
    }
}

fn refuse_indirect(record: &ObjectRecord, lock: ObjectLock) -> Result<(), WriteError> {
    let locks = lock.retention.is_some() || lock.legal_hold == Some(true);
    if locks && INDIRECT.iter().any(|name| record.header(name).is_some()) {
        return Err(protected(
            "a Swift manifest or symlink cannot be locked, because its content is stored in other objects. \
             Use a single upload or an S3 multipart upload.",
        ));
    }
    Ok(())
}
