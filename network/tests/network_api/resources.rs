//! Address allocation, dependencies between resources, and bad input.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::cloud::*;

#[tokio::test]
async fn deleted_defaults_do_not_return() {
    on_each_cloud(async |cloud| {
        let router = cloud.list(ADMIN, "routers").await.remove(0);
        let private = cloud.list(ADMIN, "networks?name=private").await.remove(0);
        cloud.interface(ADMIN, "remove", &router, json!({"subnet_id": private["subnets"][0]})).await.ok();
        cloud.delete(ADMIN, "networks", &private).await.ok();
        cloud.service.bootstrap("admin").await.unwrap();
        assert_eq!(cloud.list(ADMIN, "networks").await, [cloud.public().await]);
    })
    .await;
}

fn bad_subnets() -> Vec<(Value, &'static str)> {
    let pool = |start: &str, end: &str| json!({"start": start, "end": end});
    let with = |name: &str, value: Value| json!({"cidr": "10.2.0.0/24", name: value});
    let malformed = ["10.2.0.0", "10.2.0.0/33", "010.2.0.0/24", "10.2.0.0/24 || 1", ""];
    let reserved = ["0.0.0.0/0", "::/0", "127.0.0.0/24", "169.254.0.0/16", "224.0.0.0/24", "fe80::/64"];
    let overlapping = ["10.1.0.0/24", "10.1.0.128/25", "10.0.0.0/8"];
    let cidrs = [&malformed[..], &reserved, &overlapping]
        .concat()
        .into_iter()
        .map(|cidr| (json!({"cidr": cidr}), "400"));
    let others = [
        (json!({}), "400"),
        (json!({"cidr": "10.2.0.0/32"}), "400"),
        (json!({"cidr": "fd00::/80", "ipv6_address_mode": "slaac"}), "400"),
        (with("ip_version", json!(6)), "400"),
        (with("gateway_ip", json!("10.3.0.1")), "400"),
        (with("dns_nameservers", json!(["::1"])), "400"),
        (with("name", json!("a\0b")), "400"),
        (with("name", json!("n".repeat(256))), "400"),
        (with("segment_id", json!("x")), "400"),
        (with("allocation_pools", json!([pool("10.2.0.9", "10.2.0.2")])), "400 InvalidAllocationPool"),
        (with("allocation_pools", json!([pool("10.2.0.2", "ffff::")])), "400 OutOfBoundsAllocationPool"),
        (with("allocation_pools", json!([pool("10.2.0.1", "10.2.0.9")])), "409 GatewayConflict"),
        (
            with("allocation_pools", json!([pool("10.2.0.2", "10.2.0.9"), pool("10.2.0.9", "10.2.0.10")])),
            "409 Overlapping",
        ),
    ];
    cidrs.chain(others).collect()
}

#[tokio::test]
async fn bad_input_is_refused_and_leaves_nothing() {
    on_each_cloud(async |cloud| {
        let Tenant { network, router, .. } = cloud.tenant(ALICE, "10.1.0.0/24").await;
        let port = cloud.port(ALICE, &network, json!({})).await.ok();
        let before = cloud.everything().await;
        for (mut subnet, error) in bad_subnets() {
            subnet["network_id"] = id(&network).into();
            cloud.post(ALICE, "subnets", subnet).await.fails(error);
        }
        let option = |name: &str, value: &str| json!({"extra_dhcp_opts": [{"opt_name": name, "opt_value": value}]});
        for (attributes, error) in [
            (json!({"fixed_ips": port["fixed_ips"]}), "409 IpAddressAlreadyAllocated"),
            (json!({"fixed_ips": [{"ip_address": "10.1.0.255"}]}), "400 InvalidIpForSubnet"),
            (json!({"fixed_ips": [{"ip_address": "10.9.0.1"}]}), "400 InvalidIpForNetwork"),
            (json!({"mac_address": port["mac_address"]}), "409 MacAddressInUse"),
            (json!({"mac_address": kodiak_host::METADATA_MAC}), "409 MacAddressInUse"),
            (json!({"mac_address": "ff:ff:ff:ff:ff:ff"}), "400"),
            (json!({"allowed_address_pairs": [{"ip_address": "10.0.0.1 || ip"}]}), "400"),
            (json!({"port_security_enabled": false, "security_groups": port["security_groups"]}), "400"),
            (json!({"binding:vnic_type": "direct"}), "400"),
            (option("bootfile-name", "a\", router = 1.2.3.4"), "400"),
            (option("unknown", "a"), "400"),
        ] {
            cloud.port(ALICE, &network, attributes).await.fails(error);
        }
        let bulk = json!({"ports": [{"network_id": id(&network)}, {"network_id": "missing"}]});
        cloud.call(ALICE, "POST", "ports", bulk).await.fails("404 NetworkNotFound");
        let routes = json!({"routes": [{"destination": "10.7.0.0/24", "nexthop": "10.8.0.1"}], "external_gateway_info": null});
        cloud.put(ALICE, "routers", &router, routes).await.fails("400 InvalidRoutes");
        cloud.put(ALICE, "networks", &network, json!({"mtu": 9000})).await.fails("400");
        cloud.put(ALICE, "networks", &network, json!({"project_id": "bob"})).await.fails("400");
        cloud.get(ALICE, "networks/a%00").await.fails("400");
        assert_eq!(cloud.everything().await, before);
    })
    .await;
}

#[tokio::test]
async fn concurrent_requests_exhaust_a_pool_without_duplicates() {
    on_each_cloud(async |cloud| {
        let network = cloud.tenant(ALICE, "10.1.0.0/26").await.network;
        let responses = join_all((0..64).map(|_| cloud.port(ALICE, &network, json!({})))).await;
        let (created, refused): (Vec<_>, Vec<_>) =
            responses.into_iter().partition(|response| response.status == 201);
        refused.iter().for_each(|response| response.fails("409 IpAddressGenerationFailure"));
        let ports: Vec<Value> = created.into_iter().map(Response::ok).collect();
        assert_eq!((ports.iter().map(address).collect::<BTreeSet<_>>().len(), refused.len()), (61, 3));
        cloud.delete(ALICE, "ports", &ports[7]).await.ok();
        assert_eq!(address(&cloud.port(ALICE, &network, json!({})).await.ok()), address(&ports[7]));
    })
    .await;
}

#[tokio::test]
async fn ipv6_ranges_may_be_huge_and_slaac_addresses_follow_the_mac() {
    on_each_cloud(async |cloud| {
        let network = cloud.tenant(ALICE, "2000::/3").await.network;
        let port = cloud.port(ALICE, &network, json!({"mac_address": "02:00:00:00:00:01"})).await.ok();
        assert!(address(&port).starts_with("2000::"));
        let slaac = json!({"network_id": id(&network), "cidr": "fd00::/64", "ipv6_address_mode": "slaac"});
        let subnet = cloud.post(ALICE, "subnets", slaac).await.ok();
        assert_eq!(cloud.list(ALICE, "ports?fixed_ips=ip_address=fd00:0::ff:fe00:1").await.len(), 1);
        let moved = cloud.put(ALICE, "ports", &port, json!({"mac_address": "02:00:00:00:00:02"})).await.ok();
        assert_eq!(
            (address(&moved), &moved["fixed_ips"][1]["ip_address"]),
            (address(&port), &json!("fd00::ff:fe00:2"))
        );
        cloud.delete(ALICE, "subnets", &subnet).await.ok();
        assert_eq!(
            cloud.get(ALICE, &format!("ports/{}", id(&port))).await.ok()["fixed_ips"],
            port["fixed_ips"]
        );
    })
    .await;
}

#[tokio::test]
async fn resources_in_use_cannot_be_removed() {
    on_each_cloud(async |cloud| {
        let (Tenant { network, subnet, router }, public) =
            (cloud.tenant(ALICE, "10.1.0.0/24").await, cloud.public().await);
        let group = cloud.post(ALICE, "security-groups", json!({})).await.ok();
        let port = cloud.port(ALICE, &network, json!({"security_groups": [id(&group)]})).await.ok();
        let floating = json!({"floating_network_id": id(&public), "port_id": id(&port)});
        cloud.post(ALICE, "floatingips", floating.clone()).await.ok();
        let interface = cloud.list(ALICE, &format!("ports?device_id={}", id(&router))).await.remove(0);
        let by_subnet = json!({"subnet_id": id(&subnet)});
        cloud.post(ALICE, "floatingips", floating).await.fails("409 FloatingIPPortAlreadyAssociated");
        cloud.delete(ALICE, "networks", &network).await.fails("409 NetworkInUse");
        cloud.delete(ALICE, "subnets", &subnet).await.fails("409 SubnetInUse");
        cloud.delete(ALICE, "routers", &router).await.fails("409 RouterInUse");
        cloud.delete(ALICE, "security-groups", &group).await.fails("409 SecurityGroupInUse");
        cloud.delete(ALICE, "ports", &interface).await.fails("409 ServicePortInUse");
        cloud
            .put(ALICE, "ports", &interface, json!({"device_id": "other"}))
            .await
            .fails("409 ServicePortInUse");
        cloud.put(ALICE, "ports", &port, json!({"fixed_ips": []})).await.fails("409");
        cloud.put(ALICE, "subnets", &subnet, json!({"gateway_ip": null})).await.fails("409 GatewayIpInUse");
        cloud
            .put(ALICE, "routers", &router, json!({"external_gateway_info": {}}))
            .await
            .fails("409 RouterExternal");
        cloud.put(ADMIN, "networks", &public, json!({"router:external": false})).await.fails("409");
        cloud.interface(ALICE, "remove", &router, by_subnet.clone()).await.fails("409 RouterInterfaceInUse");

        cloud.delete(ALICE, "ports", &port).await.ok();
        let floating = cloud.list(ALICE, "floatingips?status=DOWN").await.remove(0);
        cloud.interface(ALICE, "remove", &router, by_subnet).await.ok();
        for (path, resource) in [
            ("floatingips", floating),
            ("routers", router),
            ("networks", network),
            ("security-groups", group),
        ] {
            cloud.delete(ALICE, path, &resource).await.ok();
        }
        assert_eq!(cloud.list(ADMIN, "ports").await.len(), 2, "only the default router's ports are left");
    })
    .await;
}

#[tokio::test]
async fn a_rule_keeps_its_spelling_and_is_compared_by_meaning() {
    on_each_cloud(async |cloud| {
        let group = cloud.post(ALICE, "security-groups", json!({})).await.ok();
        let add = async |protocol: Value, prefix: &str| {
            let rule = json!({"security_group_id": id(&group), "direction": "ingress", "protocol": protocol,
                "remote_ip_prefix": prefix});
            cloud.post(ALICE, "security-group-rules", rule).await
        };
        let rule = add(json!("tcp"), "10.2.3.124/24").await.ok();
        assert_eq!([&rule["remote_ip_prefix"], &rule["normalized_cidr"]], ["10.2.3.124/24", "10.2.3.0/24"]);
        add(json!(6), "10.2.3.0/24").await.fails("409 SecurityGroupRuleExists");
        add(json!("tcp || 1"), "10.2.3.0/24").await.fails("400 SecurityGroupRuleInvalidProtocol");
        add(json!("udp"), "10.2.3.0/24 || 1").await.fails("400");
    })
    .await;
}

#[tokio::test]
async fn a_subnet_pool_hands_out_disjoint_prefixes_within_its_quota() {
    on_each_cloud(async |cloud| {
        let pool = json!({"prefixes": ["10.8.0.0/24", "10.8.1.0/24"], "default_prefixlen": 25, "default_quota": 384,
            "shared": true, "is_default": true});
        let pool = cloud.post(ADMIN, "subnetpools", pool).await.ok();
        let take = async |token, mut attributes: Value| {
            attributes["network_id"] = cloud.post(token, "networks", json!({})).await.ok()["id"].take();
            attributes["use_default_subnetpool"] = true.into();
            cloud.post(token, "subnets", attributes).await
        };
        assert_eq!(take(ALICE, json!({})).await.ok()["cidr"], "10.8.0.0/25");
        assert_eq!(take(ALICE, json!({"prefixlen": 24})).await.ok()["cidr"], "10.8.1.0/24");
        take(ALICE, json!({})).await.fails("409 SubnetPoolQuotaExceeded");
        take(BOB, json!({"cidr": "10.8.0.0/26"})).await.fails("409 SubnetAllocationError");
        assert_eq!(take(BOB, json!({})).await.ok()["cidr"], "10.8.0.128/25");
        take(BOB, json!({"prefixlen": 30})).await.fails("409 SubnetAllocationError");
        cloud.put(ADMIN, "subnetpools", &pool, json!({"prefixes": ["10.8.0.0/24"]})).await.fails("400");
        cloud.delete(ADMIN, "subnetpools", &pool).await.fails("400 SubnetPoolDeleteError");
    })
    .await;
}

#[tokio::test]
async fn quotas_hold_under_concurrency_and_a_repeated_request_counts_once() {
    on_each_cloud(async |cloud| {
        cloud.put(ADMIN, "quotas", &json!({"id": "alice"}), json!({"network": 3})).await.ok();
        let body = json!({"network": {}});
        let create = async || {
            cloud.send(request(ALICE, "POST", "networks").header("idempotency-key", "k"), &body).await.ok()
        };
        assert_eq!(create().await, create().await);
        let responses = join_all((0..6).map(|_| cloud.post(ALICE, "networks", json!({})))).await;
        responses
            .iter()
            .filter(|response| response.status != 201)
            .for_each(|response| response.fails("409 OverQuota"));
        let details = cloud.get(READER, "quotas/alice/details").await.ok();
        assert_eq!(details["network"], json!({"limit": 3, "used": 3, "reserved": 0}));
        cloud
            .put(ADMIN, "quotas", &json!({"id": "alice"}), json!({"network": 2, "check_limit": true}))
            .await
            .fails("400");
        cloud.call(ADMIN, "DELETE", "quotas/alice", Value::Null).await.ok();
        cloud.post(ALICE, "networks", json!({})).await.ok();
    })
    .await;
}

#[tokio::test]
async fn quota_usage_follows_direct_and_cascading_changes() {
    on_each_cloud(async |cloud| {
        let check = async || {
            for (name, detail) in cloud.get(ALICE, "quotas/alice/details").await.ok().as_object().unwrap() {
                let path = format!("{}s?project_id=alice", name.replace('_', "-"));
                assert_eq!(detail["used"], cloud.list(ALICE, &path).await.len(), "{name}");
            }
        };
        let Tenant { network, subnet, router } = cloud.tenant(ALICE, "10.1.0.0/24").await;
        let port = cloud.port(ALICE, &network, json!({})).await.ok();
        let group = cloud.post(ALICE, "security-groups", json!({"name": "web"})).await.ok();
        cloud
            .post(ALICE, "floatingips", json!({"floating_network_id": id(&cloud.public().await)}))
            .await
            .ok();
        cloud.post(ALICE, "subnetpools", json!({"prefixes": ["10.0.0.0/8"]})).await.ok();
        let half_valid = json!({"networks": [{}, {"mtu": 1}]});
        cloud.call(ALICE, "POST", "networks", half_valid).await.fails("400");
        check().await;
        cloud.interface(ALICE, "remove", &router, json!({"subnet_id": id(&subnet)})).await.ok();
        for (path, resource) in
            [("ports", port), ("routers", router), ("networks", network), ("security-groups", group)]
        {
            cloud.delete(ALICE, path, &resource).await.ok();
        }
        check().await;
    })
    .await;
}

#[tokio::test]
async fn a_gateway_gets_its_addresses_when_the_network_gets_subnets() {
    on_each_cloud(async |cloud| {
        let outside = cloud.post(ADMIN, "networks", json!({"router:external": true})).await.ok();
        let gateway = json!({"external_gateway_info": {"network_id": id(&outside)}});
        let router = cloud.post(ALICE, "routers", gateway).await.ok();
        assert_eq!(router["external_gateway_info"]["external_fixed_ips"], json!([]));
        let inside = cloud.post(ALICE, "networks", json!({})).await.ok();
        let subnet = |network: &Value, cidr: &str| json!({"network_id": id(network), "cidr": cidr});
        let own = cloud.post(ALICE, "subnets", subnet(&inside, "10.5.0.0/24")).await.ok();
        cloud.interface(ALICE, "add", &router, json!({"subnet_id": id(&own)})).await.ok();
        cloud.post(ADMIN, "subnets", subnet(&outside, "10.5.0.0/16")).await.fails("400");
        for (cidr, count) in [("192.0.2.0/24", 1), ("198.51.100.0/24", 1), ("2001:db8::/64", 2)] {
            cloud.post(ADMIN, "subnets", subnet(&outside, cidr)).await.ok();
            let shown = cloud.get(ALICE, &format!("routers/{}", id(&router))).await.ok();
            assert_eq!(shown["external_gateway_info"]["external_fixed_ips"].as_array().unwrap().len(), count);
        }
        let port = cloud.port(ALICE, &inside, json!({})).await.ok();
        let floating = json!({"floating_network_id": id(&outside), "port_id": id(&port)});
        assert_eq!(cloud.post(ALICE, "floatingips", floating).await.ok()["router_id"], id(&router));
    })
    .await;
}

#[tokio::test]
async fn only_an_empty_update_of_a_floating_ip_implies_a_disassociation() {
    on_each_cloud(async |cloud| {
        let private = cloud.list(ADMIN, "networks?name=private").await.remove(0);
        let port = cloud.port(ADMIN, &private, json!({})).await.ok();
        let new = json!({"floating_network_id": id(&cloud.public().await), "port_id": id(&port)});
        let floating = cloud.post(ADMIN, "floatingips", new).await.ok();
        let update = async |fields| cloud.put(ADMIN, "floatingips", &floating, fields).await.ok();
        assert_eq!(update(json!({"description": "web"})).await["port_id"], id(&port));
        assert_eq!(update(json!({})).await["port_id"], Value::Null);
    })
    .await;
}

#[tokio::test]
async fn a_rule_shows_and_matches_an_address_as_a_prefix() {
    on_each_cloud(async |cloud| {
        let group = cloud.post(ALICE, "security-groups", json!({})).await.ok();
        for (ethertype, address, prefix) in [("IPv4", "192.0.2.9", "192.0.2.9/32"), ("IPv6", "fd00::9", "fd00::9/128")] {
            let mut rules = Vec::new();
            for (direction, given) in [("ingress", address), ("egress", prefix)] {
                let rule = json!({"security_group_id": id(&group), "direction": direction, "ethertype": ethertype,
                    "remote_ip_prefix": given});
                rules.push(cloud.post(ALICE, "security-group-rules", rule).await.ok());
            }
            assert!(rules.iter().all(|rule| rule["remote_ip_prefix"] == prefix), "{rules:?}");
            for filter in [address, prefix] {
                let path = format!("security-group-rules?remote_ip_prefix={filter}&sort_key=direction&sort_dir=desc");
                assert_eq!(cloud.list(ALICE, &path).await, rules);
            }
        }
    })
    .await;
}

#[tokio::test]
async fn a_rule_accepts_any_case_of_ethertype_and_an_empty_prefix() {
    on_each_cloud(async |cloud| {
        let group = cloud.post(ALICE, "security-groups", json!({})).await.ok();
        let create = async |ethertype: &str, prefix: &str| {
            let rule = json!({"security_group_id": id(&group), "direction": "ingress", "ethertype": ethertype,
                "remote_ip_prefix": prefix});
            cloud.post(ALICE, "security-group-rules", rule).await
        };
        for (given, shown) in [("ipv4", "IPv4"), ("IPV6", "IPv6")] {
            let rule = create(given, "").await.ok();
            assert!(rule["ethertype"] == shown && rule["remote_ip_prefix"].is_null(), "{rule}");
        }
        assert_eq!(create("ipv5", "").await.status, 400);
        assert_eq!(create("IPv4", " ").await.status, 400);
    })
    .await;
}
