//! Blocks that no record names: those of uploads that a crash or a failure interrupted.
//!
//! Each node looks at the blocks on its own devices. A block is an orphan when it is older than [`GRACE`] and
//! no record names its upload. The [`brake`] then decides when it is deleted. Why no block in use is an orphan:
//!
//! - *Who may name it.* The upload's owner says: the record at the owner's path, a version of that object,
//!   and for a part of a multipart upload the object (or version of it) that it was for. Records take
//!   extents over from each other only among these, and only from one that is there: a part's is removed
//!   after the object that has its extents was written, an object's is replaced by a link after its version
//!   was. So part, object and versions are read in this order, each from a majority; and the object once
//!   more at the end: had an extent gone from a version to the object between the first two readings, the
//!   object would be another now. Then nothing is decided.
//! - *Uploads under way.* What no record names now, none will later, unless its upload is still to be
//!   committed. A commit is refused when the upload began more than [`MAX_UPLOAD`] ago, by the clock of the
//!   process that received it, and a block is written after its upload began. So a block whose age is
//!   [`GRACE`], by the clock of the device's node, has been committed or never will be. The difference of
//!   12 hours is what that clock may jump ahead, and what a process may stand still between that check and
//!   its write.
//! - *Writes that failed.* A version that a minority accepted a day ago may be seen, and take effect, when one of those
//!   devices comes back. So before its blocks count as garbage, the owner's names are settled: a majority holds what
//!   is newest at a ballot that it promised after all of them. (A version record is not: its name is not known. It is
//!   written after a journal record that names the same extents, or else, in a mixed cluster, was never acknowledged.)
//! - *Other policies.* A block may be in another policy than the records of its owner. The stored owner then names their
//!   policy, and they are read there. A [move](super::moves) is an upload: its blocks have new IDs, and its commit has the
//!   same time limit. It changes a version record without a journal record, so that version is the owner of the new blocks,
//!   and is settled and read like a part. The old blocks are named until the move is chosen, and never again afterwards,
//!   because every later change keeps the layout that it finds.
//! - *Copies.* All of this is said of the upload, so it is said of the block's copies on other devices too, however
//!   young those are, and they are deleted with it.
//! - *In doubt nothing is deleted:* too few replicas answer (in a policy that is `available`, any device that
//!   may have the record; such containers keep no versions), an owner of an unknown kind, a change meanwhile.

mod brake;
mod collector;
mod marks;
mod owner;
mod probe;
mod review;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::{
    BlockKey, DataId, Entry, Extent, Layout, ListQuery, ObjectPath, PolicyIndex, Replica, Share,
    StoredVersion, Tree,
};
use tokio::time::Instant;

pub(super) use brake::Brake;
pub use brake::{CleanupHold, CleanupHost, PeerState};
pub use collector::{Collector, GarbageCursor};
pub use marks::Orphans;
pub(super) use owner::{owner, stored_owner};
use owner::{parse, read_owner, upload_of};

use super::free::ByObject;
use super::register::Register;
use super::versions::{Versioning, object_of, version_path, versions_of};
use super::{Store, StoreError, Weakness};

/// Blocks are looked at when they are this old.
pub const GRACE: Duration = Duration::from_secs(24 * 3600);
/// Uploads that take longer are refused.
pub(super) const MAX_UPLOAD: Duration = Duration::from_secs(12 * 3600);
/// Blocks of one page.
const PAGE: usize = 500;
/// What is known of owners is kept for so many, and so long.
const OWNERS: usize = 4096;
const OWNERS_FOR: Duration = Duration::from_secs(300);
/// Versions of one object that are looked at; of more, nothing is decided.
const VERSIONS: usize = 100_000;

/// Stored with a multipart upload once its completion has begun: the timestamp that its object will have.
pub const COMPLETING: &str = "x-object-sysmeta-s3-upload-completing";

/// What owners' records name, for a while.
struct Owners {
    known: HashMap<(ObjectPath, PolicyIndex), Option<Named>>,
    /// Whether this node finds the records of each policy.
    probes: HashMap<PolicyIndex, bool>,
    /// The device whose blocks are checked, if it is this node's.
    local: Option<Replica>,
    since: Instant,
}

impl Owners {
    fn new(local: Option<Replica>) -> Owners {
        Owners { known: HashMap::new(), probes: HashMap::new(), local, since: Instant::now() }
    }
}

/// The blocks of a partition that one collection decides on, by the time of their write in microseconds.
struct Window {
    written: std::ops::Range<u64>,
    /// The oldest block that was too young, in doubt or orphaned, or [`u64::MAX`].
    undecided: u64,
}

/// What the records of an owner name.
#[derive(Clone)]
struct Named {
    uploads: Arc<HashSet<DataId>>,
    /// Nothing else will be named that was written before.
    settled: bool,
}

impl Store {
    /// The object that uses, or may use, a block on `holder`. `None` if no record references the block.
    ///
    /// # Errors
    /// When `holder` does not respond.
    pub async fn block_user(
        &self,
        holder: &Replica,
        key: BlockKey,
    ) -> Result<Option<ObjectPath>, StoreError> {
        let Some(info) = holder.node.block_infos(holder.device, vec![key]).await?.pop().flatten() else {
            return Ok(None);
        };
        let (owner, policy) = read_owner(info.owner, key.policy);
        Ok(match self.ask_owner(&owner, policy).await {
            Ok(Some(named)) if !named.contains(&key.data) => None,
            _ => Some(parse(&owner).map_or(owner, |(_, object)| object_of(&object))),
        })
    }

    /// The orphans among the blocks in the window, with their sizes.
    async fn find_orphans(
        &self,
        local: &Replica,
        keys: &[BlockKey],
        window: &mut Window,
        owners: &mut Owners,
    ) -> Result<Vec<(BlockKey, u32)>, StoreError> {
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        let infos = local.node.block_infos(local.device, keys.to_vec()).await?;

        let mut orphans = Vec::new();
        for (key, info) in keys.iter().zip(infos) {
            let Some(info) = info.filter(|info| info.written.micros() >= window.written.start) else {
                continue;
            };
            let written = info.written.micros();
            let verdict = if written < window.written.end {
                self.is_garbage(key, info.owner, owners).await
            } else {
                None
            };
            if verdict != Some(false) {
                window.undecided = window.undecided.min(written);
            }
            if verdict == Some(true) {
                orphans.push((*key, info.len));
            }
        }
        Ok(orphans)
    }

    /// Deletes blocks with their copies, and returns those that are gone.
    async fn delete_orphans(
        &self,
        local: &Replica,
        orphans: Vec<BlockKey>,
    ) -> Result<Vec<BlockKey>, StoreError> {
        let mut last_copies = Vec::new();
        for key in orphans {
            if self.delete_others(local, key).await {
                last_copies.push(key);
            }
        }
        if !last_copies.is_empty() {
            local.node.delete_blocks(local.device, last_copies.clone()).await?;
        }
        Ok(last_copies)
    }

    /// Of the extents that a version of `path` left behind, those that no part of an upload names. A completion that
    /// failed may have been accepted by a minority and replaced there: then the parts are still there to be completed.
    pub(super) async fn without_parts(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        block_policy: PolicyIndex,
        extents: Vec<Extent>,
    ) -> Result<Vec<Extent>, StoreError> {
        let mut free = Vec::with_capacity(extents.len());
        for extent in extents {
            let owner = self.owner_of(block_policy, &extent).await?;
            let mut named = HashSet::new();
            if let Some((part, object)) = owner.as_ref().and_then(parse).filter(|(part, _)| part != path) {
                let stored = self.newest_of_all(&part, policy).await?;
                add(&mut named, stored.as_ref());
                // A completion that starts again does not notice that a part was replaced after its mark.
                let is_live = stored.is_some_and(|stored| stored.version.live().is_some());
                if is_live && self.is_completing(upload_of(&part, &object), policy).await? {
                    continue;
                }
            }
            if !named.contains(&extent.data) {
                free.push(extent);
            }
        }
        Ok(free)
    }

    /// The objects that may have taken over the extents that a part left behind. An UploadPart or an abort that races
    /// with the completion replaces such a part. Removes the extents that their upload may still need.
    pub(super) async fn heirs_of_part(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        block_policy: PolicyIndex,
        extents: &mut Vec<Extent>,
    ) -> Result<HashMap<DataId, ObjectPath>, StoreError> {
        let mut heirs = HashMap::new();
        if !path.account().starts_with(super::PARTS) {
            return Ok(heirs);
        }
        for extent in std::mem::take(extents) {
            if let Some(owner) =
                self.owner_of(block_policy, &extent).await?.filter(|owner| parse(owner).is_some())
            {
                // In doubt the blocks are left to the garbage collector.
                let asked = self.ask_record(&owner, policy).await?;
                let Some((object, _)) = asked.filter(|(_, named)| !named.contains(&extent.data)) else {
                    continue;
                };
                heirs.insert(extent.data, object);
            }
            extents.push(extent);
        }
        Ok(heirs)
    }

    /// The extents that their heirs do not reference. Everything in `known` must have been read after `heirs`.
    pub(super) async fn without_inherited(
        &self,
        heirs: &HashMap<DataId, ObjectPath>,
        policy: PolicyIndex,
        mut extents: Vec<Extent>,
        known: &mut ByObject,
    ) -> Result<Vec<Extent>, StoreError> {
        for extent in extents.clone() {
            let Some(object) = heirs.get(&extent.data) else { continue };
            let key = (object.clone(), policy);
            if !known.contains_key(&key)
                && let Some(named) = self.ask_object(object, policy, HashSet::new()).await?
            {
                known.insert(key.clone(), named);
            }
            if known.get(&key).is_none_or(|named| named.contains(&extent.data)) {
                extents.retain(|other| other.data != extent.data);
            }
        }
        Ok(extents)
    }

    /// Whom the blocks of an extent were uploaded for; none if there are no blocks.
    async fn owner_of(&self, policy: PolicyIndex, extent: &Extent) -> Result<Option<ObjectPath>, StoreError> {
        let key = self.map().block(policy, extent.data, 0)?;
        if let Some(owner) = self.stored_owner(key).await? {
            return Ok(Some(owner));
        }
        // The block may still be on the device that had its partition before.
        let tree = Tree::Blocks(policy);
        let partition = self.map().partition_of(tree, key.place)?;
        for (replica, _) in self.copies(key)? {
            if replica.node.missing(replica.device).await?.contains(&(tree, partition)) {
                return Err(Share::no_vote().into());
            }
        }
        // A backfill may have ended since the first look.
        self.stored_owner(key).await
    }

    /// The owner that any replica of a block has recorded.
    async fn stored_owner(&self, key: BlockKey) -> Result<Option<ObjectPath>, StoreError> {
        let mut failure = None;
        for (replica, key) in self.copies(key)? {
            match replica.node.block_infos(replica.device, vec![key]).await {
                Ok(infos) => {
                    if let Some(info) = infos.into_iter().flatten().next() {
                        return Ok(Some(read_owner(info.owner, key.policy).0));
                    }
                }
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(None), |error| Err(error.into()))
    }

    /// Deletes the other copies of a block; whether all of them are gone. From one that is left, the repair would
    /// bring it to all again, as new as if it had just been written. This device's own goes last, so that the
    /// next collection comes back to it.
    async fn delete_others(&self, local: &Replica, key: BlockKey) -> bool {
        let Ok(copies) = self.copies(key) else { return false };
        for (replica, key) in copies.into_iter().filter(|(replica, _)| !replica.is(local)) {
            if let Err(error) = replica.node.delete_blocks(replica.device, vec![key]).await {
                tracing::debug!(?key, %error, "failed to delete a replica of an orphaned block");
                return false;
            }
        }
        true
    }

    /// `None` in doubt.
    async fn is_garbage(&self, key: &BlockKey, stored: ObjectPath, owners: &mut Owners) -> Option<bool> {
        if !self.has_key_of(key) {
            return None;
        }
        let (owner, policy) = read_owner(stored, key.policy);
        for settle in [false, true] {
            let named = self.named_by(&owner, policy, settle, owners).await?;
            if named.uploads.contains(&key.data) {
                return Some(false);
            }
            if named.settled {
                let is_certain = self.has_just_found_records(policy, owners).await
                    && self.would_find_every_name(key, &owner, policy).await.unwrap_or(false);
                return is_certain.then_some(true);
            }
        }
        None
    }

    /// Whether a record is known to name the block. Unlike [`Store::is_garbage`], this settles nothing.
    async fn is_in_use(&self, key: &BlockKey, stored: ObjectPath, owners: &mut Owners) -> bool {
        let (owner, policy) = read_owner(stored, key.policy);
        self.named_by(&owner, policy, false, owners).await.is_some_and(|it| it.uploads.contains(&key.data))
    }

    async fn has_just_found_records(&self, policy: PolicyIndex, owners: &mut Owners) -> bool {
        if let Some(known) = owners.probes.get(&policy) {
            return *known;
        }
        // The local device comes first, because a wrong ring may not have it.
        let mut holders = Vec::from_iter(owners.local.clone());
        holders.extend(self.current_map().devices(Tree::Objects(policy)).into_iter().flatten().cloned());
        let finds = Box::pin(self.finds_records(policy, &holders)).await == Some(true);
        owners.probes.insert(policy, finds);
        finds
    }

    /// Versions are found through their listing, and a lost disk may have taken that or the object's record.
    async fn would_find_every_name(
        &self,
        block: &BlockKey,
        owner: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<bool, StoreError> {
        let Some(object) = parse(owner).map(|(_, object)| object_of(&object)) else { return Ok(false) };
        // The sweeper has read every version, listed or not.
        let is_swept = self.brake.unreferenced.lock().contains(block);
        let has_one_listing =
            self.map().container_replicas(self.map().container(object.container_path())).len() == 1;
        if has_one_listing && !is_swept && self.keeps_versions(&object).await? {
            return Ok(false);
        }
        let Some(head) = self.newest_of_all(&object, policy).await? else {
            return Ok(!self.has_listing_entry(&object).await?);
        };
        match head.version.live().map(|record| &record.layout) {
            Some(Layout::Version(id)) => self.has_listing_entry(&version_path(&object, *id)).await,
            _ => Ok(true),
        }
    }

    async fn keeps_versions(&self, object: &ObjectPath) -> Result<bool, StoreError> {
        // A transfer job deletes its containers when it ends, and never enables versioning.
        if object.account() == super::transfer::ACCOUNT {
            return Ok(false);
        }
        let bucket = self.container_record(object.account(), object.container()).await?;
        Ok(Versioning::of(&bucket) != Versioning::Never)
    }

    /// The uploads that an owner's records name; none in doubt.
    async fn named_by(
        &self,
        owner: &ObjectPath,
        policy: PolicyIndex,
        settle: bool,
        owners: &mut Owners,
    ) -> Option<Named> {
        if owners.known.len() >= OWNERS || owners.since.elapsed() > OWNERS_FOR {
            *owners = Owners::new(owners.local.take());
        }
        let key = (owner.clone(), policy);
        if let Some(known) = owners.known.get(&key)
            && known.as_ref().is_none_or(|known| known.settled || !settle)
        {
            return known.clone();
        }
        let asked = async {
            let settled = settle && self.settle_owner(owner, policy).await?;
            let named = self.ask_owner(owner, policy).await?;
            Ok::<_, StoreError>(named.map(|named| Named { uploads: Arc::new(named), settled }))
        };
        let named = match asked.await {
            Ok(named) => named,
            Err(error) => {
                tracing::debug!(%owner, %error, "failed to look up the owning object; keeping its blocks");
                None
            }
        };
        owners.known.insert(key, named.clone());
        named
    }

    async fn settle_owner(&self, owner: &ObjectPath, policy: PolicyIndex) -> Result<bool, StoreError> {
        let Some((record, object)) = parse(owner) else { return Ok(false) };
        let object = object_of(&object);
        let settled = Register::of(self, &object, policy)?.settle().await?;
        Ok(settled && (record == object || Register::of(self, &record, policy)?.settle().await?))
    }

    async fn ask_owner(
        &self,
        owner: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<Option<HashSet<DataId>>, StoreError> {
        let Some((object, named)) = self.ask_record(owner, policy).await? else { return Ok(None) };
        self.ask_object(&object, policy, named).await
    }

    /// The owner's object, and the uploads that its own record names if that is another one. `None` in doubt.
    async fn ask_record(
        &self,
        owner: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<Option<(ObjectPath, HashSet<DataId>)>, StoreError> {
        let Some((record, object)) = parse(owner) else { return Ok(None) };
        let upload = upload_of(&record, &object);
        let object = match self.weakness {
            Weakness::NoHeirs => record.clone(),
            _ => object_of(&object),
        };
        let mut named = HashSet::new();
        if record != object {
            add(&mut named, self.newest_of_all(&record, policy).await?.as_ref());
        }
        // A completion may be about to take over a part that has been replaced. One that sets its mark after this
        // read checks its parts again, and one that has removed the upload has written the object.
        if self.is_completing(upload, policy).await? {
            return Ok(None);
        }
        Ok(Some((object, named)))
    }

    /// Adds the uploads that an object and its versions name. `None` in doubt.
    async fn ask_object(
        &self,
        object: &ObjectPath,
        policy: PolicyIndex,
        mut named: HashSet<DataId>,
    ) -> Result<Option<HashSet<DataId>>, StoreError> {
        let first = self.newest_of_all(object, policy).await?;
        add(&mut named, first.as_ref());
        if !self.add_versions(object, policy, &mut named).await? {
            return Ok(None);
        }
        let last = self.newest_of_all(object, policy).await?;
        let write = |stored: Option<StoredVersion>| stored.map(|stored| stored.stamp.origin);
        Ok((write(first) == write(last)).then_some(named))
    }

    async fn is_completing(
        &self,
        upload: Option<ObjectPath>,
        policy: PolicyIndex,
    ) -> Result<bool, StoreError> {
        let Some(upload) = upload else { return Ok(false) };
        let Some(stored) = self.newest_of_all(&upload, policy).await? else { return Ok(false) };
        Ok(stored.version.live().is_some_and(|upload| upload.header(COMPLETING).is_some()))
    }

    /// Whether all versions were seen.
    async fn add_versions(
        &self,
        object: &ObjectPath,
        policy: PolicyIndex,
        named: &mut HashSet<DataId>,
    ) -> Result<bool, StoreError> {
        let (container, prefix) = versions_of(object);
        let mut query = ListQuery { prefix, limit: 1000, ..ListQuery::default() };
        let mut seen = 0;
        loop {
            let page = match self.list_objects(object.account(), &container, query.clone()).await {
                Ok(page) => page,
                Err(StoreError::NoContainer) => return Ok(true),
                Err(error) => return Err(error),
            };
            query.marker = page.entries.last().map(|entry| entry.name().to_owned());
            for entry in page.entries {
                let Entry::Row(row) = entry else { continue };
                let version = ObjectPath::new(object.account(), &container, &row.name);
                add(named, self.newest(&version, policy, false).await?.as_ref());
                seen += 1;
            }
            if !page.truncated {
                return Ok(true);
            }
            if seen > VERSIONS {
                return Ok(false);
            }
        }
    }
}

pub(super) fn add(named: &mut HashSet<DataId>, stored: Option<&StoredVersion>) {
    if let Some(record) = stored.and_then(|stored| stored.version.live())
        && let Layout::Extents(extents) = &record.layout
    {
        named.extend(extents.iter().map(|extent| extent.data));
    }
}

/// Refuses the commit of an upload that took so long that its blocks may count as garbage soon.
pub(super) fn still_in_time(begun: Instant, limit: Duration) -> Result<(), StoreError> {
    if begun.elapsed() < limit {
        return Ok(());
    }
    let hours = limit.as_secs() / 3600;
    Err(StoreError::Refused(format!("the upload took longer than {hours} hours: send it in parts")))
}

#[cfg(test)]
mod tests {
    use kodiak_storage_api::{Assignment, Begins, Partitions};

    use super::*;
    use crate::store::fixture::{Fixture, POLICY};

    #[tokio::test(start_paused = true)]
    async fn a_replaced_part_is_not_freed_while_its_first_block_may_be_on_another_device() {
        let Fixture { store, node } = Fixture::with(|_| {}).await;
        let part = ObjectPath::new("\0parts\0a", "c", "id\x0000001");
        let freed = || store.without_completed(&part, POLICY, vec![Extent { data: DataId([1; 16]), len: 1 }]);
        assert_eq!(freed().await.unwrap().len(), 1);
        let (tree, partitions) = (Tree::Blocks(POLICY), Partitions::all(0).collect());
        node.adopt(&[Assignment { tree, power: 0, partitions, begins: Begins::Lacking, alone: true }]).await;
        assert!(matches!(freed().await, Err(StoreError::Unavailable(_))));
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_is_refused_before_its_blocks_count_as_garbage() {
        let begun = Instant::now();
        tokio::time::advance(MAX_UPLOAD - Duration::from_secs(1)).await;
        assert!(still_in_time(begun, MAX_UPLOAD).is_ok());
        tokio::time::advance(Duration::from_secs(2)).await;
        assert!(still_in_time(begun, MAX_UPLOAD).is_err());
        assert!(MAX_UPLOAD * 2 <= GRACE);
    }
}
