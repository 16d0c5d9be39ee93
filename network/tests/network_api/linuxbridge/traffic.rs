//! DHCP, metadata, and both kinds of network.

use kodiak_host::Tap;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::lab::*;
use crate::cloud::*;

async fn leases_metadata_and_vxlan(lab: &Lab) {
    let _following = lab.follow();
    let network = lab.network(ALICE, "10.1.0.0/24").await;
    let second = json!({"network_id": id(&network), "cidr": "10.2.0.0/16", "gateway_ip": null,
        "dns_nameservers": ["10.2.0.3", "10.2.0.2"],
        "host_routes": [{"destination": "10.9.0.0/16", "nexthop": "10.2.0.9"}]});
    lab.cloud.post(ALICE, "subnets", second).await.ok();
    let (a, b, closed) = tokio::join!(
        lab.boot(0, &network, "10.1.0.5", json!({})),
        lab.boot(1, &network, "10.1.0.6", json!({})),
        lab.boot(0, &network, "10.2.0.5", json!({"security_groups": []})),
    );
    let routes = "routes 169.254.169.254/32 0.0.0.0 169.254.169.253/32 0.0.0.0";
    assert_eq!(a.lease, format!("10.1.0.5/24 mtu 1450 router 10.1.0.1 dns  {routes} 0.0.0.0/0 10.1.0.1\n"));
    assert_eq!(
        closed.lease,
        format!("10.2.0.5/16 mtu 1450 router  dns 10.2.0.3 10.2.0.2 {routes} 10.9.0.0/16 10.2.0.9\n")
    );
    assert_eq!(a.eventually(&fetch("10.1.0.6")).await, "hello\n");
    b.eventually(&ping("-s 4000 10.1.0.5")).await;
    b.wait_for_status("ACTIVE").await;

    let listener = closed.host.metadata_listener(id(&network)).await.unwrap();
    let mut server = tokio::task::JoinSet::new();
    server.spawn(async move {
        while let Ok((mut stream, peer)) = listener.accept().await {
            let _ = stream.read(&mut [0; 1024]).await;
            let _ = stream.write_all(format!("HTTP/1.0 200 OK\r\n\r\n{}", peer.ip()).as_bytes()).await;
        }
    });
    let metadata = fetch("169.254.169.254");
    assert_eq!(closed.eventually(&metadata).await, "10.2.0.5");
    assert_eq!(closed.host.metadata_networks().await.unwrap(), [id(&network)]);
    b.cannot(&metadata).await;

    assert_eq!(b.host.taps().await.unwrap(), [Tap { port: id(&b.port).into(), guest: "guest".into() }]);
    b.host.unplug(id(&b.port)).await.unwrap();
    b.wait_for_status("DOWN").await;
    lab.cloud.delete(ADMIN, "ports", &b.port).await.ok();
    lab.settle().await;
    let devices = lab.run(b.host, "ip -o link").await;
    assert!(!devices.contains(&id(&network)[..8]), "{devices}");
}

#[tokio::test]
async fn guests_get_leases_and_metadata_and_talk_over_vxlan() {
    with_lab(Underlay::Cable, leases_metadata_and_vxlan).await;
}

#[tokio::test]
#[ignore = "changes the machine's network"]
async fn vxlan_crosses_the_machine_and_reaches_a_system_host() {
    with_lab(Underlay::Machine, leases_metadata_and_vxlan).await;
    let release = "for n in 1 2; do ip address delete 198.51.100.$n/32 dev lo; done";
    assert!(std::process::Command::new("sh").args(["-ec", release]).status().unwrap().success());
    with_lab(Underlay::System, leases_metadata_and_vxlan).await;
}

#[tokio::test]
async fn a_flat_network_uses_a_free_interface_only() {
    with_lab(Underlay::Cable, async |lab| {
        let _following = lab.follow();
        let flat = json!({"provider:network_type": "flat", "provider:physical_network": "public"});
        let network = lab.cloud.post(ADMIN, "networks", flat).await.ok();
        lab.cloud
            .post(ADMIN, "subnets", json!({"network_id": id(&network), "cidr": "10.3.0.0/24"}))
            .await
            .ok();
        lab.run(&lab.hosts[1], "ip address add 10.99.0.1/24 dev physical").await;
        let a = lab.boot(0, &network, "10.3.0.5", json!({})).await;
        assert!(a.lease.starts_with("10.3.0.5/24 mtu 1500"), "{}", a.lease);

        let b = json!({"binding:host_id": "host2", "fixed_ips": [{"ip_address": "10.3.0.6"}]});
        let b = lab.plug(1, lab.cloud.port(ADMIN, &network, b).await.ok()).await;
        lab.settle().await;
        assert!(!lab.run(b.host, "ip link show physical").await.contains("master"));
        lab.run(b.host, "ip address flush dev physical; ip link set underlay down").await;
        b.eventually(DHCP).await;
        assert_eq!(b.eventually(&fetch("10.3.0.5")).await, "hello\n");

        b.update(json!({"binding:host_id": ""})).await;
        assert!(!lab.run(b.host, "ip link show physical").await.contains("master"));
    })
    .await;
}

#[tokio::test]
async fn a_port_moves_to_another_host() {
    with_lab(Underlay::Cable, async |lab| {
        let _following = lab.follow();
        let network = lab.network(ALICE, "10.1.0.0/24").await;
        let (peer, source) = tokio::join!(
            lab.boot(1, &network, "10.1.0.5", json!({})),
            lab.boot(0, &network, "10.1.0.6", json!({}))
        );
        let target = lab.plug(1, source.port.clone()).await;
        target.cannot(DHCP).await;
        target.eventually("ip link set eth0 down").await;

        source.update(json!({"binding:profile": {"migrating_to": "host2"}})).await;
        peer.eventually(&ping("10.1.0.6")).await;
        source.eventually("ip link set eth0 down").await;
        target.eventually("ip link set eth0 up").await;
        target.eventually(DHCP).await;
        peer.eventually(&ping("10.1.0.6")).await;

        // The old host's guest is cut off, even if it still runs.
        target.update(json!({"binding:host_id": "host2", "binding:profile": {}})).await;
        source.eventually("ip link set eth0 up").await;
        source.cannot(&ping("10.1.0.5")).await;
        peer.eventually(&ping("10.1.0.6")).await;
        target.wait_for_status("ACTIVE").await;
    })
    .await;
}
