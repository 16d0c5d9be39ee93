//! A control node and a joined host. Each has a private namespace, and Geneve crosses the machine between them.

use std::path::Path;

use kodiak_host::{CHASSIS, Host, Role, SystemSettings, tap_name};
use kodiak_network::Settings;
use kodiak_service::testing::until;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use crate::cloud::*;
use crate::machine;
use crate::ra_guard::{is_heard, unsecured};
use crate::traffic::{Guest, allow, fetch, ping, prepare, serve_metadata};

const JOINED: &str = "node-2.example";

struct Hosts {
    cloud: Cloud,
    joined: Host,
    /// Stands for the agent, which relays the southbound database.
    relay: JoinSet<()>,
}

impl Hosts {
    async fn start(
        folder: &Path,
        system: Option<SystemSettings>,
        adjust: impl Fn(&mut kodiak_host::Settings),
    ) -> Hosts {
        let cloud = Cloud::with(machine::database(folder).await, Settings::default(), |host| {
            host.tunnel_address = Some([198, 51, 100, 1].into());
            adjust(host);
        });
        let cloud = cloud.await;
        let settings = kodiak_host::Settings {
            folder: folder.join("joined"),
            tunnel_address: Some([198, 51, 100, 2].into()),
            system,
            ..Default::default()
        };
        let joined = Host::with_role(settings, Role::Joined(JOINED.into()));
        let listener = UnixListener::bind(joined.southbound_socket().unwrap().unwrap()).unwrap();
        let (control, mut relay) = (cloud.host.clone(), JoinSet::new());
        relay.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut near, _)) = listener.accept().await {
                let mut far = control.connect_southbound(JOINED).await.unwrap();
                connections.spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
            }
        });
        joined.start().await.unwrap();
        // The first connection starts the control node's daemons.
        until(async || *cloud.host.started().borrow(), |started| *started).await;
        prepare(&cloud).await;
        Hosts { cloud, joined, relay }
    }
}

/// The subnet of the tunnels, and a router with three addresses behind it.
async fn wire(folder: &Path) -> tokio::process::Child {
    let addresses = ["198.51.100.8/24", "198.51.100.9/24", "198.18.0.1/32", "198.18.0.2/32", "198.18.0.3/32"];
    let router = machine::neighbour(folder, "wire", &addresses).await;
    let script = "ip address add 198.51.100.1/24 dev wire; ip address add 198.51.100.2/24 dev wire
        ip route add default via 198.51.100.9";
    machine::run(folder, script).await;
    router
}

async fn bind(cloud: &Cloud, port: &Value, host: &str, profile: Value) {
    cloud.put(ADMIN, "ports", port, json!({"binding:host_id": host, "binding:profile": profile})).await.ok();
    cloud.installed().await;
}

/// Moves a guest from the joined host to the control node, and leaves its old device plugged.
async fn migrate(cloud: &Cloud, joined: &Host, source: &Guest<'_>, peer: &str) {
    let port = &source.port;
    let target = Guest::plug(cloud, &cloud.host, port.clone()).await;
    target.eventually(&format!("ip address add {}/24 dev eth0", address(port))).await;
    cloud.installed().await;
    target.cannot(&ping(peer)).await;

    bind(cloud, port, JOINED, json!({"migrating_to": CHASSIS})).await;
    cloud.host.wait_until_installed(id(port)).await.unwrap();
    source.eventually(&ping(peer)).await;
    target.cannot(&ping(peer)).await;
    let mac = port["mac_address"].as_str().unwrap().replace(':', "");
    let rarp = format!("ffffffffffff{mac}80350001080006040003{mac}00000000{mac}00000000");
    let device = tap_name(id(port));
    cloud.run(&format!("ovs-ofctl packet-out br-int 'in_port={device} packet={rarp} actions=table'")).await;
    target.eventually(&ping(peer)).await;

    bind(cloud, port, CHASSIS, json!({})).await;
    cloud.revalidated(joined).await;
    target.eventually(&ping(peer)).await;
    source.cannot(&ping(peer)).await;
    bind(cloud, port, JOINED, json!({})).await;
    source.eventually(&ping(peer)).await;
}

#[tokio::test]
async fn guests_on_two_hosts_talk_and_follow_their_bindings() {
    if !machine::enter("chassis::guests_on_two_hosts_talk_and_follow_their_bindings").await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let _router = wire(folder.path()).await;
    let Hosts { cloud, joined, mut relay } = Hosts::start(folder.path(), None, |_| {}).await;
    let (cloud, _driver) = (&cloud, cloud.driver());
    let agents = until(async || cloud.list(ADMIN, "agents?alive=true").await, |all| all.len() == 2).await;
    let agent = agents.iter().find(|agent| agent["host"] == JOINED).unwrap();
    assert_eq!(agent["agent_type"], "OVN Controller agent");
    assert_eq!(agent["configurations"]["tunneling_ip"], "198.51.100.2");

    let network = cloud.tenant(ALICE, "10.1.0.0/24").await.network;
    let group = cloud.post(ALICE, "security-groups", json!({})).await.ok();
    let near = Guest::boot(cloud, ALICE, &network, json!({})).await;
    let port = json!({"binding:host_id": JOINED, "security_groups": [id(&group)]});
    let far = Guest::boot_on(cloud, &joined, cloud.port(COMPUTE, &network, port).await.ok()).await;
    let target = address(&far.port);
    far.eventually(&ping("203.0.113.1")).await;
    near.cannot(&ping(target)).await;
    allow(cloud, &group, json!({})).await;
    // 1414 bytes fill the network's MTU.
    near.eventually(&ping(&format!("-s 1414 {target}"))).await;
    assert_eq!(near.eventually(&fetch(target)).await, "hello\n");
    let _metadata = serve_metadata(&joined, &network).await;
    assert_eq!(far.eventually(&fetch("169.254.169.254")).await, target);
    let floating = json!({"floating_network_id": id(&cloud.public().await), "port_id": id(&far.port)});
    let floating = cloud.post(ALICE, "floatingips", floating).await.ok();
    let from_outside = fetch(floating["floating_ip_address"].as_str().unwrap());
    until(async || cloud.attempt(&from_outside).await, |output| output.stdout == b"hello\n").await;

    let own_group = json!({"id": near.port["security_groups"][0]});
    allow(cloud, &own_group, json!({})).await;
    migrate(cloud, &joined, &far, address(&near.port)).await;

    for daemon in ["slirp4netns-tunnel", "ovs-vswitchd"] {
        let kill = format!(
            "pid=$(head -n1 joined/pids/{daemon} | cut -d' ' -f1); kill -9 $pid
            while grep -qs '^State:.[^Z]' /proc/$pid/status; do sleep 0.01; done"
        );
        machine::run(folder.path(), &kill).await;
        let restarted = Host::with_role(joined.settings().clone(), Role::Joined(JOINED.into()));
        restarted.start().await.unwrap();
        near.eventually(&ping(target)).await;
    }

    relay.shutdown().await;
    near.eventually(&ping(target)).await;
    cloud.host.remove_chassis(JOINED).await.unwrap();
    until(async || cloud.list(ADMIN, "agents").await, |all| all.len() == 1).await;
    cloud.installed().await;
    far.cannot(&ping(address(&near.port))).await;
}

/// Sends one transaction as the joined host, and returns the start of the response.
async fn transact(control: &Host, operation: Value) -> String {
    let mut stream = control.connect_southbound(JOINED).await.unwrap();
    let request = json!({"id": 0, "method": "transact", "params": ["OVN_Southbound", operation]});
    stream.write_all(request.to_string().as_bytes()).await.unwrap();
    let mut response = vec![0; 4096];
    let length = stream.read(&mut response).await.unwrap();
    String::from_utf8_lossy(&response[..length]).into_owned()
}

#[tokio::test]
async fn guests_and_joined_hosts_are_confined() {
    if !machine::enter("chassis::guests_and_joined_hosts_are_confined").await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let router = wire(folder.path()).await;
    let mount = "mkdir a; mount -t tmpfs a a; mount --make-shared a; mkdir a/b; mount -t tmpfs b a/b";
    machine::run(folder.path(), mount).await;
    let hosts = Hosts::start(folder.path(), None, |host| {
        host.uplink = true;
        (host.uplink_allow, host.uplink_deny) =
            (vec!["198.51.100.8/32".into()], vec!["198.18.0.3/32".into()]);
    });
    let mut hosts = hosts.await;
    let (cloud, _driver) = (&hosts.cloud, hosts.cloud.driver());
    let network = cloud.tenant(ALICE, "10.1.0.0/24").await.network;
    let guest = Guest::boot_on(cloud, &hosts.joined, cloud.port(ALICE, &network, json!({})).await.ok()).await;
    for open in ["198.18.0.1", "198.18.0.2", "198.51.100.8"] {
        assert_eq!(guest.eventually(&fetch(open)).await, "outside\n");
    }
    // Both slirp4netns have entered their sandboxes, which must not unmount anything on the machine.
    machine::run(folder.path(), "mountpoint a/b; umount a/b a").await;
    cloud.host.protect([[198, 18, 0, 2].into()]).unwrap();
    Host::new(cloud.host.settings().clone()).start().await.unwrap();
    for closed in ["198.18.0.2", "198.18.0.3", "198.51.100.9"] {
        guest.cannot(&fetch(closed)).await;
    }

    let nft = format!("nsenter -t {} -n nft", router.id().unwrap());
    let record = "table ip test { set seen { type inet_service; flags dynamic; };
        chain input { type filter hook input priority 0; add @seen { udp dport }; }; }";
    machine::run(folder.path(), &format!("{nft} '{record}'")).await;
    guest
        .eventually("bash -c 'for port in 6081 4789 8472 5000; do echo > /dev/udp/198.18.0.1/$port; done'")
        .await;
    let list = format!("{nft} list set ip test seen");
    let seen = until(async || machine::run(folder.path(), &list).await, |seen| seen.contains("5000")).await;
    assert!(seen.contains("elements = { 5000 }"), "{seen}");
    // The userspace datapath would decapsulate this packet from the provider network.
    let packet = format!(
        "in_port=patch-provnet-{}-to-br-int,udp,dl_dst=fa:16:3f:00:71:02,nw_src=198.51.100.2,nw_dst=198.51.100.1,udp_dst=6081",
        id(&cloud.public().await)
    );
    let trace = cloud.run(&format!("ovs-appctl ofproto/trace br-ex {packet}")).await;
    assert!(trace.contains("Datapath actions: drop"), "{trace}");

    let configure = |name: &str| json!({"op": "update", "table": "Chassis", "where": [["name", "==", name]], "row": {"external_ids": ["map", [["a", "b"]]]}});
    assert!(transact(&cloud.host, configure(JOINED)).await.contains(r#""count":1"#));
    for forbidden in [configure(CHASSIS), json!({"op": "delete", "table": "Logical_Flow", "where": []})] {
        assert!(transact(&cloud.host, forbidden).await.contains("permission error"));
    }
    assert!(cloud.host.connect_southbound(CHASSIS).await.is_err());

    // The chassis outlive the daemons, and can be removed without them.
    hosts.relay.shutdown().await;
    cloud.host.stop().await.unwrap();
    cloud.host.remove_chassis(JOINED).await.unwrap();
    let select =
        json!(["OVN_Southbound", {"op": "select", "table": "Chassis", "where": [], "columns": ["name"]}]);
    let left =
        machine::run(cloud.folder.path(), &format!("ovsdb-tool query host/state/sb.db '{select}'")).await;
    assert_eq!(left.trim(), r#"[{"rows":[{"name":"kodiak"}]}]"#);
}

#[tokio::test]
async fn a_running_host_follows_its_tunnel_address() {
    if !machine::enter("chassis::a_running_host_follows_its_tunnel_address").await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let _router = wire(folder.path()).await;
    let cloud = &Cloud::new(machine::database(folder.path()).await, Settings::default()).await;
    let _driver = cloud.driver();
    cloud.host.start().await.unwrap();
    prepare(cloud).await;
    let guest = Guest::boot(cloud, ALICE, &cloud.tenant(ALICE, "10.1.0.0/24").await.network, json!({})).await;
    let with = |last_byte: Option<u8>| {
        let tunnel_address = last_byte.map(|byte| [198, 51, 100, byte].into());
        Host::new(kodiak_host::Settings { tunnel_address, ..cloud.host.settings().clone() })
    };
    let error = with(Some(77)).start().await.unwrap_err().to_string();
    assert!(error.contains("cannot listen on UDP 198.51.100.77:6081"), "{error}");
    for (last_byte, expected) in
        [(Some(1), "198.51.100.1:6081\n"), (Some(2), "198.51.100.2:6081\n"), (None, "")]
    {
        with(last_byte).start().await.unwrap();
        assert_eq!(machine::run(folder.path(), "ss -Hlnu | busybox awk '{ print $4 }'").await, expected);
        cloud.installed().await;
        guest.eventually(&ping("203.0.113.1")).await;
    }
}

#[tokio::test]
async fn a_host_with_the_systems_switch_joins_the_built_in_ovn() {
    if !machine::enter("chassis::a_host_with_the_systems_switch_joins_the_built_in_ovn").await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let _router = wire(folder.path()).await;
    let hosts = Hosts::start(folder.path(), Some(machine::start_switch(folder.path()).await), |_| {}).await;
    let (cloud, _driver) = (&hosts.cloud, hosts.cloud.driver());
    let network = cloud.tenant(ALICE, "10.1.0.0/24").await.network;
    let port = cloud.port(COMPUTE, &network, json!({"binding:host_id": JOINED})).await.ok();
    Guest::boot_on(cloud, &hosts.joined, port).await.eventually(&ping("10.1.0.1")).await;
}

#[tokio::test]
async fn a_host_keeps_its_flows_and_refuses_new_ports_while_its_ovn_is_too_old() {
    if !machine::enter("chassis::a_host_keeps_its_flows_and_refuses_new_ports_while_its_ovn_is_too_old").await
    {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let _router = wire(folder.path()).await;
    let hosts = Hosts::start(folder.path(), None, |_| {}).await;
    let (cloud, joined, _driver) = (&hosts.cloud, &hosts.joined, hosts.cloud.driver());
    let network = cloud.tenant(ALICE, "10.1.0.0/24").await.network;
    let port = async || cloud.port(COMPUTE, &network, json!({"binding:host_id": JOINED})).await.ok();
    let (old, new) = (Guest::boot_on(cloud, joined, port().await).await, port().await);
    cloud.installed().await;
    // A supervisor compares the versions when it starts.
    let supervise_until = async |is_matching: &str, is_ok: bool| {
        let (_stop, stopped) = tokio::sync::watch::channel(false);
        let key = "ovs-vsctl --if-exists get open . external_ids:ovn-match-northd-version";
        let look =
            async || (cloud.shell_on(joined, key).output().await.unwrap().stdout, joined.check_ovn_version());
        tokio::select! {
            () = joined.supervise(stopped) => unreachable!(),
            _ = until(look, |(key, check)| String::from_utf8_lossy(key).contains(is_matching) && check.ok == is_ok) => {}
        }
    };
    supervise_until("true", true).await;

    // A newer ovn-northd writes its version, and flows that this controller cannot parse.
    let sbctl = "ovn-sbctl --db=unix:$OVS_RUNDIR/sb.sock";
    let set_version =
        |version: &str| format!("{sbctl} set SB_Global . options:northd_internal_version={version}");
    cloud.run("kill -STOP $(head -n1 host/pids/ovn-northd | cut -d' ' -f1)").await;
    let flows = format!("$({sbctl} --bare --columns=_uuid find Logical_Flow 'actions=\"output;\"')");
    let each = |actions: &str| {
        format!("$(for flow in $flows; do echo -- set Logical_Flow $flow 'actions={actions}'; done)")
    };
    let upgrade =
        format!("flows={flows}; echo $flows > flows; {} {}", set_version("99.03.0-1-1"), each("\"new;\""));
    cloud.run(&upgrade).await;
    supervise_until("true", false).await;
    assert!(joined.check_ovn_version().problem.contains("the cloud's OVN 99.03.0"));
    // As on a new host, whose first port comes before the supervisor's first comparison.
    std::fs::remove_file(joined.settings().folder.join("live/ovn-version-problem")).unwrap();
    let new = Guest::plug(cloud, joined, new).await;
    assert!(!joined.check_ovn_version().ok);
    let error = joined.wait_until_installed(id(&new.port)).await.unwrap_err();
    assert!(!error.is_transient() && error.to_string().contains("upgrade the package ovn-host"), "{error}");
    joined.wait_until_installed(id(&old.port)).await.unwrap();
    old.eventually(&ping("10.1.0.1")).await;

    // A controller may be newer than ovn-northd.
    cloud.run(&format!("flows=$(cat flows); {} {}", set_version("20.03.0-1-1"), each("\"output;\""))).await;
    supervise_until("false", true).await;
    joined.wait_until_installed(id(&new.port)).await.unwrap();
    new.eventually(&format!("ip address add {}/24 dev eth0", address(&new.port))).await;
    assert_eq!(new.eventually(&fetch(address(&old.port))).await, "hello\n");
}

#[tokio::test]
async fn router_advertisements_are_filtered_between_hosts_and_after_a_move() {
    if !machine::enter("chassis::router_advertisements_are_filtered_between_hosts_and_after_a_move").await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let _router = wire(folder.path()).await;
    let hosts = Hosts::start(folder.path(), None, |_| {}).await;
    let (cloud, _driver) = (&hosts.cloud, hosts.cloud.driver());
    let network = cloud.tenant(ALICE, "10.1.0.0/24").await.network;
    cloud.post(ALICE, "subnets", json!({"network_id": id(&network), "cidr": "fd00::/64"})).await.ok();
    let near = Guest::boot(cloud, ALICE, &network, json!({})).await;
    let router = Guest::boot(cloud, ALICE, &network, unsecured()).await;
    let port = cloud.port(ALICE, &network, json!({})).await.ok();
    for (round, name, host) in [(0, JOINED, &hosts.joined), (2, CHASSIS, &cloud.host)] {
        bind(cloud, &port, name, json!({})).await;
        let moved = Guest::boot_on(cloud, host, port.clone()).await;
        assert!(!is_heard(&near, &router, round, async || moved.eventually("ip -6 route").await).await);
        assert!(!is_heard(&moved, &router, round + 1, async || near.eventually("ip -6 route").await).await);
    }
}
