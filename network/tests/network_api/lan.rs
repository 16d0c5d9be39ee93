//! What the API allows on the machines' LAN. `tests/setup/test_lan.py` has the packets.

use kodiak_host::LanFacts;
use serde_json::{Value, json};

use crate::cloud::*;
use crate::rbac::policy;

fn facts(subnet: &str) -> LanFacts {
    let mut facts = LanFacts::default();
    facts.subnet = Some(subnet.parse().unwrap());
    facts.gateway = facts.subnet.and_then(|subnet| subnet.hosts().next());
    facts.mtu = 1500;
    facts
}

async fn lan(cloud: &Cloud) -> Value {
    assert_eq!(cloud.service.ensure_lan_network(&facts("192.168.1.0/24")).await.unwrap(), "lan");
    let [network] = cloud.list(ADMIN, "networks?name=lan").await.try_into().unwrap();
    network
}

#[tokio::test]
async fn the_network_is_created_once_and_refuses_another_lan() {
    on_each_cloud(async |cloud| {
        let network = lan(cloud).await;
        assert_eq!(lan(cloud).await, network);
        assert_eq!((&network["kodiak:lan"], &network["mtu"]), (&json!(true), &json!(1500)));

        let error = cloud.service.ensure_lan_network(&facts("192.168.2.0/24")).await.unwrap_err();
        assert!(error.to_string().contains("192.168.2.0/24"), "{error}");
        assert!(error.to_string().contains("has 192.168.1.0/24"), "{error}");

        let mut facts = facts("192.168.1.0/24");
        facts.is_gateway_named = true;
        cloud.service.ensure_lan_network(&facts).await.unwrap();
        facts.gateway = Some([192, 168, 1, 254].into());
        let error = cloud.service.ensure_lan_network(&facts).await.unwrap_err();
        assert!(error.to_string().contains("--gateway 192.168.1.254"), "{error}");
        facts.is_gateway_named = false;
        cloud.service.ensure_lan_network(&facts).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn a_port_waits_for_a_lease_unless_it_has_a_static_address_or_one_of_a_range() {
    on_each_cloud(async |cloud| {
        let network = lan(cloud).await;
        let leased = cloud.port(ADMIN, &network, json!({})).await.ok();
        assert_eq!((&leased["kodiak:lan_dhcp"], &leased["fixed_ips"]), (&json!(true), &json!([])));
        let any = json!({"fixed_ips": [{"subnet_id": network["subnets"][0]}]});
        cloud.port(ADMIN, &network, any).await.fails("409");
        let pair = json!({"allowed_address_pairs": [{"ip_address": "192.168.1.9"}]});
        cloud.put(ADMIN, "ports", &leased, pair).await.fails("400");

        let chosen = json!({"fixed_ips": [{"ip_address": "192.168.1.50"}]});
        let fixed = cloud.put(ADMIN, "ports", &leased, chosen).await.ok();
        assert_eq!((&fixed["kodiak:lan_dhcp"], address(&fixed)), (&Value::Null, "192.168.1.50"));

        let subnet = cloud.list(ADMIN, "subnets?name=lan-ipv4").await.remove(0);
        cloud.put(ADMIN, "subnets", &subnet, json!({"enable_dhcp": true})).await.fails("400");
        let range = json!({"enable_dhcp": true, "allocation_pools": [{"start": "192.168.1.60", "end": "192.168.1.60"}]});
        cloud.put(ADMIN, "subnets", &subnet, range).await.ok();
        assert_eq!(address(&cloud.port(ADMIN, &network, json!({})).await.ok()), "192.168.1.60");
        cloud.port(ADMIN, &network, json!({})).await.fails("409");
    })
    .await;
}

#[tokio::test]
async fn the_lan_gets_no_router() {
    on_each_cloud(async |cloud| {
        let network = lan(cloud).await;
        let router = cloud.post(ADMIN, "routers", json!({})).await.ok();
        let port =
            cloud.port(ADMIN, &network, json!({"fixed_ips": [{"ip_address": "192.168.1.50"}]})).await.ok();

        for interface in [json!({"subnet_id": network["subnets"][0]}), json!({"port_id": id(&port)})] {
            cloud.interface(ADMIN, "add", &router, interface).await.fails("400");
        }
        cloud.put(ADMIN, "networks", &network, json!({"router:external": true})).await.fails("400");
    })
    .await;
}

#[tokio::test]
async fn only_an_administrator_gives_access_and_exceptions() {
    on_each_cloud(async |cloud| {
        let shared = lan(cloud).await;
        cloud.port(ALICE, &shared, json!({})).await.fails("404");
        cloud.post(ADMIN, "rbac-policies", policy(&shared, "alice")).await.ok();

        let mut vlan = json!({
            "provider:network_type": "vlan",
            "provider:physical_network": "kodiak-lan",
            "provider:segmentation_id": 20,
        });
        cloud.post(ALICE, "networks", vlan.clone()).await.fails("403");
        vlan["project_id"] = "alice".into();
        let owned = cloud.post(ADMIN, "networks", vlan).await.ok();
        let subnet = json!({"network_id": id(&owned), "cidr": "192.168.1.0/24", "project_id": "alice"});
        cloud.post(ALICE, "subnets", subnet.clone()).await.fails("403");
        let subnet = cloud.post(ADMIN, "subnets", subnet).await.ok();
        cloud.put(ALICE, "subnets", &subnet, json!({"gateway_ip": null})).await.fails("403");
        cloud.put(ALICE, "networks", &owned, json!({"port_security_enabled": false})).await.fails("403");

        for network in [shared, owned] {
            let port = cloud.port(ALICE, &network, json!({})).await.ok();
            for exception in [
                json!({"mac_address": "02:00:00:00:00:01"}),
                json!({"fixed_ips": [{"ip_address": "192.168.1.77"}]}),
                json!({"allowed_address_pairs": [{"ip_address": "192.168.1.1"}]}),
                json!({"port_security_enabled": false, "security_groups": []}),
            ] {
                cloud.port(ALICE, &network, exception.clone()).await.fails("403");
                cloud.put(ALICE, "ports", &port, exception).await.fails("403");
            }
            cloud
                .put(ADMIN, "ports", &port, json!({"port_security_enabled": false, "security_groups": []}))
                .await
                .ok();
        }
    })
    .await;
}
