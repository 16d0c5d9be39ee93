//! Downloads through another node than the one that frees their blocks.

use kodiak_proxy::store::{OpenObject, PARTS};
use kodiak_storage_api::{ObjectWrite, Stamp, Version};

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

/// Leaves "old" as a retry does: one node has replaced its first attempt, and so has queued its blocks.
async fn put_with_retry(cluster: &Cluster) {
    let proxy = &cluster.proxies[0];
    put(proxy, "key", "old", Data::Blocks).await.expect("stored");
    sleep(Duration::from_millis(100)).await;

    let key = proxy.current_map().object(&path("key"), POLICY).expect("a key");
    let stored =
        cluster.nodes[0].read_object(DeviceIndex(0), key, false).await.expect("read").expect("stored");
    let write = |version, stamp| ObjectWrite {
        key,
        path: path("key"),
        version,
        stamp,
        expect: None,
        inline: Vec::new(),
        row: None,
    };
    let rival = proxy.shared_clock().now();
    let rival = write(Version::Deleted(rival), Stamp::first(rival));
    cluster.nodes[0].write_object(DeviceIndex(0), rival).await.expect("accepted");

    let retry = stored.stamp.again(proxy.shared_clock().now());
    for node in &cluster.nodes {
        node.write_object(DeviceIndex(0), write(stored.version.clone(), retry)).await.expect("accepted");
    }
}

#[test]
fn a_reader_keeps_blocks_that_were_queued_before_it_began() {
    for delay in (2000..5000).step_by(150) {
        simulate(async {
            let cluster = Cluster::start(1).await;
            put_with_retry(&cluster).await;
            sleep(Duration::from_millis(delay)).await;

            let object = cluster.proxies[1].open(&path("key"), POLICY).await.expect("opened");
            put(&cluster.proxies[0], "key", "new", Data::Inline).await.expect("stored");
            sleep(Duration::from_secs(10)).await;

            assert_eq!(read(&object).await, Ok("old".into()), "opened after {delay} ms");
        });
    }
}

#[test]
fn a_reader_keeps_a_later_part_that_an_abort_removed_after_the_completion() {
    simulate(async {
        let cluster = Cluster::start(1).await;
        let (proxy, account) = (&cluster.proxies[0], format!("{PARTS}a"));
        proxy.create_container(&account, "c", POLICY, Vec::new()).await.expect("a container");
        let parts = ["upload/1", "upload/2"].map(|name| ObjectPath::new(&account, "c", name));
        let mut extents = Vec::new();
        for (part, body) in parts.iter().zip(["first ", "second"]) {
            let mut upload = proxy.upload(part.clone(), POLICY, true).part_of(&path("key"));
            upload.write(Bytes::from(body)).await.expect("written");
            let staged = upload.finish().await.expect("staged");
            let record =
                proxy.commit(staged, NewObject::default(), Precondition::None).await.expect("a part");
            extents.extend_from_slice(record.owned_extents());
        }
        let completed =
            proxy.assemble(path("key"), POLICY, extents, NewObject::default(), Precondition::None);
        completed.await.expect("completed");
        let object = cluster.proxies[1].open(&path("key"), POLICY).await.expect("opened");

        proxy.forget(&parts[0], POLICY).await.expect("moved");
        proxy.delete_object(&parts[1], POLICY, Precondition::None).await.expect("aborted");
        put(proxy, "key", "new", Data::Inline).await.expect("stored");
        sleep(SETTLE).await;
        assert_eq!(read(&object).await, Ok("first second".into()));

        drop(object);
        sleep(SETTLE).await;
        assert_eq!(cluster.blocks().await, 0);
    });
}
