//! The openflow driver with Open vSwitch, real packets and an os-ken controller on loopback.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::process::Stdio;

use kodiak_host::{Host, Role, Tap};
use kodiak_service::testing::{skip, until};
use serde_json::json;
use tokio::process::{Child, Command};

use crate::cloud::*;
use crate::contract::{self, Backend, Guest, ping, with_backend};
use crate::machine;

struct Openflow;

impl Backend for Openflow {
    async fn settle(&self, cloud: &Cloud) {
        cloud.applied().await;
    }
}

fn start_controller(address: SocketAddr) -> Child {
    let mut command = Command::new("osken-manager");
    command.args(["--ofp-listen-host", "127.0.0.1", "--ofp-tcp-listen-port", &address.port().to_string()]);
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/learning_switch.py"));
    command.env("PYTHONDONTWRITEBYTECODE", "1").stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap()
}

/// A free address for a controller, if os-ken is installed.
fn controller_address() -> Option<SocketAddr> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    if !std::env::split_paths(&path).any(|folder| folder.join("osken-manager").is_file()) {
        skip("python3-os-ken is not installed");
        return None;
    }
    Some(TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap())
}

async fn with_openflow(test: impl AsyncFnOnce(&Cloud, SocketAddr)) {
    let Some(address) = controller_address() else { return };
    let adjust = |host: &mut kodiak_host::Settings| host.openflow.controller = Some(address);
    with_backend(settings(json!({"drivers": ["openflow"]})), adjust, async |cloud| {
        test(cloud, address).await
    })
    .await;
}

#[tokio::test]
async fn openflow_keeps_the_contract() {
    with_openflow(async |cloud, address| {
        let _controller = start_controller(address);
        contract::run(cloud, &Openflow).await;
    })
    .await;
}

#[tokio::test]
async fn only_the_controller_forwards_and_the_metadata_port_stays_down() {
    with_openflow(async |cloud, address| {
        let network = cloud.public().await;
        let guest = Guest::boot(cloud, &Openflow, &network, json!({})).await;
        let gateway = ping("203.0.113.1");
        guest.cannot(&gateway).await;
        assert_eq!(cloud.run("ovs-ofctl dump-flows br-int --no-stats").await, "");

        let mut controller = start_controller(address);
        cloud.host.wait_until_installed(id(&guest.port)).await.unwrap();
        guest.can(&gateway).await;

        // Nothing checks source addresses, so a guest could otherwise read the metadata of another.
        let _listener = cloud.host.metadata_listener(id(&network)).await.unwrap();
        let links = cloud.run("ip -brief link").await;
        let metadata = links.lines().find(|line| line.starts_with("md")).unwrap();
        assert_eq!(metadata.split_whitespace().nth(1), Some("DOWN"));

        controller.kill().await.unwrap();
        let late = Guest::boot(cloud, &Openflow, &network, json!({})).await;
        late.cannot(&gateway).await;
        let _controller = start_controller(address);
        late.can(&gateway).await;

        guest.update(json!({"binding:host_id": null})).await;
        let path = format!("ports/{}", id(&guest.port));
        until(async || cloud.get(ADMIN, &path).await.ok(), |port| port["status"] == "DOWN").await;
    })
    .await;
}

/// The operator's Open vSwitch, with a bridge on the physical network.
const SYSTEM: &str = r#"
    quiet="--detach --no-chdir -vconsole:off -vsyslog:off"
    ovsdb-tool create switch.db /usr/share/openvswitch/vswitch.ovsschema
    ovsdb-server switch.db --remote=punix:db.sock --pidfile $quiet
    ovs-vswitchd --disable-system --pidfile $quiet
    ovs-vsctl init -- add-br br-wire -- set bridge br-wire datapath_type=netdev -- add-port br-wire cable"#;

#[tokio::test]
async fn the_systems_switch_connects_to_the_controller_itself() {
    let Some(address) = controller_address() else { return };
    if !machine::enter("openflow::the_systems_switch_connects_to_the_controller_itself").await {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let (folder, _controller) = (folder.path(), start_controller(address));
    let _outside = machine::neighbour(folder, "cable", &["10.7.0.9/24"]).await;
    machine::run(folder, SYSTEM).await;
    let section = json!({
        "folder": folder.join("host"), "backend": "openflow", "openflow": {"controller": address},
        "system": {"ovs_folder": folder, "ovn_folder": folder,
            "datapath": "netdev", "bridge_mappings": {"public": "br-wire"}},
    });
    let new_host =
        || Host::with_role(serde_json::from_value(section.clone()).unwrap(), Role::Joined("a".into()));
    let host = new_host();
    host.start().await.unwrap();
    let guest = machine::neighbour(folder, "tapport", &["10.7.0.5/24"]).await;
    host.plug(&Tap { port: "port".into(), guest: "guest".into() }, 1500).await.unwrap();
    host.wait_until_installed("port").await.unwrap();
    let script = format!("nsenter -t {} -n {} || true", guest.id().unwrap(), ping("10.7.0.9"));
    until(async || machine::run(folder, &script).await, |output| output.contains("1 packets received")).await;

    // The controller's flows name ports by number, so a restart must not create the patch port again.
    let patch = "ovs-vsctl get interface patch-provider _uuid";
    let before = machine::run(folder, patch).await;
    new_host().start().await.unwrap();
    assert_eq!(machine::run(folder, patch).await, before);
}
