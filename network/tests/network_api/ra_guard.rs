//! IPv6 router advertisements between the projects of a shared OVN network.

use kodiak_host::{Host, tap_name};
use kodiak_service::testing::until;
use serde_json::{Value, json};

use crate::cloud::*;
use crate::traffic::{Guest, with_guests};

/// Advertises `fd99:N::/64`, without and with an extension header.
const ADVERTISE: &str = r#"
import socket, struct, sys
sender = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
sender.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
message = struct.pack("!B15x4B2I4x", 134, 3, 4, 64, 128, 600, 600)
message += socket.inet_pton(socket.AF_INET6, f"fd99:{sys.argv[1]}::")
for headers in [], [(socket.IPPROTO_IPV6, socket.IPV6_DSTOPTS, bytes([0, 0, 1, 4, 0, 0, 0, 0]))]:
    sender.sendmsg([message], headers, 0, ("ff02::1", 0, 0, socket.if_nametoindex("eth0")))
"#;

pub fn unsecured() -> Value {
    json!({"port_security_enabled": false, "security_groups": []})
}

/// Whether the receiver, whose routes `routes` prints, accepts the sender's prefix. `router` advertises after the sender,
/// and must be heard. Each call needs a new `round`.
pub async fn is_heard(
    sender: &Guest<'_>,
    router: &Guest<'_>,
    round: u8,
    routes: impl AsyncFn() -> String,
) -> bool {
    for control in [2, 3] {
        let advertise = async || {
            sender.eventually(&format!("python3 -Sc '{ADVERTISE}' 1{round}")).await;
            router.eventually(&format!("python3 -Sc '{ADVERTISE}' {control}{round}")).await;
            routes().await
        };
        until(advertise, |routes| routes.contains(&format!("fd99:{control}{round}::"))).await;
    }
    routes().await.contains(&format!("fd99:1{round}::"))
}

#[tokio::test]
async fn only_ports_without_port_security_advertise() {
    with_guests(async |cloud| {
        let network = cloud.post(ADMIN, "networks", json!({"shared": true})).await.ok();
        // The pool leaves out the address that the sender takes later.
        let pools = json!([{"start": "10.1.0.2", "end": "10.1.0.99"}]);
        for mut subnet in
            [json!({"cidr": "10.1.0.0/24", "allocation_pools": pools}), json!({"cidr": "fd00::/64"})]
        {
            subnet["network_id"] = id(&network).into();
            cloud.post(ADMIN, "subnets", subnet).await.ok();
        }
        let sender = Guest::boot(cloud, ALICE, &network, json!({})).await;
        let receiver = Guest::boot(cloud, BOB, &network, json!({})).await;
        let router = Guest::boot(cloud, ADMIN, &network, unsecured()).await;
        let heard = async |round| {
            cloud.installed().await;
            is_heard(&sender, &router, round, async || receiver.eventually("ip -6 route").await).await
        };
        assert!(!heard(0).await);
        let changes = [
            (json!({"fixed_ips": [{"ip_address": "10.1.0.200"}]}), false),
            (json!({"allowed_address_pairs": [{"ip_address": "::/0"}]}), false),
            (json!({"fixed_ips": [], "allowed_address_pairs": []}), false),
            (unsecured(), true),
            (json!({"port_security_enabled": true}), false),
        ];
        for (round, (change, expected)) in (1..).zip(changes) {
            cloud.put(ADMIN, "ports", &sender.port, change.clone()).await.ok();
            assert_eq!(heard(round).await, expected, "{change}");
        }

        // A tap of an earlier release has no filter until the new process adopts the host.
        let table = format!("table netdev kodiak_{}", tap_name(id(&receiver.port)));
        cloud.run(&format!("nft delete {table}")).await;
        assert!(heard(6).await);
        Host::new(cloud.host.settings().clone()).start().await.unwrap();
        assert!(!heard(7).await);
        cloud.host.unplug(id(&receiver.port)).await.unwrap();
        assert!(!cloud.run("nft list tables").await.contains(&table));
    })
    .await;
}
