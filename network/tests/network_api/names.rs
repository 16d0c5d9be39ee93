//! DNS queries of guests, through a real OVN.

use serde_json::{Value, json};

use crate::cloud::*;
use crate::traffic::{Guest, with_guests};

/// Nothing responds at the server's address, so each response is OVN's.
fn lookup(kind: &str, name: &str) -> String {
    format!("busybox nslookup -type={kind} -timeout=1 -retry=1 {name} 203.0.113.1")
}

fn at(address: &str, name: &str) -> Value {
    json!({"fixed_ips": [{"ip_address": address}], "dns_name": name})
}

async fn assert_resolves(guest: &Guest<'_>, kind: &str, name: &str, expected: &str) {
    let printed = guest.eventually(&lookup(kind, name)).await;
    assert!(printed.split_whitespace().any(|word| word == expected), "{name}: {printed}");
}

#[tokio::test]
async fn a_guest_resolves_the_names_of_its_project_and_their_changes() {
    with_guests(async |cloud| {
        let (near, far) =
            (cloud.tenant(ALICE, "10.1.0.0/24").await, cloud.tenant(ALICE, "10.2.0.0/24").await);
        let guest = Guest::boot(cloud, ALICE, &near.network, at("10.1.0.5", "web")).await;
        assert!(guest.lease.contains("domain internal\n"), "{}", guest.lease);
        cloud.post(ALICE, "subnets", json!({"network_id": id(&far.network), "cidr": "fd00::/64"})).await.ok();
        let addresses = json!([{"ip_address": "10.2.0.6"}, {"ip_address": "fd00::6"}]);
        let db =
            cloud.port(ALICE, &far.network, json!({"fixed_ips": addresses, "dns_name": "DB"})).await.ok();
        assert_eq!(
            db["dns_assignment"][0],
            json!({"hostname": "db", "ip_address": "10.2.0.6", "fqdn": "db.internal."})
        );

        assert_resolves(&guest, "a", "db.internal", "10.2.0.6").await;
        assert_resolves(&guest, "a", "Db.", "10.2.0.6").await;
        assert_resolves(&guest, "aaaa", "db.internal", "fd00::6").await;
        assert_resolves(&guest, "ptr", "6.0.2.10.in-addr.arpa", "db.internal").await;
        assert_resolves(&guest, "ptr", &format!("6.{}d.f.ip6.arpa", "0.".repeat(29)), "db.internal").await;

        cloud.put(ALICE, "networks", &far.network, json!({"dns_domain": "example.org."})).await.ok();
        assert_resolves(&guest, "a", "db.example.org", "10.2.0.6").await;
        guest.cannot(&lookup("a", "db.internal")).await;

        cloud.delete(ALICE, "ports", &db).await.ok();
        cloud.installed().await;
        guest.cannot(&lookup("a", "db.example.org")).await;
    })
    .await;
}

#[tokio::test]
async fn no_guest_resolves_the_names_of_another_project() {
    with_guests(async |cloud| {
        let (own, other) = (cloud.tenant(ALICE, "10.1.0.0/24").await, cloud.tenant(BOB, "10.1.0.0/24").await);
        let alice = Guest::boot(cloud, ALICE, &own.network, at("10.1.0.5", "secret")).await;
        let bob = Guest::boot(cloud, BOB, &other.network, at("10.1.0.6", "mine")).await;
        let secret = lookup("a", "secret.internal");
        assert_resolves(&alice, "a", "secret.internal", "10.1.0.5").await;
        assert_resolves(&bob, "a", "mine.internal", "10.1.0.6").await;
        bob.cannot(&secret).await;
        bob.cannot(&lookup("ptr", "5.0.1.10.in-addr.arpa")).await;

        let intruder = Guest::boot(cloud, ADMIN, &own.network, json!({"project_id": "bob"})).await;
        cloud.installed().await;
        intruder.cannot(&secret).await;
        cloud.delete(ADMIN, "ports", &intruder.port).await.ok();
        alice.eventually(&secret).await;

        cloud.put(ADMIN, "networks", &own.network, json!({"shared": true})).await.ok();
        cloud.installed().await;
        alice.cannot(&secret).await;
    })
    .await;
}

/// Asks for `web.internal` with an EDNS record, as systemd-resolved does, and prints the address in the response.
const EDNS_LOOKUP: &str = r#"python3 -c '
import socket
client = socket.socket(type=socket.SOCK_DGRAM)
client.settimeout(1)
header, options = bytes.fromhex("1234 0100 0001 0000 0000 0001"), bytes.fromhex("00 0029 04d0 00000000 0000")
client.sendto(header + b"\3web\10internal\0\0\1\0\1" + options, ("203.0.113.1", 53))
print(socket.inet_ntoa(client.recv(512)[-4:]))'"#;

#[tokio::test]
async fn a_query_with_edns_gets_a_response_from_an_ovn_after_23_03() {
    with_guests(async |cloud| {
        let tenant = cloud.tenant(ALICE, "10.1.0.0/24").await;
        let guest = Guest::boot(cloud, ALICE, &tenant.network, at("10.1.0.5", "web")).await;
        assert_resolves(&guest, "a", "web.internal", "10.1.0.5").await;

        if guest.eventually("ovn-controller --version").await.starts_with("ovn-controller 23.03") {
            guest.cannot(EDNS_LOOKUP).await;
        } else {
            assert_eq!(guest.eventually(EDNS_LOOKUP).await.trim(), "10.1.0.5");
        }
    })
    .await;
}
