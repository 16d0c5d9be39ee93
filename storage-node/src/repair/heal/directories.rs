//! Repairs the record of an account or container.

use kodiak_storage_api::jobs::yielding;
use kodiak_storage_api::{
    BOUNDS, Digest, Directory, DirectoryChange, DirectoryKey, DirectoryWrite, Item, ItemCopy, ItemKey,
    NodeError, Timestamp,
};

use super::{Healed, Healer, Held, Members, count, read_items};

impl Healer {
    pub(super) async fn merge(&self, members: &Members, key: DirectoryKey, held: &Held, healed: &mut Healed) {
        let mut records = Vec::new();
        for (_, replica) in held.iter().zip(&members.replicas).filter(|(item, _)| item.is_some()) {
            match read_items(replica, &[ItemKey::Directory(key)]).await.map(|mut copies| copies.pop()) {
                Ok(Some(Ok(Some(ItemCopy::Directory(found))))) => records.push(found),
                _ => healed.failed += 1,
            }
        }
        let Some(merged) = records.iter().cloned().reduce(Directory::merge) else { return };
        let refusals = store(members, key, held, &merged, healed).await;

        // The coordinator of a refused deletion undoes it, unless it crashes first.
        let is_abandoned = !merged.exists() && !self.is_young(&Item::directory(key, &merged));
        if is_abandoned && refusals >= members.majority() && records.len() == held.iter().flatten().count() {
            let restored = records.into_iter().filter(Directory::exists).reduce(Directory::merge);
            if let Some(restored) = restored.filter(Directory::exists) {
                let restored = undelete(restored, merged.deleted).merge(merged);
                store(members, key, held, &restored, healed).await;
            }
        }
    }
}

/// Dates a live record just after a deletion, so that every later change still wins.
fn undelete(mut record: Directory, deleted: Timestamp) -> Directory {
    record.created = deleted.just_after();
    for (_, header) in record.headers.iter_mut().filter(|(name, _)| *name != BOUNDS) {
        header.timestamp = header.timestamp.max(record.created);
    }
    record
}

/// Sends a record to the primaries that differ. Returns how many complete ones refuse it, because they have entries.
async fn store(
    members: &Members,
    key: DirectoryKey,
    held: &Held,
    record: &Directory,
    healed: &mut Healed,
) -> usize {
    let digest = Digest::of_directory(&key.hash, record);
    let mut refusals = 0;
    for (index, replica) in members.replicas.iter().enumerate().take(members.primaries) {
        if held[index].as_ref().is_some_and(|item| item.digest == digest) {
            continue;
        }
        let write = DirectoryWrite {
            key,
            name: record.name.clone(),
            timestamp: record.created.max(record.deleted),
            change: DirectoryChange::Merge(Box::new(record.clone())),
        };
        let written = yielding(|| replica.node.write_directory(replica.device, write.clone())).await;
        let is_live = held[index].as_ref().is_some_and(|item| !item.deleted)
            && members.lacking.get(index) == Some(&false);
        refusals += usize::from(is_live && matches!(written, Err(NodeError::NotEmpty | NodeError::Moved)));
        // A deletion waits for the tombstones of the rows that are left.
        count(written.map(|_| (1, 512)), healed);
    }
    refusals
}
