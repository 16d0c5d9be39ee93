//! Downloads through another node than the one that frees their blocks.

use kodiak_proxy::store::OpenObject;

use super::*;

async fn open_and_overwrite(cluster: &Cluster) -> OpenObject {
    put(&cluster.proxies[0], "key", "old", Data::Blocks).await.expect("stored");
    let object = cluster.proxies[1].open(&path("key"), POLICY).await.expect("opened");
    put(&cluster.proxies[0], "key", "new", Data::Blocks).await.expect("stored");
    object
}

#[test]
fn a_reader_keeps_its_blocks_through_restarts_until_it_is_done() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let object = open_and_overwrite(&cluster).await;

        for node in &cluster.nodes {
            sleep(SETTLE).await;
            node.crash(|| true).await;
        }
        sleep(SETTLE).await;
        assert_eq!(read(&object).await, Ok("old".into()));

        drop(object);
        sleep(SETTLE).await;
        assert_eq!(cluster.blocks().await, NODES);
    });
}

#[test]
fn a_download_that_has_begun_waits_for_overloaded_nodes() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let object = open_and_overwrite(&cluster).await;
        assert_eq!(read(&object).await, Ok("old".into()));

        cluster.set(Script { is_overloaded: true, ..Script::default() });
        let recover = async {
            sleep(Duration::from_secs(5)).await;
            cluster.set(Script::default());
        };
        assert_eq!(tokio::join!(read(&object), recover).0, Ok("old".into()));

        cluster.set(Script { is_overloaded: true, ..Script::default() });
        assert_eq!(read(&object).await, Err(StoreError::Overloaded));
    });
}
