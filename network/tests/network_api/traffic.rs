//! Real packets through OVN. A guest is a network namespace with a web server.

use std::process::{Output, Stdio};

use kodiak_host::{Host, Tap, tap_name};
use kodiak_network::Settings;
use kodiak_service::testing::{skip, until};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Child;
use tokio::task::JoinSet;

use crate::cloud::*;
use crate::machine;
use crate::ovn::with_host;

/// Prints the lease and applies it.
const DHCP_SCRIPT: &str = r#"#!/bin/sh
[ "$1" = bound ] || exit 0
echo "domain $domain"
echo "lease $ip/$mask mtu $mtu file $bootfile routes $staticroutes"
ip address add "$ip/$mask" dev eth0
ip route add 169.254.169.254 dev eth0
ip route add default via "$router"
"#;

pub struct Guest<'a> {
    cloud: &'a Cloud,
    host: &'a Host,
    pub port: Value,
    server: Child,
    pub lease: String,
}

impl<'a> Guest<'a> {
    pub async fn boot(cloud: &'a Cloud, token: &str, network: &Value, attributes: Value) -> Guest<'a> {
        Guest::boot_on(cloud, &cloud.host, cloud.port(token, network, attributes).await.ok()).await
    }

    pub async fn boot_on(cloud: &'a Cloud, host: &'a Host, port: Value) -> Guest<'a> {
        let mut guest = Guest::plug(cloud, host, port).await;
        guest.wait_for_status("ACTIVE").await;
        guest.lease =
            guest.eventually("busybox udhcpc -i eth0 -nq -t1 -T1 -O 121 -O 26 -O 67 -s ./dhcp").await;
        guest
    }

    /// A guest without an address.
    pub async fn plug(cloud: &'a Cloud, host: &'a Host, port: Value) -> Guest<'a> {
        let mut server =
            cloud.shell_on(host, "exec unshare -n sh -c 'echo; exec busybox httpd -f -p 80 -h www'");
        let mut server = server.stdout(Stdio::piped()).spawn().unwrap();
        server.stdout.as_mut().unwrap().read_u8().await.unwrap();
        let (pid, device, mac) =
            (server.id().unwrap(), tap_name(id(&port)), port["mac_address"].as_str().unwrap());
        let create = format!(
            "ip link add {device} type veth peer name eth0 address {mac} netns {pid}
            nsenter -t {pid} -n sh -ec 'ethtool -K eth0 tx off; ip link set eth0 up'"
        );
        let output = cloud.shell_on(host, &create).output().await.unwrap();
        assert!(output.status.success(), "{output:?}");
        host.plug(&Tap { port: id(&port).into(), guest: pid.to_string() }, 1500).await.unwrap();
        Guest { cloud, host, port, server, lease: String::new() }
    }

    pub fn pid(&self) -> u32 {
        self.server.id().unwrap()
    }

    async fn wait_for_status(&self, status: &str) {
        let path = format!("ports/{}", id(&self.port));
        until(async || self.cloud.get(ADMIN, &path).await.ok(), |port| port["status"] == status).await;
    }

    pub fn inside(&self, command: &str) -> String {
        format!("exec nsenter -t {} -n {command}", self.pid())
    }

    async fn attempt(&self, command: &str) -> Output {
        self.cloud.shell_on(self.host, &self.inside(command)).output().await.unwrap()
    }

    /// Repeats a command until it succeeds, and returns its output.
    pub async fn eventually(&self, command: &str) -> String {
        let output = until(async || self.attempt(command).await, |output| output.status.success());
        String::from_utf8(output.await.stdout).unwrap()
    }

    pub async fn cannot(&self, command: &str) {
        let output = self.attempt(command).await;
        assert!(!output.status.success(), "{command}: {output:?}");
    }
}

pub fn ping(target: &str) -> String {
    format!("busybox ping -c1 -W1 {target}")
}

pub fn fetch(target: &str) -> String {
    format!("timeout 1 busybox wget -Y off -qO- http://{target}/")
}

/// Skips the test if not.
pub fn can_run_guests() -> bool {
    let is_installed = std::process::Command::new("busybox").output().is_ok();
    if !is_installed {
        skip("busybox is not installed");
    }
    is_installed
}

/// Writes the guests' files.
pub async fn prepare(cloud: &Cloud) {
    std::fs::write(cloud.folder.path().join("dhcp"), DHCP_SCRIPT).unwrap();
    machine::run(cloud.folder.path(), "chmod +x dhcp; mkdir www; echo hello > www/index.html").await;
}

/// Responds to each request with the guest's address, until the result is dropped.
pub async fn serve_metadata(host: &Host, network: &Value) -> JoinSet<()> {
    let listener = host.metadata_listener(id(network)).await.unwrap();
    JoinSet::from_iter([async move {
        while let Ok((mut stream, peer)) = listener.accept().await {
            let _ = stream.read(&mut [0; 1024]).await;
            let _ = stream.write_all(format!("HTTP/1.0 200 OK\r\n\r\n{}", peer.ip()).as_bytes()).await;
        }
    }])
}

pub async fn with_guests(test: impl AsyncFnOnce(&Cloud)) {
    if !can_run_guests() {
        return;
    }
    with_host(Settings::default(), async |cloud| {
        let _driver = cloud.driver();
        prepare(cloud).await;
        test(cloud).await;
    })
    .await;
}

pub async fn allow(cloud: &Cloud, group: &Value, mut rule: Value) -> Value {
    (rule["security_group_id"], rule["direction"]) = (id(group).into(), "ingress".into());
    let rule = cloud.post(ALICE, "security-group-rules", rule).await.ok();
    cloud.installed().await;
    rule
}

#[tokio::test]
async fn security_groups_and_port_security_filter_traffic() {
    with_guests(async |cloud| {
        let network = cloud.tenant(ALICE, "10.1.0.0/24").await.network;
        let group = cloud.post(ALICE, "security-groups", json!({"name": "web || 1"})).await.ok();
        let at = |address: &str| json!([{"ip_address": address}]);
        let client = Guest::boot(cloud, ALICE, &network, json!({"fixed_ips": at("10.1.0.5")})).await;
        let web = json!({"fixed_ips": at("10.1.0.6"), "security_groups": [id(&group)]});
        let web = Guest::boot(cloud, ALICE, &network, web).await;
        cloud.installed().await;
        web.eventually(&ping("10.1.0.1")).await;
        client.eventually("ip address add 10.1.0.99/24 dev eth0").await;
        let (http, icmp, spoofed) = (fetch("10.1.0.6"), ping("10.1.0.6"), ping("-I 10.1.0.99 10.1.0.1"));
        tokio::join!(client.cannot(&http), client.cannot(&icmp), client.cannot(&spoofed));

        let remote = &client.port["security_groups"][0];
        let rule =
            json!({"protocol": "tcp", "port_range_min": 79, "port_range_max": 81, "remote_group_id": remote});
        let rule = allow(cloud, &group, rule).await;
        allow(cloud, &group, json!({"protocol": "icmp", "remote_ip_prefix": "10.1.0.4"})).await;
        assert_eq!(client.eventually(&http).await, "hello\n");
        client.cannot(&icmp).await;

        cloud.delete(ALICE, "security-group-rules", &rule).await.ok();
        cloud
            .put(ALICE, "ports", &client.port, json!({"allowed_address_pairs": at("10.1.0.97/30")}))
            .await
            .ok();
        allow(cloud, &group, json!({"protocol": 1, "port_range_min": 8, "port_range_max": 0})).await;
        client.eventually(&icmp).await;
        client.eventually(&spoofed).await;
        client.cannot(&http).await;

        let no_addresses = json!({"fixed_ips": [], "allowed_address_pairs": []});
        cloud.put(ALICE, "ports", &client.port, no_addresses).await.ok();
        cloud.installed().await;
        let router = client.inside(&ping("10.1.0.1"));
        until(async || cloud.attempt(&router).await, |output| !output.status.success()).await;

        cloud.put(ALICE, "ports", &web.port, json!({"admin_state_up": false})).await.ok();
        web.wait_for_status("DOWN").await;
        cloud.host.unplug(id(&client.port)).await.unwrap();
        client.wait_for_status("DOWN").await;
    })
    .await;
}

#[tokio::test]
async fn guests_get_leases_metadata_snat_and_floating_ips() {
    with_guests(async |cloud| {
        let Tenant { network, router, .. } = cloud.tenant(ALICE, "10.1.0.0/24").await;
        let options = json!([{"opt_name": "bootfile-name", "opt_value": "a, b}"}]);
        let closed = json!({"security_groups": [], "extra_dhcp_opts": options});
        let guest = Guest::boot(cloud, ALICE, &network, closed).await;
        let routes = "169.254.169.254/32 0.0.0.0 0.0.0.0/0 10.1.0.1";
        assert_eq!(
            guest.lease,
            format!(
                "domain internal\nlease {}/24 mtu 1442 file a, b}} routes {routes}\n",
                address(&guest.port)
            )
        );

        let _metadata = serve_metadata(&cloud.host, &network).await;
        assert_eq!(guest.eventually(&fetch("169.254.169.254")).await, address(&guest.port));

        let group = cloud.post(ALICE, "security-groups", json!({})).await.ok();
        cloud.put(ALICE, "ports", &guest.port, json!({"security_groups": [id(&group)]})).await.ok();
        guest.eventually(&ping("203.0.113.1")).await;
        allow(cloud, &group, json!({"protocol": "tcp", "port_range_min": 80, "port_range_max": 80})).await;
        let floating = json!({"floating_network_id": id(&cloud.public().await), "port_id": id(&guest.port)});
        let floating = cloud.post(ALICE, "floatingips", floating).await.ok();
        let from_outside = fetch(floating["floating_ip_address"].as_str().unwrap());
        until(async || cloud.attempt(&from_outside).await, |output| output.stdout == b"hello\n").await;

        // Another project with the same prefix reaches the floating IP, but not the fixed one.
        let other = cloud.tenant(BOB, "10.1.0.0/16").await.network;
        let other = Guest::boot(cloud, BOB, &other, json!({"fixed_ips": [{"ip_address": "10.1.1.1"}]})).await;
        other.eventually(&from_outside).await;
        other.cannot(&fetch(address(&guest.port))).await;

        // Its router does not forward a source address that it would not translate.
        allow(cloud, &group, json!({"protocol": "icmp"})).await;
        let forged = json!({"allowed_address_pairs": [{"ip_address": "192.0.2.9"}]});
        cloud.put(BOB, "ports", &other.port, forged).await.ok();
        cloud.installed().await;
        other.eventually("ip address add 192.0.2.9/32 dev eth0").await;
        let target = floating["floating_ip_address"].as_str().unwrap();
        let pings_received = "busybox awk '/^Icmp: [0-9]/ { print $10 }' /proc/net/snmp";
        other.cannot(&ping(&format!("-I 192.0.2.9 {target}"))).await;
        assert_eq!(guest.eventually(pings_received).await, "0\n");
        other.eventually(&ping(target)).await;
        assert_ne!(guest.eventually(pings_received).await, "0\n");

        let slaac = json!({"network_id": id(&network), "cidr": "fd00::/64", "ipv6_ra_mode": "slaac"});
        let slaac = cloud.post(ALICE, "subnets", slaac).await.ok();
        cloud.interface(ALICE, "add", &router, json!({"subnet_id": id(&slaac)})).await.ok();
        cloud.installed().await;
        guest.eventually("sh -ec 'ip link set eth0 down; ip link set eth0 up'").await;
        guest.eventually(&ping("fd00::1")).await;
    })
    .await;
}

/// OVN only logs a match or an option that it cannot parse, and parses only those of a plugged port.
#[tokio::test]
async fn ovn_parses_every_kind_of_rule_and_dhcp_option() {
    with_guests(async |cloud| {
        let Tenant { network, subnet, router } = cloud.tenant(ALICE, "10.1.0.0/24").await;
        let routes: Vec<Value> = (0..20).map(|at| json!({"destination": format!("10.9.0.{at}/32"), "nexthop": "10.1.0.9"})).collect();
        cloud.put(ALICE, "subnets", &subnet, json!({"host_routes": routes, "dns_nameservers": ["10.1.0.2", "10.1.0.3"]})).await.ok();
        let stateful = json!({"network_id": id(&network), "cidr": "fd00::/64", "dns_nameservers": ["fd00::53"],
            "ipv6_ra_mode": "dhcpv6-stateful", "ipv6_address_mode": "dhcpv6-stateful"});
        let stateful = cloud.post(ALICE, "subnets", stateful).await.ok();
        cloud.interface(ALICE, "add", &router, json!({"subnet_id": id(&stateful)})).await.ok();
        let group = cloud.list(ALICE, "security-groups").await.remove(0);
        for (ethertype, prefix) in [("IPv4", "10.2.3.4/24"), ("IPv6", "fd01::1")] {
            for (protocol, range) in [("tcp", [1, 65535]), ("udp", [53, 53]), ("sctp", [5, 9]), ("icmp", [3, 4])] {
                let rule = json!({"ethertype": ethertype, "protocol": protocol, "remote_ip_prefix": prefix,
                    "port_range_min": range[0], "port_range_max": range[1]});
                allow(cloud, &group, rule).await;
            }
            allow(cloud, &group, json!({"ethertype": ethertype, "protocol": "vrrp", "remote_group_id": id(&group)})).await;
        }
        let option = |name: &str, value: &str| json!({"opt_name": name, "opt_value": value});
        let mut options = vec![option("mtu", "1300"), json!({"opt_name": "23", "opt_value": "fd00::54", "ip_version": 6})];
        options.extend(["6", "7", "42", "150"].map(|code| option(code, "10.1.0.7,10.1.0.8")));
        options.extend(["15", "66", "67", "210", "252"].map(|code| option(code, "example")));
        let guest = Guest::boot(cloud, ALICE, &network, json!({"extra_dhcp_opts": options})).await;
        assert!(guest.lease.contains("mtu 1300 file example") && guest.lease.contains("10.9.0.19/32"), "{}", guest.lease);
        cloud.installed().await;
        let log = cloud.run("cat host/log/ovn-controller.log host/log/ovn-northd.log").await;
        assert!(!log.contains("|lflow|") && !log.contains("|northd|"), "{log}");
    })
    .await;
}
