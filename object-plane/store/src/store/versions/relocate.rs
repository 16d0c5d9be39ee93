//! Moves the blocks of a version record. This is the only change to one that no journal record commits.
//!
//! It commutes with the journal's steps: an edit keeps the stored layout and its location, and an erase is unconditional.
//! Only an add would bring the old layout back, so the head is rewritten first. That ends every earlier journal record.
//!
//! A link repeats the location for listings. It gets the new one before the version record does, so that after a crash
//! the version is found again. The head is rewritten once more afterwards, so that a plan which has read the old
//! location cannot commit a link to it.

use std::sync::Arc;

use kodiak_storage_api::{ObjectPath, PolicyIndex, Version, VersionId};

use super::WhichVersion;
use super::change::{Attempts, Plan};
use super::journal::KeyState;
use crate::store::moves::{DataLocation, Relocation};
use crate::store::{OpenObject, Store, StoreError};

impl Attempts<'_> {
    /// Commits the head as it is, with `location` if it is a link. Returns false if the key has changed.
    async fn rewrite_head(
        &mut self,
        key: &KeyState,
        location: Option<DataLocation>,
    ) -> Result<bool, StoreError> {
        let mut head = key.head.clone();
        if let (Version::Live(link), Some(location)) = (&mut head, location) {
            location.write(&mut link.listing);
        }
        let inline = if head.is_inline() { key.inline.clone() } else { Vec::new() };
        self.commit_plan(key, Plan { inline, names_nulls: true, ..Plan::head(head) }).await
    }
}

impl Store {
    /// Opens a version for a move, and corrects its link if an interrupted move has left that wrong.
    pub(in crate::store) async fn open_which(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        which: WhichVersion,
    ) -> Result<OpenObject, StoreError> {
        let key = self.key_state(path, policy, true).await?;
        let link = key.linked().zip(key.head.live().map(|link| DataLocation::of(&link.listing)));
        let object = self.open_found(key, which).await?;

        let actual = DataLocation::of(&object.record().listing);
        if let Some((id, _)) = link.filter(|(id, linked)| object.version() == Some(*id) && *linked != actual)
        {
            self.relink(&mut self.transfer_attempts(path, policy).await?, id).await?;
        }
        Ok(object)
    }

    pub(in crate::store) async fn relocate_version(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        id: VersionId,
        relocation: &Relocation,
    ) -> Result<(), StoreError> {
        // Replication does not record these changes.
        let mut attempts = self.transfer_attempts(path, policy).await?;
        loop {
            let key = attempts.read().await?;
            let location = (key.linked() == Some(id)).then_some(relocation.location);
            if !key.pending && location.is_none() || attempts.rewrite_head(&key, location).await? {
                break;
            }
        }

        let swapped = relocation.swap(self).await;
        self.relink(&mut attempts, id).await.and(swapped)
    }

    /// Rewrites the head. If it links to the version, it gets the location of that version's record.
    async fn relink(&self, attempts: &mut Attempts<'_>, id: VersionId) -> Result<(), StoreError> {
        loop {
            let key = attempts.read().await?;
            let mut location = None;
            if key.linked() == Some(id) {
                location = Some(DataLocation::of(&self.version_record(&key, id).await?.listing));
            }
            // Without a record of the key, only a new write can create a link.
            if key.stamp.is_none() || attempts.rewrite_head(&key, location).await? {
                return Ok(());
            }
        }
    }
}
