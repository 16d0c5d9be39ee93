//! An external OVN over TLS, the system's Open vSwitch, and provider networks on a physical switch.

use std::path::Path;

use kodiak_host::{Host, OvnSettings, Role, SystemSettings};
use kodiak_network::Settings;
use kodiak_service::testing::until;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::cloud::*;
use crate::machine::{self, run};
use crate::ra_guard::{is_heard, unsecured};
use crate::traffic::{Guest, fetch, prepare, serve_metadata};

const CENTRAL: &str = r#"
    pki="ovs-pki --dir=pki --log=pki.log --batch --unique"
    $pki init
    for name in central control system private; do $pki req+sign $name switch; done
    $pki req+sign stranger controller
    quiet="--detach --no-chdir -vconsole:off -vsyslog:off"
    tls="-p $PWD/central-privkey.pem -c $PWD/central-cert.pem -C $PWD/pki/switchca/cacert.pem"
    for db in nb sb; do ovsdb-tool create $db.db /usr/share/ovn/ovn-$db.ovsschema; done
    ovsdb-server nb.db --remote=punix:nb.sock --remote=pssl:6641:127.0.0.1 $tls $quiet
    ovsdb-server sb.db --remote=punix:sb.sock --remote=db:OVN_Southbound,SB_Global,connections $tls $quiet
    ovn-northd --ovnnb-db=unix:$PWD/nb.sock --ovnsb-db=unix:$PWD/sb.sock $quiet
    ovn-sbctl --db=unix:$PWD/sb.sock set-connection role=ovn-controller pssl:6642:127.0.0.1"#;

/// `br-wire` stands for a physical switch. It passes only VLAN 100 and untagged frames, each to its own neighbour.
const WIRE: &str = r#"
    ip link add nic up type veth peer name trunk; ip link set trunk up
    ip address add 198.51.100.1/24 dev lo
    for bridge in br-provider br-wire br-int; do ovs-vsctl add-br $bridge -- set bridge $bridge datapath_type=netdev; done
    ovs-vsctl add-port br-provider nic -- add-port br-wire trunk -- add-port br-wire tagged -- add-port br-wire untagged
    printf '%s\n' in_port=trunk,dl_vlan=100,actions=strip_vlan,output:tagged in_port=trunk,vlan_tci=0,actions=output:untagged \
        in_port=tagged,actions=mod_vlan_vid:100,output:trunk in_port=untagged,actions=output:trunk |
        ovs-ofctl replace-flows br-wire -
    nft add table inet foreign"#;
const FOREIGN_PORT: &str = "ovs-vsctl add-port br-int foreign \
    -- set interface foreign type=internal external_ids:iface-id=a external_ids:vm-id=b";

/// Nothing listens on the first address of each database.
fn client(folder: &Path, name: &str) -> OvnSettings {
    OvnSettings {
        southbound: vec!["ssl:127.0.0.1:6640".into(), "ssl:127.0.0.1:6642".into()],
        ca_file: Some(folder.join("pki/switchca/cacert.pem")),
        cert_file: Some(folder.join(format!("{name}-cert.pem"))),
        key_file: Some(folder.join(format!("{name}-privkey.pem"))),
        ..OvnSettings::default()
    }
}

fn control(folder: &Path, name: &str) -> OvnSettings {
    let northbound = vec!["ssl:127.0.0.1:6640".into(), "ssl:127.0.0.1:6641".into()];
    OvnSettings { northbound, server_name: Some("central".into()), ..client(folder, name) }
}

fn joined(folder: &Path, name: &str, last_byte: u8, system: Option<SystemSettings>) -> Host {
    let settings = kodiak_host::Settings {
        folder: folder.join(name),
        tunnel_address: Some([198, 51, 100, last_byte].into()),
        ovn: Some(client(folder, name)),
        system,
        ..Default::default()
    };
    Host::with_role(settings, Role::Joined(name.into()))
}

/// Starts a host on the system's switch, which it must refuse while something else uses it.
async fn start_system_host(folder: &Path, system: SystemSettings) -> Host {
    let system = SystemSettings {
        gateway: true,
        bridge_mappings: [("public".to_owned(), "br-provider".to_owned())].into(),
        ..system
    };
    let host = joined(folder, "system", 1, Some(system));
    for (occupy, free, expected) in [
        (FOREIGN_PORT, "ovs-vsctl del-port foreign", "has ports that Kodiak did not create"),
        (
            "ovs-vsctl set open . external_ids:ovn-remote=a",
            "ovs-vsctl remove open . external_ids ovn-remote",
            "its own ovn-controller",
        ),
    ] {
        run(folder, occupy).await;
        let error = host.start().await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        run(folder, free).await;
    }
    host.start().await.unwrap();
    run(folder, FOREIGN_PORT).await;
    assert_eq!(host.taps().await.unwrap(), []);
    host
}

async fn assert_tls_is_verified(folder: &Path) {
    let echo = async |settings: OvnSettings| {
        let mut stream = settings.connect("ssl:127.0.0.1:6641").await.ok()?;
        stream.write_all(br#"{"id":0,"method":"echo","params":[]}"#).await.ok()?;
        stream.read_u8().await.ok()
    };
    assert_eq!(echo(control(folder, "control")).await, Some(b'{'));
    assert_eq!(echo(control(folder, "stranger")).await, None);
    assert_eq!(
        echo(OvnSettings { server_name: Some("system".into()), ..control(folder, "control") }).await,
        None
    );
    let ca_file = Some(folder.join("pki/controllerca/cacert.pem"));
    assert_eq!(echo(OvnSettings { ca_file, ..control(folder, "control") }).await, None);
}

/// Every host runs the router, so its own MAC address must not be the source of routed frames on a physical network.
async fn assert_routes_with_the_hosts_mac(
    cloud: &Cloud,
    folder: &Path,
    (router, vlan): (&Value, &Value),
    guest: &Guest<'_>,
    neighbour: u32,
) {
    let port = json!({"project_id": router["project_id"], "fixed_ips": [{"ip_address": "198.18.1.254"}]});
    let port = cloud.port(ADMIN, vlan, port).await.ok();
    cloud.interface(ADMIN, "add", router, json!({"port_id": id(&port)})).await.ok();
    let inside = format!("nsenter -t {neighbour} -n");
    let record = "table inet test { set seen { type ether_addr; flags dynamic; };
        chain input { type filter hook input priority 0; ip saddr 10.1.0.0/24 add @seen { ether saddr }; }; }";
    run(folder, &format!("{inside} nft '{record}'; {inside} ip route add 10.1.0.0/24 via 198.18.1.254"))
        .await;
    assert_eq!(guest.eventually(&fetch("198.18.1.1")).await, "outside\n");
    let seen = run(folder, &format!("{inside} nft list set inet test seen")).await;
    assert!(seen.contains("{ 0a:") && !seen.contains(port["mac_address"].as_str().unwrap()), "{seen}");
}

async fn assert_guards_the_wire(cloud: &Cloud, folder: &Path, host: &Host, vlan: &Value, neighbour: u32) {
    let boot = async |port| Guest::boot_on(cloud, host, cloud.port(ADMIN, vlan, port).await.ok()).await;
    let sender = boot(json!({"allowed_address_pairs": [{"ip_address": "fd00::5"}]})).await;
    let router = boot(unsecured()).await;
    let routes = async || run(folder, &format!("nsenter -t {neighbour} -n ip -6 route")).await;
    assert!(!is_heard(&sender, &router, 0, &routes).await);
    // A restart of the switch loses the flow.
    run(folder, "ovs-ofctl del-flows br-provider ipv6").await;
    assert!(is_heard(&sender, &router, 1, &routes).await);
    let (_stop, stopped) = tokio::sync::watch::channel(false);
    tokio::select! {
        () = host.supervise(stopped) => unreachable!(),
        _ = until(async || run(folder, "ovs-ofctl dump-flows br-provider").await, |flows| flows.contains("drop")) => {}
    }
    assert!(!is_heard(&sender, &router, 2, &routes).await);
    for guest in [sender, router] {
        host.unplug(id(&guest.port)).await.unwrap();
    }
}

async fn assert_watches_the_ovn_version(folder: &Path, host: &Host) {
    let (_stop, stopped) = tokio::sync::watch::channel(false);
    let key = "ovs-vsctl --if-exists get open . external_ids:ovn-match-northd-version-system";
    tokio::select! {
        () = host.supervise(stopped) => unreachable!(),
        _ = until(async || run(folder, key).await, |value| value.contains("true")) => {}
    }
}

#[tokio::test]
async fn provider_networks_reach_the_wire_through_the_systems_switch() {
    if !machine::enter("external_ovn::provider_networks_reach_the_wire_through_the_systems_switch").await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let on_vlan = machine::neighbour(folder, "tagged", &["198.18.1.1/24"]).await;
    let _untagged = machine::neighbour(folder, "untagged", &["203.0.113.1/24"]).await;
    run(folder, CENTRAL).await;
    let system = machine::start_switch(folder).await;
    run(folder, WIRE).await;
    assert_tls_is_verified(folder).await;
    let adjust = |host: &mut kodiak_host::Settings| host.ovn = Some(control(folder, "control"));
    let cloud = &Cloud::with(machine::database(folder).await, Settings::default(), adjust).await;
    let _driver = cloud.driver();
    // The router exists before its gateway chassis does.
    let Tenant { network, router, .. } = cloud.tenant(ALICE, "10.1.0.0/24").await;
    cloud.applied().await;
    let (system, private) = (start_system_host(folder, system).await, joined(folder, "private", 2, None));
    private.start().await.unwrap();
    prepare(cloud).await;

    let bound =
        async |network, host: &str| cloud.port(ADMIN, network, json!({"binding:host_id": host})).await.ok();
    let guest = Guest::boot_on(cloud, &system, bound(&network, "system").await).await;
    assert_eq!(guest.eventually(&fetch("203.0.113.1")).await, "outside\n");
    let _metadata = serve_metadata(&system, &network).await;
    assert_eq!(guest.eventually(&fetch("169.254.169.254")).await, address(&guest.port));
    // The machine's kernel would respond, if it received the guest's frames.
    guest.cannot("busybox arping -c1 -w1 -I eth0 198.51.100.1").await;
    Guest::boot_on(cloud, &private, bound(&network, "private").await).await;
    until(async || cloud.list(ADMIN, "agents?alive=true").await, |all| all.len() == 2).await;
    let gateways = cloud.list(ADMIN, "agents?agent_type=OVN%20Controller%20Gateway%20agent").await;
    assert_eq!(gateways[0]["configurations"]["bridge-mappings"], "public:br-provider");

    let vlan = json!({"provider:network_type": "vlan", "provider:physical_network": "public", "provider:segmentation_id": 100});
    let vlan = cloud.post(ADMIN, "networks", vlan).await.ok();
    cloud.post(ADMIN, "subnets", json!({"network_id": id(&vlan), "cidr": "198.18.1.0/24"})).await.ok();
    let tagged = Guest::boot_on(cloud, &system, bound(&vlan, "system").await).await;
    assert_eq!(tagged.eventually(&fetch("198.18.1.1")).await, "outside\n");
    assert_routes_with_the_hosts_mac(cloud, folder, (&router, &vlan), &guest, on_vlan.id().unwrap()).await;
    assert_watches_the_ovn_version(folder, &system).await;
    assert_guards_the_wire(cloud, folder, &system, &vlan, on_vlan.id().unwrap()).await;

    let instance = system.instance();
    system.stop().await.unwrap();
    assert_eq!(system.instance(), None);
    let check =
        format!("nsenter -t {} -n {}", tagged.pid(), fetch("198.18.1.1").replace("timeout 1", "timeout 30"));
    assert_eq!(run(folder, &check).await, "outside\n");
    system.start().await.unwrap();
    assert_eq!((system.instance(), system.taps().await.unwrap().len()), (instance, 2));
    let foreign =
        "nft list table inet foreign; ovs-vsctl port-to-br foreign -- get open . external_ids:system-id";
    assert!(run(folder, foreign).await.ends_with("br-int\nthe-systems-own\n"));
}

/// A northbound cluster of three, and the system's own ovn-controller.
const CLUSTER: &str = r#"
    quiet="--detach --no-chdir -vconsole:off -vsyslog:off"
    ovsdb-tool --election-timer=2000 create-cluster nb1.db /usr/share/ovn/ovn-nb.ovsschema unix:$PWD/1.raft
    for n in 2 3; do ovsdb-tool join-cluster nb$n.db OVN_Northbound unix:$PWD/$n.raft unix:$PWD/1.raft; done
    for n in 1 2 3; do
        ovsdb-server nb$n.db --remote=punix:nb$n.sock --pidfile=nb$n.pid $quiet
        ovsdb-client --timeout=60 wait unix:$PWD/nb$n.sock OVN_Northbound connected
    done
    ovsdb-tool create sb.db /usr/share/ovn/ovn-sb.ovsschema
    ovsdb-server sb.db --remote=punix:sb.sock $quiet
    ovn-northd --ovnnb-db=unix:$PWD/nb1.sock,unix:$PWD/nb2.sock,unix:$PWD/nb3.sock --ovnsb-db=unix:$PWD/sb.sock $quiet
    ovs-vsctl set open . external_ids:hostname=node external_ids:ovn-remote=unix:$PWD/sb.sock \
        external_ids:ovn-encap-type=geneve external_ids:ovn-encap-ip=198.51.100.1 \
        external_ids:ovn-bridge-datapath-type=netdev
    ovn-controller --pidfile $quiet
    ovs-vsctl --timeout=60 wait-until bridge br-int"#;

#[tokio::test]
async fn the_systems_controller_and_a_cluster_that_loses_its_leader_serve_guests() {
    let name = "external_ovn::the_systems_controller_and_a_cluster_that_loses_its_leader_serve_guests";
    if !machine::enter(name).await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let system = SystemSettings { run_controller: false, ..machine::start_switch(folder).await };
    run(folder, CLUSTER).await;
    let socket = |name: &str| format!("unix:{}/{name}.sock", folder.display());
    let (northbound, southbound) = (["nb3", "nb2", "nb1"].map(socket).into(), vec![socket("sb")]);
    let ovn = OvnSettings { northbound, southbound, ..OvnSettings::default() };
    let adjust = |host: &mut kodiak_host::Settings| {
        (host.ovn, host.system) = (Some(ovn.clone()), Some(system.clone()))
    };
    let cloud = &Cloud::with(machine::database(folder).await, Settings::default(), adjust).await;
    let _driver = cloud.driver();
    let keys = "ovs-vsctl get open . external_ids";
    let before = run(folder, keys).await;
    let error = cloud.host.start().await.unwrap_err().to_string();
    assert!(error.contains("give the host one of those names"), "{error}");
    let host = Host::with_role(cloud.host.settings().clone(), Role::Control("node".into()));
    host.start().await.unwrap();
    prepare(cloud).await;
    let network = cloud.tenant(ALICE, "10.1.0.0/24").await.network;
    cloud.applied().await;

    run(folder, "kill -9 $(cat nb1.pid)").await;
    let port = cloud.port(ADMIN, &network, json!({"binding:host_id": "node"})).await.ok();
    Guest::boot_on(cloud, &host, port).await;
    assert_eq!(run(folder, keys).await, before);
}
