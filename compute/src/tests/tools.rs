//! Requests that Terraform, Rancher, Prometheus and the `openstack` command send.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::cloud::{ADMIN, ALICE, BOB, Cloud, READER, merged, on_cloud};

/// A network of Alice's with one subnet.
async fn network(cloud: &Cloud, fields: Value, subnet: Value) -> String {
    let id = cloud.post(ALICE, "/v2.0/networks", json!({ "network": fields })).await.id();
    let subnet = merged(json!({ "network_id": id, "cidr": "10.9.0.0/24", "ip_version": 4 }), subnet);
    cloud.post(ALICE, "/v2.0/subnets", json!({ "subnet": subnet })).await.ok();
    id
}

async fn group(cloud: &Cloud, name: &str) -> String {
    cloud.post(ALICE, "/v2.0/security-groups", json!({ "security_group": { "name": name } })).await.id()
}

/// A list of the deprecated proxies.
async fn old_list(cloud: &Cloud, token: &str, path: &str) -> Value {
    cloud.get(token, &format!("/v2.1/{path} 2.1")).await.ok()
}

fn column(list: &Value, name: &str) -> Value {
    list.as_array().unwrap().iter().map(|entry| entry[name].clone()).collect()
}

fn blank(size: i64, fields: Value) -> Value {
    merged(json!({ "source_type": "blank", "destination_type": "volume", "volume_size": size }), fields)
}

#[tokio::test]
async fn images_are_listed_by_novas_filters() {
    on_cloud(async |cloud| {
        let about = json!({ "name": "a&b", "image_type": "snapshot", "instance_uuid": "s1", "min_ram": 7 });
        let (image, other) = (cloud.new_image(about).await, &cloud.image);
        let queued = cloud.post(ALICE, "/v2/images", json!({ "name": "empty" })).await.id();
        let list = async |token, query: &str| old_list(cloud, token, &format!("images/detail?{query}")).await;
        for (query, expected) in [
            ("name=a%26b", json!([image])),
            ("type=snapshot", json!([image])),
            ("server=http://cloud/v2.1/servers/s1", json!([image])),
            ("property-instance_uuid=s1&minRam=7&minDisk=0", json!([image])),
            ("status=ACTIVE&changes-since=2020-01-01", json!([image, other])),
            ("status=SAVING", json!([queued])),
            ("changes-since=2999-01-01T00:00:00Z", json!([])),
            (&format!("limit=1&marker={queued}"), json!([image])),
        ] {
            assert_eq!(column(&list(READER, query).await["images"], "id"), expected, "{query}");
        }
        let page = list(ALICE, "limit=1&status=ACTIVE").await;
        let (_, next) = page["images_links"][0]["href"].as_str().unwrap().split_once('?').unwrap();
        assert_eq!(column(&list(ALICE, next).await["images"], "id"), json!([other]), "{page}");
        assert_eq!(page["images"][0], old_list(cloud, ALICE, &format!("images/{image}")).await["image"]);
        assert_eq!(list(BOB, "").await, json!({ "images": [] }));
        cloud.get(ALICE, "/v2.1/images/detail?colour=red 2.1").await.refused("colour");
        assert_eq!(cloud.get(ALICE, "/v2.1/images/detail 2.36").await.status, 404);
    })
    .await;
}

#[tokio::test]
async fn floating_ips_are_listed_with_their_servers() {
    on_cloud(async |cloud| {
        let outside = json!({ "network": { "name": "outside", "router:external": true } });
        let outside = cloud.post(ADMIN, "/v2.0/networks", outside).await.id();
        let subnet = json!({ "subnet": { "network_id": outside, "cidr": "192.0.2.0/24" } });
        cloud.post(ADMIN, "/v2.0/subnets", subnet).await.ok();
        let router = json!({ "router": { "external_gateway_info": { "network_id": outside } } });
        let router = cloud.post(ALICE, "/v2.0/routers", router).await.id();
        let port = cloud.new_port().await;
        let fixed =
            cloud.get(ALICE, &format!("/v2.0/ports/{port}")).await.ok()["port"]["fixed_ips"][0].take();
        let interface = json!({ "subnet_id": fixed["subnet_id"] });
        cloud.send(ALICE, &format!("PUT /v2.0/routers/{router}/add_router_interface"), interface).await.ok();
        let server = cloud.boot(json!({ "networks": [{ "port": port }] })).await;
        for (token, port, fixed_ip, server) in
            [(BOB, None, &Value::Null, None), (ALICE, Some(&port), &fixed["ip_address"], Some(&server))]
        {
            let new = json!({ "floatingip": { "floating_network_id": outside, "port_id": port } });
            let new = cloud.post(token, "/v2.0/floatingips", new).await.ok()["floatingip"].take();
            let expected = json!([{
                "id": new["id"], "ip": new["floating_ip_address"], "pool": "outside", "fixed_ip": fixed_ip,
                "instance_id": server,
            }]);
            assert_eq!(old_list(cloud, token, "os-floating-ips").await["floating_ips"], expected);
        }
        assert_eq!(old_list(cloud, ADMIN, "os-floating-ips").await["floating_ips"], json!([]));
        assert_eq!(cloud.get(ALICE, "/v2.1/os-floating-ips 2.36").await.status, 404);
    })
    .await;
}

#[tokio::test]
async fn rancher_boots_from_a_volume() {
    on_cloud(async |cloud| {
        let root = json!({ "source_type": "image", "uuid": cloud.image, "boot_index": 0 });
        let fields =
            json!({ "block_device_mapping_v2": [blank(1, root)], "networks": [{ "uuid": cloud.network }] });
        let order = cloud.order(fields);
        assert_eq!(cloud.post(READER, "/v2.1/os-volumes_boot 2.1", order.clone()).await.status, 403);
        let server = cloud.settled(&cloud.post(ALICE, "/v2.1/os-volumes_boot 2.1", order).await.id()).await;
        assert!(server.status.word() == "ACTIVE" && server.details.root_volume().is_some());
    })
    .await;
}

#[tokio::test]
async fn a_create_that_cannot_succeed_leaves_no_server() {
    on_cloud(async |cloud| {
        let small = network(cloud, json!({}), json!({ "cidr": "10.9.0.0/30" })).await;
        let open = network(cloud, json!({ "port_security_enabled": false }), json!({})).await;
        let shared = cloud.post(ADMIN, "/v2.0/networks", json!({ "network": { "shared": true } })).await.id();
        let subnet = json!({ "subnet": { "network_id": shared, "cidr": "10.8.0.0/24" } });
        cloud.post(ADMIN, "/v2.0/subnets", subnet).await.ok();
        let (net, web) = (&cloud.network, group(cloud, "web").await);
        cloud.post(ADMIN, "/v3/types", json!({ "volume_type": { "name": "gold" } })).await.ok();
        let private = json!({ "name": "private", "os-volume-type-access:is_public": false });
        cloud.post(ADMIN, "/v3/types", json!({ "volume_type": private })).await.ok();
        cloud.send(ADMIN, "PUT /v2.0/quotas/a11ce", json!({ "quota": { "port": 3 } })).await.ok();
        let limits = json!({ "volumes": 2, "gigabytes": 9, "per_volume_gigabytes": 5, "gigabytes_gold": 1 });
        cloud.send(ADMIN, "PUT /v3/os-quota-sets/a11ce", json!({ "quota_set": limits })).await.ok();
        let at = |address: &str| json!({ "uuid": net, "fixed_ip": address });
        let disks = |disks: &[Value]| json!({ "block_device_mapping_v2": disks });
        let (plain, of_type) =
            (|size| blank(size, json!({})), |name| blank(2, json!({ "volume_type": name })));
        for (fields, status, reason) in [
            (json!({ "networks": [{ "uuid": net }, { "uuid": net }], "min_count": 2 }), 403, "for ports"),
            (json!({ "networks": [{ "uuid": small }], "min_count": 2 }), 409, "No more IP addresses"),
            (
                json!({ "networks": [{ "uuid": small }, { "uuid": small, "fixed_ip": "10.9.0.2" }] }),
                409,
                "No more IP",
            ),
            (json!({ "networks": [{ "uuid": shared, "fixed_ip": "10.8.0.9" }] }), 403, "fixed_ips"),
            (json!({ "networks": [at("10.2.0.5")] }), 400, "10.2.0.5 is not a host address"),
            (json!({ "networks": [at("10.1.0.0")] }), 400, "not a host address"),
            (json!({ "networks": [at("10.1.0.255")] }), 400, "not a host address"),
            (json!({ "networks": [at("fd00::5")] }), 400, "not a host address"),
            (json!({ "networks": [at("10.1.0.5"), at("10.1.0.5")] }), 400, "twice"),
            (
                json!({ "networks": [{ "uuid": open }], "security_groups": [{ "name": web }] }),
                400,
                "port security",
            ),
            (disks(&[plain(1), plain(1), plain(1)]), 403, "for volumes"),
            (disks(&[plain(5), plain(5)]), 403, "for gigabytes:"),
            (disks(&[plain(6)]), 403, "per_volume_gigabytes"),
            (disks(&[of_type("gold")]), 403, "gigabytes_gold"),
            (disks(&[of_type("absent")]), 400, "Volume type absent"),
            (disks(&[of_type("private")]), 400, "Volume type private"),
        ] {
            let reply = cloud.post(ALICE, "/v2.1/servers", cloud.order(fields)).await;
            assert!(reply.status == status && reply.body.to_string().contains(reason), "{reason}: {reply:?}");
        }
        assert_eq!(cloud.list(ALICE, "/v2.1/servers").await, [] as [Value; 0]);
        assert_eq!(cloud.list(ALICE, "/v2.0/ports").await, [] as [Value; 0]);
    })
    .await;
}

#[tokio::test]
async fn the_free_addresses_of_a_large_network_shorten_a_batch_and_then_refuse_it() {
    on_cloud(async |cloud| {
        let pools = json!([{ "start": "10.9.0.2", "end": "10.9.4.3" }]);
        let large =
            network(cloud, json!({}), json!({ "cidr": "10.9.0.0/21", "allocation_pools": pools })).await;
        cloud.send(ADMIN, "PUT /v2.0/quotas/a11ce", json!({ "quota": { "port": -1 } })).await.ok();
        for port in 0..32 {
            let address =
                |number: u32| json!({ "ip_address": format!("10.9.{}.{}", number / 256, number % 256) });
            let taken: Vec<Value> = (0..32).map(|number| address(2 + port * 32 + number)).collect();
            cloud
                .post(ALICE, "/v2.0/ports", json!({ "port": { "network_id": large, "fixed_ips": taken } }))
                .await
                .ok();
        }
        let order = cloud.order(json!({ "networks": [{ "uuid": large }], "max_count": 5 }));
        cloud.post(ALICE, "/v2.1/servers", order.clone()).await.ok();
        let servers = cloud.list(ALICE, "/v2.1/servers").await;
        assert_eq!(servers.len(), 2);
        for server in &servers {
            assert_eq!(cloud.settled(server["id"].as_str().unwrap()).await.status.word(), "ACTIVE");
        }
        assert_eq!(cloud.post(ALICE, "/v2.1/servers", order).await.status, 409);

        let ports = json!([{ "network_id": cloud.network }]);
        let check = json!({ "project_id": "a11ce", "ports": ports, "min_count": 1, "max_count": 3 });
        for (token, status) in [("", 401), (READER, 403), (ALICE, 403), (BOB, 403), (ADMIN, 200)] {
            assert_eq!(
                cloud.post(token, "/v2.0/port-checks", json!({ "port_check": check })).await.status,
                status,
                "{token}"
            );
        }
        let endless = json!({ "port_check": merged(check, json!({ "max_count": 801 })) });
        assert_eq!(cloud.post(ADMIN, "/v2.0/port-checks", endless).await.status, 400);
    })
    .await;
}

#[tokio::test]
async fn the_port_quota_shortens_a_batch_and_does_not_refuse_its_repeat() {
    on_cloud(async |cloud| {
        cloud.send(ADMIN, "PUT /v2.0/quotas/a11ce", json!({ "quota": { "port": 2 } })).await.ok();
        let order = cloud.order(json!({ "networks": [{ "uuid": cloud.network }], "max_count": 5 }));
        let first = cloud.post(ALICE, "/v2.1/servers latest key", order.clone()).await.id();
        let servers = cloud.list(ALICE, "/v2.1/servers").await;
        assert_eq!(servers.len(), 2);
        for server in servers {
            assert_eq!(cloud.settled(server["id"].as_str().unwrap()).await.status.word(), "ACTIVE");
        }
        assert_eq!(cloud.post(ALICE, "/v2.1/servers latest key", order).await.id(), first);
    })
    .await;
}

#[tokio::test]
async fn the_default_group_applies_only_where_there_is_port_security() {
    on_cloud(async |cloud| {
        let open = network(cloud, json!({ "port_security_enabled": false }), json!({})).await;
        let default = cloud.list(ALICE, "/v2.0/security-groups").await[0]["id"].take();
        for name in [json!("default"), default] {
            let networks = json!([{ "uuid": open }, { "uuid": cloud.network }]);
            let id = cloud.boot(json!({ "networks": networks, "security_groups": [{ "name": name }] })).await;
            assert_eq!(cloud.show(&id).await["security_groups"], json!([{ "name": "default" }]));
        }
    })
    .await;
}

#[tokio::test]
async fn concurrent_changes_of_a_port_all_take_effect() {
    on_cloud(async |cloud| {
        let id = cloud.boot(json!({ "networks": [{ "uuid": cloud.network }] })).await;
        let (path, mut actions) = (format!("/v2.1/servers/{id}/action 2.1"), Vec::new());
        for name in ["a", "b", "c", "d", "e", "f"] {
            actions.push(json!({ "addSecurityGroup": { "name": group(cloud, name).await } }));
            actions.push(json!({ "addFixedIp": { "networkId": cloud.network } }));
        }
        let together = async |actions: Vec<Value>| {
            for reply in join_all(actions.into_iter().map(|action| cloud.post(ALICE, &path, action))).await {
                reply.ok();
            }
            cloud.list(ALICE, "/v2.0/ports").await.remove(0)
        };
        let port = together(actions).await;
        let (groups, addresses) =
            (port["security_groups"].as_array().unwrap(), port["fixed_ips"].as_array().unwrap());
        assert_eq!((groups.len(), addresses.len()), (7, 7));
        let leave = groups.iter().map(|id| json!({ "removeSecurityGroup": { "name": id } }));
        let remove =
            addresses[1..].iter().map(|it| json!({ "removeFixedIp": { "address": it["ip_address"] } }));
        let port = together(leave.chain(remove).collect()).await;
        assert_eq!((&port["security_groups"], &port["fixed_ips"]), (&json!([]), &json!([addresses[0]])));
    })
    .await;
}

#[tokio::test]
async fn backups_without_a_type_rotate_among_themselves() {
    on_cloud(async |cloud| {
        let id = cloud.boot(json!({})).await;
        for (name, kind) in [("daily", "daily"), ("old", ""), ("new", "")] {
            cloud
                .act(&id, json!({ "createBackup": { "name": name, "backup_type": kind, "rotation": 1 } }))
                .await;
        }
        let backups = old_list(cloud, ALICE, "images/detail?type=backup").await;
        assert_eq!(column(&backups["images"], "name"), json!(["new", "daily"]));
    })
    .await;
}

#[tokio::test]
async fn addresses_are_in_the_order_of_the_interfaces() {
    on_cloud(async |cloud| {
        let west = network(cloud, json!({ "name": "west" }), json!({})).await;
        let east = network(cloud, json!({ "name": "east" }), json!({ "cidr": "10.8.0.0/24" })).await;
        let id =
            cloud.boot(json!({ "networks": [{ "uuid": west }, { "uuid": east }, { "uuid": west }] })).await;
        for path in [format!("servers/{id}"), format!("servers/{id}/ips"), "servers/detail".into()] {
            let text = cloud.text(ALICE, &format!("/v2.1/{path}")).await;
            let at = |name| text.find(&format!("\"{name}\":[")).unwrap();
            assert!(at("west") < at("east"), "{text}");
        }
        assert_eq!(cloud.show(&id).await["addresses"]["west"].as_array().unwrap().len(), 2);
    })
    .await;
}

#[tokio::test]
async fn a_config_drive_has_what_dhcp_and_the_metadata_service_would_say() {
    on_cloud(async |cloud| {
        let route =
            |network, netmask, gateway| json!({ "network": network, "netmask": netmask, "gateway": gateway });
        let any = "0.0.0.0";
        for (destination, routes) in [
            (
                "10.7.0.0/16",
                json!([route(any, any, "10.9.0.1"), route("10.7.0.0", "255.255.0.0", "10.9.0.2")]),
            ),
            ("0.0.0.0/0", json!([route(any, any, "10.9.0.2")])),
        ] {
            let host_routes = json!([{ "destination": destination, "nexthop": "10.9.0.2" }]);
            let net =
                network(cloud, json!({}), json!({ "enable_dhcp": false, "host_routes": host_routes })).await;
            let id = cloud.boot(json!({ "networks": [{ "uuid": net, "fixed_ip": "10.9.0.5" }] })).await;
            let files = cloud.settled(&id).await.guest(true).config_drive.unwrap();
            let file = |path: &str| {
                serde_json::from_slice::<Value>(&STANDARD.decode(&files[path]).unwrap()).unwrap()
            };
            let data = file("openstack/latest/network_data.json");
            assert_eq!(data["networks"][0]["routes"], routes);
            assert_eq!(data["services"], json!([{ "type": "dns", "address": "203.0.113.1" }]));
            let ec2 = file("ec2/latest/meta-data.json");
            assert_eq!(
                [&ec2["local-ipv4"], &ec2["instance-type"], &ec2["hostname"]],
                ["10.9.0.5", "m1.tiny", "web"]
            );
        }
    })
    .await;
}

#[tokio::test]
async fn a_nic_without_a_fixed_address_leaves_those_of_later_nics_alone() {
    on_cloud(async |cloud| {
        let net = network(cloud, json!({}), json!({ "cidr": "10.9.0.0/29" })).await;
        let mut nics = vec![json!({ "uuid": net })];
        nics.extend((2..=5).map(|host| json!({ "uuid": net, "fixed_ip": format!("10.9.0.{host}") })));

        let id = cloud.boot(json!({ "networks": nics })).await;

        let first = cloud.settled(&id).await.details.nics[0].port.clone().unwrap();
        assert_eq!(first.addresses[0].ip.to_string(), "10.9.0.6");
    })
    .await;
}
