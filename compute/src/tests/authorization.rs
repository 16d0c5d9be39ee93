//! Every route and server action, tried by callers who may not use it.

use kodiak_service::routes::Route;
use serde_json::{Value, json};

use super::cloud::{ADMIN, ALICE, BOB, Cloud, OF_DOMAIN, PUBLIC_KEY, READER, on_cloud};

const OPEN: [&str; 3] = ["GET /", "GET /v2", "GET /v2.1"];
/// What a member of any project may call: it is about the cloud, or about the caller's own project.
const FOR_ANY_MEMBER: [&str; 27] = [
    "GET /v2.1/extensions",
    "GET /v2.1/extensions/{alias}",
    "GET /v2.1/flavors",
    "GET /v2.1/flavors/detail",
    "GET /v2.1/flavors/{id}",
    "GET /v2.1/flavors/{id}/os-extra_specs",
    "GET /v2.1/flavors/{id}/os-extra_specs/{key}",
    "GET /v2.1/images/detail",
    "GET /v2.1/limits",
    "GET /v2.1/os-availability-zone",
    "GET /v2.1/os-certificates/{id}",
    "GET /v2.1/os-floating-ips",
    "GET /v2.1/os-keypairs",
    "GET /v2.1/os-quota-sets/{project}/defaults",
    "GET /v2.1/os-security-groups",
    "GET /v2.1/os-server-events",
    "GET /v2.1/os-server-groups",
    "GET /v2.1/os-server-metrics",
    "GET /v2.1/servers",
    "GET /v2.1/servers/detail",
    "POST /v2.1/os-certificates",
    "POST /v2.1/os-keypairs",
    "POST /v2.1/os-security-groups",
    "POST /v2.1/os-server-groups",
    "POST /v2.1/os-volumes_boot",
    "POST /v2.1/servers",
    "POST /v2.1/servers/{id}/action",
];

/// Alice's resources.
struct Owned {
    server: String,
    group: String,
    security_group: String,
    rule: String,
    port: String,
    volume: String,
}

async fn populate(cloud: &Cloud) -> Owned {
    let (port, volume) = (cloud.new_port().await, cloud.new_volume().await);
    let volumes = json!([{ "source_type": "volume", "uuid": volume }]);
    let fields = json!({ "networks": [{ "port": port }], "block_device_mapping_v2": volumes, "tags": ["k"], "metadata": { "k": "v" } });
    let group = json!({ "server_group": { "name": "g", "policy": "affinity" } });
    let default = cloud.list(ALICE, "/v2.0/security-groups").await.remove(0);
    cloud
        .post(ALICE, "/v2.1/os-keypairs", json!({ "keypair": { "name": "k", "public_key": PUBLIC_KEY } }))
        .await
        .ok();
    Owned {
        server: cloud.boot(fields).await,
        group: cloud.post(ALICE, "/v2.1/os-server-groups", group).await.id(),
        security_group: default["id"].as_str().unwrap().into(),
        rule: default["security_group_rules"][0]["id"].as_str().unwrap().into(),
        port,
        volume,
    }
}

/// A request that would succeed for Alice or an administrator.
fn request(route: &Route, cloud: &Cloud, owned: &Owned) -> (String, Value) {
    let id = match route.path.split('/').nth(2).unwrap_or_default() {
        "servers" => &owned.server,
        "os-server-groups" => &owned.group,
        "os-security-groups" => &owned.security_group,
        "os-security-group-rules" => &owned.rule,
        "images" => &cloud.image,
        _ => "1",
    };
    let names = [
        ("{id}", id),
        ("{project}", "a11ce"),
        ("{port}", &owned.port),
        ("{volume}", &owned.volume),
        ("{network}", "net"),
    ];
    let path = names.iter().fold(route.path.to_owned(), |path, (name, value)| path.replace(name, value));
    let path = ["{key}", "{name}", "{alias}", "{class}", "{request}", "{migration}"]
        .iter()
        .fold(path, |path, name| path.replace(name, "k"));
    let body = match route.path.replace("/v2.1/", "").replace("servers/{id}", "").as_str() {
        "" => json!({ "server": { "name": "n" } }),
        "servers" | "os-volumes_boot" => cloud.order(json!({})),
        "/action" => json!({ "os-stop": null }),
        "/metadata" => json!({ "metadata": {} }),
        "/metadata/{key}" => json!({ "meta": { "k": "w" } }),
        "/tags" => json!({ "tags": [] }),
        "/remote-consoles" => json!({ "remote_console": { "protocol": "vnc", "type": "novnc" } }),
        path if path.starts_with("/os-volume") => json!({ "volumeAttachment": { "volumeId": owned.volume } }),
        "os-security-groups/{id}" => json!({ "security_group": { "description": "d" } }),
        "os-security-group-rules" => {
            json!({ "security_group_rule": { "parent_group_id": owned.security_group } })
        }
        _ => json!({}),
    };
    // The last version that has the proxies.
    (format!("{} {path} 2.35", route.method), body)
}

#[tokio::test]
async fn every_route_refuses_anonymous_callers_other_projects_and_writes_by_readers() {
    on_cloud(async |cloud| {
        let owned = populate(cloud).await;
        let before = cloud.show(&owned.server).await;
        for route in crate::routes().table() {
            let (name, (request, body)) =
                (format!("{} {}", route.method, route.path), request(route, cloud, &owned));
            let status = async |token| cloud.send(token, &request, body.clone()).await.status;
            assert_eq!(status("").await, if OPEN.contains(&&*name) { 200 } else { 401 }, "{name}");
            if !OPEN.contains(&&*name) && !FOR_ANY_MEMBER.contains(&&*name) {
                assert!(matches!(status(BOB).await, 403 | 404), "{name} for another project");
            }
            if !OPEN.contains(&&*name) {
                assert!(matches!(status(OF_DOMAIN).await, 403 | 404), "{name} for a domain");
            }
            if ["/v2.1/servers/{id}", "/v2.1/os-server-groups/{id}"]
                .iter()
                .any(|it| route.path.starts_with(it))
            {
                assert_eq!((status(BOB).await, status("reader@b0b").await), (404, 404), "{name}");
            }
            if route.method != "GET" {
                assert_eq!(status(READER).await, 403, "{name} for a reader");
            }
        }
        for (action, rule) in crate::action_rules() {
            let path = format!("/v2.1/servers/{}/action", owned.server);
            let status = async |token| cloud.post(token, &path, json!({ *action: null })).await.status;
            assert_eq!((status(BOB).await, status(READER).await), (404, 403), "{action}");
            if ["admin-actions", "evacuate", "migrate"].iter().any(|word| rule.contains(word)) {
                assert_eq!(status(ALICE).await, 403, "{action}");
            }
        }
        assert_eq!(cloud.show(&owned.server).await, before);
    })
    .await;
}

#[tokio::test]
async fn another_projects_resources_cannot_be_listed_or_used() {
    on_cloud(async |cloud| {
        let (owned, port, volume) = (populate(cloud).await, cloud.new_port().await, cloud.new_volume().await);
        for path in ["servers?project_id=a11ce", "servers/detail?deleted=true", "os-server-groups", "os-keypairs"] {
            assert_eq!(cloud.list(BOB, &format!("/v2.1/{path}")).await, [] as [Value; 0], "{path}");
        }
        for path in ["servers?all_tenants=1", "os-server-groups?all_projects=1", "servers?host=local", "os-keypairs/k?user_id=member-a11ce", "limits?tenant_id=a11ce"] {
            assert_eq!(cloud.get(BOB, &format!("/v2.1/{path}")).await.status, 403, "{path}");
        }
        cloud.get(BOB, &format!("/v2.1/servers?marker={}", owned.server)).await.refused("could not be found");
        assert_eq!(cloud.post(BOB, "/v2.1/servers", cloud.order(json!({}))).await.status, 400);
        let record = json!({ "source_type": "blank", "destination_type": "volume", "volume_size": 1, "boot_index": 0 });
        let blank = |fields| cloud.order(super::cloud::merged(json!({ "imageRef": "", "block_device_mapping_v2": [record] }), fields));
        let mut in_group = blank(json!({}));
        in_group["os:scheduler_hints"] = json!({ "group": owned.group });
        for order in [
            blank(json!({ "networks": [{ "port": port }] })),
            blank(json!({ "key_name": "k" })),
            blank(json!({ "block_device_mapping_v2": [record, { "source_type": "volume", "uuid": volume }] })),
            in_group,
        ] {
            assert_eq!(cloud.post(BOB, "/v2.1/servers", order.clone()).await.status, 400, "{order}");
        }
        cloud.post(BOB, "/v2.1/servers", blank(json!({}))).await.ok();
        assert!(cloud.show(&owned.server).await.get("OS-EXT-SRV-ATTR:host").is_none());
    })
    .await;
}

#[tokio::test]
async fn an_administrators_lock_binds_the_owner() {
    on_cloud(async |cloud| {
        let server = format!("/v2.1/servers/{}", cloud.boot(json!({})).await);
        let act = async |token, name: &str| {
            cloud.post(token, &format!("{server}/action"), json!({ name: null })).await.status
        };
        assert_eq!((act(ADMIN, "lock").await, act(ALICE, "lock").await), (202, 202));
        assert_eq!((act(ALICE, "unlock").await, act(ALICE, "os-stop").await), (403, 409));
        assert_eq!(cloud.delete(ALICE, &server).await.status, 409);
        assert_eq!((act(ADMIN, "unlock").await, act(ALICE, "os-stop").await), (202, 202));
    })
    .await;
}
