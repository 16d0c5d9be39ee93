//! Authorization of every route, and of the attributes that have rules of their own.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::cloud::*;

/// One of Alice's resources for each collection.
async fn resources(cloud: &Cloud) -> BTreeMap<&'static str, Value> {
    let Tenant { network, subnet, router } = cloud.tenant(ALICE, "10.1.0.0/24").await;
    let floating = json!({"floating_network_id": id(&cloud.public().await)});
    let group = cloud.post(ALICE, "security-groups", json!({"name": "web"})).await.ok();
    let mut policy = crate::rbac::policy(&network, "carol");
    policy["project_id"] = "alice".into();
    let mut all = BTreeMap::from([
        ("rbac-policies", cloud.post(ADMIN, "rbac-policies", policy).await.ok()),
        ("ports", cloud.port(ALICE, &network, json!({})).await.ok()),
        ("subnetpools", cloud.post(ALICE, "subnetpools", json!({"prefixes": ["10.0.0.0/8"]})).await.ok()),
        ("floatingips", cloud.post(ALICE, "floatingips", floating).await.ok()),
        ("security-group-rules", group["security_group_rules"][0].clone()),
    ]);
    all.extend([("networks", network), ("subnets", subnet), ("routers", router), ("security-groups", group)]);
    all
}

#[tokio::test]
async fn every_route_refuses_callers_without_permission() {
    on_each_cloud(async |cloud| {
        let resources = resources(cloud).await;
        cloud.list(BOB, "security-groups").await;
        let before = cloud.everything().await;
        for route in kodiak_network::routes().table() {
            if route.rule.is_none() {
                assert!(["/", "/v2.0"].contains(&route.path), "{} needs no token", route.path);
                continue;
            }
            let path = route.path.strip_prefix("/v2.0/").unwrap();
            let collection = path.split('/').next().unwrap();
            let target = resources.get(collection).map_or("unknown", id);
            let path = path.replace("{id}", target).replace("{project_id}", "alice").replace("{tag}", "t");
            let body = match (route.method.as_str(), path.ends_with("/tags")) {
                (_, true) => json!({"tags": ["t"]}),
                (method, _) => {
                    let attributes =
                        if method == "POST" { json!({"project_id": "alice"}) } else { json!({}) };
                    json!({ singular(collection): attributes })
                }
            };
            let status = async |token| {
                cloud.call(token, route.method.as_str(), &path, body.clone()).await.status.as_u16()
            };
            assert_eq!(status("forged").await, 401, "{route:?}");
            if collection == "extensions" {
                continue;
            }
            for token in ["observer@alice", "reader@domain", "admin,member,reader@domain"] {
                assert_eq!(status(token).await, 403, "{route:?} for {token}");
            }
            if route.method != "GET" {
                assert_eq!(status(READER).await, 403, "{route:?}");
            }
            if route.method != "GET" || route.path.contains('{') {
                for token in [BOB, "reader@bob", "admin,member,reader@bob", "member,reader,service@bob"] {
                    let expected = if route.path.contains("{id}") { 404 } else { 403 };
                    assert_eq!(status(token).await, expected, "{route:?} for {token}");
                }
            }
        }
        assert_eq!(cloud.everything().await, before);
        for (collection, resource) in &resources {
            let path = format!("{collection}/{}", id(resource));
            assert_eq!(id(&cloud.get(READER, &path).await.ok()), id(resource));
            assert_eq!(cloud.list(BOB, &format!("{collection}?project_id=alice")).await, [] as [Value; 0]);
            cloud.get(BOB, &format!("{collection}?marker={}", id(resource))).await.fails("404");
        }
    })
    .await;
}

#[test]
fn the_policy_defines_the_rule_of_every_route() {
    let policy = kodiak_network::policy(&BTreeMap::new()).unwrap();
    let names: BTreeSet<&str> = policy.names().collect();
    for route in kodiak_network::routes().table() {
        assert!(route.rule.is_none_or(|rule| names.contains(rule)), "{route:?}");
    }
}

#[tokio::test]
async fn requests_cannot_refer_to_another_projects_resources() {
    on_each_cloud(async |cloud| {
        let theirs = resources(cloud).await;
        let of = |collection: &str| id(&theirs[collection]);
        let (own, public) = (cloud.tenant(BOB, "10.2.0.0/24").await, cloud.public().await);
        let (network, group) = (id(&own.network), cloud.list(BOB, "security-groups").await.remove(0));
        let before = cloud.everything().await;
        for (path, body) in [
            ("ports", json!({"network_id": of("networks")})),
            ("ports", json!({"network_id": network, "security_groups": [of("security-groups")]})),
            ("subnets", json!({"network_id": of("networks"), "cidr": "10.3.0.0/24"})),
            ("subnets", json!({"network_id": network, "subnetpool_id": of("subnetpools")})),
            ("floatingips", json!({"floating_network_id": id(&public), "port_id": of("ports")})),
            ("security-group-rules", json!({"security_group_id": of("security-groups"), "direction": "ingress"})),
            (
                "security-group-rules",
                json!({"security_group_id": id(&group), "direction": "ingress", "remote_group_id": of("security-groups")}),
            ),
        ] {
            cloud.post(BOB, path, body).await.fails("404");
        }
        cloud.port(BOB, &own.network, json!({"fixed_ips": [{"subnet_id": of("subnets")}]})).await.fails("400");
        let forged = json!({"device_owner": "network:router_interface", "device_id": of("routers")});
        cloud.port(BOB, &own.network, forged).await.fails("400");
        cloud.interface(BOB, "add", &own.router, json!({"subnet_id": of("subnets")})).await.fails("404");
        cloud.interface(BOB, "add", &own.router, json!({"port_id": of("ports")})).await.fails("404");
        assert_eq!(cloud.everything().await, before);
    })
    .await;
}

#[tokio::test]
async fn privileged_attributes_need_an_administrator_or_the_networks_owner() {
    on_each_cloud(async |cloud| {
        let public = cloud.public().await;
        let external = id(&public);
        for (path, body) in [
            ("networks", json!({"shared": true})),
            ("networks", json!({"router:external": true})),
            ("networks", json!({"provider:network_type": "vlan", "provider:physical_network": "public", "provider:segmentation_id": 7})),
            ("subnetpools", json!({"prefixes": ["10.0.0.0/8"], "shared": true})),
            ("subnetpools", json!({"prefixes": ["10.0.0.0/8"], "is_default": true})),
            ("subnets", json!({"network_id": external, "cidr": "10.9.0.0/24"})),
            // Named addresses come before the random ones, which could take them.
            ("floatingips", json!({"floating_network_id": external, "floating_ip_address": "203.0.113.5"})),
            ("routers", json!({"external_gateway_info": {"network_id": external, "external_fixed_ips": [{"ip_address": "203.0.113.6"}]}})),
            ("ports", json!({"network_id": external})),
            ("routers", json!({"external_gateway_info": {"network_id": external, "enable_snat": false}})),
        ] {
            cloud.post(ALICE, path, body.clone()).await.fails("403");
            cloud.post(ADMIN, path, body).await.ok();
        }
        let shared = cloud.list(ALICE, "networks?shared=true").await.remove(0);
        assert!(shared.get("provider:network_type").is_none());
        let subnet = cloud.post(ADMIN, "subnets", json!({"network_id": id(&shared), "cidr": "10.5.0.0/24"})).await.ok();
        let port = cloud.port(ALICE, &shared, json!({"fixed_ips": [{"subnet_id": id(&subnet)}]})).await.ok();
        for attributes in [
            json!({"mac_address": "02:00:00:00:00:01"}),
            json!({"port_security_enabled": false, "security_groups": []}),
            json!({"allowed_address_pairs": [{"ip_address": "0.0.0.0/0"}]}),
            json!({"device_owner": "network:dhcp"}),
            json!({"fixed_ips": [{"ip_address": "10.5.0.1"}]}),
        ] {
            for token in [ALICE, COMPUTE] {
                cloud.port(token, &shared, attributes.clone()).await.fails("403");
                cloud.put(token, "ports", &port, attributes.clone()).await.fails("403");
            }
        }
        let router = cloud.post(ALICE, "routers", json!({})).await.ok();
        cloud.interface(ALICE, "add", &router, json!({"port_id": id(&port)})).await.fails("403");
        cloud.interface(ALICE, "add", &router, json!({"subnet_id": id(&subnet)})).await.fails("403");
        cloud.put(ALICE, "networks", &shared, json!({"name": "mine"})).await.fails("403");
        cloud.put(ADMIN, "networks", &shared, json!({"shared": false})).await.fails("409 InvalidSharedSetting");
    })
    .await;
}

#[tokio::test]
async fn a_member_cannot_route_through_another_projects_router() {
    on_each_cloud(async |cloud| {
        let theirs = cloud.tenant(BOB, "10.2.0.0/24").await.router;
        let theirs = &theirs["external_gateway_info"]["external_fixed_ips"][0]["ip_address"];
        let router = cloud.tenant(ALICE, "10.1.0.0/24").await.router;
        let via = |nexthop: &Value| json!({"routes": [{"destination": "10.2.0.0/24", "nexthop": nexthop}]});
        let path = format!("routers/{}/add_extraroutes", id(&router));
        cloud.put(ALICE, "routers", &router, via(theirs)).await.fails("403");
        cloud.call(ALICE, "PUT", &path, json!({"router": via(theirs)})).await.fails("403");
        cloud.put(ADMIN, "routers", &router, via(theirs)).await.ok();
        let router = cloud.call(ALICE, "PUT", &path, json!({"router": via(&json!("10.1.0.9"))})).await.ok();
        assert_eq!(router["routes"].as_array().unwrap().len(), 2);
    })
    .await;
}

#[tokio::test]
async fn only_a_service_binds_and_unbinds_ports() {
    on_each_cloud(async |cloud| {
        let network = cloud.tenant(ALICE, "10.1.0.0/24").await.network;
        let binding =
            json!({"device_id": "server", "device_owner": "compute:nova", "binding:host_id": "local"});
        cloud.port(ALICE, &network, binding.clone()).await.fails("403");
        let port = cloud.port(COMPUTE, &network, binding).await.ok();
        assert_eq!(port["binding:vif_type"], "ovs");
        for attributes in [
            json!({"device_id": ""}),
            json!({"device_owner": ""}),
            json!({"binding:host_id": null}),
            json!({"mac_address": "02:00:00:00:00:01"}),
        ] {
            cloud.put(ALICE, "ports", &port, attributes).await.fails("403");
        }
        let seen = cloud.put(ALICE, "ports", &port, json!({"name": "web", "security_groups": []})).await.ok();
        assert!(seen.get("binding:host_id").is_none());
        let unbind = json!({"port": {"device_id": "", "device_owner": "", "binding:host_id": null}});
        let at = |revision: &Value| {
            let request = request(COMPUTE, "PUT", &format!("ports/{}", id(&port)));
            request.header("if-match", format!("revision_number={revision}"))
        };
        cloud.send(at(&port["revision_number"]), &unbind).await.fails("412 RevisionNumberConstraintFailed");
        assert_eq!(
            cloud.send(at(&seen["revision_number"]), &unbind).await.ok()["binding:vif_type"],
            "unbound"
        );
    })
    .await;
}
