//! Two linuxbridge hosts. A guest is a network namespace with a web server, and a veth stands in for its tap.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::panic::AssertUnwindSafe;
use std::process::{Output, Stdio};

use futures_util::FutureExt;
use kodiak_host::{Backend, Host, Role, Tap, tap_name};
use kodiak_network::{Driver, Settings};
use kodiak_service::db::{Database, DatabaseSettings};
use kodiak_service::testing::{skip, until};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use crate::cloud::*;

/// Prints the lease and applies it.
const DHCP_SCRIPT: &str = r#"#!/bin/sh
[ "$1" = bound ] || exit 0
echo "$ip/$mask mtu $mtu router $router dns $dns routes $staticroutes"
ip link set eth0 mtu "$mtu"
ip address replace "$ip/$mask" dev eth0
ip route replace 169.254.169.254 dev eth0
"#;
pub const DHCP: &str = "busybox udhcpc -i eth0 -nq -t1 -T1 -O 121 -O 26 -s ./dhcp";

pub async fn cloud(db: Database) -> Cloud {
    let settings = Settings { drivers: vec![Driver::Linuxbridge], ..Settings::default() };
    Cloud::with(db, settings, |host| host.backend = Backend::Linuxbridge).await
}

/// How the hosts reach each other.
#[derive(Clone, Copy, PartialEq)]
pub enum Underlay {
    /// A veth between two private namespaces.
    Cable,
    /// The machine's addresses, as with `host.tunnel_address` alone.
    Machine,
    /// A veth between the machine, which is the first host, and a private namespace.
    System,
}

pub struct Lab {
    pub cloud: Cloud,
    pub hosts: [Host; 2],
}

/// Runs the test with both hosts started, and stops them even if it fails. The test must call [`Lab::follow`].
pub async fn with_lab(underlay: Underlay, test: impl AsyncFnOnce(&Lab)) {
    let user = Command::new("sh").args(["-c", "command -v busybox > /dev/null && id -u"]).output().await;
    if user.unwrap().stdout != b"0\n" {
        return skip("connecting two hosts needs root and busybox");
    }
    let is_isolated = std::env::var_os("KODIAK_ISOLATED").is_some();
    assert!(underlay == Underlay::Cable || is_isolated, "run this test with `make hypervisor`");
    let folder = tempfile::tempdir().unwrap();
    let file = DatabaseSettings { file: folder.path().join("test.db"), ..Default::default() };
    let cloud = cloud(Database::open(&file).await.unwrap()).await;
    let lab = Lab { hosts: [1, 2].map(|number| host(&cloud, underlay, number)), cloud };
    if let Some(missing) = lab.hosts[1].prerequisites().iter().find(|check| !check.ok) {
        return skip(&format!("the host lacks {}", missing.name));
    }
    let run = async {
        lab.start(underlay).await;
        let _driver = lab.cloud.driver();
        test(&lab).await;
    };
    let outcome = AssertUnwindSafe(run).catch_unwind().await;
    for host in &lab.hosts {
        host.stop().await.unwrap();
    }
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}

fn host(cloud: &Cloud, underlay: Underlay, number: u8) -> Host {
    let name = format!("host{number}");
    let mut settings = cloud.host.settings().clone();
    settings.folder = cloud.folder.path().join(&name);
    settings.tunnel_address = Some(Ipv4Addr::new(198, 51, 100, number));
    settings.linuxbridge.interfaces.insert("public".into(), "physical".into());
    if underlay == Underlay::System && number == 1 {
        let system = kodiak_host::SystemSettings { libvirt_socket: "/dev/null".into(), ..Default::default() };
        settings.system = Some(system);
    }
    Host::with_role(settings, Role::Joined(name))
}

async fn run_on_machine(script: &str) {
    let status = Command::new("sh").args(["-ec", &format!("PATH=$PATH:/usr/sbin; {script}")]).status().await;
    assert!(status.unwrap().success(), "{script}");
}

impl Lab {
    async fn start(&self, underlay: Underlay) {
        if underlay == Underlay::Machine {
            run_on_machine("for n in 1 2; do ip address replace 198.51.100.$n/32 dev lo; done").await;
        }
        let mut holders = Vec::new();
        for host in &self.hosts {
            // Starting with a tunnel address would bind it on the machine.
            let tunnel_address = host.settings().tunnel_address.filter(|_| underlay == Underlay::Machine);
            let settings = kodiak_host::Settings { tunnel_address, ..host.settings().clone() };
            Host::with_role(settings, Role::Joined(host.name().into())).start().await.unwrap();
            holders.push(self.spawn(host, "echo; exec sleep infinity").await);
        }
        let [a, b] = [0, 1].map(|at| holders[at].id().unwrap());
        let cable = |name: &str| format!("ip link add {name} netns {a} type veth peer name {name} netns {b}");
        run_on_machine(&cable("physical")).await;
        if underlay != Underlay::Machine {
            run_on_machine(&cable("underlay")).await;
            for host in &self.hosts {
                let address = host.settings().tunnel_address.unwrap();
                self.run(host, &format!("ip address add {address}/24 dev underlay; ip link set underlay up"))
                    .await;
            }
        }
        std::fs::write(self.cloud.folder.path().join("dhcp"), DHCP_SCRIPT).unwrap();
        self.run(&self.hosts[0], "chmod +x dhcp; mkdir www; echo hello > www/index.html").await;
    }

    /// Connects the hosts to the service until the result is dropped.
    pub fn follow(&self) -> JoinSet<()> {
        self.hosts.iter().map(|host| follow(&self.cloud, host)).collect()
    }

    /// Waits until both hosts have applied every committed change.
    pub async fn settle(&self) {
        tokio::join!(settle(&self.cloud, &self.hosts[0]), settle(&self.cloud, &self.hosts[1]));
    }

    fn shell(&self, host: &Host, script: &str) -> Command {
        let mut command = Command::from(host.command("sh").unwrap());
        command.args(["-ec", &format!("PATH=$PATH:/usr/sbin; {script}")]);
        command.current_dir(self.cloud.folder.path()).kill_on_drop(true);
        command
    }

    /// Starts a script, and waits for its first byte of output.
    async fn spawn(&self, host: &Host, script: &str) -> Child {
        let mut child = self.shell(host, script).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_u8().await.unwrap();
        child
    }

    pub async fn run(&self, host: &Host, script: &str) -> String {
        let output = self.shell(host, script).output().await.unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// A project's network with one subnet.
    pub async fn network(&self, token: &str, cidr: &str) -> Value {
        let network = self.cloud.post(token, "networks", json!({})).await.ok();
        self.cloud.post(token, "subnets", json!({"network_id": id(&network), "cidr": cidr})).await.ok();
        network
    }

    /// Creates a port with this address on host 0 or 1, and a guest that has its lease.
    pub async fn boot(
        &self,
        host: usize,
        network: &Value,
        address: &str,
        mut attributes: Value,
    ) -> Guest<'_> {
        attributes["project_id"] = network["project_id"].clone();
        attributes["binding:host_id"] = self.hosts[host].name().into();
        if attributes["fixed_ips"].is_null() {
            attributes["fixed_ips"] = json!([{"ip_address": address}]);
        }
        let mut guest = self.plug(host, self.cloud.port(ADMIN, network, attributes).await.ok()).await;
        guest.host.wait_until_installed(id(&guest.port)).await.unwrap();
        guest.lease = guest.eventually(DHCP).await;
        guest
    }

    /// A guest without an address.
    pub async fn plug(&self, host: usize, port: Value) -> Guest<'_> {
        let host = &self.hosts[host];
        let server =
            self.spawn(host, "exec unshare -n sh -c 'echo; exec busybox httpd -f -p 80 -h www'").await;
        let (pid, mac) = (server.id().unwrap(), port["mac_address"].as_str().unwrap());
        let tap = tap_name(id(&port));
        let create = format!(
            "ip link add {tap} type veth peer name eth0 address {mac} netns {pid}
            nsenter -t {pid} -n sh -ec 'ethtool -K eth0 tx off; ip link set eth0 up'"
        );
        self.run(host, &create).await;
        host.plug(&Tap { port: id(&port).into(), guest: "guest".into() }, 1450).await.unwrap();
        Guest { lab: self, host, port, server, lease: String::new() }
    }

    /// Adds an ingress rule, and waits until it is in force.
    pub async fn allow(&self, group: &Value, mut rule: Value) -> Value {
        (rule["security_group_id"], rule["direction"]) = (id(group).into(), "ingress".into());
        let rule = self.cloud.post(ALICE, "security-group-rules", rule).await.ok();
        self.settle().await;
        rule
    }
}

pub fn follow(cloud: &Cloud, host: &Host) -> impl Future<Output = ()> + Send + use<> {
    let (service, host) = (cloud.service.clone(), host.clone());
    async move {
        let dial = || {
            let (near, far) = tokio::io::duplex(1 << 16);
            tokio::spawn(service.serve_host(host.name().into(), far));
            std::future::ready(Ok::<_, Infallible>(near))
        };
        host.follow_network(dial).await;
    }
}

/// A host's state is one snapshot, so a host that knows a new port also has every earlier change.
pub async fn settle(cloud: &Cloud, host: &Host) {
    let network = cloud.list(ADMIN, "networks?name=private").await.remove(0);
    let marker = json!({"binding:host_id": host.name(), "admin_state_up": false, "fixed_ips": []});
    let marker = cloud.port(ADMIN, &network, marker).await.ok();
    host.wait_until_installed(id(&marker)).await.unwrap();
    cloud.delete(ADMIN, "ports", &marker).await.ok();
}

pub struct Guest<'a> {
    lab: &'a Lab,
    pub host: &'a Host,
    pub port: Value,
    server: Child,
    pub lease: String,
}

impl Guest<'_> {
    fn inside(&self, command: &str) -> String {
        format!("exec nsenter -t {} -n {command}", self.server.id().unwrap())
    }

    async fn attempt(&self, command: &str) -> Output {
        self.lab.shell(self.host, &self.inside(command)).output().await.unwrap()
    }

    /// Starts a command that runs until the result is dropped.
    pub fn spawn(&self, command: &str) -> Child {
        self.lab.shell(self.host, &self.inside(command)).stdout(Stdio::null()).spawn().unwrap()
    }

    /// Repeats a command until it succeeds, and returns its output.
    pub async fn eventually(&self, command: &str) -> String {
        let output = until(async || self.attempt(command).await, |output| output.status.success()).await;
        String::from_utf8(output.stdout).unwrap()
    }

    pub async fn cannot(&self, command: &str) {
        let output = self.attempt(command).await;
        assert!(!output.status.success(), "{command}: {output:?}");
    }

    /// A counter of the guest's kernel, such as `IcmpInEchos`.
    pub async fn count(&self, counter: &str) -> u64 {
        let listed = self.eventually(&format!("nstat -asz {counter}")).await;
        listed.split_whitespace().rev().nth(1).unwrap().parse().unwrap()
    }

    pub async fn update(&self, attributes: Value) {
        self.lab.cloud.put(ADMIN, "ports", &self.port, attributes).await.ok();
        self.lab.settle().await;
    }

    pub async fn wait_for_status(&self, status: &str) {
        let path = format!("ports/{}", id(&self.port));
        until(async || self.lab.cloud.get(ADMIN, &path).await.ok(), |port| port["status"] == status).await;
    }

    pub fn mac(&self) -> &str {
        self.port["mac_address"].as_str().unwrap()
    }
}

pub fn ping(target: &str) -> String {
    format!("busybox ping -c1 -W1 {target}")
}

pub fn fetch(target: &str) -> String {
    format!("timeout 1 busybox wget -Y off -qO- http://{target}/")
}

/// The attributes of a port without port security.
pub fn open() -> Value {
    json!({"port_security_enabled": false})
}
