//! Version listings through one proxy while another changes the key between any two of their reads.
#![cfg(test)]

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_proxy::store::{
    Mode, NewObject, Precondition, SharedStore, Store, StoreError, VersionEntry, VersionMarker, VersionQuery,
    Versioning,
};
use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::*;
use parking_lot::Mutex;

const POLICY: PolicyIndex = PolicyIndex(0);

/// What happens before a read of the listing.
#[derive(Clone, Copy, Debug)]
enum Event {
    Nothing,
    PutNull,
    DeleteNull,
    FailRead,
}

/// A node that consumes one event before each read of a listing or a head.
struct Scripted {
    node: Arc<MemoryNode>,
    writer: SharedStore,
    events: Mutex<VecDeque<Event>>,
}

fn path() -> ObjectPath {
    ObjectPath::new("a", "c", "k")
}

impl Scripted {
    async fn put(&self, mode: Mode) -> Option<VersionId> {
        let mut upload = self.writer.upload(path(), POLICY, false);
        upload.write(Bytes::from("data")).await.unwrap();
        let staged = upload.finish().await.unwrap();
        self.writer.commit_as(mode, staged, NewObject::default(), Precondition::None).await.unwrap().version
    }

    async fn delete(&self, mode: Mode) -> Option<VersionId> {
        self.writer.delete_as(mode, &path(), POLICY, Precondition::None).await.unwrap().version
    }

    async fn before_read(&self) -> Result<(), NodeError> {
        let event = self.events.lock().pop_front();
        match event {
            Some(Event::PutNull) => _ = self.put(Mode::ReplaceNull).await,
            Some(Event::DeleteNull) => _ = self.delete(Mode::ReplaceNull).await,
            Some(Event::FailRead) => return Err(NodeError::Unavailable("injected".into())),
            Some(Event::Nothing) | None => {}
        }
        Ok(())
    }
}

macro_rules! delegate {
    ($($(#[$is_read:ident])? $name:ident($($argument:ident: $kind:ty),*) -> $result:ty;)*) => {
        #[async_trait]
        impl StorageNode for Scripted {
            fn device(&self, name: &str) -> Option<DeviceIndex> {
                self.node.device(name)
            }

            $(async fn $name(&self, device: DeviceIndex, $($argument: $kind),*) -> Result<$result, NodeError> {
                $(self.$is_read().await?;)?
                self.node.$name(device, $($argument),*).await
            })*
        }
    };
}

delegate! {
    #[before_read] read_object(key: ObjectKey, data: bool) -> Option<StoredVersion>;
    #[before_read] list_rows(key: DirectoryKey, query: ListQuery) -> Page;
    write_object(write: ObjectWrite) -> ();
    prepare(key: ObjectKey, ballot: Timestamp, origin: Timestamp) -> Promise;
    write_block(block: BlockWrite) -> ();
    read_block(key: BlockKey, range: Range<u32>) -> Bytes;
    delete_blocks(keys: Vec<BlockKey>) -> ();
    write_directory(write: DirectoryWrite) -> (DirectoryInfo, bool);
    read_directory(key: DirectoryKey) -> Option<DirectoryInfo>;
    write_rows(key: DirectoryKey, rows: Vec<Row>, durability: RowDurability) -> ();
    next_work(kind: WorkKind, now: u64, limit: usize) -> Vec<WorkItem>;
    finish_work(kind: WorkKind, ids: Vec<WorkId>) -> ();
}

fn proxy(node: Arc<dyn StorageNode>, clock: Arc<Clock>) -> SharedStore {
    let mut builder = RingBuilder::new(0, 1.0, 0, 1).unwrap();
    builder.add_device(NewDevice::new(1, 1, "n1", "d1")).unwrap();
    builder.rebalance(1).unwrap();
    let ring = builder.ring().unwrap();
    let placement = Placement {
        key: PlacementKey::new([7; 32]),
        accounts: ring.clone(),
        containers: ring.clone(),
        objects: vec![Policy::new(ring, Protection::Replicated)],
        default_policy: POLICY,
    };
    Store::new(placement, &[("n1".to_owned(), node)].into_iter().collect(), clock).unwrap()
}

/// A scripted node with a versioned container, and the proxy that lists through it.
async fn cluster() -> (Arc<Scripted>, SharedStore) {
    let clock = Arc::new(Clock::system(1));
    let node = MemoryNode::new(Faults::default(), clock.clone(), || Duration::ZERO);
    let writer = proxy(node.clone(), clock.clone());
    writer.create_account("a", Vec::new()).await.unwrap();
    writer.create_container("a", "c", POLICY, Vec::new()).await.unwrap();
    writer.prepare_versions("a", "c", POLICY).await.unwrap();
    let enabled = vec![("x-container-sysmeta-versions-enabled".into(), "False".into())];
    writer.update_container("a", "c", enabled).await.unwrap();
    let scripted = Arc::new(Scripted { node, writer, events: Mutex::default() });
    (scripted.clone(), proxy(scripted, clock))
}

/// The id of each version and whether it is the latest, newest first.
async fn list(
    store: &SharedStore,
    limit: usize,
    reverse: bool,
) -> Result<Vec<(Option<VersionId>, bool)>, StoreError> {
    let (mut query, mut all) = (VersionQuery { limit, reverse, ..VersionQuery::default() }, Vec::new());
    loop {
        let page = store.list_versions(("a", "c"), Versioning::Suspended, &query).await?;
        for entry in page.entries {
            let VersionEntry::Version(version) = entry else { panic!("the query has no delimiter") };
            all.push((version.id, version.latest));
            query.marker =
                Some((version.row.name, version.id.map_or(VersionMarker::Null, VersionMarker::Id)));
        }
        if !page.truncated {
            if reverse {
                all.reverse();
            }
            return Ok(all);
        }
    }
}

#[tokio::test]
async fn an_older_marker_is_never_latest_while_the_null_version_is_replaced() {
    use Event::{DeleteNull, FailRead, Nothing, PutNull};
    let (node, lister) = cluster().await;
    let older = node.delete(Mode::Keep).await;
    let scripts =
        [vec![PutNull], vec![PutNull, DeleteNull], [PutNull, DeleteNull].repeat(20), vec![DeleteNull; 40]];
    for script in scripts.into_iter().chain([vec![PutNull, FailRead]]) {
        for (reverse, skipped) in
            [false, true].into_iter().flat_map(|it| (0..4).map(move |skipped| (it, skipped)))
        {
            node.delete(Mode::ReplaceNull).await;
            *node.events.lock() = [vec![Nothing; skipped], script.clone()].concat().into();
            let context = format!("reverse: {reverse}, after {skipped} reads: {script:?}");
            match list(&lister, 10, reverse).await {
                Ok(listed) => {
                    assert_eq!(listed.last(), Some(&(older, false)), "{context}");
                    assert!(
                        script.len() > 2 || matches!(listed[..], [(_, true), _]),
                        "{context}: {listed:?}"
                    );
                }
                Err(error) => assert!(matches!(script[..], [_, FailRead]), "{context}: {error}"),
            }
        }
    }
}

#[tokio::test]
async fn a_marker_that_a_delete_by_id_uncovers_is_latest_on_every_page_size() {
    let (node, lister) = cluster().await;
    let [first, older, marker] =
        [node.put(Mode::Keep).await, node.delete(Mode::Keep).await, node.delete(Mode::Keep).await];
    let newest = node.put(Mode::Keep).await.unwrap();
    node.writer.delete_version(&path(), POLICY, newest, true).await.unwrap();
    for (limit, reverse) in [1, 2, 10].into_iter().flat_map(|limit| [(limit, false), (limit, true)]) {
        let listed = list(&lister, limit, reverse).await.unwrap();
        assert_eq!(listed, [(marker, true), (older, false), (first, false)], "{limit}, {reverse}");
    }
}
