//! How listings may differ after a crash. The real node rebuilds them from the objects in its log.

use kodiak_storage_api::memory::MemoryNode;
use kodiak_storage_api::{
    DirectoryChange, DirectoryWrite, ItemCopy, ItemKey, Partition, RowDurability, StorageNode, Tree,
};

use crate::operation::{DEVICE, scan};

/// Removes the permitted differences. The next comparison shows any other.
pub async fn allow_differences(real: &dyn StorageNode, simulated: &MemoryNode) {
    forget_entries_of_deleted_accounts(real, simulated).await;

    // A replay may drop the entry of an object that has since been deleted or forgotten.
    let contents = simulated.contents().await;
    for (key, directory, rows) in contents.directories.into_iter().filter(|it| it.1.name.contains('/')) {
        for row in rows {
            let path = format!("{}/{}", directory.name, row.name);
            let exists = contents.objects.iter().any(|(_, at, stored, _)| {
                at.as_str() == path && stored.version.live().is_some() && stored.stamp.ballot >= row.timestamp
            });
            if !exists {
                // A refusal shows in the next comparison.
                let _ = real.write_rows(DEVICE, key, vec![row], RowDurability::Known).await;
            }
        }
    }
    // A replay can bring back entries that were refused, and records that were forgotten.
    for tree in [Tree::Accounts, Tree::Containers] {
        for item in scan(real, tree, Partition::new(0, 0)).await.expect("the scan succeeds") {
            let copy =
                real.read_items(DEVICE, vec![item.key.clone()]).await.expect("the read succeeds").pop();
            match (item.key, copy) {
                (ItemKey::Row(key, _), Some(Ok(Some(ItemCopy::Row(row))))) => {
                    let _ = simulated.write_rows(DEVICE, key, vec![row], RowDurability::Known).await;
                }
                (ItemKey::Directory(key), Some(Ok(Some(ItemCopy::Directory(record))))) => {
                    let (name, timestamp) = (record.name.clone(), record.newest());
                    let change = DirectoryChange::Merge(Box::new(record));
                    let _ = simulated
                        .write_directory(DEVICE, DirectoryWrite { key, name, timestamp, change })
                        .await;
                }
                other => panic!("a scanned item cannot be read: {other:?}"),
            }
        }
    }
}

/// An account refuses entries from before its deletion. A replay therefore drops those that it had taken earlier.
async fn forget_entries_of_deleted_accounts(real: &dyn StorageNode, simulated: &MemoryNode) {
    let directories = simulated.contents().await.directories;
    let mut items = scan(simulated, Tree::Accounts, Partition::new(0, 0)).await.expect("the scan succeeds");
    items.retain(|item| {
        let ItemKey::Row(account, _) = &item.key else { return false };
        !item.deleted && directories.iter().any(|(key, it, _)| key == account && item.timestamp <= it.deleted)
    });

    for node in [real, simulated] {
        node.forget(DEVICE, items.clone()).await.expect("the entries are forgotten");
    }
}
