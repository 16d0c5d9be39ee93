//! Moves one version: copies its blocks, and then changes its record by compare-and-set.
//!
//! The replicas that replace the record queue the old blocks for deletion, as after an overwrite.

use bytes::{Buf, Bytes};
use kodiak_storage_api::{
    DataId, Extent, Layout, Mode, ObjectPath, ObjectRecord, Pending, PolicyIndex, StoredVersion, Timestamp,
    Version, VersionId,
};
use tokio::time::Instant;

use super::Moves;
use super::copy::{CopiedBlocks, Source, Throttle};
use super::location::{DataLocation, restore_listed_time};
use crate::boxed;
use crate::store::commit::written_at;
use crate::store::encryption::chunks::content_len;
use crate::store::encryption::is_encrypted;
use crate::store::register::{Draft, Register};
use crate::store::transfer::is_stub;
use crate::store::versions::{is_versioned_head, version_path};
use crate::store::{Store, StoreError, WhichVersion, is_delete_marker};

/// Where an object is to go.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Target {
    /// The policy of its bucket, which it follows from then on.
    Bucket(PolicyIndex),
    /// A storage class of its own.
    Class(PolicyIndex),
}

impl Target {
    fn policy(self) -> PolicyIndex {
        match self {
            Target::Bucket(policy) | Target::Class(policy) => policy,
        }
    }

    fn class(self) -> Option<PolicyIndex> {
        matches!(self, Target::Class(_)).then(|| self.policy())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    Moved,
    /// The version is gone, or is where it belongs.
    Unneeded,
    /// The version has changed during the copy, and may still have to move.
    Overtaken,
}

/// A version whose blocks have been copied.
pub(in crate::store) struct Relocation {
    /// The path of its record.
    path: ObjectPath,
    policy: PolicyIndex,
    /// The record from which the blocks were copied.
    source: ObjectRecord,
    pub(in crate::store) location: DataLocation,
    /// The new blocks and their extents. `None` if only the reported class changes.
    copy: Option<(CopiedBlocks, Vec<Extent>)>,
}

/// A record's own content as the extent and the block that it becomes. Encrypted content begins with its extent's ID.
fn as_block(record: &ObjectRecord, mut stored: Bytes) -> Result<(Extent, Bytes), StoreError> {
    let mut data = DataId([0; 16]);
    let is_whole = match is_encrypted(record) {
        true => {
            stored.try_copy_to_slice(&mut data.0).is_ok() && content_len(stored.len() as u64) == record.size
        }
        false => stored.len() as u64 == record.size,
    };
    if !is_whole {
        return Err(StoreError::Corrupt("inline object data is missing".into()));
    }
    Ok((Extent { data, len: stored.len() as u64 }, stored))
}

impl Relocation {
    /// Whether a record has the content that was copied. Its metadata may have been edited meanwhile.
    fn is_source(&self, record: &ObjectRecord) -> bool {
        let has_blocks = !record.owned_extents().is_empty();
        record.layout == self.source.layout
            && DataLocation::of(&record.listing) == DataLocation::of(&self.source.listing)
            && (has_blocks || written_at(record) == written_at(&self.source))
    }

    fn listed_time(&self, stored: &StoredVersion) -> Timestamp {
        let written = stored.version.timestamp();
        if is_versioned_head(Some(stored)) {
            return written;
        }
        // Not the ballot, which an earlier attempt may have raised.
        let mut row = stored.version.row(&self.path, self.policy, written.max(stored.stamp.origin));
        restore_listed_time(&mut row);
        row.timestamp
    }

    fn draft(&self, stored: Option<&StoredVersion>) -> Result<Draft, StoreError> {
        let stored = stored.ok_or(StoreError::PreconditionFailed)?;
        // A journal record has the layout of the object that it commits.
        let is_source =
            |record: &&ObjectRecord| Pending::of(&record.listing).is_none() && self.is_source(record);
        let mut record =
            stored.version.live().filter(is_source).ok_or(StoreError::PreconditionFailed)?.clone();

        if let Some((copy, extents)) = &self.copy {
            copy.hand_over()?;
            record.layout = Layout::Extents(extents.clone());
        }
        let listed = self.listed_time(stored);
        self.location.write_moved(&mut record.listing, listed);
        let inline = stored.inline.clone().filter(|_| record.layout == Layout::Inline).into_iter().collect();
        Ok(Draft { at: Some(record.timestamp), version: Version::Live(record), inline })
    }

    /// Fails with [`StoreError::PreconditionFailed`] if the record no longer has the content that was copied.
    #[boxed]
    pub(in crate::store) async fn swap(&self, store: &Store) -> Result<(), StoreError> {
        let _lock = store.locks.lock(store.map().object(&self.path, self.policy)?.hash).await;
        let register = Register::of(store, &self.path, self.policy)?;
        register.swap(true, |stored| self.draft(stored)).await.map(drop)
    }
}

impl Moves {
    /// See [`Store::move_object`].
    pub(super) async fn move_object(
        &self,
        path: &ObjectPath,
        version: Option<VersionId>,
        to: PolicyIndex,
    ) -> Result<bool, StoreError> {
        let bucket = self.store.container_record(path.account(), path.container()).await?;
        let which = version.map_or(WhichVersion::Current, WhichVersion::Id);
        let choose = |record: &ObjectRecord| {
            let current = self.store.object_policy(&bucket, super::Stored::of_record(record));
            (current != to).then_some(Target::Class(to))
        };
        let outcome =
            self.move_version((path, bucket.policy), which, choose, &Throttle::new(u64::MAX)).await?;
        Ok(outcome == Outcome::Moved)
    }

    /// Fails unless the records of one policy can name blocks in the other.
    pub fn require_strict(&self, record: PolicyIndex, blocks: PolicyIndex) -> Result<(), StoreError> {
        for policy in [record, blocks] {
            if self.store.map().mode(policy)? == Mode::Available {
                return Err(StoreError::Refused(format!(
                    "The policy {} has the mode `available`. Objects move only between `strict` policies.",
                    self.store.policies().name(policy)
                )));
            }
        }
        Ok(())
    }

    /// Moves a version to where `choose` says, which sees its current record.
    pub async fn move_version(
        &self,
        (path, policy): (&ObjectPath, PolicyIndex),
        which: WhichVersion,
        choose: impl Fn(&ObjectRecord) -> Option<Target>,
        throttle: &Throttle,
    ) -> Result<Outcome, StoreError> {
        // While it is open, its blocks stay even if a client deletes it.
        let object = match self.store.open_which(path, policy, which).await {
            Err(StoreError::NoObject) => return Ok(Outcome::Unneeded),
            opened => opened?,
        };
        let source = object.record().clone();
        let is_movable = !is_delete_marker(&source) && !is_stub(&source);
        let Some(target) = choose(&source).filter(|_| is_movable) else { return Ok(Outcome::Unneeded) };
        self.require_strict(policy, target.policy())?;
        self.store.require_moves().await?;

        let _turn = throttle.admit(source.size).await?;
        let id = object.version();
        let record_path = id.map_or_else(|| path.clone(), |id| version_path(path, id));
        let first = source.owned_extents().first().map(|extent| extent.data);
        first.map_or(Ok(()), |first| throttle.failures.check(first))?;
        let inline =
            object.stored_inline().filter(|_| source.size > self.store.inline_max(target.policy()) as u64);
        let begun = Instant::now();
        let copied = self.copy_version((record_path, policy), (source, inline), target, throttle).await;
        let note =
            |error: &StoreError| first.into_iter().for_each(|it| throttle.failures.note(it, begun, error));
        let relocation = copied.inspect_err(note)?;
        drop(object);

        let store = self.store.clone();
        let path = path.clone();
        let commit = self.store.finish_even_if_dropped(async move {
            match id {
                Some(id) => store.relocate_version(&path, policy, id, &relocation).await?,
                None => relocation.swap(&store).await?,
            }
            // The bucket may have been moved again during the copy.
            store.moves().recheck_location(&path, relocation.location).await
        });
        match commit.await {
            Ok(()) => Ok(Outcome::Moved),
            Err(StoreError::PreconditionFailed | StoreError::NoObject) => Ok(Outcome::Overtaken),
            Err(error) => Err(error),
        }
    }

    /// `inline` is the record's own content, if the new policy keeps so much in a block.
    #[boxed]
    async fn copy_version(
        &self,
        (path, policy): (ObjectPath, PolicyIndex),
        (source, inline): (ObjectRecord, Option<Bytes>),
        target: Target,
        throttle: &Throttle,
    ) -> Result<Relocation, StoreError> {
        let old = DataLocation::of(&source.listing);
        let mut location = DataLocation { policy: Some(target.policy()), class: target.class(), ..old };

        let (extents, inline) = match inline.map(|stored| as_block(&source, stored)).transpose()? {
            Some((extent, block)) => (vec![extent], Some(block)),
            None if old.blocks(policy) == target.policy() => (Vec::new(), None),
            None => (source.owned_extents().to_vec(), None),
        };
        if extents.is_empty() {
            return Ok(Relocation { path, policy, source, location, copy: None });
        }

        let blocks = Source {
            record: &path,
            record_policy: policy,
            policy: old.blocks(policy),
            extents: &extents,
            inline,
        };
        let copied = self.copy_blocks(blocks, target.policy(), throttle).await?;
        let extents = copied.mask.extents(&extents);
        if is_encrypted(&source) {
            location.mask = old.mask.then(copied.mask);
        }
        if copied.needs_digest {
            let mut record = ObjectRecord { layout: Layout::Extents(extents.clone()), ..source.clone() };
            location.write(&mut record.listing);
            self.check_digest((&path, policy), record).await?;
        }
        Ok(Relocation { path, policy, source, location, copy: Some((copied, extents)) })
    }
}
