//! UDP datagrams that are larger than a network's MTU, and virtual IPs.

use std::process::Stdio;

use kodiak_network::Settings;
use kodiak_service::testing::until;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

use crate::cloud::*;
use crate::machine;
use crate::traffic::{Guest, allow, fetch, ping, prepare, with_guests};

/// `serve` echoes datagrams on ports 5000 and 5001. `HOST PORT SIZE...` fails unless each datagram returns.
const UDP: &str = r#"
import select, socket, sys
if sys.argv[1] == "serve":
    servers = [socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) for _ in range(2)]
    for number, server in enumerate(servers):
        server.bind(("::", 5000 + number))
    print(flush=True)
    while True:
        for server in select.select(servers, [], [])[0]:
            server.sendto(*server.recvfrom(65535))
for size in map(int, sys.argv[3:]):
    client = socket.socket(socket.AF_INET6 if ":" in sys.argv[1] else socket.AF_INET, socket.SOCK_DGRAM)
    client.settimeout(1)
    client.sendto(bytes(size), (sys.argv[1], int(sys.argv[2])))
    assert len(client.recv(65535)) == size
"#;

fn echo(target: &str, port: u16) -> String {
    format!("python3 -S udp.py {target} {port} 100 1400 1415 1472 3000 8000")
}

async fn serve(cloud: &Cloud, mut command: Command) -> Child {
    std::fs::write(cloud.folder.path().join("udp.py"), UDP).unwrap();
    let mut server = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    server.stdout.as_mut().unwrap().read_u8().await.unwrap();
    server
}

async fn serve_in(cloud: &Cloud, guest: &Guest<'_>) -> Child {
    serve(cloud, cloud.shell(&guest.inside("python3 -S udp.py serve"))).await
}

/// A guest with the MTU of its network.
async fn boot<'a>(cloud: &'a Cloud, network: &Value, attributes: Value) -> Guest<'a> {
    let guest = Guest::boot(cloud, ALICE, network, attributes).await;
    guest.eventually(&format!("ip link set eth0 mtu {}", network["mtu"])).await;
    guest
}

async fn floating_ip(cloud: &Cloud, port: &Value) -> String {
    let floating = json!({"floating_network_id": id(&cloud.public().await), "port_id": id(port)});
    cloud.post(ALICE, "floatingips", floating).await.ok()["floating_ip_address"].as_str().unwrap().to_owned()
}

async fn from_outside(cloud: &Cloud, command: &str) {
    until(async || cloud.attempt(command).await, |output| output.status.success()).await;
}

#[tokio::test]
async fn a_rule_for_a_port_admits_whole_fragmented_datagrams_and_no_others() {
    with_guests(async |cloud| {
        let network = cloud.tenant(ALICE, "10.1.0.0/24").await.network;
        cloud.post(ALICE, "subnets", json!({"network_id": id(&network), "cidr": "fd00::/64"})).await.ok();
        let group = cloud.post(ALICE, "security-groups", json!({})).await.ok();
        let at = |last: u8| json!([{"ip_address": format!("10.1.0.{last}")}, {"ip_address": format!("fd00::{last}")}]);
        let client = boot(cloud, &network, json!({"fixed_ips": at(5)})).await;
        let server = boot(cloud, &network, json!({"fixed_ips": at(6), "security_groups": [id(&group)]})).await;
        client.eventually("ip address add fd00::5/64 dev eth0 nodad").await;
        server.eventually("ip address add fd00::6/64 dev eth0 nodad").await;
        let _server = serve_in(cloud, &server).await;
        for (ethertype, target) in [("IPv4", "10.1.0.6"), ("IPv6", "fd00::6")] {
            let rule = json!({"ethertype": ethertype, "protocol": "udp", "port_range_min": 4990, "port_range_max": 5000,
                "remote_group_id": client.port["security_groups"][0]});
            allow(cloud, &group, rule).await;
            client.eventually(&echo(target, 5000)).await;
            client.cannot(&format!("python3 -S udp.py {target} 5001 3000")).await;
        }
        let large_ping = ping("-s 3000 10.1.0.6");
        client.cannot(&large_ping).await;
        allow(cloud, &group, json!({"protocol": "icmp", "port_range_min": 8})).await;
        client.eventually(&large_ping).await;
    })
    .await;
}

#[tokio::test]
async fn a_router_tells_senders_the_mtu_of_its_networks() {
    with_guests(async |cloud| {
        let Tenant { network, router, .. } = cloud.tenant(ALICE, "10.1.0.0/24").await;
        let guest = boot(cloud, &network, json!({})).await;
        allow(cloud, &json!({"id": guest.port["security_groups"][0]}), json!({})).await;
        let (_server, floating) = (serve_in(cloud, &guest).await, floating_ip(cloud, &guest.port).await);
        // The namespace now behaves like any other machine on a provider network.
        cloud.run("ip route replace 203.0.113.0/24 dev br-ex").await;
        let learns = async |mtu: u32| {
            from_outside(
                cloud,
                &format!("{} && ip route get {floating} | grep 'mtu {mtu}'", echo(&floating, 5000)),
            )
            .await;
        };
        learns(1442).await;

        let small = cloud.post(ALICE, "networks", json!({"mtu": 1400})).await.ok();
        let subnet = json!({"network_id": id(&small), "cidr": "10.2.0.0/24"});
        let subnet = cloud.post(ALICE, "subnets", subnet).await.ok();
        cloud.interface(ALICE, "add", &router, json!({"subnet_id": id(&subnet)})).await.ok();
        learns(1400).await;
        let peer = boot(cloud, &small, json!({})).await;
        let (_server, target) = (serve_in(cloud, &peer).await, address(&peer.port));
        guest.eventually(&echo(target, 5000)).await;
        assert!(guest.eventually(&format!("ip route get {target}")).await.contains("mtu 1400"));

        cloud.put(ALICE, "networks", &small, json!({"mtu": 1300})).await.ok();
        learns(1300).await;
    })
    .await;
}

/// The uplink ignores ICMP, so the namespace has to fragment.
#[tokio::test]
async fn large_replies_arrive_through_the_uplink() {
    if !machine::enter("datagrams::large_replies_arrive_through_the_uplink").await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let outside = machine::neighbour(folder.path(), "wire", &["198.51.100.9/24"]).await;
    machine::run(folder.path(), "ip address add 198.51.100.1/24 dev wire").await;
    let database = machine::database(folder.path()).await;
    let cloud = &Cloud::with(database, Settings::default(), |host| host.uplink = true).await;
    let _driver = cloud.driver();
    cloud.host.start().await.unwrap();
    prepare(cloud).await;
    let mut command = Command::new("nsenter");
    command.args(["-t", &outside.id().unwrap().to_string(), "-n", "python3", "-S", "udp.py", "serve"]);
    command.current_dir(cloud.folder.path());
    let _server = serve(cloud, command).await;
    let guest = boot(cloud, &cloud.tenant(ALICE, "10.1.0.0/24").await.network, json!({})).await;
    guest.eventually(&echo("198.51.100.9", 5000)).await;
}

#[tokio::test]
async fn a_reserved_address_follows_the_guest_that_announces_it() {
    const VIRTUAL: &str = "10.1.0.200";
    with_guests(async |cloud| {
        let network = cloud.tenant(ALICE, "10.1.0.0/24").await.network;
        let pairs = json!({"allowed_address_pairs": [{"ip_address": VIRTUAL}]});
        // One pair is older than the reservation, and one is newer.
        let mut first = pairs.clone();
        // A random address could be the one that is reserved next.
        first["fixed_ips"] = json!([{"ip_address": "10.1.0.5"}]);
        let first = Guest::boot(cloud, ALICE, &network, first).await;
        let reserved =
            cloud.port(ALICE, &network, json!({"fixed_ips": [{"ip_address": VIRTUAL}]})).await.ok();
        let (second, peer) = (boot(cloud, &network, json!({})).await, boot(cloud, &network, json!({})).await);
        allow(cloud, &json!({"id": first.port["security_groups"][0]}), json!({})).await;
        let floating = floating_ip(cloud, &reserved).await;
        for holder in [&first, &second] {
            cloud.put(ALICE, "ports", &holder.port, pairs.clone()).await.ok();
            cloud.installed().await;
            holder.eventually(&format!("ip address add {VIRTUAL}/24 dev eth0")).await;
            holder.eventually(&format!("busybox arping -U -c1 -w1 -I eth0 -s {VIRTUAL} {VIRTUAL}")).await;
            assert_eq!(peer.eventually(&fetch(VIRTUAL)).await, "hello\n");
            from_outside(cloud, &fetch(&floating)).await;
            holder.eventually(&format!("ip address delete {VIRTUAL}/24 dev eth0")).await;
        }

        // Without pairs it is an ordinary port again. A pair for a whole prefix does not count.
        let prefix = json!({"allowed_address_pairs": [{"ip_address": "10.1.0.200/29"}]});
        let row = format!("ovn-nbctl get Logical_Switch_Port {} type options", id(&reserved));
        cloud.put(ALICE, "ports", &first.port, prefix).await.ok();
        cloud.applied().await;
        assert!(!cloud.run(&row).await.contains(id(&first.port)));
        cloud.delete(ALICE, "ports", &second.port).await.ok();
        cloud.applied().await;
        assert_eq!(cloud.run(&row).await, "\"\"\n{}\n");
    })
    .await;
}
