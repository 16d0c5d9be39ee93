//! Every route, tried by everybody who has no right to it.

use http::Method;
use kodiak_service::routes::Route;
use serde_json::{Value, json};

use crate::cloud::{ADMIN, ALICE, BOB, Cloud, READER, on_each_cloud};

/// Served without a token.
const OPEN: [&str; 2] = ["GET /", "GET /v3"];
/// For whoever has a role in any project: what they get is about the cloud, or about their own.
const FOR_ALL: &[&str] = &[
    "GET /v3/extensions",
    "GET /v3/resource_filters",
    "GET /v3/volumes",
    "GET /v3/volumes/detail",
    "GET /v3/volumes/summary",
    "GET /v3/snapshots",
    "GET /v3/snapshots/detail",
    "GET /v3/backups",
    "GET /v3/backups/detail",
    "GET /v3/attachments",
    "GET /v3/attachments/detail",
    "GET /v3/os-volume-transfer",
    "GET /v3/os-volume-transfer/detail",
    "GET /v3/volume-transfers",
    "GET /v3/volume-transfers/detail",
    "GET /v3/types",
    "GET /v3/types/{id}",
    "GET /v3/types/{id}/extra_specs",
    "GET /v3/group_types",
    "GET /v3/group_types/{id}",
    "GET /v3/groups",
    "GET /v3/groups/detail",
    "GET /v3/group_snapshots",
    "GET /v3/group_snapshots/detail",
    "GET /v3/consistencygroups",
    "GET /v3/consistencygroups/detail",
    "GET /v3/cgsnapshots",
    "GET /v3/cgsnapshots/detail",
    "GET /v3/messages",
    "GET /v3/limits",
    "GET /v3/os-store",
    "GET /v3/os-availability-zone",
];

fn name(route: &Route) -> String {
    format!("{} {}", route.method, route.path)
}

/// Things of Alice's, and of the cloud's, by the resource that they are found under.
async fn things(cloud: &Cloud) -> Vec<(&'static str, String)> {
    let volume = cloud.volume(ALICE).await;
    let snapshot = cloud.make(ALICE, "snapshots", json!({ "volume_id": volume })).await;
    let backup = cloud.make(ALICE, "backups", json!({ "volume_id": volume })).await;
    let attachment = json!({ "attachment": { "volume_uuid": volume } });
    let attachment = cloud.post("/v3/attachments", ALICE, attachment).await.body["attachment"]["id"].clone();
    let other = cloud.volume(ALICE).await;
    let transfer =
        cloud.post("/v3/volume-transfers", ALICE, json!({ "transfer": { "volume_id": other } })).await;
    let types = cloud.get("/v3/types", ADMIN).await.body["volume_types"][0]["id"].clone();
    let group_type = cloud.post("/v3/group_types", ADMIN, json!({ "group_type": { "name": "g" } })).await;
    let group_type = group_type.body["group_type"]["id"].clone();
    let group = json!({ "name": "g", "group_type": group_type, "volume_types": [types] });
    let group = cloud.make(ALICE, "groups", group).await;
    let member = json!({ "size": 1, "group_id": group, "volume_type": types });
    cloud.make(ALICE, "volumes", member).await;
    let group_snapshot = cloud.make(ALICE, "group_snapshots", json!({ "group_id": group })).await;
    let nowhere =
        json!({ "volume": { "size": 1 }, "OS-SCH-HNT:scheduler_hints": { "different_host": volume } });
    cloud.post("/v3/volumes", ALICE, nowhere).await;
    let message = cloud.get("/v3/messages", ALICE).await.body["messages"][0]["id"].clone();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    vec![
        ("backups", backup),
        ("messages", text(&message)),
        ("cgsnapshots", group_snapshot.clone()),
        ("group_snapshots", group_snapshot),
        ("volumes", volume),
        ("snapshots", snapshot),
        ("attachments", text(&attachment)),
        ("volume-transfers", text(&transfer.body["transfer"]["id"])),
        ("os-volume-transfer", text(&transfer.body["transfer"]["id"])),
        ("types", text(&types)),
        ("group_types", text(&group_type)),
        ("consistencygroups", group.clone()),
        ("groups", group),
    ]
}

/// Enough of a body for a handler to look at rights.
fn body(route: &Route, volume: &str, group: &str) -> Value {
    match route.path {
        "/v3/snapshots" => json!({ "snapshot": { "volume_id": volume } }),
        "/v3/backups" => json!({ "backup": { "volume_id": volume } }),
        "/v3/os-quota-sets/{project}/schedule-check" => json!({ "schedule": "daily=1" }),
        "/v3/backups/{id}" => json!({ "backup": { "name": "n" } }),
        "/v3/backups/{id}/restore" => json!({ "restore": {} }),
        "/v3/backups/{id}/action" => json!({ "os-force_delete": null }),
        "/v3/backups/import_record" => {
            json!({ "backup-record": { "backup_service": "x", "backup_url": "x" } })
        }
        "/v3/attachments" => json!({ "attachment": { "volume_uuid": volume } }),
        "/v3/volume-transfers" | "/v3/os-volume-transfer" => json!({ "transfer": { "volume_id": volume } }),
        "/v3/group_snapshots" => json!({ "group_snapshot": { "group_id": group } }),
        "/v3/cgsnapshots" => json!({ "cgsnapshot": { "consistencygroup_id": group } }),
        "/v3/volumes/{id}" => json!({ "volume": { "name": "n" } }),
        "/v3/group_snapshots/{id}/action" => json!({ "reset_status": { "status": "error" } }),
        "/v3/volumes/{id}/action" => json!({ "os-set_bootable": { "bootable": true } }),
        "/v3/snapshots/{id}/action" => json!({ "os-force_delete": null }),
        "/v3/groups/{id}/action" => json!({ "delete": {} }),
        "/v3/attachments/{id}/action" => json!({ "os-complete": null }),
        _ => json!({
            "volume": {}, "snapshot": {}, "metadata": {}, "meta": { "k": "v" }, "attachment": { "connector": { "a": 1 } },
            "accept": { "auth_key": "x" }, "group": { "name": "n" }, "consistencygroup": { "name": "n" },
        }),
    }
}

#[tokio::test]
async fn no_route_lets_anybody_in_who_has_no_right() {
    on_each_cloud(async |cloud| {
        let things = things(cloud).await;
        let thing = |plural: &str| {
            things.iter().find(|(known, _)| *known == plural).map_or("none", |(_, id)| id.as_str())
        };
        let (mut open, mut for_all) = (Vec::new(), Vec::new());
        for route in kodiak_volume::routes().table() {
            let plural = route.path.split('/').nth(2).unwrap_or_default();
            let path = route.path.replace("{id}", thing(plural)).replace("{project}", "a11ce");
            let path =
                path.replace("{key}", "k").replace("{host}", "local@file").replace("{class}", "default");
            let path = path.replace("{action}", "disable");
            let body = if matches!(route.method, Method::POST | Method::PUT) {
                body(route, thing("volumes"), thing("groups"))
            } else {
                Value::Null
            };
            if route.rule.is_none() {
                open.push(name(route));
                continue;
            }
            for nobody in ["", "forged"] {
                let answer = cloud.ask(route.method.clone(), &path, nobody, body.clone()).await;
                assert_eq!(answer.status.as_u16(), 401, "{} with {nobody:?}", name(route));
            }
            // Another project's member learns nothing, and an administrator of that project is nothing more.
            let mut passed = false;
            for stranger in [BOB, "admin@b0b", "reader@b0b"] {
                let answer = cloud.ask(route.method.clone(), &path, stranger, body.clone()).await;
                let refused = matches!(answer.status.as_u16(), 403 | 404);
                let known = FOR_ALL.contains(&name(route).as_str());
                // These make something of their own.
                let own = [
                    "POST /v3/volumes",
                    "POST /v3/groups",
                    "POST /v3/groups/action",
                    "POST /v3/consistencygroups",
                    "POST /v3/consistencygroups/create_from_src",
                ];
                let own = own.contains(&name(route).as_str()) || name(route).ends_with("/accept");
                assert!(refused || known || own, "{stranger}: {} {path}: {answer:?}", route.method);
                passed |= !refused && !own;
            }
            if passed {
                for_all.push(name(route));
            }
            // Who may only look changes nothing.
            if route.method != Method::GET {
                let answer = cloud.ask(route.method.clone(), &path, READER, body).await;
                assert_eq!(answer.status.as_u16(), 403, "a reader: {} {path}: {answer:?}", route.method);
            }
        }
        open.sort();
        assert_eq!(open, OPEN);
        for known in FOR_ALL {
            assert!(for_all.contains(&(*known).to_owned()), "{known} is for nobody");
        }
    })
    .await;
}

#[test]
fn every_rule_that_a_route_or_an_action_names_exists() {
    let policy = kodiak_volume::policy(&Default::default()).unwrap();
    let rules: Vec<&str> = policy.names().collect();
    let routes = kodiak_volume::routes();
    let named = routes.table().iter().filter_map(|route| route.rule).chain(kodiak_volume::actions());
    for name in named {
        assert!(rules.contains(&name), "there is no rule {name}");
    }
}
