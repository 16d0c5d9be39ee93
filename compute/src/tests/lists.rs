//! Every documented parameter of every list narrows or orders the result, or is refused by name.

use kodiak_service::clock::Timestamp;
use kodiak_service::db::Record;
use serde_json::{Value, json};

use super::cloud::{ADMIN, ALICE, BOB, Cloud, PUBLIC_KEY, on_cloud, on_each_cloud};
use super::hosts::on_hosts;
use super::moves::{admin, live_to};
use crate::model::project::{GroupPolicy, KeyKind, Keypair, ServerGroup};
use crate::model::server::Server;
use crate::model::state::TaskState;
use crate::store;

/// Checks the rows of one list.
struct List<'a> {
    cloud: &'a Cloud,
    token: &'a str,
    path: &'a str,
    /// A JSON pointer to what identifies an entry.
    label: &'a str,
}

impl List<'_> {
    async fn labels(&self, query: &str) -> Vec<String> {
        let entries = self.cloud.list(self.token, &format!("/v2.1/{}?{query}", self.path)).await;
        entries.iter().map(|entry| entry.pointer(self.label).unwrap().as_str().unwrap().to_owned()).collect()
    }

    /// Each row is a query and the labels that it gives, in order.
    async fn gives(&self, rows: &[(&str, &str)]) {
        for (query, expected) in rows {
            assert_eq!(self.labels(query).await.join(" "), *expected, "{}?{query}", self.path);
        }
    }

    /// The message must name the last parameter or its value.
    async fn refuses(&self, queries: &[&str]) {
        for query in queries {
            let reply = self.cloud.get(self.token, &format!("/v2.1/{}?{query}", self.path)).await;
            let (name, value) = query.rsplit('&').next().unwrap().split_once('=').unwrap();
            reply.refused(if name == "sort_key" { value } else { name });
        }
    }
}

/// Alice's servers `a` and `b`, which differ in everything, her deleted `gone`, and Bob's `bobs`.
async fn servers(cloud: &Cloud) -> [Server; 3] {
    let key = json!({ "keypair": { "name": "k", "public_key": PUBLIC_KEY } });
    cloud.post(ALICE, "/v2.1/os-keypairs", key).await.ok();
    let subnet = json!({ "subnet": { "network_id": cloud.network, "cidr": "fd00:1::/64", "ip_version": 6 } });
    cloud.post(ALICE, "/v2.0/subnets", subnet).await.ok();
    let a = cloud.boot(json!({ "name": "a", "config_drive": false, "tags": ["x"] })).await;
    let fields = json!({
        "name": "b", "flavorRef": "2", "imageRef": cloud.new_image(json!({})).await, "description": "second",
        "key_name": "k", "tags": ["x", "y"], "accessIPv4": "192.0.2.1", "accessIPv6": "2001:db8::1",
        "OS-DCF:diskConfig": "AUTO", "networks": [{ "uuid": cloud.network }],
    });
    let (b, gone) = (cloud.boot(fields).await, cloud.boot(json!({ "name": "gone" })).await);
    cloud.delete(ALICE, &format!("/v2.1/servers/{gone}")).await.ok();
    let bobs = cloud.order(json!({ "name": "bobs", "imageRef": cloud.image_of(BOB, json!({})).await }));
    cloud.settled(&cloud.post(BOB, "/v2.1/servers", bobs).await.id()).await;
    let gone = cloud.settled(&gone).await;
    cloud.act(&b, json!({ "os-stop": null })).await;
    [cloud.settled(&a).await, cloud.act(&b, json!({ "lock": null })).await, gone]
}

#[rustfmt::skip]
const SERVER_FILTERS: &[(&str, &str)] = &[
    ("", "b a"), ("access_ip_v4=192.0.2.1", "b"), ("access_ip_v6=db8", "b"), ("all_tenants=False", "b a"),
    ("auto_disk_config=AUTO", "b"), ("auto_disk_config=MANUAL", "a"), ("availability_zone=nova", "b a"),
    ("availability_zone=moon", ""), ("changes-before=2001-01-01", ""), ("changes-since=2001-01-01", "gone b a"),
    ("changes-since=2101-01-01", ""), ("config_drive=True", "b"), ("created_at=2001-01-01", ""),
    ("deleted=True", "gone"), ("description=sec", "b"), ("display_description=sec", "b"), ("display_name=a", "a"),
    ("flavor=2", "b"), ("hostname=a", "a"), ("ip=10.1.0", "b"), ("ip=fd00", ""), ("ip6=fd00", "b"),
    ("kernel_id=k", ""), ("key_name=k", "b"), ("launch_index=0", "b a"), ("launch_index=1", ""), ("limit=1", "b"),
    ("locked=True", "b"), ("locked_by=owner", "b"), ("locked_by=admin", ""), ("name=a", "a"), ("name=^[b]", "b"),
    ("not-tags=x,y", "a"), ("not-tags-any=x,y", ""), ("power_state=1", "a"), ("power_state=4", "b"),
    ("progress=0", "b a"), ("progress=50", ""), ("project_id=a11ce", "b a"), ("project_id=b0b", ""),
    ("ramdisk_id=r", ""), ("root_device_name=/dev/vda", "b a"), ("root_device_name=/dev/sda", ""),
    ("soft_deleted=False", "b a"), ("status=SHUTOFF", "b"), ("status=DELETED&deleted=False", "gone"),
    ("status=ACTIVE&status=SHUTOFF", "b a"), ("tags=x,y", "b"), ("tags=", ""), ("tags-any=y,z", "b"),
    ("task_state=spawning", ""), ("tenant_id=b0b", ""), ("user_id=member-a11ce", "b a"), ("user_id=member-b0b", ""),
    ("vm_state=stopped", "b"), ("sort_dir=asc", "a b"),
];

/// `a` comes first by each of these.
#[rustfmt::skip]
const SERVER_SORT_KEYS: [&str; 10] = [
    "config_drive", "created_at", "display_description", "display_name", "hostname", "key_name", "launched_at",
    "locked", "updated_at", "vm_state",
];

#[rustfmt::skip]
const REFUSED_FOR_SERVERS: &[&str] = &[
    "auto_disk_config=maybe", "created_at=today", "instance_name=a", "launch_index=first", "locked_by=me",
    "name=a&name=b", "power_state=running", "soft_deleted=True", "sort_key=access_ip_v4", "sort_key=access_ip_v6",
    "sort_key=auto_disk_config", "sort_key=instance_type_id", "sort_key=kernel_id", "sort_key=locked_by",
    "sort_key=power_state", "sort_key=progress", "sort_key=ramdisk_id", "sort_key=root_device_name",
];

/// Gives `a` and `b` different values in the columns that one host and one request cannot make differ.
async fn spread(cloud: &Cloud, servers: [&Server; 2]) {
    for (number, server) in (0..).zip(servers) {
        let mut edit = cloud.compute.edit(&server.id).await.unwrap();
        let (it, text) = (&mut edit.server, number.to_string());
        (it.zone, it.host, it.image_id) =
            (Some(text.clone()), Some(text.clone()), Some(text.as_str().into()));
        (it.user_id, it.launch_index, it.terminated_at) = (text, number, it.launched_at);
        it.task_state = (number > 0).then_some(TaskState::PoweringOn);
        edit.save().await.unwrap();
    }
}

async fn sorts(list: &List<'_>, query: &str, keys: &[&str], ascending: [&str; 2]) {
    for key in keys {
        let [up, down] = ["asc", "desc"].map(|way| format!("{query}&sort_key={key}&sort_dir={way}"));
        let [first, last] = ascending;
        list.gives(&[(&up, &format!("{first} {last}")), (&down, &format!("{last} {first}"))]).await;
    }
}

#[tokio::test]
async fn the_parameters_of_server_lists_take_effect_or_are_refused() {
    on_each_cloud(async |cloud| {
        let [a, b, gone] = servers(cloud).await;
        let created = cloud.show(&a.id).await["created"].take();
        let detailed = List { cloud, token: ALICE, path: "servers/detail", label: "/name" };
        detailed.gives(&[("", "b a"), ("status=SHUTOFF", "b")]).await;
        let list = List { path: "servers", ..detailed };
        list.gives(SERVER_FILTERS).await;
        list.gives(&[
            (&format!("image={}", cloud.image), "a"),
            (&format!("image_ref={}", cloud.image), "a"),
            (&format!("uuid={}", a.id), "a"),
            (&format!("marker={}", b.id), "a"),
            (&format!("reservation_id={}", b.reservation_id), "b"),
            (&format!("name=a&created_at={}", created.as_str().unwrap()), "a"),
            (&format!("launched_at={}", b.launched_at.unwrap()), "b"),
            (&format!("changes-since=2001-01-01&terminated_at={}", gone.terminated_at.unwrap()), "gone"),
        ])
        .await;
        list.refuses(REFUSED_FOR_SERVERS).await;
        sorts(&list, "limit=2", &SERVER_SORT_KEYS, ["a", "b"]).await;
        sorts(&list, "limit=2", &["uuid"], if *a.id < *b.id { ["a", "b"] } else { ["b", "a"] }).await;
        let all = List { cloud, token: ADMIN, path: "servers", label: "/name" };
        all.gives(&[
            ("", ""),
            ("all_tenants=1", "bobs b a"),
            ("all_tenants=1&project_id=b0b", "bobs"),
            ("all_tenants=1&project_id=b0b&tenant_id=a11ce", ""),
            ("all_tenants=1&user_id=member-b0b", "bobs"),
            ("all_tenants=1&host=local&node=local", "bobs b a"),
            ("all_tenants=1&host=other", ""),
            ("all_tenants=1&node=other", ""),
        ])
        .await;
        sorts(&all, "all_tenants=1&status=ACTIVE", &["project_id"], ["a", "bobs"]).await;
        check_usage(cloud).await;
        check_history(cloud, &b).await;
        spread(cloud, [&a, &b]).await;
        let keys = [
            "availability_zone",
            "host",
            "image_ref",
            "launch_index",
            "node",
            "task_state",
            "terminated_at",
            "user_id",
        ];
        sorts(&all, "all_tenants=1&project_id=a11ce", &keys, ["a", "b"]).await;
    })
    .await;
}

async fn check_usage(cloud: &Cloud) {
    let list = List { cloud, token: ADMIN, path: "os-simple-tenant-usage", label: "/tenant_id" };
    let always = "start=2001-01-01";
    list.gives(&[
        (always, "a11ce b0b"),
        ("start=2001-01-01&end=2002-01-01", ""),
        ("start=2001-01-01&limit=3", "a11ce"),
    ])
    .await;
    list.refuses(&["user_id=u"]).await;
    let path = format!("/v2.1/{}?{always}", list.path);
    assert!(cloud.list(ADMIN, &path).await[0].get("server_usages").is_none());
    // Horizon continues after the last server of the last project, until a page is empty.
    let projects = cloud.list(ADMIN, &format!("{path}&detailed=1")).await;
    let last =
        |project: &Value| project["server_usages"].as_array().unwrap().last().unwrap()["instance_id"].clone();
    for (project, rest) in projects.iter().zip(["b0b", ""]) {
        list.gives(&[(&format!("{always}&marker={}", last(project).as_str().unwrap()), rest)]).await;
    }
    let unpaged = cloud.send(ADMIN, &format!("GET {path}&detailed=1&limit=2 2.39"), Value::Null).await.ok();
    let servers =
        |project: usize| unpaged["tenant_usages"][project]["server_usages"].as_array().unwrap().len();
    assert_eq!((servers(0), servers(1)), (3, 1));
}

async fn check_history(cloud: &Cloud, server: &Server) {
    let path = &format!("servers/{}/os-instance-actions", server.id);
    let list = List { cloud, token: ALICE, path, label: "/action" };
    let stop = cloud.list(ALICE, &format!("/v2.1/{path}")).await.remove(1);
    let field = |name: &str| stop[name].as_str().unwrap();
    list.gives(&[
        ("", "lock stop create"),
        ("limit=1", "lock"),
        (&format!("marker={}", field("request_id")), "create"),
        (&format!("changes-since={}", field("updated_at")), "lock stop"),
        (&format!("changes-before={}", field("updated_at")), "stop create"),
    ])
    .await;
    list.refuses(&["action=stop", "changes-since=2002-01-01&changes-before=2001-01-01"]).await;
}

#[tokio::test]
async fn the_parameters_of_flavor_lists_take_effect_or_are_refused() {
    on_each_cloud(async |cloud| {
        let private = |name: &str, size: i64| {
            json!({
                "id": name, "name": name, "description": name, "os-flavor-access:is_public": false,
                "vcpus": size, "ram": size, "disk": size, "swap": size, "OS-FLV-EXT-DATA:ephemeral": size,
            })
        };
        cloud.new_flavor(private("p", 1), json!({})).await;
        cloud.new_flavor(private("q", 2), json!({})).await;
        let access = json!({ "addTenantAccess": { "tenant": "a11ce" } });
        cloud.post(ADMIN, "/v2.1/flavors/p/action", access).await.ok();
        for path in ["flavors", "flavors/detail"] {
            let list = List { cloud, token: ALICE, path, label: "/id" };
            list.gives(&[
                ("", "1 2 3 4 5 p"),
                ("is_public=None", "1 2 3 4 5 p"),
                ("is_public=False", "p"),
                ("minDisk=80", "4 5"),
                ("minRam=16384", "5"),
                ("limit=2&marker=2", "3 4"),
                ("sort_dir=desc&limit=2", "p 5"),
                ("sort_key=is_public&limit=1", "p"),
            ])
            .await;
            list.refuses(&["name=p", "minRam=1&minRam=2", "minDisk=large"]).await;
            for key in ["created_at", "disabled", "rxtx_factor", "updated_at", "vcpu_weight"] {
                list.refuses(&[&format!("sort_key={key}")]).await;
            }
            assert_eq!(cloud.get(ALICE, &format!("/v2.1/{path}?marker=q")).await.status, 400);
            let all = List { token: ADMIN, ..list };
            all.gives(&[("is_public=None", "1 2 3 4 5 p q"), ("is_public=True", "1 2 3 4 5")]).await;
            let keys = [
                "description",
                "ephemeral_gb",
                "flavorid",
                "id",
                "memory_mb",
                "name",
                "root_gb",
                "swap",
                "vcpus",
            ];
            sorts(&all, "is_public=False", &keys, ["p", "q"]).await;
        }
    })
    .await;
}

#[tokio::test]
async fn the_parameters_of_a_projects_other_lists_take_effect_or_are_refused() {
    on_each_cloud(async |cloud| {
        for (token, name) in [(ALICE, "a"), (ALICE, "b"), (BOB, "c")] {
            let key = json!({ "keypair": { "name": name, "public_key": PUBLIC_KEY } });
            cloud.post(token, "/v2.1/os-keypairs", key).await.ok();
            let group = json!({ "server_group": { "name": name, "policy": "affinity" } });
            cloud.post(token, "/v2.1/os-server-groups", group).await.ok();
        }
        let keys = List { cloud, token: ALICE, path: "os-keypairs", label: "/keypair/name" };
        keys.gives(&[("", "a b"), ("limit=1", "a"), ("marker=a", "b")]).await;
        keys.refuses(&["name=a", "limit=all"]).await;
        List { token: ADMIN, ..keys }.gives(&[("", ""), ("user_id=member-b0b", "c")]).await;

        let groups = List { cloud, token: ALICE, path: "os-server-groups", label: "/name" };
        groups
            .gives(&[("", "a b"), ("all_projects=False", "a b"), ("limit=1", "a"), ("offset=1", "b")])
            .await;
        let first = cloud.list(ALICE, "/v2.1/os-server-groups").await.remove(0);
        groups.gives(&[(&format!("limit=1&marker={}", first["id"].as_str().unwrap()), "b")]).await;
        groups.refuses(&["project_id=b0b", "marker=none"]).await;
        List { token: ADMIN, ..groups }.gives(&[("", ""), ("all_projects=True", "a b c")]).await;

        let blank = json!({ "source_type": "blank", "destination_type": "volume", "volume_size": 1 });
        let server = cloud.boot(json!({ "block_device_mapping_v2": [blank, blank] })).await;
        let path = &format!("servers/{server}/os-volume_attachments");
        let disks = List { cloud, token: ALICE, path, label: "/device" };
        disks.gives(&[("limit=1", "/dev/vdb"), ("offset=1", "/dev/vdc")]).await;
        disks.refuses(&["device=vdb"]).await;

        cloud.post(ALICE, "/v2.0/security-groups", json!({ "security_group": { "name": "web" } })).await.ok();
        for (token, query, length) in
            [(ALICE, "", 2), (ALICE, "limit=1", 1), (ALICE, "offset=1", 1), (BOB, "all_tenants=1", 1)]
        {
            let body = cloud
                .send(token, &format!("GET /v2.1/os-security-groups?{query} 2.35"), Value::Null)
                .await
                .ok();
            assert_eq!(body["security_groups"].as_array().unwrap().len(), length, "{query}");
        }
    })
    .await;
}

#[tokio::test]
async fn the_parameters_of_administrators_lists_take_effect_or_are_refused() {
    on_hosts(&["h1"], async |cloud| {
        let (moved, resized) =
            (cloud.boot_on("h1", json!({})).await, cloud.boot_on("local", json!({})).await);
        admin(cloud, &moved, live_to("local")).await;
        cloud.act(&resized, json!({ "resize": { "flavorRef": "2" } })).await;
        let list = List { cloud, token: ADMIN, path: "os-migrations", label: "/status" };
        let newest = cloud.list(ADMIN, "/v2.1/os-migrations").await.remove(0);
        list.gives(&[
            ("", "finished completed"),
            ("hidden=True", ""),
            ("host=h1", "completed"),
            ("source_compute=local", "finished"),
            (&format!("instance_uuid={moved}"), "completed"),
            ("migration_type=resize", "finished"),
            ("status=completed", "completed"),
            ("project_id=a11ce", "finished"),
            ("user_id=admin-ad", "completed"),
            ("limit=1", "finished"),
            (&format!("marker={}", newest["uuid"].as_str().unwrap()), "completed"),
            (&format!("changes-since={}", newest["updated_at"].as_str().unwrap()), "finished"),
            (&format!("changes-before={}", newest["created_at"].as_str().unwrap()), "completed"),
        ])
        .await;
        list.refuses(&["dest_compute=h1", "status=error&status=completed"]).await;

        let list = List { cloud, token: ADMIN, path: "os-services", label: "/host" };
        list.gives(&[("binary=nova-compute", "local h1"), ("host=h1", "h1"), ("binary=none", "")]).await;
        list.refuses(&["zone=nova"]).await;

        for path in ["os-hypervisors", "os-hypervisors/detail"] {
            let list = List { cloud, token: ADMIN, path, label: "/hypervisor_hostname" };
            let first = cloud.list(ADMIN, &format!("/v2.1/{path}?with_servers=true")).await.remove(0);
            assert_eq!(first["servers"].as_array().unwrap().len(), 2);
            let after = format!("marker={}", first["id"].as_str().unwrap());
            list.gives(&[
                ("", "local h1"),
                ("hypervisor_hostname_pattern=h", "h1"),
                ("limit=1", "local"),
                (&after, "h1"),
            ])
            .await;
            list.refuses(&["state=up"]).await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_list_that_the_maximum_cuts_links_to_its_rest_in_every_microversion() {
    on_cloud(async |cloud| {
        let mut db = cloud.compute.db.write().await.unwrap();
        for number in 0..1001 {
            let (name, user_id, created_at) =
                (number.to_string(), String::from("member-a11ce"), Timestamp(number));
            let (id, project_id, policy) = (name.as_str().into(), "a11ce".into(), GroupPolicy::Affinity);
            let group = ServerGroup { id, project_id, user_id, name, policy, max_per_host: None, created_at };
            group.insert(&mut db).await.unwrap();
            let (ServerGroup { user_id, name, .. }, kind) = (group, KeyKind::Ssh);
            let (id, public_key, fingerprint) = (name.as_str().into(), String::new(), String::new());
            let number = store::next_number::<Keypair>(&mut db).await.unwrap();
            let key = Keypair { id, number, user_id, name, kind, public_key, fingerprint, created_at };
            key.insert(&mut db).await.unwrap();
        }
        db.commit().await.unwrap();
        for (path, name) in [("os-keypairs", "keypairs"), ("os-server-groups", "server_groups")] {
            let get = async |query: &str| {
                cloud.send(ALICE, &format!("GET /v2.1/{path}?{query} 2.1"), Value::Null).await.ok()
            };
            let (first, links) = (get("").await, format!("{name}_links"));
            let rest = get(first[&links][0]["href"].as_str().unwrap().split_once('?').unwrap().1).await;
            assert_eq!([&first, &rest].map(|page| page[name].as_array().unwrap().len()), [1000, 1], "{path}");
            assert!(rest.get(&links).is_none());
        }
    })
    .await;
}
