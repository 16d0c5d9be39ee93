//! Security groups, port security and isolation.

use kodiak_service::testing::until;
use serde_json::{Value, json};

use super::lab::*;
use crate::cloud::*;

async fn dual_stack(lab: &Lab) -> Value {
    let network = lab.network(ALICE, "10.1.0.0/24").await;
    let subnet =
        json!({"network_id": id(&network), "cidr": "fd00::/64", "ip_version": 6, "enable_dhcp": false});
    lab.cloud.post(ALICE, "subnets", subnet).await.ok();
    network
}

/// A guest whose two addresses end in `number`.
async fn boot<'a>(
    lab: &'a Lab,
    host: usize,
    network: &Value,
    number: u8,
    mut attributes: Value,
) -> Guest<'a> {
    let (v4, v6) = (format!("10.1.0.{number}"), format!("fd00::{number}"));
    attributes["fixed_ips"] = json!([{"ip_address": v4}, {"ip_address": v6}]);
    let guest = lab.boot(host, network, &v4, attributes).await;
    guest.eventually(&format!("ip address add {v6}/64 dev eth0 nodad")).await;
    guest
}

#[tokio::test]
async fn a_rule_allows_traffic_and_its_removal_stops_an_open_connection() {
    with_lab(Underlay::Cable, async |lab| {
        let _following = lab.follow();
        let network = dual_stack(lab).await;
        let group = lab.cloud.post(ALICE, "security-groups", json!({"name": "} accept"})).await.ok();
        let (client, web, neighbour) = tokio::join!(
            boot(lab, 0, &network, 5, json!({})),
            boot(lab, 1, &network, 6, json!({"security_groups": [id(&group)]})),
            boot(lab, 1, &network, 7, open()),
        );
        let (http, http6, icmp) = (fetch("10.1.0.6"), fetch("[fd00::6]"), ping("10.1.0.6"));
        web.eventually(&fetch("[fd00::7]")).await;
        client.eventually(&ping("10.1.0.7")).await;
        tokio::join!(client.cannot(&http), client.cannot(&http6), neighbour.cannot(&icmp));

        let remote = &client.port["security_groups"][0];
        let mut rule =
            json!({"protocol": "tcp", "port_range_min": 79, "port_range_max": 81, "remote_group_id": remote});
        lab.allow(&group, rule.clone()).await;
        assert_eq!(client.eventually(&http).await, "hello\n");
        tokio::join!(client.cannot(&http6), client.cannot(&icmp), neighbour.cannot(&http));
        rule["ethertype"] = "IPv6".into();
        lab.allow(&group, rule).await;
        assert_eq!(client.eventually(&http6).await, "hello\n");

        let echo = json!({"protocol": "icmp", "port_range_min": 8, "remote_ip_prefix": "10.1.0.4/31"});
        let echo = lab.allow(&group, echo).await;
        let _pinging = client.spawn("busybox ping -i 0.05 10.1.0.6");
        until(async || web.count("IcmpInEchos").await, |count| *count > 2).await;
        lab.cloud.delete(ALICE, "security-group-rules", &echo).await.ok();
        lab.settle().await;
        let (received, sent) = (web.count("IcmpInEchos").await, client.count("IcmpOutEchos").await);
        until(async || client.count("IcmpOutEchos").await, |count| *count > sent + 5).await;
        assert_eq!(web.count("IcmpInEchos").await, received);

        // Without a group, the client has no egress rules either.
        client.update(json!({"security_groups": []})).await;
        client.cannot(&ping("10.1.0.7")).await;
    })
    .await;
}

#[tokio::test]
async fn a_guest_uses_only_its_own_addresses_and_cannot_reach_the_host() {
    with_lab(Underlay::Cable, async |lab| {
        let _following = lab.follow();
        let network = dual_stack(lab).await;
        let (guest, peer) = tokio::join!(boot(lab, 0, &network, 5, json!({})), boot(lab, 0, &network, 6, open()));
        let setup = format!(
            "sh -ec 'ip address add 10.1.0.99/24 dev eth0; ip address add fd00::99/64 dev eth0 nodad
            for ip in 10.1.0.6 fd00::6; do ip neighbour replace $ip lladdr {} dev eth0; done
            ip link add other link eth0 address fa:16:3e:00:00:01 up type macvlan'",
            peer.mac()
        );
        guest.eventually(&setup).await;
        let bridge = "$(ip -o link show type bridge | cut -d' ' -f2 | tr -d :)";
        lab.run(peer.host, &format!("ip address add 10.1.0.77/24 dev {bridge}")).await;
        let (v4, v6) = (ping("-I 10.1.0.99 10.1.0.6"), ping("-I fd00::99 fd00::6"));
        let (arp, mac) = ("busybox arping -c1 -w1 -s 10.1.0.99 10.1.0.6", "busybox arping -c1 -w1 -DI other 10.1.0.6");
        let (claimed, host) = (ping("fd00::99"), ping("10.1.0.77"));
        // A probe for duplicates succeeds if it gets no reply.
        tokio::join!(guest.cannot(&v4), guest.cannot(&v6), guest.cannot(arp), guest.eventually(mac));
        tokio::join!(peer.cannot(&claimed), peer.cannot(&host));
        assert_eq!([peer.count("IcmpInEchos").await, peer.count("Icmp6InEchos").await], [0, 0]);
        let neighbours = peer.eventually("ip neighbour").await;
        assert!(neighbours.lines().all(|line| !line.contains("lladdr") || !line.contains("99 ")), "{neighbours}");
        assert!(!lab.run(peer.host, "ip -4 neighbour").await.contains("10.1.0.6"));

        let pairs = json!([{"ip_address": "10.1.0.96/30"}, {"ip_address": "10.1.0.99"}, {"ip_address": "fd00::/64"},
            {"ip_address": "10.1.0.98", "mac_address": "fa:16:3e:00:00:01"}]);
        guest.update(json!({"allowed_address_pairs": pairs})).await;
        tokio::join!(guest.eventually(&v4), guest.eventually(&v6), guest.eventually(arp));
        until(async || guest.spawn(mac).wait().await.unwrap(), |status| !status.success()).await;
    })
    .await;
}

#[tokio::test]
async fn networks_with_the_same_addresses_share_no_connections() {
    with_lab(Underlay::Cable, async |lab| {
        let _following = lab.follow();
        let (first, second) =
            (lab.network(ALICE, "10.1.0.0/24").await, lab.network(BOB, "10.1.0.0/24").await);
        let (a5, a6, b5, b6) = tokio::join!(
            lab.boot(0, &first, "10.1.0.5", json!({})),
            lab.boot(1, &first, "10.1.0.6", json!({})),
            lab.boot(0, &second, "10.1.0.5", json!({})),
            lab.boot(1, &second, "10.1.0.6", json!({"security_groups": []})),
        );
        let icmp = ping("10.1.0.6");
        tokio::join!(a5.eventually(&icmp), b5.cannot(&icmp));
        assert_eq!(b6.count("IcmpInEchos").await, 0);
        assert!(a6.count("IcmpInEchos").await > 0);

        let connections = lab.run(a5.host, "grep 'src=10.1.0.5 dst=10.1.0.6' /proc/net/nf_conntrack").await;
        let zones = connections.split_whitespace().filter(|word| word.starts_with("zone="));
        assert_eq!(zones.collect::<std::collections::BTreeSet<_>>().len(), 2, "{connections}");
    })
    .await;
}

#[tokio::test]
async fn a_forged_first_packet_opens_no_way_in() {
    with_lab(Underlay::Cable, async |lab| {
        let _following = lab.follow();
        let network = lab.network(ALICE, "10.1.0.0/24").await;
        let (secured, forger, peer) = tokio::join!(
            lab.boot(0, &network, "10.1.0.5", json!({})),
            lab.boot(0, &network, "10.1.0.6", open()),
            lab.boot(0, &network, "10.1.0.7", open()),
        );
        let pin = |ip: &str, mac: &str| format!("ip neighbour replace {ip} lladdr {mac} dev eth0");
        peer.eventually(&pin("10.1.0.5", secured.mac())).await;
        forger.eventually(&pin("10.1.0.7", peer.mac())).await;
        forger.eventually("ip address add 10.1.0.5/32 dev eth0").await;
        forger.cannot(&ping("-I 10.1.0.5 10.1.0.7")).await;
        assert_eq!(peer.count("IcmpOutEchoReps").await, 1);
        assert_eq!(secured.count("IcmpInEchoReps").await, 0);
        secured.eventually(&ping("10.1.0.7")).await;
    })
    .await;
}

#[tokio::test]
async fn the_kernel_accepts_every_kind_of_rule() {
    with_lab(Underlay::Cable, async |lab| {
        let _following = lab.follow();
        let network = dual_stack(lab).await;
        let pairs = json!([{"ip_address": "0.0.0.0/0"}, {"ip_address": "::/0"}]);
        let guest = boot(lab, 0, &network, 5, json!({"allowed_address_pairs": pairs})).await;
        let empty = lab.cloud.post(ALICE, "security-groups", json!({})).await.ok();
        let mut rules = Vec::new();
        for (ethertype, prefix) in [("IPv4", "10.2.3.4/24"), ("IPv6", "fd01::1")] {
            let ranges = [("tcp", [1, 65535]), ("udp", [53, 53]), ("sctp", [5, 9]), ("icmp", [0, 0])];
            rules.extend(ranges.map(|(protocol, [min, max])| {
                json!({"ethertype": ethertype, "protocol": protocol, "remote_ip_prefix": prefix,
                    "port_range_min": min, "port_range_max": max})
            }));
            let protocols = ["vrrp", "0", "255"].into_iter();
            rules.extend(protocols.map(
                |name| json!({"ethertype": ethertype, "protocol": name, "remote_group_id": id(&empty)}),
            ));
        }
        for direction in ["ingress", "egress"] {
            for mut rule in rules.clone() {
                rule["security_group_id"] = guest.port["security_groups"][0].clone();
                rule["direction"] = direction.into();
                lab.cloud.post(ALICE, "security-group-rules", rule).await.ok();
            }
        }
        lab.settle().await;
        let loaded = lab.run(guest.host, "nft list table inet kodiak_bridge").await;
        assert_eq!(loaded.matches(" protocol ").count(), 2 * rules.len(), "{loaded}");
    })
    .await;
}
