//! Reads and deletes while some replicas are full.

use kodiak_storage_api::Tree;
use kodiak_storage_api::jobs::Pace;
use kodiak_storage_node::repair::heal::{Healer, Slice};

use super::*;

/// Full replicas have used up their reserve for write-backs.
fn without_reserve(down: Option<usize>) -> Script {
    let forge: fn(&Note) -> _ = |note| matches!(note, Note::WriteBack(..)).then_some(NoteReply::No);
    Script { down, forge: Some(forge), ..Script::default() }
}

async fn repair(proxy: &SharedStore, key: &str) {
    let map = proxy.current_map();
    let tree = Tree::Objects(POLICY);
    let place = map.object(&path(key), POLICY).expect("a key").place();
    let slice = Slice { tree, partition: map.partition_of(tree, place).expect("a partition") };
    let healer = Healer {
        map,
        clock: proxy.shared_clock(),
        pace: Arc::new(Pace::new(1 << 30)),
        quiet: SETTLE,
        turn: None,
        many: Default::default(),
    };
    assert_eq!(healer.heal(slice, None).await.expect("a pass").failed, 1);
}

#[test]
fn an_acknowledged_write_is_read_with_one_replica_full_and_another_down() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        cluster.nodes[2].set_full(true).await;
        for number in 0..10 {
            put(&cluster.proxies[0], "key", &number.to_string(), Data::Inline).await.expect("stored");
        }

        for down in [0, 1] {
            cluster.set(without_reserve(Some(down)));
            assert_eq!(get(&cluster.proxies[1], "key").await, Ok("9".into()));
        }
        cluster.proxies[1].delete_object(&path("key"), POLICY, Precondition::None).await.expect("deleted");
    });
}

#[test]
fn repair_marks_what_a_full_replica_missed_while_it_was_down() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        cluster.set(without_reserve(Some(2)));
        put(&cluster.proxies[0], "key", "new", Data::Inline).await.expect("stored");
        cluster.nodes[2].set_full(true).await;

        // Nothing shows that the write was acknowledged, and the older state would be a wrong response.
        cluster.set(without_reserve(Some(0)));
        assert_eq!(get(&cluster.proxies[1], "key").await, Err(StoreError::Full));

        cluster.set(without_reserve(None));
        repair(&cluster.proxies[0], "key").await;
        cluster.set(without_reserve(Some(0)));
        assert_eq!(get(&cluster.proxies[1], "key").await, Ok("new".into()));
    });
}

/// A cluster in which only one node has accepted the writes of "refused" to the keys "old" and "new".
async fn with_refused_writes(with_space: usize) -> Cluster {
    let cluster = Cluster::start(1).await;
    put(&cluster.proxies[0], "old", "stored", Data::Inline).await.expect("stored");
    sleep(Duration::from_secs(1)).await;
    for (number, node) in cluster.nodes.iter().enumerate() {
        node.set_full(number != with_space).await;
    }
    // Only a proxy's first refused write reaches the node with space.
    for (key, proxy) in [("old", 0), ("new", 2)] {
        assert_eq!(put(&cluster.proxies[proxy], key, "refused", Data::Inline).await, Err(StoreError::Full));
    }
    cluster
}

#[test]
fn a_refused_write_blocks_neither_reads_nor_deletes() {
    for with_space in 0..NODES {
        simulate(async {
            let cluster = with_refused_writes(with_space).await;
            cluster.set(without_reserve(None));
            let proxy = &cluster.proxies[1];

            assert_eq!(
                put_if(proxy, "new", "again", Data::Inline, Precondition::Absent).await,
                Err(StoreError::Full)
            );
            assert_eq!(get(proxy, "old").await, Ok("stored".into()));
            assert_eq!(get(proxy, "new").await, Err(StoreError::NoObject));

            proxy.delete_object(&path("old"), POLICY, Precondition::None).await.expect("deleted");
            assert_eq!(
                proxy.delete_object(&path("new"), POLICY, Precondition::None).await,
                Err(StoreError::NoObject)
            );
            assert_eq!(get(proxy, "old").await, Err(StoreError::NoObject));
        });
    }
}

#[test]
fn a_read_uses_the_reserve_when_no_replica_knows_the_outcome() {
    simulate(async {
        let cluster = with_refused_writes(0).await;
        for down in [1, 0, 2] {
            cluster.set(Script { down: Some(down), ..Script::default() });
            assert_eq!(get(&cluster.proxies[1], "old").await, Ok("refused".into()));
        }
    });
}

#[test]
fn further_refused_writes_reach_no_replica_until_space_returns() {
    simulate(async {
        let cluster = with_refused_writes(0).await;
        let proxy = &cluster.proxies[0];
        assert_eq!(put(proxy, "later", "refused", Data::Inline).await, Err(StoreError::Full));

        // As with two replicas, the read has to ask both the full one and the one with space.
        cluster.set(without_reserve(Some(2)));
        assert_eq!(get(&cluster.proxies[1], "later").await, Err(StoreError::NoObject));

        cluster.nodes[1].set_full(false).await;
        put(proxy, "later", "stored", Data::Inline).await.expect("stored");
        assert_eq!(get(&cluster.proxies[1], "later").await, Ok("stored".into()));
    });
}

#[test]
fn an_upload_stores_no_blocks_while_its_record_would_be_refused() {
    simulate(async {
        let cluster = with_refused_writes(0).await;
        // In a larger cluster the blocks go to other devices, which have space.
        for node in &cluster.nodes {
            node.set_full(false).await;
        }

        cluster.set(without_reserve(None));
        assert_eq!(put(&cluster.proxies[0], "large", "data", Data::Blocks).await, Err(StoreError::Full));
        assert_eq!(cluster.blocks().await, 0);

        cluster.set(Script::default());
        put(&cluster.proxies[0], "large", "data", Data::Blocks).await.expect("stored");
    });
}
