//! Driver selection, segments and port bindings, through the API alone.

use kodiak_host::Backend;
use kodiak_service::db::{Database, execute, rows};
use kodiak_service::testing::{on_each_database, until};
use serde_json::{Value, json};

use crate::cloud::*;

const UNSUPPORTED: &str = "400 FeatureNotSupported";

async fn open(db: &Database, section: Value) -> Cloud {
    Cloud::new(db.clone(), settings(section)).await
}

async fn refusal(db: &Database, section: Value) -> String {
    Cloud::open(db.clone(), settings(section), |_| {}).await.err().unwrap().to_string()
}

async fn names(cloud: &Cloud, path: &str, field: &str) -> Vec<String> {
    cloud.list(ADMIN, path).await.iter().map(|item| item[field].as_str().unwrap().to_owned()).collect()
}

fn provider(kind: &str, physical: Option<&str>, segment: Option<i64>) -> Value {
    json!({"provider:network_type": kind, "provider:physical_network": physical, "provider:segmentation_id": segment})
}

#[test]
fn contradictory_settings_are_refused() {
    let switch = |key: &str, value: &str| {
        let mut switch = json!({"host": "a", "user": "b", "key_file": "/k", "known_hosts_file": "/h"});
        switch[key] = value.into();
        json!({"drivers": ["ovn", "netconf"], "switches": {"s": switch}})
    };
    let vlans = |first, last| json!({"p": {"vlans": {"first": first, "last": last}}});
    settings(switch("host", "fd00::1")).check().unwrap();
    for (section, expected) in [
        (json!({"drivers": []}), "List one of"),
        (json!({"drivers": ["netconf"]}), "List one of"),
        (json!({"drivers": ["ovn", "linuxbridge"]}), "List one of"),
        (json!({"drivers": ["ovn", "netconf"]}), "has no switch"),
        (json!({"drivers": ["linuxbridge", "netconf"]}), "requires VLAN networks"),
        (json!({"switches": switch("host", "a")["switches"]}), "require the netconf driver"),
        (json!({"vnis": {"first": 9, "last": 8}}), "ascending range"),
        (json!({"physical_networks": vlans(1, 4095)}), "within 1-4094"),
        (json!({"physical_networks": vlans(1, 2), "drivers": ["openflow"]}), "does not support"),
        (json!({"physical_networks": {"a,b": {}}}), "invalid name"),
        (switch("host", "-V"), "host is"),
        (switch("key_file", "relative"), "absolute path"),
        (switch("known_hosts_file", "/%h"), "absolute path"),
        (switch("physical_network", "other"), "is unknown"),
    ] {
        let error = settings(section).check().unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn openflow_has_one_flat_network_and_no_security_groups() {
    on_each_database(async |db| {
        let cloud =
            open(&db, json!({"drivers": ["openflow"], "physical_networks": {"public": {}, "b": {}}})).await;
        assert_eq!(names(&cloud, "networks", "name").await, ["public"]);
        let network = cloud.public().await;
        cloud.put(ADMIN, "networks", &network, json!({"shared": true})).await.ok();
        let port = cloud.port(ALICE, &network, json!({})).await.ok();
        assert_eq!((&port["security_groups"], &port["port_security_enabled"]), (&json!([]), &json!(false)));
        for request in [
            json!({"security_groups": [id(&port)]}),
            json!({"port_security_enabled": true}),
            json!({"allowed_address_pairs": [{"ip_address": "10.0.0.1"}]}),
            json!({"admin_state_up": false}),
        ] {
            cloud.port(ADMIN, &network, request.clone()).await.fails(UNSUPPORTED);
            cloud.put(ADMIN, "ports", &port, request).await.fails(UNSUPPORTED);
        }
        cloud
            .put(ADMIN, "networks", &network, json!({"port_security_enabled": true}))
            .await
            .fails(UNSUPPORTED);
        cloud.post(ADMIN, "networks", provider("flat", Some("b"), None)).await.fails(UNSUPPORTED);
        for path in ["networks", "routers", "floatingips", "security-groups", "security-group-rules"] {
            cloud.post(ALICE, path, json!({})).await.fails(UNSUPPORTED);
        }
        for path in ["security-groups", "security-group-rules", "routers", "service-providers"] {
            assert_eq!(cloud.list(ADMIN, path).await, [] as [Value; 0]);
        }
        let extensions = names(&cloud, "extensions", "alias").await.join(" ");
        assert!(extensions.contains("provider") && !extensions.contains("security"), "{extensions}");
    })
    .await;
}

#[tokio::test]
async fn linuxbridge_allocates_vxlan_ids() {
    on_each_database(async |db| {
        let cloud = open(&db, json!({"drivers": ["linuxbridge"], "vnis": {"first": 7, "last": 8}})).await;
        let private = cloud.list(ADMIN, "networks").await.remove(0);
        assert_eq!((&private["provider:network_type"], &private["mtu"]), (&json!("vxlan"), &json!(1450)));
        let second = cloud.post(ADMIN, "networks", json!({})).await.ok();
        let vni = |network: &Value| network["provider:segmentation_id"].as_i64().unwrap();
        assert_eq!(vni(&private) + vni(&second), 15);
        cloud.post(ALICE, "networks", json!({})).await.fails("409 NoNetworkAvailable");
        cloud.post(ADMIN, "networks", provider("vxlan", None, Some(7))).await.fails("409 TunnelIdInUse");
        cloud.post(ADMIN, "networks", provider("vxlan", None, Some(1 << 24))).await.fails("400 InvalidInput");
        cloud.post(ADMIN, "networks", provider("vxlan", None, Some(9))).await.ok();
        cloud.post(ADMIN, "networks", provider("geneve", None, None)).await.fails(UNSUPPORTED);
        cloud.delete(ADMIN, "networks", &second).await.ok();
        cloud.post(ALICE, "networks", json!({})).await.ok();
    })
    .await;
}

#[tokio::test]
async fn each_physical_network_has_its_own_segments() {
    on_each_database(async |db| {
        let physical = json!({"public": {}, "fast": {"mtu": 9000, "vlans": {"first": 100, "last": 100}}});
        let cloud = open(&db, json!({"physical_networks": physical})).await;
        let create =
            async |kind, physical, vlan| cloud.post(ADMIN, "networks", provider(kind, physical, vlan)).await;
        let network = create("vlan", Some("fast"), None).await.ok();
        assert_eq!((&network["provider:segmentation_id"], &network["mtu"]), (&json!(100), &json!(9000)));
        create("vlan", Some("fast"), None).await.fails("409 NoNetworkAvailable");
        create("vlan", Some("fast"), Some(100)).await.fails("409 VlanIdInUse");
        create("vlan", Some("public"), Some(100)).await.ok();
        create("vlan", Some("public"), None).await.fails("400 InvalidInput");
        create("flat", Some("fast"), None).await.ok();
        create("flat", Some("fast"), None).await.fails("409 FlatNetworkInUse");
        create("flat", Some("unknown"), None).await.fails("400 InvalidInput");
        create("vxlan", None, None).await.fails(UNSUPPORTED);
        assert!(refusal(&db, json!({})).await.contains("Add [network.physical_networks.fast]"));
    })
    .await;
}

#[tokio::test]
async fn the_driver_changes_only_when_no_resource_would_lose_its_effect() {
    on_each_database(async |db| {
        let (cloud, openflow) = (open(&db, json!({})).await, json!({"drivers": ["openflow"]}));
        let group = cloud.list(ALICE, "security-groups").await.remove(0);
        // An older version has not recorded its driver.
        let mut transaction = db.write().await.unwrap();
        execute(&mut transaction, "DELETE FROM network_backend", vec![]).await.unwrap();
        transaction.commit().await.unwrap();
        let error = refusal(&db, openflow.clone()).await;
        assert!(error.contains("(networks: 2, routers: 1, security groups: 1)"), "{error}");

        let router = cloud.list(ADMIN, "routers").await.remove(0);
        let subnet = cloud.list(ADMIN, "subnets?name=private-subnet").await.remove(0);
        cloud.interface(ADMIN, "remove", &router, json!({"subnet_id": id(&subnet)})).await.ok();
        cloud.delete(ADMIN, "routers", &router).await.ok();
        for network in cloud.list(ADMIN, "networks").await {
            cloud.delete(ADMIN, "networks", &network).await.ok();
        }
        assert!(refusal(&db, openflow.clone()).await.contains("(security groups: 1)"));
        cloud.delete(ADMIN, "security-groups", &group).await.ok();
        assert_eq!(names(&open(&db, openflow).await, "networks", "name").await, ["public"]);
        assert!(refusal(&db, json!({})).await.contains("from openflow to ovn"));
    })
    .await;
}

#[tokio::test]
async fn the_host_must_have_the_back_end_of_the_driver() {
    on_each_database(async |db| {
        let opened = Cloud::open(db, settings(json!({})), |host| host.backend = Backend::Openflow).await;
        assert!(opened.err().unwrap().to_string().contains("[host] backend is \"openflow\""));
    })
    .await;
}

#[tokio::test]
async fn only_the_compute_service_marks_a_port_as_migrating() {
    on_each_cloud(async |cloud| {
        let network = cloud.post(ALICE, "networks", json!({})).await.ok();
        let port = cloud.port(ALICE, &network, json!({"binding:profile": {}})).await.ok();
        let put = async |token, attributes| cloud.put(token, "ports", &port, attributes).await;
        let to = |host: &str| json!({"binding:profile": {"migrating_to": host}});
        put(COMPUTE, to("b")).await.fails("400");
        put(COMPUTE, json!({"binding:host_id": "a"})).await.ok();
        put(ALICE, to("b")).await.fails("403");
        put(COMPUTE, to("a")).await.fails("400");
        put(COMPUTE, json!({"binding:profile": {"other": "b"}})).await.fails("400");
        let migrating = put(COMPUTE, to("b")).await.ok();
        assert_eq!(migrating["binding:profile"], json!({"migrating_to": "b"}));
        assert_eq!(
            migrating["binding:vif_details"],
            json!({"port_filter": true, "bound_drivers": {"0": "ovn"}})
        );
        put(ALICE, json!({"binding:profile": null})).await.fails("403");
        assert!(put(ALICE, json!({"name": "kept"})).await.ok().get("binding:profile").is_none());
        assert_eq!(put(COMPUTE, json!({})).await.ok()["binding:profile"], migrating["binding:profile"]);
        assert_eq!(put(COMPUTE, json!({"binding:host_id": "b"})).await.ok()["binding:profile"], json!({}));
    })
    .await;
}

#[tokio::test]
async fn a_provider_port_is_not_bound_to_a_chassis_without_its_physical_network() {
    on_each_cloud(async |cloud| {
        let sql = r#"INSERT INTO network_agents (id, host, created_at, started_at, heartbeat_at, details) VALUES
            ('1', 'wired', 0, 0, 0, '{"chassis": "a", "bridge_mappings": {"public": "br-ex"}}'),
            ('2', 'unwired', 0, 0, 0, '{"chassis": "b"}')"#;
        let mut transaction = cloud.db.write().await.unwrap();
        execute(&mut transaction, sql, vec![]).await.unwrap();
        transaction.commit().await.unwrap();
        let (public, on) = (cloud.public().await, |host: &str| json!({"binding:host_id": host}));
        cloud.port(ADMIN, &public, on("unwired")).await.fails("409 PortBindingFailed");
        let port = cloud.port(ADMIN, &public, on("wired")).await.ok();
        let migration = json!({"binding:profile": {"migrating_to": "unwired"}});
        cloud.put(ADMIN, "ports", &port, migration).await.fails("409 PortBindingFailed");
        let overlay = cloud.post(ADMIN, "networks", json!({})).await.ok();
        cloud.port(ADMIN, &overlay, on("unwired")).await.ok();
    })
    .await;
}

#[tokio::test]
async fn a_second_process_runs_the_driver_once_the_lease_expires() {
    on_each_database(async |db| {
        let first = open(&db, json!({"drivers": ["openflow"], "listen": "127.0.0.1:1"})).await;
        let second = open(&db, json!({"drivers": ["openflow"], "listen": "127.0.0.1:2"})).await;
        let holder = async || {
            let found =
                rows(&mut db.read().await.unwrap(), "SELECT holder FROM network_leases", vec![]).await;
            found.unwrap().iter().map(|row| row.get::<String>("holder").unwrap()).collect::<String>()
        };
        let driver = first.driver();
        first.applied().await;
        let _standby = second.driver();
        let bound = json!({"binding:host_id": "a"});
        second.port(ADMIN, &second.public().await, bound.clone()).await.ok();
        second.applied().await;
        assert!(holder().await.starts_with("127.0.0.1:1 "));

        drop(driver);
        let mut transaction = db.write().await.unwrap();
        execute(&mut transaction, "UPDATE network_leases SET expires_at = 0", vec![]).await.unwrap();
        transaction.commit().await.unwrap();
        second.port(ADMIN, &second.public().await, bound).await.ok();
        until(async || second.list(ADMIN, "ports?status=ACTIVE").await.len(), |count| *count == 2).await;
        assert!(holder().await.starts_with("127.0.0.1:2 "));
    })
    .await;
}
