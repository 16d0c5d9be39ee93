//! Listings that are merged from replicas which disagree, and what they cost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use kodiak_storage_api::memory::{Faults, MemoryNode};
use kodiak_storage_api::{
    DeviceIndex, DirectoryChange, DirectoryKey, DirectoryWrite, Row, RowDurability, StorageNode,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::store::fixture::{Fixture, POLICY};

const DEVICE: DeviceIndex = DeviceIndex(0);

/// A node that counts its calls, and the listing entries that it returns.
struct Counted {
    node: Arc<MemoryNode>,
    calls: AtomicUsize,
    entries: AtomicUsize,
}

macro_rules! count {
    ($counted:ident, list_first_rows($($argument:ident),*)) => {{
        $counted.calls.fetch_add(1, Relaxed);
        let page = $counted.node.list_first_rows($($argument),*).await?;
        $counted.entries.fetch_add(page.entries.len(), Relaxed);
        Ok(page)
    }};
    ($counted:ident, $method:ident($($argument:ident),*)) => {
        $counted.node.$method($($argument),*).await
    };
}

kodiak_storage_api::relay!(Counted, count, {
    fn device(&self, name: &str) -> Option<DeviceIndex> {
        self.node.device(name)
    }
});

/// A container with two replicas, both of which are in every quorum.
struct Pair {
    fixture: Fixture,
    key: DirectoryKey,
    nodes: [Arc<Counted>; 2],
}

impl Pair {
    async fn new() -> Pair {
        let fixture = Fixture::with(|_| ()).await;
        let key = fixture.store.part("a/c", Home::Container, Timestamp::ZERO).key;
        let nodes = [(); 2].map(|()| {
            let node = MemoryNode::new(Faults::default(), fixture.store.shared_clock(), || Duration::ZERO);
            Arc::new(Counted { node, calls: 0.into(), entries: 0.into() })
        });

        for node in &nodes {
            let change = DirectoryChange::Create { policy: POLICY, headers: Vec::new() };
            let write = DirectoryWrite { key, name: "a/c".into(), timestamp: at(1), change };
            node.write_directory(DEVICE, write).await.unwrap();
        }
        Pair { fixture, key, nodes }
    }

    async fn write(&self, replica: usize, rows: Vec<Row>) {
        self.nodes[replica].write_rows(DEVICE, self.key, rows, RowDurability::Synced).await.unwrap();
    }

    async fn list(&self, query: ListQuery) -> Page {
        let replica = |node: &Arc<Counted>| Replica { node: node.clone(), device: DEVICE };
        let part = Part {
            key: self.key,
            replicas: self.nodes.iter().map(replica).collect(),
            bounds: Timestamp::ZERO,
        };
        self.fixture.store.list(&[part], query).await.unwrap()
    }

    /// The calls to the first replica and the entries that it has returned, since the last time.
    fn take_cost(&self) -> (usize, usize) {
        (self.nodes[0].calls.swap(0, Relaxed), self.nodes[0].entries.swap(0, Relaxed))
    }
}

fn at(micros: u64) -> Timestamp {
    Timestamp::from_micros(micros, 0)
}

fn tombstone(name: String, micros: u64) -> Row {
    Row::tombstone(name, at(micros))
}

fn live(name: String, micros: u64) -> Row {
    Row { deleted: false, objects: 1, ..tombstone(name, micros) }
}

fn names(page: &Page) -> Vec<&str> {
    page.entries.iter().map(Entry::name).collect()
}

#[tokio::test]
async fn the_cost_of_a_page_does_not_depend_on_the_tombstones_before_it() {
    for tombstones in [300, 3000] {
        let pair = Pair::new().await;
        for replica in 0..2 {
            let dead = (0..tombstones).map(|number| tombstone(format!("m{number:05}"), 10));
            pair.write(replica, dead.chain(["a", "z"].map(|name| live(name.into(), 10))).collect()).await;
        }

        for (reverse, marker, expected) in [(false, "a", "z"), (true, "z", "a")] {
            for limit in [1, 2, 100] {
                let page = pair
                    .list(ListQuery { limit, reverse, marker: Some(marker.into()), ..ListQuery::default() })
                    .await;

                assert_eq!((names(&page), page.truncated), (vec![expected], false));
                assert_eq!(pair.take_cost(), (2, limit + 1), "{tombstones} tombstones, limit {limit}");
            }
        }
    }
}

#[tokio::test]
async fn deletions_that_one_replica_has_missed_are_resolved_in_large_batches() {
    let pair = Pair::new().await;
    let name = |number| format!("m{number:05}");
    pair.write(0, (0..3000).map(|number| live(name(number), 10)).collect()).await;
    pair.write(1, (0..3000).map(|number| tombstone(name(number), 20)).collect()).await;
    pair.write(1, vec![live("z".into(), 10)]).await;

    let page = pair.list(ListQuery { limit: 1, ..ListQuery::default() }).await;

    assert_eq!(names(&page), ["z"]);
    let (calls, entries) = pair.take_cost();
    assert!(calls <= 16 && entries <= 3020, "{calls} calls returned {entries} entries");
}

#[tokio::test]
async fn pages_show_the_newest_entry_of_each_name_however_the_replicas_disagree() {
    for seed in 0..40 {
        let mut random = StdRng::seed_from_u64(seed);
        let pair = Pair::new().await;
        let mut newest = BTreeMap::new();
        for micros in 10..200 {
            let name = format!(
                "{}{}",
                ["a", "b/", "c", "d/", "e"][random.random_range(0..5)],
                random.random_range(0..12)
            );
            let row = if random.random_bool(0.3) { live(name, micros) } else { tombstone(name, micros) };
            newest.insert(row.name.clone(), !row.deleted);
            let missed = random.random_range(0..6);
            for replica in (0..2).filter(|replica| *replica != missed) {
                pair.write(replica, vec![row.clone()]).await;
            }
        }

        for (reverse, is_rolled_up, limit) in [
            (false, false, 1),
            (true, false, 1),
            (false, true, 2),
            (true, true, 1),
            (false, false, 7),
            (true, true, 7),
        ] {
            let shown = |name: &String| match name.find('/').filter(|_| is_rolled_up) {
                Some(at) => name[..=at].to_owned(),
                None => name.clone(),
            };
            let expected: BTreeSet<String> =
                newest.iter().filter(|(_, is_live)| **is_live).map(|(name, _)| shown(name)).collect();
            let mut expected = Vec::from_iter(expected);
            if reverse {
                expected.reverse();
            }

            let delimiter = is_rolled_up.then(|| "/".to_owned());
            let mut query = ListQuery { limit, reverse, delimiter, ..ListQuery::default() };
            let mut listed = Vec::new();
            loop {
                let page = pair.list(query.clone()).await;
                listed.extend(names(&page).into_iter().map(str::to_owned));
                if !page.truncated {
                    break;
                }
                assert_eq!(page.entries.len(), limit, "seed {seed}: only the last page is short");
                query.marker = listed.last().cloned();
            }
            assert_eq!(listed, expected, "seed {seed}: {query:?}");
        }
    }
}
