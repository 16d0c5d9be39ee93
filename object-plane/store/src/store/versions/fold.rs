//! Applies the steps of a journal record to the version records, and replaces it with the plain head.
//!
//! Any coordinator may do this at any time, also long after another one has finished. No write here can undo a later
//! change: each one is bound to a ballot from before that change, or erases an id that is never used again.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use kodiak_storage_api::{
    ObjectPath, ObjectRecord, PolicyIndex, StoredVersion, Timestamp, Version, VersionId,
};

use super::batch::CONCURRENT_RECORDS;
use super::change::Attempts;
use super::journal::{KeyState, Step};
use super::version_path;
use crate::boxed;
use crate::store::register::{Draft, Register};
use crate::store::transfer::{ORIGIN, field};
use crate::store::{DataLocation, NewObject, Store, StoreError};

const ATTEMPTS: u32 = 16;
/// The age at which a reader assumes that the coordinator of a journal record has crashed.
const ABANDONED: Duration = Duration::from_secs(2);

/// What the fold of an acknowledged PUT does if the disk of its version record is full.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum OnFull {
    /// For the queue, whose length is bounded.
    UseReserve,
    /// For the scan after a crash. It also finds the records that earlier PUTs left on a full disk, however many.
    KeepJournal,
}

impl Store {
    /// Reads a key's head, with its inline bytes if `data`. Writes nothing but what a register read does.
    pub(super) async fn read_key(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        data: bool,
    ) -> Result<KeyState, StoreError> {
        KeyState::decode(path, policy, Register::read_newest(self, path, policy, data).await?)
    }

    /// As [`Store::read_key`], for a client, who also sees what an import has not copied yet.
    pub(super) async fn client_key(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        data: bool,
    ) -> Result<KeyState, StoreError> {
        let key = self.read_key(path, policy, data).await?;
        if key.head.live().is_none() && self.import_key(path).await? {
            return self.read_key(path, policy, data).await;
        }
        Ok(key)
    }

    /// As [`Store::read_key`], for a reader that also cleans up after a crashed coordinator.
    pub(in crate::store) async fn key_state(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        data: bool,
    ) -> Result<KeyState, StoreError> {
        let key = self.read_key(path, policy, data).await?;
        self.fold_abandoned(&key).await;
        Ok(key)
    }

    fn is_abandoned(&self, key: &KeyState) -> bool {
        let age = || self.clock.wall_micros().abs_diff(key.stamp.unwrap_or_default().origin.micros());
        key.pending && Duration::from_micros(age()) >= ABANDONED
    }

    /// Cleans up after a crashed coordinator without a reader. Returns false if it must be called again later.
    pub(in crate::store) async fn fold_in_background(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<bool, StoreError> {
        let fold = async {
            if !self.read_key(path, policy, false).await?.pending {
                return Ok(true);
            }
            let key = self.read_key(path, policy, true).await?;
            if !self.is_abandoned(&key) {
                return Ok(false);
            }
            self.apply_steps(&key).await?;
            self.clear_journal(&key).await.map(|()| true)
        };

        match fold.await {
            Err(StoreError::Full) => Ok(false),
            // A retry would not help. Repair queues a damaged record again when it replaces it.
            Err(StoreError::NoContainer | StoreError::Corrupt(_)) => Ok(true),
            folded => folded,
        }
    }

    pub(super) async fn fold_abandoned(&self, key: &KeyState) {
        if !self.is_abandoned(key) {
            return;
        }
        let folded = Box::pin(async { self.fold(&self.read_key(&key.path, key.policy, true).await?).await });
        if let Err(error) = folded.await {
            tracing::debug!(path = %key.path, %error, "failed to fold a journal record; reads are not affected");
        }
    }

    /// `key` must have been read with its inline bytes.
    #[doc(hidden)]
    pub async fn fold(&self, key: &KeyState) -> Result<(), StoreError> {
        if !key.pending {
            return Ok(());
        }
        self.apply_steps(key).await?;
        // The change is complete. A journal record that stays only costs its readers time.
        if let Err(error) = self.clear_journal(key).await {
            tracing::debug!(path = %key.path, %error, "failed to clear a journal record");
        }
        Ok(())
    }

    /// [`Store::fold`] for a PUT that was acknowledged. Fails if the journal record cannot be cleared.
    pub(super) async fn fold_acknowledged(&self, key: KeyState, on_full: OnFull) -> Result<(), StoreError> {
        let applied = self.apply_steps(&key).await;
        let key = match applied {
            Err(StoreError::Full) if on_full == OnFull::KeepJournal => return Ok(()),
            Err(StoreError::Full) => Box::pin(self.apply_queued_in_reserve(&key)).await?,
            applied => applied.map(|()| key)?,
        };
        self.clear_journal(&key).await
    }

    async fn clear_journal(&self, key: &KeyState) -> Result<(), StoreError> {
        let mut seen = key.stamp;
        for attempt in 0..ATTEMPTS {
            let register = Register::of(self, &key.path, key.policy)?;
            if register.replace(seen, key.folded(), attempt).await?.is_some() {
                return Ok(());
            }
            register.pause(attempt).await;
            let now = self.read_key(&key.path, key.policy, false).await?;
            if !now.is(key) {
                return Ok(());
            }
            seen = now.stamp;
        }
        Err(StoreError::lost_race())
    }

    /// When this returns, the version records and their listing entries show every step.
    #[boxed]
    pub(super) async fn apply_steps(&self, key: &KeyState) -> Result<(), StoreError> {
        // Readers tell by the ballot that a version record has changed since they read the head.
        self.clock.observe(key.stamp.unwrap_or_default().ballot);
        let erases = key.steps.iter().take_while(|step| matches!(step, Step::Erase(_))).count();
        let (erases, others) = key.steps.split_at(erases);
        // A deleted key is listed only by its versions. If its `null` version were erased before the delete marker
        // that replaces it is added, its bucket could look empty.
        let adds_marker = key.head.live().is_none() && matches!(others, [Step::Add(..)]);
        if !erases.is_empty() && !adds_marker {
            self.apply_erases(key, erases).await?;
        }
        for step in others {
            match (self.apply(key, step).await, step) {
                (Err(StoreError::NoContainer), Step::Erase(_)) => {}
                (Err(StoreError::NoContainer), _) => Box::pin(self.apply_in_new_container(key, step)).await?,
                (applied, _) => applied?,
            }
        }
        if !erases.is_empty() && adds_marker {
            self.apply_erases(key, erases).await?;
        }
        Ok(())
    }

    /// [`Attempts::read`] for a change that erases versions. The write that filled the store must not block it.
    pub(super) async fn read_for_erase(
        &self,
        attempts: &Attempts<'_>,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<KeyState, StoreError> {
        match attempts.read().await {
            Err(StoreError::Full) => Box::pin(self.apply_in_reserve(path, policy)).await,
            read => read,
        }
    }

    /// Reads a key, and applies its steps with records that a full device accepts.
    pub(super) async fn apply_in_reserve(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<KeyState, StoreError> {
        let mut key = self.read_key(path, policy, true).await?;
        self.clock.observe(key.stamp.unwrap_or_default().ballot.max(key.time()));

        for mut step in std::mem::take(&mut key.steps) {
            if let Step::Add(_, record) | Step::Edit(_, record) = &mut step {
                record.listing.extend(NewObject::reserved().listing);
                // A replica may have the record without that field, so this one needs a new ballot.
                self.rewrite(&key, &step).await?;
            } else {
                self.apply_erases(&key, &[step]).await?;
            }
        }
        Ok(key)
    }

    /// Erases are unconditional, so their order does not matter.
    async fn apply_erases(&self, key: &KeyState, erases: &[Step]) -> Result<(), StoreError> {
        let writes: Vec<_> = erases.iter().map(|step| self.apply(key, step)).collect();
        let results: Vec<_> = stream::iter(writes).buffer_unordered(CONCURRENT_RECORDS).collect().await;
        results.into_iter().filter(|result| *result != Err(StoreError::NoContainer)).collect()
    }

    /// A bucket deletion that was refused may have removed the container of the versions.
    async fn apply_in_new_container(&self, key: &KeyState, step: &Step) -> Result<(), StoreError> {
        let (account, container) = (key.path.account(), key.path.container());
        self.container(account, container).await?;
        self.make_versions_container(account, container, key.policy).await?;
        self.apply(key, step).await
    }

    async fn apply(&self, key: &KeyState, step: &Step) -> Result<(), StoreError> {
        let register = Register::of(self, &version_path(&key.path, step.id()), key.policy)?;
        match step {
            Step::Erase(_) => {
                register.write(Version::Deleted(Timestamp::ZERO), Vec::new(), None).await.map(drop)
            }
            Step::Add(id, record)
                if register.offer_at(added(key, record), first_ballot(key, *id, record)).await? =>
            {
                Ok(())
            }
            Step::Add(..) | Step::Edit(..) => Box::pin(self.rewrite(key, step)).await,
        }
    }

    /// Applies a step by compare-and-set. The head is read after the version record: if the journal record is still
    /// there, no later change had reached the version record when it was read.
    async fn rewrite(&self, key: &KeyState, step: &Step) -> Result<(), StoreError> {
        let mut failure = StoreError::lost_race();
        for attempt in 0..ATTEMPTS {
            let register = Register::of(self, &version_path(&key.path, step.id()), key.policy)?;
            let seen = register.read(matches!(step, Step::Edit(..))).await?;
            if !self.read_key(&key.path, key.policy, false).await?.is(key) {
                return confirm_applied(key, step, register.read(false).await?);
            }
            let stamp = seen.as_ref().map(|seen| seen.stamp);
            let draft = match step {
                // A tombstone here is not a delete. A register that was found empty gets one as a fence.
                Step::Add(_, record) => Some(added(key, record)),
                Step::Edit(_, record) => edited(seen, record),
                Step::Erase(_) => None,
            };
            let Some(draft) = draft else { return Ok(()) };
            match register.replace(stamp, draft, attempt).await {
                Ok(Some(_)) => return Ok(()),
                Ok(None) => {}
                // The outcome is unknown, but a step can be repeated.
                Err(error @ StoreError::Unavailable(_)) if !error.is_lost_race() => failure = error,
                Err(error) => return Err(error),
            }
            register.pause(attempt).await;
        }
        Err(failure)
    }
}

/// A change that replaces a journal record applies it first. A write that began before the bucket was versioned does
/// not, and the journal record's request must then not be acknowledged.
fn confirm_applied(key: &KeyState, step: &Step, version: Option<StoredVersion>) -> Result<(), StoreError> {
    let committed = key.stamp.unwrap_or_default().origin;
    match version {
        Some(version) if matches!(step, Step::Add(..)) || version.stamp.ballot > committed => Ok(()),
        _ => Err(StoreError::Unavailable("an earlier write has replaced the change".into())),
    }
}

/// Another store's id is no ballot here, and an imported version is added twice if it was a stub first.
fn first_ballot(key: &KeyState, id: VersionId, record: &ObjectRecord) -> Timestamp {
    if field(&record.listing, ORIGIN).is_some() { key.origin() } else { id.0 }
}

pub(super) fn added(key: &KeyState, record: &ObjectRecord) -> Draft {
    Draft { version: Version::Live(record.clone()), inline: key.inline.clone(), at: Some(record.timestamp) }
}

/// The metadata of an edit, with the data of the stored version. That may have moved since the edit was planned.
pub(super) fn with_stored_data(edited: &ObjectRecord, stored: &ObjectRecord) -> ObjectRecord {
    let mut record = ObjectRecord { layout: stored.layout.clone(), ..edited.clone() };
    DataLocation::of(&stored.listing).write(&mut record.listing);
    record
}

/// The stored version with new metadata, unless it is gone.
pub(super) fn edited(stored: Option<StoredVersion>, new: &ObjectRecord) -> Option<Draft> {
    let StoredVersion { version, inline, .. } = stored?;
    let inline = inline.filter(|_| version.is_inline()).into_iter().collect();
    let record = with_stored_data(new, version.live()?);
    Some(Draft { at: Some(record.timestamp), version: Version::Live(record), inline })
}
