//! Restarts, and changes behind the driver's back.

use kodiak_host::{Tap, tap_name};
use serde_json::json;

use super::lab::*;
use crate::cloud::*;

#[tokio::test]
async fn traffic_survives_a_restart_and_drift_is_repaired() {
    with_lab(Underlay::Cable, async |lab| {
        let mut following = lab.follow();
        let network = lab.network(ALICE, "10.1.0.0/24").await;
        let (secured, peer) = tokio::join!(
            lab.boot(0, &network, "10.1.0.5", json!({})),
            lab.boot(1, &network, "10.1.0.6", open())
        );
        let (host, outbound, inbound) = (secured.host, ping("10.1.0.6"), ping("10.1.0.5"));
        secured.eventually(&outbound).await;
        lab.settle().await;
        let snapshot =
            format!("ip -o link | grep {} | cut -d: -f1,2; cat host1/live/bridge/*.pid", &id(&network)[..8]);
        let before = lab.run(host, &snapshot).await;

        following.shutdown().await;
        tokio::join!(secured.eventually(&outbound), secured.eventually(DHCP), peer.cannot(&inbound));
        following = lab.follow();
        lab.settle().await;
        assert_eq!(lab.run(host, &snapshot).await, before, "devices or servers were replaced");

        // Without the security groups' table, nothing approves a packet.
        following.shutdown().await;
        lab.run(host, "nft delete table inet kodiak_bridge").await;
        tokio::join!(secured.cannot(&outbound), peer.cannot(&inbound));

        let _following = lab.follow();
        secured.eventually(&outbound).await;
        let damage = format!(
            "nft flush ruleset
            for prefix in kbr kvx; do ip link delete ${{prefix}}{}; done
            kill $(head -qn1 host1/live/bridge/*.pid | cut -d' ' -f1)",
            &tap_name(id(&network))[3..]
        );
        lab.run(host, &damage).await;
        secured.eventually(&outbound).await;
        tokio::join!(secured.eventually(DHCP), peer.cannot(&inbound));

        secured.update(json!({"admin_state_up": false})).await;
        secured.wait_for_status("DOWN").await;
        secured.cannot(&outbound).await;
    })
    .await;
}

#[tokio::test]
async fn a_tap_stays_down_until_its_port_is_bound_to_the_host() {
    with_lab(Underlay::Cable, async |lab| {
        let _following = lab.follow();
        let network = lab.network(ALICE, "10.1.0.0/24").await;
        let port = lab.cloud.port(ADMIN, &network, json!({"binding:host_id": "host2"})).await.ok();
        let (host, show) = (&lab.hosts[0], format!("ip link show {}", tap_name(id(&port))));
        host.plug(&Tap { port: id(&port).into(), guest: "guest".into() }, 1450).await.unwrap();
        lab.settle().await;
        let link = lab.run(host, &show).await;
        assert!(!link.contains(",UP") && !link.contains("master"), "{link}");

        lab.cloud.put(ADMIN, "ports", &port, json!({"binding:host_id": "host1"})).await.ok();
        host.wait_until_installed(id(&port)).await.unwrap();
        let link = lab.run(host, &show).await;
        assert!(link.contains(",UP") && link.contains("master kbr"), "{link}");

        let record = lab.run(host, "head -qn1 host1/live/bridge/*.pid | cut -d' ' -f1").await;
        host.stop().await.unwrap();
        let status = std::fs::read_to_string(format!("/proc/{}/stat", record.trim())).unwrap_or_default();
        assert!(status.is_empty() || status.contains(") Z"), "dnsmasq still runs: {status}");
    })
    .await;
}
