//! Every documented filter, sort key and request attribute takes effect or is refused.

use std::cmp::Ordering;

use kodiak_service::db::execute;
use kodiak_service::values;
use serde_json::{Value, json};

use crate::cloud::*;

/// The names in each field are separated by spaces.
struct Collection {
    path: &'static str,
    /// Besides [`COMMON`]. Each must select exactly the resources that show its value.
    filters: &'static str,
    /// Besides `id`, `project_id` and `tenant_id`.
    sort_keys: &'static str,
    /// Queries that match nothing, for attributes that have one value or are not shown.
    empty: &'static str,
    refused: &'static str,
}

const COMMON: &str = "id project_id tenant_id description";

const COLLECTIONS: &[Collection] = &[
    Collection {
        path: "networks",
        filters: "name revision_number admin_state_up mtu shared router:external port_security_enabled \
                  provider:network_type provider:physical_network provider:segmentation_id",
        sort_keys: "name admin_state_up mtu",
        empty: "status=DOWN is_default=true vlan_transparent=true",
        refused: "ipv4_address_scope=a sort_key=status sort_key=availability_zone_hints page_reverse=maybe",
    },
    Collection {
        path: "subnets",
        filters: "name revision_number network_id subnetpool_id ip_version cidr gateway_ip enable_dhcp ipv6_ra_mode \
                  ipv6_address_mode",
        sort_keys: "name network_id subnetpool_id ip_version enable_dhcp ipv6_ra_mode ipv6_address_mode cidr gateway_ip",
        empty: "dns_publish_fixed_ip=true project_id=alice&shared=true project_id=alice&router:external=true",
        refused: "segment_id=a service_types=a sort_key=segment_id",
    },
    Collection {
        path: "subnetpools",
        filters: "name revision_number ip_version default_prefixlen min_prefixlen max_prefixlen default_quota shared \
                  is_default",
        sort_keys: "name ip_version default_prefixlen min_prefixlen max_prefixlen default_quota shared is_default",
        empty: "",
        refused: "address_scope_id=a sort_key=address_scope_id",
    },
    Collection {
        path: "ports",
        filters: "name revision_number network_id mac_address admin_state_up status device_id device_owner \
                  binding:host_id port_security_enabled",
        sort_keys: "name network_id mac_address admin_state_up status device_id",
        empty: "fixed_ips=ip_address%3D10.9.9.9 fixed_ips=subnet_id%3Da fixed_ips=ip_address_substr%3D9.9.9 \
                security_groups=a",
        refused: "ip_allocation=none mac_learning_enabled=true binding:vif_type=ovs sort_key=ip_allocation",
    },
    Collection {
        path: "routers",
        filters: "name revision_number admin_state_up",
        sort_keys: "name admin_state_up",
        empty: "status=ERROR distributed=true ha=true",
        refused: "flavor_id=a sort_key=flavor_id sort_key=status",
    },
    Collection {
        path: "floatingips",
        filters: "revision_number floating_ip_address port_id fixed_ip_address router_id status",
        sort_keys: "fixed_ip_address floating_ip_address router_id",
        empty: "floating_network_id=a",
        refused: "subnet_id=a sort_key=status",
    },
    Collection {
        path: "security-groups",
        filters: "name revision_number",
        sort_keys: "name",
        empty: "stateful=false shared=true",
        refused: "",
    },
    Collection {
        path: "security-group-rules",
        filters: "security_group_id direction ethertype protocol port_range_min port_range_max remote_ip_prefix \
                  remote_group_id",
        sort_keys: "security_group_id direction ethertype protocol port_range_min port_range_max remote_ip_prefix \
                    remote_group_id",
        empty: "revision_number=2",
        refused: "remote_address_group_id=a",
    },
];

/// Resources that differ in every attribute of [`COLLECTIONS`].
async fn populate(cloud: &Cloud) {
    let Tenant { network, .. } = cloud.tenant(ALICE, "10.1.0.0/24").await;
    let port = cloud.port(ALICE, &network, json!({})).await.ok();
    let public = cloud.public().await;
    cloud
        .post(ALICE, "floatingips", json!({"floating_network_id": id(&public), "port_id": id(&port)}))
        .await
        .ok();
    cloud.post(ALICE, "subnetpools", json!({"prefixes": ["10.0.0.0/8"]})).await.ok();
    let create = async |path: &str, attributes: Value| {
        let created = cloud.post(ADMIN, path, attributes).await.ok();
        let tags = format!("{path}/{}/tags", id(&created));
        cloud.call(ADMIN, "PUT", &tags, json!({"tags": ["a", "b"]})).await.ok();
        cloud.put(ADMIN, path, &created, json!({"description": "other"})).await.ok()
    };
    let network = json!({
        "name": "other", "admin_state_up": false, "mtu": 1300, "shared": true, "port_security_enabled": false,
        "provider:network_type": "vlan", "provider:physical_network": "public", "provider:segmentation_id": 7,
    });
    let network = create("networks", network).await;
    let pool = json!({
        "name": "other", "prefixes": ["fd00::/48"], "default_quota": 5, "shared": true, "is_default": true,
    });
    let pool = create("subnetpools", pool).await;
    let subnet = json!({
        "network_id": id(&network), "subnetpool_id": id(&pool), "ipv6_ra_mode": "slaac", "ipv6_address_mode": "slaac",
    });
    create("subnets", subnet).await;
    let port =
        json!({"network_id": id(&network), "name": "other", "admin_state_up": false, "binding:host_id": "h"});
    create("ports", port).await;
    create("routers", json!({"admin_state_up": false})).await;
    create("floatingips", json!({"floating_network_id": id(&public)})).await;
    let group = create("security-groups", json!({"name": "other"})).await;
    let rule = json!({
        "security_group_id": id(&group), "direction": "ingress", "protocol": "tcp", "port_range_min": 80,
        "port_range_max": 81, "remote_ip_prefix": "10.0.0.0/8", "description": "other",
    });
    cloud.post(ADMIN, "security-group-rules", rule).await.ok();
}

fn compare(a: &Value, b: &Value) -> Ordering {
    (a.as_bool(), a.as_i64(), a.as_str()).cmp(&(b.as_bool(), b.as_i64(), b.as_str()))
}

async fn check_filter(cloud: &Cloud, path: &str, all: &[Value], name: &str) {
    let value = all.iter().map(|item| &item[name]).max_by(|a, b| compare(a, b)).unwrap();
    let expected: Vec<Value> = all.iter().filter(|item| item[name] == *value).cloned().collect();
    assert!(expected.len() < all.len(), "all {path} have the same {name}");
    let text = value.as_str().map_or_else(|| value.to_string(), |text| text.replace(' ', "%20"));
    assert_eq!(cloud.list(ADMIN, &format!("{path}?{name}={text}")).await, expected, "{path}?{name}={text}");
}

async fn check_sort_key(cloud: &Cloud, path: &str, key: &str) {
    let values = async |direction: &str| -> Vec<Value> {
        let items =
            cloud.list(ADMIN, &format!("{path}?sort_key={key}&sort_dir={direction}&fields={key}")).await;
        assert!(items.iter().all(|item| item.as_object().unwrap().len() == 1), "{path}?fields={key}");
        items.iter().map(|item| item[key].clone()).collect()
    };
    let (ascending, mut descending) = (values("asc").await, values("desc").await);
    assert_ne!(ascending, descending, "{path} by {key}");
    descending.reverse();
    assert_eq!(ascending, descending, "{path} by {key}");
    // The database's collation decides where punctuation goes.
    let is_plain = |value: &&Value| value.as_str().is_none_or(|text| text.chars().all(char::is_alphanumeric));
    let plain: Vec<&Value> = ascending.iter().filter(is_plain).filter(|value| !value.is_null()).collect();
    assert!(plain.is_sorted_by(|a, b| compare(a, b).is_le()), "{path} by {key}: {ascending:?}");
}

#[track_caller]
fn assert_refused(response: &Response, name: &str) {
    response.fails("400");
    assert!(response.body.to_string().contains(name), "{name}: {response:?}");
}

#[tokio::test]
async fn every_filter_and_sort_key_takes_effect_or_is_refused() {
    on_each_cloud(async |cloud| {
        populate(cloud).await;
        for Collection { path, filters, sort_keys, empty, refused } in COLLECTIONS {
            let all = cloud.list(ADMIN, path).await;
            for name in COMMON.split(' ').chain(filters.split_whitespace()) {
                check_filter(cloud, path, &all, name).await;
            }
            for key in ["id", "project_id", "tenant_id"].into_iter().chain(sort_keys.split_whitespace()) {
                check_sort_key(cloud, path, key).await;
            }
            for query in empty.split_whitespace().chain(["changed_since=2999-01-01T00:00:00", "tags=a,c"]) {
                assert!(cloud.list(ADMIN, &format!("{path}?{query}")).await.is_empty(), "{path}?{query}");
            }
            let tagged = usize::from(*path != "security-group-rules");
            let others = all.len() - tagged;
            for (query, count) in [
                ("tags=a,b", tagged),
                ("tags-any=a,c", tagged),
                ("not-tags=a,b", others),
                ("not-tags-any=a,c", others),
            ] {
                assert_eq!(
                    cloud.list(ADMIN, &format!("{path}?{query}")).await.len(),
                    count,
                    "{path}?{query}"
                );
            }
            for query in refused.split_whitespace() {
                let name = query.strip_prefix("sort_key=").or(query.split('=').next()).unwrap();
                assert_refused(&cloud.get(ADMIN, &format!("{path}?{query}")).await, name);
            }
        }
        for query in [
            "networks?provider:segmentation_id=7",
            "networks?sort_key=provider:segmentation_id",
            "ports?binding:host_id=h",
        ] {
            cloud.get(ALICE, query).await.fails("403");
        }
    })
    .await;
}

#[tokio::test]
async fn agents_quotas_and_providers_take_list_parameters() {
    on_each_cloud(async |cloud| {
        let sql = "INSERT INTO network_agents (id, host, created_at, started_at, heartbeat_at)
            VALUES ('1', 'b', 0, 0, 0), ('2', 'a', 0, 0, 0), ('3', 'c', 0, 0, 0)";
        let mut db = cloud.db.write().await.unwrap();
        execute(&mut db, sql, values![]).await.unwrap();
        db.commit().await.unwrap();
        for project in ["alice", "bob"] {
            cloud.put(ADMIN, "quotas", &json!({"id": project}), json!({"port": 7})).await.ok();
        }
        for (query, expected) in [
            ("agents?host=a&host=c&fields=id", json!([{"id": "2"}, {"id": "3"}])),
            ("agents?id=1&alive=False&admin_state_up=true&fields=host", json!([{"host": "b"}])),
            ("agents?sort_key=host&sort_dir=desc&marker=3&fields=id", json!([{"id": "1"}, {"id": "2"}])),
            ("agents/2?fields=host", json!({"host": "a"})),
            ("quotas?project_id=bob&fields=port&fields=tenant_id", json!([{"port": 7, "tenant_id": "bob"}])),
            ("quotas/bob?fields=port", json!({"port": 7})),
            ("extensions?alias=router&fields=alias", json!([{"alias": "router"}])),
            ("service-providers?service_type=VPN", json!([])),
        ] {
            assert_eq!(cloud.get(ADMIN, query).await.ok(), expected, "{query}");
        }
        for filter in
            ["admin_state_up=false", "agent_type=a", "alive=true", "binary=a", "description=a", "topic=a"]
        {
            assert!(cloud.list(ADMIN, &format!("agents?{filter}")).await.is_empty(), "{filter}");
        }
        assert_refused(&cloud.get(ADMIN, "agents?colour=red").await, "colour");
        assert_refused(&cloud.get(ADMIN, "quotas?sort_key=port").await, "port");
        cloud.get(ALICE, "agents/1").await.fails("404");
        let page = cloud.get(ADMIN, "agents?limit=2").await.ok();
        assert_eq!(page["agents"].as_array().unwrap().len(), 2);
        let next = page["agents_links"][0]["href"].as_str().unwrap().split_once("/v2.0/").unwrap().1;
        assert_eq!(cloud.list(ADMIN, next).await[0]["id"], "3");
    })
    .await;
}

/// A request of Alice for a collection.
struct Creation {
    path: &'static str,
    /// Each of these must come back as it was sent.
    attributes: Value,
    /// Each of these is accepted with this value, and refused with another.
    unsupported: Value,
}

async fn creations(cloud: &Cloud) -> Vec<Creation> {
    let (Tenant { network, subnet, .. }, public) =
        (cloud.tenant(ALICE, "10.1.0.0/24").await, cloud.public().await);
    let port = cloud.port(ALICE, &network, json!({"fixed_ips": [{"ip_address": "10.1.0.201"}]})).await.ok();
    let (network, group) = (id(&network), &port["security_groups"][0]);
    let route = json!({"destination": "10.9.0.0/24", "nexthop": "10.2.0.9"});
    let creation = |path, attributes, unsupported| Creation { path, attributes, unsupported };
    vec![
        creation(
            "networks",
            json!({"name": "n", "admin_state_up": false, "mtu": 1300, "port_security_enabled": false,
                "dns_domain": "example.org."}),
            json!({"availability_zone_hints": [], "is_default": false, "qos_policy_id": null,
                "vlan_transparent": false}),
        ),
        creation(
            "subnets",
            json!({"name": "n", "network_id": network, "ip_version": 4, "cidr": "10.2.0.0/24", "gateway_ip": "10.2.0.2",
                "enable_dhcp": false, "dns_nameservers": ["10.2.0.3"], "host_routes": [route],
                "allocation_pools": [{"start": "10.2.0.10", "end": "10.2.0.20"}]}),
            json!({"dns_publish_fixed_ip": false, "segment_id": null, "service_types": []}),
        ),
        creation(
            "subnetpools",
            json!({"name": "n", "prefixes": ["10.0.0.0/8"], "default_prefixlen": 24, "min_prefixlen": 16,
                "max_prefixlen": 28, "default_quota": 9}),
            json!({"address_scope_id": null}),
        ),
        creation(
            "ports",
            json!({"name": "n", "network_id": network, "admin_state_up": false, "mac_address": "02:00:00:00:00:01",
                "fixed_ips": [{"subnet_id": id(&subnet), "ip_address": "10.1.0.9"}], "device_id": "d",
                "device_owner": "o", "security_groups": [], "binding:vnic_type": "normal", "dns_name": "web",
                "dns_domain": "example.org.",
                "allowed_address_pairs": [{"ip_address": "10.1.0.200", "mac_address": "02:00:00:00:00:02"}],
                "extra_dhcp_opts": [{"opt_name": "mtu", "opt_value": "1300", "ip_version": 4}]}),
            json!({"qos_policy_id": null, "propagate_uplink_status": false,
                "mac_learning_enabled": false, "numa_affinity_policy": null, "hints": null, "device_profile": null}),
        ),
        creation(
            "routers",
            json!({"name": "n", "admin_state_up": false}),
            json!({"availability_zone_hints": [], "distributed": false, "ha": false, "flavor_id": null,
                "enable_ndp_proxy": false}),
        ),
        creation(
            "floatingips",
            json!({"floating_network_id": id(&public), "port_id": id(&port), "fixed_ip_address": "10.1.0.201"}),
            json!({"dns_name": "", "dns_domain": "", "qos_policy_id": null}),
        ),
        creation("security-groups", json!({"name": "n", "stateful": true}), json!({})),
        creation(
            "security-group-rules",
            json!({"security_group_id": group, "direction": "ingress", "ethertype": "IPv6", "protocol": "udp",
                "port_range_min": 1, "port_range_max": 2, "remote_group_id": group}),
            json!({"remote_address_group_id": null}),
        ),
    ]
}

#[tokio::test]
async fn every_attribute_takes_effect_or_is_refused() {
    on_each_cloud(async |cloud| {
        for Creation { path, mut attributes, unsupported } in creations(cloud).await {
            attributes["description"] = "d".into();
            let mut request = attributes.clone();
            for (name, default) in unsupported.as_object().unwrap() {
                request[name] = if default.is_boolean() { json!(true) } else { json!("a") };
                assert_refused(&cloud.post(ALICE, path, request.clone()).await, name);
                request[name] = default.clone();
            }
            let created = cloud.post(ALICE, path, request).await.ok();
            let stored = cloud.get(ALICE, &format!("{path}/{}", id(&created))).await.ok();
            for (name, value) in attributes.as_object().unwrap() {
                assert_eq!(&stored[name], value, "{name} of {path}");
            }
            if path != "security-group-rules" {
                cloud.put(ALICE, path, &created, unsupported).await.ok();
            }
        }
        let group = cloud.list(ALICE, "security-groups").await.remove(0);
        let rule = json!({"security_group_id": id(&group), "direction": "ingress", "project_id": "bob"});
        assert_refused(&cloud.post(ADMIN, "security-group-rules", rule).await, "project_id");
        let stale = request(ALICE, "PUT", &format!("security-groups/{}/tags/t", id(&group)));
        cloud.send(stale.header("if-match", "revision_number=0"), &Value::Null).await.fails("412");
    })
    .await;
}

#[tokio::test]
async fn one_entry_in_segments_sets_the_provider_attributes() {
    on_each_cloud(async |cloud| {
        let segment = |kind: &str, physical: &str, id: i64| {
            json!({"provider:network_type": kind, "provider:physical_network": physical, "provider:segmentation_id": id})
        };
        let vlan = segment("vlan", "public", 7);
        cloud.post(ALICE, "networks", json!({"segments": [vlan]})).await.fails("403");
        assert_refused(&cloud.post(ADMIN, "networks", json!({"segments": [vlan, vlan]})).await, "segments");
        let network = cloud.post(ADMIN, "networks", json!({"segments": [vlan]})).await.ok();
        for (name, value) in vlan.as_object().unwrap() {
            assert_eq!(&network[name], value);
        }
        cloud.post(ADMIN, "networks", json!({"segments": [vlan]})).await.fails("409 VlanIdInUse");
        cloud.post(ADMIN, "networks", json!({"segments": [segment("geneve", "", 0)]})).await.ok();
    })
    .await;
}
