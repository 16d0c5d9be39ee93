//! Attached volumes whose node has failed.

use super::*;

#[tokio::test]
async fn the_volumes_of_a_lost_node_move_at_once_unless_it_still_sends_heartbeats() {
    on_each_cluster(async |cluster| {
        let mut a = cluster.node("a", Role::All).await;
        let b = cluster.node("b", Role::All).await;
        let volume = cluster.available(&a.create().await.id).await;
        a.tasks.shutdown().await;
        let check = async || b.volumes.fail_over(&mut HashMap::new(), Duration::from_secs(15)).await.unwrap();
        let set_heartbeat = async |seconds_ago| {
            let mut db = cluster.db.write().await.unwrap();
            let time = Timestamp::now().before(Duration::from_secs(seconds_ago));
            let sql = "UPDATE volume_services SET updated_at = $1 WHERE host LIKE 'a%'";
            execute(&mut db, sql, values![time]).await.unwrap();
            db.commit().await.unwrap();
        };

        set_heartbeat(25).await;
        check().await;
        assert_eq!(cluster.host_of(&volume).await, "a@store#store");

        b.volumes.find_lost_nodes_with(|node| node == "a");
        set_heartbeat(0).await;
        check().await;
        assert_eq!(cluster.host_of(&volume).await, "a@store#store");

        set_heartbeat(25).await;
        check().await;
        assert_eq!(cluster.host_of(&volume).await, "b@store#store");
    })
    .await;
}

#[tokio::test]
async fn a_fence_does_not_wait_for_a_node_that_is_found_lost_meanwhile() {
    on_each_cluster(async |cluster| {
        let (mut a, b) = (cluster.node("a", Role::All).await, cluster.node("b", Role::All).await);
        let volume = cluster.available(&a.create().await.id).await;
        let attachment = a.attach_server(&volume, "one").await;
        a.tasks.shutdown().await;

        let lose_node = async {
            let sql = "SELECT id FROM jobs WHERE task = 'volume.fence'";
            let jobs =
                async || rows(&mut cluster.db.read().await.unwrap(), sql, values![]).await.unwrap().len();
            until(jobs, |count| *count > 0).await;
            cluster.expire_heartbeats("a").await;
        };
        let (remaining, ()) = tokio::join!(b.volumes.fence(&attachment, true), lose_node);

        assert!(remaining.unwrap().is_empty());
        b.end().await;
    })
    .await;
}

#[tokio::test]
async fn an_attached_volume_follows_its_only_server_away_from_a_silent_node() {
    on_each_cluster(async |cluster| {
        let (mut a, b) = (cluster.node("a", Role::All).await, cluster.node("b", Role::All).await);
        let volume = cluster.available(&a.create().await.id).await;
        let shared = cluster.multiattach(&a).await;
        let (own, first) = (a.attach_server(&volume, "one").await, a.attach_server(&shared, "one").await);
        a.attach(&shared, "a").await;
        let stale = a.resume(&own).await.unwrap();
        a.tasks.shutdown().await;
        b.watch_silence().await;
        assert!(b.resume(&own).await.is_none(), "a node may run an older release");
        cluster.objects.allow_journals();
        for text in ["fold", "old!"] {
            stale.write(0, Bytes::from(text)).await.unwrap();
            stale.flush().await.unwrap();
        }
        a.volumes.greet().await.unwrap();
        assert!(b.resume(&own).await.is_none(), "the node is up");

        b.watch_silence().await;
        assert!(b.resume(&first).await.is_none(), "a client without a tunnel may have unflushed writes");
        let client = b.resume(&own).await.unwrap();
        assert_eq!(cluster.host_of(&volume).await, "b@store#store");
        assert_eq!(client.read(0..4).await.unwrap().concat(), b"old!");
        client.write(0, Bytes::from("new!")).await.unwrap();
        client.flush().await.unwrap();
        assert!(stale.write(0, Bytes::from("late")).await.and(stale.flush().await).is_err());
        assert!(stale.is_closed(), "a guest must reconnect, and see no I/O error");

        let returned = &a.volumes.backends[0];
        assert!(a.resume(&own).await.is_none() && !returned.exports.private_socket(&own.id).is_symlink());
        assert!(returned.export(&volume.id, None).await.is_err());
        // A job that was paused on the old node opens the disk all the same.
        returned.driver.open(&crate::drivers::Disk::Volume(volume.id.clone())).await.unwrap();
        assert!(client.write(8, Bytes::from("more")).await.and(client.flush().await).is_err());
        assert_eq!(b.resume(&own).await.unwrap().read(0..4).await.unwrap().concat(), b"new!");
        b.end().await;
    })
    .await;
}

#[tokio::test]
async fn a_multiattach_volume_moves_with_all_its_servers() {
    on_each_cluster(async |cluster| {
        cluster.objects.allow_journals();
        let (mut a, b) = (cluster.node("a", Role::All).await, cluster.node("b", Role::All).await);
        let (volume, idle) = (cluster.multiattach(&a).await, cluster.multiattach(&a).await);
        let (one, two) = (a.attach_server(&volume, "one").await, a.attach_server(&volume, "two").await);
        a.attach_server(&idle, "one").await;
        let stale = a.resume(&two).await.unwrap();
        assert!(flushed(&stale, "old!").await);
        a.tasks.shutdown().await;
        b.watch_silence().await;
        let client = b.resume(&one).await.unwrap();
        assert_eq!(client.read(0..4).await.unwrap().concat(), b"old!");
        assert!(flushed(&client, "new!").await);
        assert!(stale.read(0..4).await.is_err(), "the other server must not read old data");

        // The old node wakes and opens the disk, which fences the new export.
        let disk = crate::drivers::Disk::Volume(volume.id.clone());
        a.volumes.backends[0].exports.stop(&volume.id).await.unwrap();
        a.volumes.backends[0].driver.open(&disk).await.unwrap();
        assert!(!flushed(&client, "lost").await);
        assert_eq!(b.resume(&two).await.unwrap().read(0..4).await.unwrap().concat(), b"new!");

        b.attach_server(&idle, "evacuated").await;
        assert_eq!(cluster.host_of(&idle).await, "b@store#store");
        b.end().await;
    })
    .await;
}

#[tokio::test]
async fn a_node_without_the_store_falls_silent_and_takes_nothing_over() {
    on_each_cluster(async |cluster| {
        cluster.objects.allow_journals();
        let (mut a, b) = (cluster.node("a", Role::All).await, cluster.node("b", Role::All).await);
        let own = a.attach_server(&cluster.available(&a.create().await.id).await, "one").await;
        cluster.objects.set_reachable(false);
        tokio::join!(a.volumes.isolation(), b.volumes.isolation());
        a.tasks.shutdown().await;
        assert!(a.volumes.resume_attachment(own.id.clone()).await.is_err());
        b.watch_silence().await;
        cluster.objects.set_reachable(true);
        until(async || *b.volumes.is_isolated.borrow(), |is_isolated| !is_isolated).await;
        assert!(b.resume(&own).await.is_none(), "the outage of the whole store does not count");
        b.watch_silence().await;
        a.volumes.greet().await.unwrap();
        assert!(b.resume(&own).await.is_some());
        b.end().await;
    })
    .await;
}

#[tokio::test]
async fn the_heartbeat_of_an_older_release_holds_journals_back() {
    on_each_cluster(async |cluster| {
        cluster.objects.allow_journals();
        let node = cluster.node("a", Role::All).await;
        let journals = async || {
            node.volumes.greet().await.unwrap();
            node.volumes.chunks.supports_journals().await
        };
        let mut db = cluster.db.write().await.unwrap();
        Service::new(crate::model::ServiceKind::Scheduler, "old", "nova").insert(&mut db).await.unwrap();
        db.commit().await.unwrap();
        assert!(!journals().await);
        cluster.expire_heartbeats("old").await;
        assert!(journals().await);
        node.end().await;
    })
    .await;
}

#[tokio::test]
async fn a_group_moves_with_its_servers_once_none_runs_on_the_failed_node() {
    on_each_cluster(async |cluster| {
        cluster.objects.allow_journals();
        let (mut a, b) = (cluster.node("a", Role::All).await, cluster.node("b", Role::All).await);
        let one = a.attach_server(&cluster.member(&a, "remote").await, "one").await;
        // A request through another node leaves the group where it is.
        let two = b.attach_server(&cluster.member(&a, "remote").await, "two").await;
        let (volume, other) = (cluster.member(&a, "mixed").await, cluster.member(&a, "mixed").await);
        let (local, waiting) = (a.attach_server(&volume, "a").await, a.attach_server(&other, "three").await);
        let stale = a.resume(&two).await.unwrap();
        assert!(flushed(&stale, "old!").await);
        a.tasks.shutdown().await;
        cluster.expire_heartbeats("a").await;
        b.watch_silence().await;
        assert!(flushed(&b.resume(&one).await.unwrap(), "new!").await);
        assert_eq!(b.resume(&two).await.unwrap().read(0..4).await.unwrap().concat(), b"old!");
        assert!(!flushed(&stale, "late").await);

        assert!(b.resume(&waiting).await.is_none(), "the node's own guest may have unflushed writes");
        b.volumes.fence(&local, true).await.unwrap();
        b.attach_server(&volume, "evacuated").await;
        assert_eq!(cluster.host_of(&other).await, "b@store#store");
        assert!(b.resume(&waiting).await.is_some());
        b.end().await;
    })
    .await;
}
