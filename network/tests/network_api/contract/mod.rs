//! The contract of a primary driver. The API refuses a feature, or the feature works with real packets.

mod guest;

use std::panic::AssertUnwindSafe;

use futures_util::FutureExt;
use kodiak_host::Tap;
use kodiak_network::Settings;
use kodiak_service::db::{Database, DatabaseSettings};
use kodiak_service::testing::skip;
use serde_json::{Value, json};

use self::guest::fetch;
pub use self::guest::{Guest, ping};
use crate::cloud::*;

const DHCP_SCRIPT: &str = r#"#!/bin/sh
[ "$1" != bound ] || echo "$ip/$mask mtu $mtu dns $dns file $bootfile routes $staticroutes"
"#;
const LEASE: &str = "busybox udhcpc -i eth0 -nq -t1 -T1 -O 121 -O 26 -O 67 -s ./print-lease";

/// What differs between back ends.
pub trait Backend {
    /// Attaches a veth, which has the name of the port's tap.
    async fn plug(&self, cloud: &Cloud, _device: &str, port: &Value) {
        cloud.host.plug(&Tap { port: id(port).into(), guest: "guest".into() }, 1500).await.unwrap();
    }

    /// Connects the veth `provider0` to the physical network `public`, as an access port if there is a VLAN.
    async fn attach_provider(&self, cloud: &Cloud, vlan: Option<u16>) {
        let tag = vlan.map(|vlan| format!("tag={vlan}")).unwrap_or_default();
        cloud
            .run(&format!("ovs-vsctl --if-exists del-port provider0 -- add-port br-ex provider0 {tag}"))
            .await;
    }

    /// Waits until the data path has every committed change.
    async fn settle(&self, cloud: &Cloud);
}

/// Starts and supervises the host, runs the test, and stops the host even if the test fails.
pub async fn with_backend(
    settings: Settings,
    adjust: impl FnOnce(&mut kodiak_host::Settings),
    test: impl AsyncFnOnce(&Cloud),
) {
    let folder = tempfile::tempdir().unwrap();
    let file = DatabaseSettings { file: folder.path().join("test.db"), ..Default::default() };
    let cloud = Cloud::with(Database::open(&file).await.unwrap(), settings, adjust).await;
    if let Some(missing) = cloud.host.prerequisites().iter().find(|check| !check.ok) {
        return skip(&format!("the host lacks {}", missing.name));
    }
    if std::process::Command::new("busybox").output().is_err() {
        return skip("busybox is not installed");
    }
    let run = async {
        cloud.host.start().await.unwrap();
        let (_driver, (_stop, stopped)) = (cloud.driver(), tokio::sync::watch::channel(false));
        tokio::select! {
            () = cloud.host.supervise(stopped) => unreachable!("nothing stops the supervision"),
            () = test(&cloud) => {}
        }
    };
    let outcome = AssertUnwindSafe(Box::pin(run)).catch_unwind().await;
    cloud.host.stop().await.unwrap();
    outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}

/// The host and the driver must be running.
pub async fn run(cloud: &Cloud, backend: &impl Backend) {
    std::fs::write(cloud.folder.path().join("print-lease"), DHCP_SCRIPT).unwrap();
    cloud.run("chmod +x print-lease").await;
    let flat = Box::pin(provider_networks(cloud, backend)).await;
    let network = accepted(cloud.post(ADMIN, "networks", json!({})).await).unwrap_or(flat);
    let subnet = json!({"network_id": id(&network), "cidr": "10.1.0.0/24", "dns_nameservers": ["10.1.0.53"]});
    let subnet = cloud.post(ADMIN, "subnets", subnet).await.ok();
    let ipv6 = json!({"network_id": id(&network), "cidr": "fd01::/64", "enable_dhcp": false});
    let has_ipv6 = accepted(cloud.post(ADMIN, "subnets", ipv6).await).is_some();
    let host = |number: u8| match has_ipv6 {
        true => at(&[&format!("10.1.0.{number}"), &format!("fd01::{number}")]),
        false => at(&[&format!("10.1.0.{number}")]),
    };
    let client = Guest::boot(cloud, backend, &network, host(5)).await;
    let server = Guest::boot(cloud, backend, &network, host(6)).await;
    assert_eq!(client.can(&fetch("10.1.0.6")).await, "hello\n");
    if has_ipv6 {
        client.can(&ping("fd01::6")).await;
    }
    let suite = Suite { cloud, backend, network, subnet, has_ipv6, client, server };
    Box::pin(suite.isolation()).await;
    Box::pin(suite.dhcp()).await;
    Box::pin(suite.admin_state()).await;
    Box::pin(suite.routers()).await;
    Box::pin(suite.security_groups()).await;
}

/// The resource, or `None` if the driver lacks the feature. Any other refusal fails the test.
#[track_caller]
fn accepted(response: Response) -> Option<Value> {
    if response.status.is_success() {
        return Some(response.ok());
    }
    response.fails("400 FeatureNotSupported");
    None
}

/// The attributes of a port with these addresses.
fn at(addresses: &[&str]) -> Value {
    json!({"fixed_ips": addresses.iter().map(|address| json!({"ip_address": address})).collect::<Vec<_>>()})
}

/// A guest reaches a machine on the physical network, and a VLAN only its own. Returns the flat network.
async fn provider_networks(cloud: &Cloud, backend: &impl Backend) -> Value {
    let outside = Guest::machine(cloud, "provider0", "02:00:00:00:00:01").await;
    outside.add_address("10.7.0.9").await;
    cloud.run("ip link set provider0 up").await;
    let guest_on = async |network: &Value, address: &str| {
        let subnet = json!({"network_id": id(network), "cidr": "10.7.0.0/24", "enable_dhcp": false});
        cloud.post(ADMIN, "subnets", subnet).await.ok();
        Guest::boot(cloud, backend, network, at(&[address])).await
    };
    let provider = |kind: &str| json!({"provider:network_type": kind, "provider:physical_network": "public"});
    let flat = match cloud.list(ADMIN, "networks?name=public").await.pop() {
        Some(public) => public,
        None => cloud.post(ADMIN, "networks", provider("flat")).await.ok(),
    };
    let untagged = guest_on(&flat, "10.7.0.5").await;
    backend.attach_provider(cloud, None).await;
    untagged.can(&fetch("10.7.0.9")).await;
    let mut vlan = provider("vlan");
    vlan["provider:segmentation_id"] = json!(70);
    if let Some(vlan) = accepted(cloud.post(ADMIN, "networks", vlan).await) {
        let tagged = guest_on(&vlan, "10.7.0.6").await;
        backend.settle(cloud).await;
        tagged.cannot(&ping("10.7.0.9")).await;
        backend.attach_provider(cloud, Some(70)).await;
        tagged.can(&fetch("10.7.0.9")).await;
        untagged.loses(&ping("10.7.0.9")).await;
    }
    flat
}

/// Two guests on one network, with the default security group if the driver has groups.
struct Suite<'a, B> {
    cloud: &'a Cloud,
    backend: &'a B,
    network: Value,
    subnet: Value,
    has_ipv6: bool,
    /// 10.1.0.5
    client: Guest<'a>,
    /// 10.1.0.6
    server: Guest<'a>,
}

impl<B: Backend> Suite<'_, B> {
    /// Checks the extension list as well.
    async fn advertised(&self, alias: &str, response: Response) -> Option<Value> {
        let resource = accepted(response);
        let extension = self.cloud.get(ADMIN, &format!("extensions/{alias}")).await;
        assert_eq!(extension.status.is_success(), resource.is_some(), "{alias}");
        resource
    }

    async fn isolation(&self) {
        let Suite { cloud, backend, client, .. } = self;
        let Some(other) = accepted(cloud.post(ADMIN, "networks", json!({})).await) else {
            let flat = json!({"provider:network_type": "flat", "provider:physical_network": "public"});
            return cloud.post(ADMIN, "networks", flat).await.fails("4");
        };
        cloud.post(ADMIN, "subnets", json!({"network_id": id(&other), "cidr": "10.1.0.0/24"})).await.ok();
        // Without port security, only the networks separate these guests from the client.
        let open = |address| {
            let mut port = at(&[address]);
            port["port_security_enabled"] = json!(false);
            port
        };
        let stranger = Guest::boot(cloud, *backend, &other, open("10.1.0.7")).await;
        let _neighbour = Guest::boot(cloud, *backend, &other, open("10.1.0.8")).await;
        let _own = Guest::boot(cloud, *backend, &self.network, open("10.1.0.9")).await;
        stranger.can(&ping("10.1.0.8")).await;
        client.can(&ping("10.1.0.9")).await;
        let (inward, outward) = (ping("10.1.0.9"), ping("10.1.0.8"));
        tokio::join!(stranger.cannot(&inward), client.cannot(&outward));
    }

    async fn dhcp(&self) {
        let Suite { cloud, client, subnet, .. } = self;
        let route = json!([{"destination": "10.9.0.0/16", "nexthop": "10.1.0.2"}]);
        let served = json!({"enable_dhcp": true, "host_routes": route});
        if accepted(cloud.put(ADMIN, "subnets", subnet, served).await).is_some() {
            self.backend.settle(cloud).await;
            let lease = client.can(LEASE).await;
            let expected = format!("10.1.0.5/24 mtu {} dns 10.1.0.53 ", self.network["mtu"]);
            assert!(lease.starts_with(&expected) && lease.contains("10.9.0.0/16 10.1.0.2"), "{lease}");
        } else {
            assert_eq!(subnet["enable_dhcp"], false);
        }
        let options = json!({"extra_dhcp_opts": [{"opt_name": "bootfile-name", "opt_value": "boot"}]});
        let response = cloud.put(ADMIN, "ports", &client.port, options).await;
        if self.advertised("extra_dhcp_opt", response).await.is_some() {
            self.backend.settle(cloud).await;
            let lease = client.can(LEASE).await;
            assert!(lease.contains(" file boot "), "{lease}");
        }
    }

    async fn admin_state(&self) {
        let Suite { cloud, client, .. } = self;
        for (path, resource) in [("ports", &self.server.port), ("networks", &self.network)] {
            if accepted(cloud.put(ADMIN, path, resource, json!({"admin_state_up": false})).await).is_some() {
                client.loses(&ping("10.1.0.6")).await;
                cloud.put(ADMIN, path, resource, json!({"admin_state_up": true})).await.ok();
            }
            client.can(&ping("10.1.0.6")).await;
        }
    }

    async fn routers(&self) {
        let Suite { cloud, client, .. } = self;
        let slaac = json!({"network_id": id(&self.network), "cidr": "fd02::/64", "ipv6_ra_mode": "slaac"});
        let slaac = accepted(cloud.post(ADMIN, "subnets", slaac).await);
        let Some(router) = self.advertised("router", cloud.post(ADMIN, "routers", json!({})).await).await
        else {
            let floating = json!({"floating_network_id": id(&self.network)});
            assert_eq!((accepted(cloud.post(ADMIN, "floatingips", floating).await), slaac), (None, None));
            return;
        };
        let public = cloud.public().await;
        let outer = cloud.list(ADMIN, "subnets?name=public-subnet").await.remove(0);
        let gateway = json!({"network_id": id(&public), "external_fixed_ips": [{"subnet_id": id(&outer)}]});
        cloud.put(ADMIN, "routers", &router, json!({"external_gateway_info": gateway})).await.ok();
        cloud.interface(ADMIN, "add", &router, json!({"subnet_id": id(&self.subnet)})).await.ok();
        client.can("ip route add default via 10.1.0.1").await;
        client.can(&ping("203.0.113.1")).await;

        self.server.can("ip route add default via 10.1.0.1").await;
        let group = &self.server.port["security_groups"][0];
        let web = json!({"security_group_id": group, "direction": "ingress", "protocol": "tcp"});
        cloud.post(ADMIN, "security-group-rules", web).await.ok();
        let floating = json!({"floating_network_id": id(&public), "subnet_id": id(&outer), "port_id": id(&self.server.port)});
        let floating = cloud.post(ADMIN, "floatingips", floating).await.ok();
        let script = fetch(floating["floating_ip_address"].as_str().unwrap());
        kodiak_service::testing::until(async || cloud.attempt(&script).await, |got| got.stdout == b"hello\n")
            .await;

        if let Some(slaac) = slaac {
            cloud.interface(ADMIN, "add", &router, json!({"subnet_id": id(&slaac)})).await.ok();
            self.backend.settle(cloud).await;
            client.can("sh -ec 'ip link set eth0 down; ip link set eth0 up'").await;
            client.add_address("fd01::5").await;
            client.can(&ping("fd02::1")).await;
        }
    }

    async fn security_groups(&self) {
        let Suite { cloud, backend, client, server, .. } = self;
        let response = cloud.post(ADMIN, "security-groups", json!({})).await;
        let Some(group) = self.advertised("security-group", response).await else {
            assert_eq!(cloud.list(ADMIN, "security-groups").await, [] as [Value; 0]);
            assert_eq!(client.port["security_groups"], json!([]));
            let secured = json!({"port_security_enabled": true});
            return assert_eq!(accepted(cloud.put(ADMIN, "ports", &client.port, secured).await), None);
        };
        let allow = async |mut rule: Value| {
            (rule["security_group_id"], rule["direction"]) = (id(&group).into(), "ingress".into());
            cloud.post(ADMIN, "security-group-rules", rule).await.ok()
        };
        let (http, icmp, spoofed) = (fetch("10.1.0.6"), ping("10.1.0.6"), ping("-I 10.1.0.99 10.1.0.6"));
        server.update(json!({"security_groups": [id(&group)]})).await;
        tokio::join!(client.loses(&http), client.loses(&icmp));
        if self.has_ipv6 {
            client.loses(&ping("fd01::6")).await;
            allow(json!({"ethertype": "IPv6", "protocol": "icmp"})).await;
            client.can(&ping("fd01::6")).await;
        }
        let remote = &client.port["security_groups"][0];
        let web =
            json!({"protocol": "tcp", "port_range_min": 80, "port_range_max": 80, "remote_group_id": remote});
        let web = allow(web).await;
        backend.settle(cloud).await;
        client.can(&http).await;
        client.cannot(&icmp).await;
        cloud.delete(ADMIN, "security-group-rules", &web).await.ok();
        allow(json!({"protocol": "icmp", "remote_ip_prefix": "10.1.0.0/24"})).await;
        client.can(&icmp).await;
        client.loses(&http).await;

        client.add_address("10.1.0.99").await;
        backend.settle(cloud).await;
        client.cannot(&spoofed).await;
        client.update(json!({"allowed_address_pairs": [{"ip_address": "10.1.0.99"}]})).await;
        client.can(&spoofed).await;
    }
}

pub struct Ovn;

impl Backend for Ovn {
    async fn settle(&self, cloud: &Cloud) {
        cloud.installed().await;
    }
}

#[tokio::test]
async fn ovn_keeps_the_contract() {
    with_backend(Settings::default(), |_| {}, async |cloud| run(cloud, &Ovn).await).await;
}
