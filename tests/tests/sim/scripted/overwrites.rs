//! Concurrent overwrites of one key with blocks, while the workers free the replaced blocks.

use futures_util::future::join_all;

use super::*;
use crate::seeds;

/// Overwrites of one key through every proxy at once. With an odd seed they are conditional.
async fn overwrite(cluster: &Cluster, seed: u64, times: usize) -> Vec<StoreError> {
    let condition =
        if seed.is_multiple_of(2) { Precondition::None } else { Precondition::MatchesNone(Vec::new()) };
    let client = async |proxy| {
        let mut errors = Vec::new();
        for _ in 0..times {
            errors.extend(put_if(proxy, "key", "new", Data::Blocks, condition.clone()).await.err());
        }
        errors
    };
    join_all(cluster.proxies.iter().map(client)).await.concat()
}

#[test]
fn concurrent_overwrites_succeed_and_leave_one_object() {
    for seed in seeds(0..200) {
        simulate(async {
            let cluster = Cluster::start(seed).await;
            assert_eq!(overwrite(&cluster, seed, 20).await, [], "seed {seed}");

            sleep(SETTLE).await;
            assert_eq!(get(&cluster.proxies[0], "key").await, Ok("new".into()), "seed {seed}");
            assert_eq!(cluster.blocks().await, NODES, "seed {seed}");
        });
    }
}

#[test]
fn a_stream_of_small_writes_starves_no_other_change() {
    for seed in seeds(0..100) {
        simulate(async {
            let cluster = Cluster::start(seed).await;
            let flood = async |proxy| {
                loop {
                    assert_eq!(put(proxy, "key", "small", Data::Inline).await, Ok(()), "seed {seed}");
                }
            };
            let changes = async {
                let proxy = &cluster.proxies[0];
                for _ in 0..10 {
                    put(proxy, "key", "large", Data::Blocks).await?;
                    proxy.update_object(&path("key"), POLICY, |_| Ok(())).await?;
                    get(proxy, "key").await?;
                    proxy.delete_object(&path("key"), POLICY, Precondition::None).await?;
                }
                Ok::<(), StoreError>(())
            };
            tokio::select! {
                biased;
                changed = changes => assert_eq!(changed, Ok(()), "seed {seed}"),
                _ = join_all(cluster.proxies[1..].iter().map(flood)) => {}
            }
        });
    }
}

/// Reads the key after overwrites through proxies that pause for longer than the workers wait.
fn read_after_pauses(seed: u64, forge: Option<fn(&Note) -> Option<NoteReply>>) -> Result<(), StoreError> {
    simulate(async {
        let cluster = Cluster::start(seed).await;
        put(&cluster.proxies[0], "key", "old", Data::Blocks).await?;
        for _ in 0..5 {
            cluster.set(Script { has_pauses: true, forge, ..Script::default() });
            overwrite(&cluster, seed, 1).await;

            cluster.set(Script { forge, ..Script::default() });
            sleep(Duration::from_secs(10)).await;
            get(&cluster.proxies[0], "key").await?;
        }
        Ok(())
    })
}

#[test]
fn a_paused_overwrite_never_commits_deleted_blocks() {
    for seed in seeds(0..1000) {
        assert_eq!(read_after_pauses(seed, None), Ok(()), "seed {seed}");
    }
}

#[test]
fn each_half_of_the_protocol_is_needed() {
    let always_retry: fn(&Note) -> _ = |note| matches!(note, Note::IsOpen(..)).then_some(NoteReply::Yes);
    let never_close: fn(&Note) -> _ =
        |note| matches!(note, Note::Close(..)).then_some(NoteReply::Unsupported);
    for forge in [always_retry, never_close] {
        let loses_data =
            |seed: &u64| matches!(read_after_pauses(*seed, Some(forge)), Err(StoreError::Corrupt(_)));
        let seed = (0..1000).find(loses_data).expect("a seed that loses data");
        println!("seed {seed}");
        assert_eq!(read_after_pauses(seed, None), Ok(()));
    }
}

#[test]
fn a_deleted_object_is_freed_after_a_restart_while_a_node_is_down() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        put(&cluster.proxies[0], "key", "old", Data::Blocks).await.expect("stored");
        cluster.proxies[0].delete_object(&path("key"), POLICY, Precondition::None).await.expect("deleted");
        sleep(Duration::from_millis(100)).await;

        cluster.nodes[0].crash(|| true).await;
        cluster.set(Script { down: Some(2), ..Script::default() });
        sleep(SETTLE).await;
        assert_eq!(cluster.blocks().await, 1);
    });
}
