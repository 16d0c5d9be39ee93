//! A machine for the contract suite: a network namespace with one interface and a web server.

use std::process::Stdio;

use kodiak_service::testing::until;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::Child;

use super::Backend;
use crate::cloud::{ADMIN, Cloud, id};

pub struct Guest<'a> {
    cloud: &'a Cloud,
    /// Null for a machine outside the cloud.
    pub port: Value,
    server: Child,
}

impl<'a> Guest<'a> {
    /// `device` is the other end of its interface. It stays down.
    pub async fn machine(cloud: &'a Cloud, device: &str, mac: &str) -> Guest<'a> {
        cloud.run("mkdir -p www; echo hello > www/index.html").await;
        let mut server = cloud.shell("exec unshare -n sh -c 'echo; exec busybox httpd -f -p 80 -h www'");
        let mut server = server.stdout(Stdio::piped()).spawn().unwrap();
        server.stdout.as_mut().unwrap().read_u8().await.unwrap();
        let pid = server.id().unwrap();
        let wire = format!(
            "ip link add {device} type veth peer name eth0 address {mac} netns {pid}
            nsenter -t {pid} -n sh -ec 'ethtool -K eth0 tx off; ip link set eth0 up'"
        );
        cloud.run(&wire).await;
        Guest { cloud, port: Value::Null, server }
    }

    /// Creates, binds and plugs a port. The guest has the port's addresses, each in a /24 or a /64.
    pub async fn boot(
        cloud: &'a Cloud,
        backend: &impl Backend,
        network: &Value,
        mut attributes: Value,
    ) -> Guest<'a> {
        attributes["binding:host_id"] = json!(cloud.host.name());
        let port = cloud.port(ADMIN, network, attributes).await.ok();
        let device = kodiak_host::tap_name(id(&port));
        let mut guest = Guest::machine(cloud, &device, port["mac_address"].as_str().unwrap()).await;
        backend.plug(cloud, &device, &port).await;
        for fixed in port["fixed_ips"].as_array().unwrap() {
            guest.add_address(fixed["ip_address"].as_str().unwrap()).await;
        }
        let path = format!("ports/{}", id(&port));
        guest.port =
            until(async || cloud.get(ADMIN, &path).await.ok(), |port| port["status"] == "ACTIVE").await;
        guest
    }

    pub async fn add_address(&self, address: &str) {
        let suffix = if address.contains(':') { "/64 dev eth0 nodad" } else { "/24 dev eth0" };
        self.cloud.run(&self.inside(&format!("ip address add {address}{suffix}"))).await;
    }

    pub async fn update(&self, attributes: Value) {
        self.cloud.put(ADMIN, "ports", &self.port, attributes).await.ok();
    }

    fn inside(&self, command: &str) -> String {
        format!("exec nsenter -t {} -n {command}", self.server.id().unwrap())
    }

    /// Repeats a command until it succeeds, and returns its output.
    #[track_caller]
    pub fn can(&self, command: &str) -> impl Future<Output = String> {
        let script = self.inside(command);
        let attempt = async move || self.cloud.attempt(&script).await;
        let output = until(attempt, |output| output.status.success());
        async { String::from_utf8(output.await.stdout).unwrap() }
    }

    pub async fn cannot(&self, command: &str) {
        let output = self.cloud.attempt(&self.inside(command)).await;
        assert!(!output.status.success(), "{command}: {output:?}");
    }

    /// Repeats a command that worked until it fails.
    #[track_caller]
    pub fn loses(&self, command: &str) -> impl Future<Output = std::process::Output> {
        let script = self.inside(command);
        until(async move || self.cloud.attempt(&script).await, |output| !output.status.success())
    }
}

pub fn ping(target: &str) -> String {
    format!("busybox ping -c1 -W1 {target}")
}

pub fn fetch(target: &str) -> String {
    format!("timeout 1 busybox wget -Y off -qO- http://{target}/")
}
