//! Volumes that move between running nodes.

use parking_lot::Mutex;

use super::*;
use crate::ServerHost;

/// What compute says about the servers.
#[derive(Clone, Default)]
struct Servers(Arc<Mutex<HashMap<String, ServerHost>>>);

impl Servers {
    async fn node(&self, cluster: &Cluster, host: &str) -> Node {
        cluster.objects.allow_journals();
        let (node, servers) = (cluster.node(host, Role::All).await, self.clone());
        node.volumes.find_servers_with(move |_| Box::pin(std::future::ready(Ok(servers.0.lock().clone()))));
        node.volumes.greet().await.unwrap();
        node
    }

    fn place(&self, server: &str, host: &str, is_idle: bool) {
        self.0.lock().insert(server.into(), ServerHost::new(host.into(), is_idle));
    }
}

#[tokio::test]
async fn a_volume_is_served_where_its_server_runs_and_keeps_unflushed_writes() {
    on_each_cluster(async |cluster| {
        let servers = Servers::default();
        let (a, b) = (servers.node(&cluster, "a").await, servers.node(&cluster, "b").await);
        let volume = cluster.available(&a.create().await.id).await;
        // The helper's server has the name of its first host.
        let attachment = a.attach_server(&volume, "b").await;
        assert_eq!(cluster.host_of(&volume).await, "b@store#store");

        for (from, to, host, text) in [(&b, &a, "a", "once"), (&a, &b, "b", "back")] {
            let old = from.resume(&attachment).await.unwrap();
            old.write(0, Bytes::from(text)).await.unwrap();
            servers.place("b", host, false);
            from.volumes.follow_servers().await.unwrap();
            assert!(to.resume(&attachment).await.is_none(), "the migration has not ended");

            servers.place("b", host, true);
            from.volumes.follow_servers().await.unwrap();
            assert_eq!(cluster.host_of(&volume).await, format!("{host}@store#store"));
            assert!(!flushed(&old, "late").await && from.resume(&attachment).await.is_none());
            let new = to.resume(&attachment).await.unwrap();
            assert_eq!(new.read(0..4).await.unwrap().concat(), text.as_bytes());
        }
        tokio::join!(a.end(), b.end());
    })
    .await;
}

#[tokio::test]
async fn maintenance_moves_every_volume_that_can_follow_and_names_the_rest() {
    on_each_cluster(async |cluster| {
        let servers = Servers::default();
        let a = servers.node(&cluster, "a").await;
        let new = async || cluster.available(&a.create().await.id).await;
        let (unattached, own, remote, direct) = (new().await, new().await, new().await, new().await);
        let (beside_own, with_own) = (cluster.member(&a, "g").await, cluster.member(&a, "g").await);
        for (volume, server) in [(&own, "a"), (&remote, "hv"), (&with_own, "a"), (&beside_own, "hv")] {
            a.attach_server(volume, server).await;
            servers.place(server, server, true);
        }
        let (client, _connection) = a.attach(&direct, "a").await;
        a.volumes.complete(&client).await.unwrap();
        let reasons = async || {
            let pinned = a.volumes.hand_over_volumes().await.unwrap();
            pinned.into_iter().map(|it| (it.id, it.reason)).collect::<HashMap<_, _>>()
        };

        let without_gateway = cluster.node("b", Role::All).await;
        assert!(reasons().await[&remote.id].contains("gateway"));
        assert_eq!(cluster.host_of(&unattached).await, "b@store#store");

        let c = servers.node(&cluster, "c").await;
        c.volumes.set_maintenance(true).await.unwrap();
        assert!(reasons().await.contains_key(&remote.id), "a node in maintenance takes nothing");
        c.volumes.set_maintenance(false).await.unwrap();
        let reasons = reasons().await;
        assert_eq!(cluster.host_of(&remote).await, "c@store#store");
        assert_eq!(cluster.host_of(&own).await, "a@store#store");
        assert!(
            reasons[&direct.id].contains("not a server")
                && reasons[&beside_own.id].contains("server that stays")
        );
        assert_eq!((reasons.len(), a.volumes.count_exported_to_others().await.unwrap()), (2, 2));
        tokio::join!(a.end(), without_gateway.end(), c.end());
    })
    .await;
}
