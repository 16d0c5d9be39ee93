//! Sessions and tunnels across several gateways.

use super::*;

#[tokio::test]
async fn a_tunnel_carries_both_directions_and_finds_its_gateway() {
    on_each_cloud(async |cloud| {
        let southbound = Backend { has_southbound: true, ..Backend::default() };
        let (_plain, central) =
            (cloud.gateway().await, cloud.gateway_with(GatewaySettings::default(), southbound).await);
        let client = cloud.enrol("h1").await;
        let mut stream = client.dial(Tunnel::Southbound).await.unwrap();
        assert_eq!(greeting(&mut stream).await, "h1");
        let (mut read, mut write) = tokio::io::split(stream);
        let (sent, mut received) = ((0..=250).cycle().take(1 << 20).collect::<Vec<u8>>(), Vec::new());
        let send = async {
            write.write_all(&sent).await?;
            write.shutdown().await
        };
        tokio::try_join!(send, read.read_to_end(&mut received)).unwrap();
        assert!(received == sent);

        let callback = Tunnel::Callback { gateway: central.address.clone(), ticket: "t".into() };
        assert_fails(client.dial(callback).await, 403, "Not yours.");
        let node = NodeDial::new(cloud.db.clone(), cloud.vault.clone(), "Control 1");
        assert_eq!(greeting(&mut node.dial(Tunnel::Southbound).await.unwrap()).await, "Control 1");
        central.running.stop().await;
        assert_fails(client.dial(Tunnel::Southbound).await, 503, "Not here.");
        assert!(client.dial(Tunnel::Images).await.is_ok());
    })
    .await;
}

#[tokio::test]
async fn removal_cuts_the_session_and_the_tunnels_on_every_gateway() {
    on_each_cloud(async |cloud| {
        let nodes = [cloud.gateway().await, cloud.gateway().await];
        let (client, bystander) = (cloud.enrol("h1").await, cloud.enrol("h2").await);
        let mut tunnels = Vec::new();
        for node in &nodes {
            tunnels.push(tunnel_with(node, client.tls()).await.unwrap());
        }
        let mut kept = bystander.dial(Tunnel::Images).await.unwrap();
        let (agent, mut gateway) = (Running::agent(&client), client.gateway());
        gateway.wait_for(Option::is_some).await.unwrap();

        assert_eq!(cloud.hosts.remove("h1", false).await.unwrap(), 0);
        cloud.hosts.wait_until_disconnected("h1", HOUR / 60).await.unwrap();
        for mut tunnel in tunnels {
            let _ = tunnel.write_all(b"too late").await;
            let _ = tunnel.flush().await;
            let mut received = Vec::new();
            assert!(tunnel.read_to_end(&mut received).await.is_err());
            assert!(b"h1\n".starts_with(&received));
        }
        gateway.wait_for(Option::is_none).await.unwrap();
        agent.stop().await;
        assert_eq!(greeting(&mut kept).await, "h2");
        kept.write_all(b"still here\n").await.unwrap();
        kept.flush().await.unwrap();
        assert_eq!(greeting(&mut kept).await, "still here");

        // Joining again does not revive the old key.
        let again = cloud.enrol("h1").await;
        assert_fails(client.dial(Tunnel::Images).await, 403, "revoked");
        assert!(!opens_session(client.connect().await.unwrap(), "h1").await);
        assert!(opens_session(again.connect().await.unwrap(), "h1").await);
        assert_eq!(cloud.hosts.list().await.unwrap()[0].session, 3);
    })
    .await;
}

#[tokio::test]
async fn a_host_fails_over_to_a_gateway_that_started_after_it_joined() {
    on_each_cloud(async |cloud| {
        let first = cloud.gateway().await;
        let client = cloud.enrol("h1").await;
        let second = cloud.gateway().await;
        let agent = Running::agent(&client);
        let folder = Folder(cloud.path("h1"));
        until(async || folder.gateways().unwrap().len(), |count: &usize| *count == 2).await;
        let old = first.backend.session(1).await;
        first.running.stop().await;

        let new = second.backend.session(2).await;
        assert_eq!(*client.gateway().borrow(), Some(second.address.clone()));
        let mut db = cloud.db.read().await.unwrap();
        assert_fails(old.check(&mut db).await, 409, "superseded");
        new.check(&mut db).await.unwrap();
        agent.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_new_session_ends_the_old_one() {
    on_each_cloud(async |cloud| {
        let node = cloud.gateway().await;
        let client = cloud.enrol("h1").await;
        let agent = Running::agent(&client);
        let old = node.backend.session(1).await;
        let twin = Client::open(&cloud.path("h1")).unwrap();
        assert!(opens_session(twin.connect().await.unwrap(), "h1").await);
        old.stream.ended().await;
        node.backend.session(3).await;
        agent.stop().await;
    })
    .await;
}

#[tokio::test]
async fn a_full_gateway_refuses_until_a_connection_closes() {
    on_each_cloud(async |cloud| {
        let settings = GatewaySettings { max_connections: 1, ..GatewaySettings::default() };
        let _node = cloud.gateway_with(settings, Backend::default()).await;
        let client = cloud.enrol("h1").await;
        let first = client.dial(Tunnel::Images).await.unwrap();
        assert_fails(client.dial(Tunnel::Images).await, 503, "max_connections");
        drop(first);
        until(async || client.dial(Tunnel::Images).await.is_ok(), |is_open: &bool| *is_open).await;
    })
    .await;
}

#[tokio::test]
async fn a_gateway_without_its_database_cuts_only_the_hosts_that_another_reports_as_revoked() {
    on_each_kind(async |settings| {
        let open = async || Cloud::new(Database::open(&settings).await.unwrap()).await;
        let (cloud, cut_off) = (open().await, open().await);
        cloud.gateway().await.running.stop().await;
        let (_healthy, _failing, node) =
            (cloud.gateway().await, cut_off.gateway().await, cut_off.gateway().await);
        let tunnel = async |name| tunnel_with(&node, cloud.enrol(name).await.tls()).await.unwrap();
        let (removed, replaced, mut kept) = (tunnel("h1").await, tunnel("h2").await, tunnel("h3").await);
        cut_off.db.close().await;

        cloud.hosts.remove("h1", false).await.unwrap();
        cloud.hosts.remove("h2", false).await.unwrap();
        cloud.enrol("h2").await;
        for mut tunnel in [removed, replaced] {
            let closed = tokio::time::timeout(HOUR / 60, tunnel.read_to_end(&mut Vec::new())).await;
            assert!(closed.unwrap().is_err());
        }
        // Real time must pass for a round in which no gateway has the database.
        cloud.db.close().await;
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(greeting(&mut kept).await, "h3");
        kept.write_all(b"still here\n").await.unwrap();
        kept.flush().await.unwrap();
        assert_eq!(greeting(&mut kept).await, "still here");
    })
    .await;
}

#[tokio::test]
async fn only_control_nodes_may_ask_for_revocations() {
    on_each_cloud(async |cloud| {
        let node = cloud.gateway().await;
        let anonymous = tls::joining(&digest(&der(&cloud.authority().await.pem).unwrap())).unwrap();
        for tls in [anonymous, cloud.enrol("h1").await.tls()] {
            let stream = connection::connect(&node.address, tls).await.unwrap();
            let request = connection::json_request(protocol::REVOKED, &[("h1", "key")]).unwrap();
            assert_fails(
                connection::call::<Vec<protocol::HostKey>>(stream, request).await,
                403,
                "certificate",
            );
        }
    })
    .await;
}

#[tokio::test]
async fn a_removal_is_incomplete_while_an_isolated_gateway_has_the_tunnel() {
    on_each_kind(async |settings| {
        let open = async || Cloud::new(Database::open(&settings).await.unwrap()).await;
        let (cloud, cut_off) = (open().await, open().await);
        let (node, hosts) = (cut_off.gateway().await, &cloud.hosts);
        let mut tunnel = tunnel_with(&node, cloud.enrol("h1").await.tls()).await.unwrap();
        cut_off.db.close().await;
        // Its heartbeat has expired. The other gateway runs an older release.
        let mut db = cloud.db.write().await.unwrap();
        let sql = "UPDATE compute_gateways SET address = '127.0.0.1:0'";
        kodiak_service::db::execute(&mut db, sql, kodiak_service::values![]).await.unwrap();
        db.commit().await.unwrap();
        cloud.gateway().await.running.stop().await;

        for gateway in [node.address.as_str(), "127.0.0.1:0"] {
            hosts.remove("h1", false).await.unwrap();
            assert_fails(hosts.wait_until_disconnected("h1", Duration::ZERO).await, 503, gateway);
        }
        assert_eq!(greeting(&mut tunnel).await, "h1");
        node.running.stop().await;
        assert!(tunnel.read_u8().await.is_err());
        assert_fails(hosts.declare_gateway_stopped("typo").await, 404, "typo");
        assert_fails(hosts.declare_gateway_stopped(&cloud.gateway().await.address).await, 409, "heartbeat");
        let mut db = cloud.db.write().await.unwrap();
        let sql = "UPDATE compute_gateways SET seen_at = 0";
        kodiak_service::db::execute(&mut db, sql, kodiak_service::values![]).await.unwrap();
        db.commit().await.unwrap();
        hosts.declare_gateway_stopped("127.0.0.1:0").await.unwrap();
        hosts.declare_gateway_stopped(&node.address).await.unwrap();
        hosts.wait_until_disconnected("h1", Duration::ZERO).await.unwrap();
        assert_fails(hosts.remove("h1", false).await, 404, "h1");
    })
    .await;
}
