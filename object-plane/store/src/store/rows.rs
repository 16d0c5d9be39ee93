//! Rows that nobody may have written: whoever stored a version may have died before any listing had it.
//!
//! A device queues each version that it takes without a row beside it ([`WorkKind::Rows`]); where every replica of an object
//! shares its machine with one of its container there is none. When the writer must have come to an end, one replica
//! of the container after the other is asked for many rows at once: one that is anywhere the repair brings to all. Where a row
//! is lacking the version is completed as a reader would, and its row written; where the container is gone, so is the object
//! then.
//!
//! [`WorkKind::Rows`]: kodiak_storage_api::WorkKind::Rows

use std::collections::{BTreeMap, HashSet};

use kodiak_storage_api::jobs::yielding;
use kodiak_storage_api::{
    DirectoryKey, Health, Home, ItemCopy, ItemKey, NodeError, ObjectPath, PolicyIndex, Replica, Row,
    Timestamp, Work, WorkId, WorkItem,
};

use super::register::Register;
use super::{Store, StoreError};

/// Rows that are asked for at once.
const AT_ONCE: usize = 500;

/// A row that may be lacking.
struct Wanted<'w> {
    id: &'w WorkId,
    object: &'w str,
    ballot: Timestamp,
}

impl Store {
    /// Those of some items of the queue whose rows are there.
    pub(super) async fn with_rows(&self, items: &[WorkItem]) -> HashSet<WorkId> {
        let mut by_home: BTreeMap<(&str, Home), Vec<Wanted<'_>>> = BTreeMap::new();
        for WorkItem { id, work } in items {
            let Work::Row { path, ballot, .. } = work else { continue };
            let (container, object) = (path.container_path(), path.object());
            let map = self.known_map(container);
            let home = map.map_or(Home::Container, |map| map.range_of(object).home);
            let wanted = Wanted { id, object, ballot: *ballot };
            by_home.entry((container, home)).or_default().push(wanted);
        }
        let mut there = HashSet::new();
        for ((container, home), wanted) in by_home {
            let part = self.part(container, home, Timestamp::ZERO);
            for some in wanted.chunks(AT_ONCE) {
                there.extend(at_any(&part.replicas, part.key, some.iter().collect()).await);
            }
        }
        there
    }

    /// Sees to it that the listing shows an object as it is.
    #[doc(hidden)]
    pub async fn list_object(&self, path: &ObjectPath, policy: PolicyIndex) -> Result<(), StoreError> {
        let _lock = self.locks.lock(self.map().object(path, policy)?.hash).await;
        match Register::of(self, path, policy)?.show().await {
            // No later try can read it either, and the queue has others to come to.
            Err(StoreError::Corrupt(reason)) => {
                tracing::error!(%path, %reason, "object is unreadable and may be missing from its listing");
                Ok(())
            }
            shown => shown,
        }
    }
}

/// Those whose rows a replica has. A replica that is being filled lacks many, so the next one is asked for what is left.
async fn at_any(replicas: &[Replica], directory: DirectoryKey, mut wanted: Vec<&Wanted<'_>>) -> Vec<WorkId> {
    let mut there = Vec::new();
    for replica in replicas.iter().filter(|replica| replica.node.health() != Health::Down) {
        if wanted.is_empty() {
            break;
        }
        // Who does not answer has none.
        let rows = at(replica, directory, &wanted).await.unwrap_or_default();
        let mut rows = rows.into_iter();
        wanted.retain(|wanted| {
            let is_there = rows.next().flatten().is_some_and(|row| row.timestamp >= wanted.ballot);
            if is_there {
                there.push(wanted.id.clone());
            }
            !is_there
        });
    }
    there
}

async fn at(
    replica: &Replica,
    directory: DirectoryKey,
    wanted: &[&Wanted<'_>],
) -> Result<Vec<Option<Row>>, NodeError> {
    let key = |wanted: &&Wanted<'_>| ItemKey::Row(directory, wanted.object.to_owned());
    let keys: Vec<ItemKey> = wanted.iter().map(key).collect();
    let mut rows = Vec::with_capacity(keys.len());
    while rows.len() < keys.len() {
        // It answers as many as it likes.
        let copies =
            yielding(|| replica.node.read_items(replica.device, keys[rows.len()..].to_vec())).await?;
        if copies.is_empty() {
            break;
        }
        rows.extend(copies.into_iter().map(|copy| match copy {
            Ok(Some(ItemCopy::Row(row))) => Some(row),
            _ => None,
        }));
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
    use kodiak_storage_api::memory::{Faults, MemoryNode};
    use kodiak_storage_api::{Clock, Nodes, Policy, Protection, StorageNode};

    use super::super::{NewObject, Placement, Precondition};
    use super::*;

    const POLICY: PolicyIndex = PolicyIndex(0);

    fn placement() -> Placement {
        let mut builder = RingBuilder::new(0, 3.0, 0, 1).unwrap();
        for node in 1..=3 {
            builder.add_device(NewDevice::new(1, node, &format!("n{node}"), "d1")).unwrap();
        }
        builder.rebalance(1).unwrap();
        let ring = builder.ring().unwrap();
        Placement {
            key: PlacementKey::new([7; 32]),
            accounts: ring.clone(),
            containers: ring.clone(),
            objects: vec![Policy::new(ring, Protection::Replicated)],
            default_policy: POLICY,
        }
    }

    #[tokio::test]
    async fn a_row_counts_wherever_it_is() {
        let clock = Arc::new(Clock::system(1));
        let nodes: Vec<_> =
            (0..3).map(|_| MemoryNode::new(Faults::default(), clock.clone(), || Duration::ZERO)).collect();
        let named = |(node, way): (usize, &Arc<MemoryNode>)| {
            (format!("n{}", node + 1), way.clone() as Arc<dyn StorageNode>)
        };
        let all: Nodes = nodes.iter().enumerate().map(named).collect();
        let store = Store::new(placement(), &all, clock).unwrap();
        store.create_account("a", Vec::new()).await.unwrap();
        store.create_container("a", "c", POLICY, Vec::new()).await.unwrap();
        let work = |name: &str| {
            let path = ObjectPath::new("a", "c", name);
            let work = Work::Row { path, policy: POLICY, ballot: Timestamp::ZERO };
            WorkItem { id: WorkId(name.as_bytes().to_vec()), work }
        };
        let upload = store.upload(ObjectPath::new("a", "c", "there"), POLICY, false).finish().await.unwrap();
        store.commit(upload, NewObject::default(), Precondition::None).await.unwrap();
        let items = [work("there"), work("not there")];
        let there = HashSet::from([items[0].id.clone()]);
        // A majority has it; then one after the other has nothing.
        for node in nodes.iter().take(2) {
            assert_eq!(store.with_rows(&items).await, there);
            node.wipe().await;
        }
        nodes[2].wipe().await;
        assert!(store.with_rows(&items).await.is_empty());
    }
}
