//! The netconf driver against netconfd, through an sshd on loopback.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use kodiak_network::Settings;
use kodiak_service::db::{Database, DatabaseSettings, rows};
use kodiak_service::testing::{skip, until};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::cloud::*;
use crate::contract::{Guest, Ovn, ping, with_backend};

const SSHD: &str = "/usr/sbin/sshd";
const NETCONFD: &str = "/usr/sbin/netconfd";

/// The operator has made VLAN 5, and allowed VLANs 1 and 5 on `eth1` and every VLAN on `eth2`.
const STARTUP: &str = r#"<config xmlns="urn:ietf:params:xml:ns:netconf:base:1.0">
<network-instances xmlns="http://openconfig.net/yang/network-instance"><network-instance><name>default</name><vlans>
  <vlan><vlan-id>5</vlan-id><config><vlan-id>5</vlan-id><name>office</name></config></vlan>
</vlans></network-instance></network-instances>
<interfaces xmlns="http://openconfig.net/yang/interfaces">
  <interface><name>eth1</name><ethernet xmlns="http://openconfig.net/yang/interfaces/ethernet">
    <switched-vlan xmlns="http://openconfig.net/yang/vlan"><config><interface-mode>TRUNK</interface-mode>
    <trunk-vlans>1</trunk-vlans><trunk-vlans>5</trunk-vlans></config></switched-vlan></ethernet></interface>
  <interface><name>eth2</name><ethernet xmlns="http://openconfig.net/yang/interfaces/ethernet">
    <switched-vlan xmlns="http://openconfig.net/yang/vlan"><config><interface-mode>TRUNK</interface-mode>
    </config></switched-vlan></ethernet></interface>
  <interface><name>lag&amp;1</name><aggregation xmlns="http://openconfig.net/yang/interfaces/aggregate">
    <switched-vlan xmlns="http://openconfig.net/yang/vlan"><config><interface-mode>TRUNK</interface-mode>
    <trunk-vlans>1..4</trunk-vlans></config></switched-vlan></aggregation></interface>
</interfaces></config>"#;
const UNTOUCHED: &str = "default 5 5 office eth1 TRUNK 1 5 eth2 TRUNK lag&amp;1 TRUNK 1..4";

struct Switch {
    folder: tempfile::TempDir,
    port: u16,
    _sshd: Child,
}

impl Switch {
    /// Starts only the SSH server.
    async fn new() -> Option<Switch> {
        if ![SSHD, NETCONFD].iter().all(|program| Path::new(program).exists()) {
            skip("netconfd or openssh-server is not installed");
            return None;
        }
        let folder = tempfile::tempdir().unwrap();
        let (path, root) = (folder.path(), folder.path().display());
        for name in ["host", "other", "user"] {
            let mut keygen = Command::new("ssh-keygen");
            keygen.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(path.join(name));
            assert!(keygen.status().await.unwrap().success());
        }
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port();
        let config = format!(
            "ListenAddress 127.0.0.1:{port}\nHostKey {root}/host\nAuthorizedKeysFile {root}/user.pub\nStrictModes no\n\
             PidFile none\nAuthenticationMethods publickey\nDisableForwarding yes\nLogLevel VERBOSE\n\
             Subsystem netconf /usr/sbin/netconf-subsystem --ncxserver-sockname={port}@{root}/socket\n"
        );
        fs::write(path.join("sshd.conf"), config).unwrap();
        fs::write(path.join("startup.xml"), STARTUP).unwrap();
        // Only an sshd that runs as root needs this folder, and only root can create it.
        let _ = fs::create_dir("/run/sshd");
        let mut sshd = Command::new(SSHD);
        sshd.arg("-D").arg("-f").arg(path.join("sshd.conf")).arg("-E").arg(path.join("sshd.log"));
        let switch = Switch { _sshd: sshd.kill_on_drop(true).spawn().unwrap(), folder, port };
        switch.trust("host");
        switch.logged("Server listening").await;
        Some(switch)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.file(name)).unwrap_or_default()
    }

    fn trust(&self, key: &str) {
        let line = format!("[127.0.0.1]:{} {}", self.port, self.read(&format!("{key}.pub")));
        fs::write(self.file("known_hosts"), line).unwrap();
    }

    async fn logged(&self, text: &str) {
        until(async || self.read("sshd.log"), |log| log.contains(text)).await;
    }

    /// netconfd writes every committed change back to its startup file.
    async fn boot(&self, options: &[&str]) -> Child {
        let models = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/yang");
        let _ = fs::remove_file(self.file("socket"));
        let mut command = Command::new(NETCONFD);
        command.arg(format!("--modpath={models}:/usr/share/yuma/modules")).args(options);
        command.args(["--module=switch-vlans", "--module=switch-trunks", "--access-control=off"]);
        command.arg(format!("--startup={}", self.file("startup.xml").display()));
        command.arg(format!("--ncxserver-sockname={}", self.file("socket").display()));
        command.arg(format!("--port={}", self.port)).env("HOME", self.folder.path());
        let child = command.stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        until(async || self.file("socket").exists(), |exists| *exists).await;
        child
    }

    /// The values of the switch's configuration, in the order of its startup file.
    fn values(&self) -> String {
        let saved = self.read("startup.xml");
        let section = |tag: &str| {
            let (_, rest) = saved.split_once(&format!("<{tag} ")).unwrap_or_default();
            rest.split_once(&format!("</{tag}>")).unwrap_or_default().0.to_owned()
        };
        let xml = format!("{}<{}", section("network-instances"), section("interfaces"));
        let texts = xml.split('<').filter_map(|part| Some(part.split_once('>')?.1));
        texts.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
    }

    #[track_caller]
    fn has<'a>(&'a self, expected: &'a str) -> impl Future<Output = String> {
        until(async || self.values(), move |values| values == expected)
    }

    fn settings(&self, reconcile_every: u32) -> Settings {
        let user = std::process::Command::new("id").arg("-un").output().unwrap().stdout;
        let switch = json!({
            "host": "127.0.0.1", "port": self.port, "user": String::from_utf8(user).unwrap().trim(),
            "key_file": self.file("user"), "known_hosts_file": self.file("known_hosts"),
            "trunks": ["eth1", "eth2", "lag&1"],
        });
        settings(json!({
            "drivers": ["ovn", "netconf"], "switches": {"top": switch}, "reconcile_every": reconcile_every,
            "physical_networks": {"public": {}, "other": {}},
        }))
    }

    async fn cloud(&self, reconcile_every: u32) -> Cloud {
        let file = DatabaseSettings { file: self.file("test.db"), ..Default::default() };
        Cloud::new(Database::open(&file).await.unwrap(), self.settings(reconcile_every)).await
    }
}

async fn vlan(cloud: &Cloud, physical: &str, vlan: u16) -> Value {
    let network = json!({"provider:network_type": "vlan", "provider:physical_network": physical, "provider:segmentation_id": vlan});
    cloud.post(ADMIN, "networks", network).await.ok()
}

const WITH_7: &str = "default 5 5 office 7 7 kodiak-7 eth1 TRUNK 1 5 7 eth2 TRUNK lag&amp;1 TRUNK 1..4 7";

#[tokio::test]
async fn vlans_are_provisioned_and_only_those_of_the_driver_are_removed() {
    for options in
        [["--target=candidate", "--protocols=netconf1.1"], ["--target=running", "--protocols=netconf1.0"]]
    {
        let Some(switch) = Switch::new().await else { return };
        let (_netconfd, cloud) = (switch.boot(&options).await, switch.cloud(300).await);
        let driver = cloud.driver();
        vlan(&cloud, "other", 9).await;
        let new = vlan(&cloud, "public", 7).await;
        switch.has(WITH_7).await;
        let existing = vlan(&cloud, "public", 5).await;
        cloud.delete(ADMIN, "networks", &new).await.ok();
        switch.has(&format!("{UNTOUCHED} 5")).await;

        // A new driver learns from the database what it may remove.
        drop(driver);
        cloud.delete(ADMIN, "networks", &existing).await.ok();
        let _driver = cloud.driver();
        switch.has(UNTOUCHED).await;
        let sql = "SELECT vlan FROM network_switch_entries";
        let records = async || rows(&mut cloud.db.read().await.unwrap(), sql, vec![]).await.unwrap().len();
        until(records, |count| *count == 0).await;
    }
}

#[tokio::test]
async fn a_wrong_host_key_is_refused_and_lost_vlans_return() {
    let Some(switch) = Switch::new().await else { return };
    let (mut netconfd, cloud) = (switch.boot(&[]).await, switch.cloud(1).await);
    switch.trust("other");
    vlan(&cloud, "public", 7).await;
    let _driver = cloud.driver();
    switch.logged("[preauth]").await;
    assert!(!switch.read("sshd.log").contains("publickey"));
    assert_eq!(switch.values(), UNTOUCHED);
    switch.trust("host");
    switch.has(WITH_7).await;

    netconfd.kill().await.unwrap();
    fs::write(switch.file("startup.xml"), STARTUP).unwrap();
    let _netconfd = switch.boot(&[]).await;
    switch.has(WITH_7).await;
}

#[tokio::test]
async fn a_switch_that_is_down_does_not_delay_ovn() {
    let Some(switch) = Switch::new().await else { return };
    let test = async |cloud: &Cloud| {
        let network = vlan(cloud, "public", 7).await;
        cloud.post(ADMIN, "subnets", json!({"network_id": id(&network), "cidr": "10.7.0.0/24"})).await.ok();
        let client = Guest::boot(cloud, &Ovn, &network, json!({})).await;
        let server = Guest::boot(cloud, &Ovn, &network, json!({})).await;
        client.can(&ping(address(&server.port))).await;
        assert_eq!(switch.values(), UNTOUCHED);
        let _netconfd = switch.boot(&[]).await;
        switch.has(WITH_7).await;
    };
    with_backend(switch.settings(300), |_| {}, test).await;
}
