//! Discovery and microversions.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Bytes;
use http::Method;
use kodiak_service::testing::{on_each_database, skip_without_qemu};
use serde_json::{Value, json};

use crate::cloud::{ADMIN, ALICE, Answer, Cloud, on_each_cloud};
use crate::encryption::secret_type;
use crate::images::{Images, RAW, SERVER, glance};
use crate::stored::attach;

#[tokio::test]
async fn a_client_learns_what_there_is_and_gets_what_it_asks_for() {
    on_each_cloud(async |cloud| {
        for (path, status) in [("/", 300), ("/v3/", 200)] {
            let answer = cloud.get(path, "").await;
            assert_eq!(answer.status.as_u16(), status);
            let version = &answer.body["versions"][0];
            assert_eq!((&version["id"], &version["version"]), (&json!("v3.0"), &json!("3.71")));
            assert_eq!(version["links"][0]["href"], "http://cloud/v3/");
        }
        let answer = cloud.get("3.5 /v3/volumes", ALICE).await;
        assert_eq!(answer.headers["openstack-api-version"], "volume 3.5");
        let answer = cloud.get("3.72 /v3/volumes", ALICE).await;
        assert_eq!(answer.status.as_u16(), 406);
        assert_eq!(cloud.get("x /v3/volumes", ALICE).await.body["badRequest"]["code"], 400);
        // The project in the path says nothing that the token does not, but links keep it.
        let id = cloud.volume(ALICE).await;
        let shown = cloud.get(&format!("/v3/a11ce/volumes/{id}"), ALICE).await.body;
        assert_eq!(shown["volume"]["links"][0]["href"], format!("http://cloud/v3/a11ce/volumes/{id}"));
        assert_eq!(cloud.get("/v3/b0b/volumes", ALICE).await.status.as_u16(), 400);
    })
    .await;
}

/// What came with each version: its number; a request; what to look at in the answer; what is there just before that version, and
/// in it.
///
/// Names in braces stand for ids; `{new}` for that of a volume that is made for the request. To look at there is the status, the
/// value at a pointer (`/volume/id`), a header (`etag`), or whether the answer says something (`~words`). `+` is anything
/// that is there, `-` nothing. Filters and paging take effect before their version too.
const CHANGES: &[(u16, &str, &str, &str, &str)] = &[
    (
        1,
        "POST volumes/{new}/action {'os-volume_upload_image': {'image_name': 'picture', 'visibility': 'private'}}",
        "status",
        "400",
        "202",
    ),
    (2, "GET volumes?bootable=x", "status", "200", "400"),
    (3, "GET messages", "status", "404", "200"),
    (4, "GET volumes?glance_metadata=%7B'none':'x'%7D", "/volumes/0", "-", "-"),
    (5, "GET messages?limit=0", "/messages/0", "-", "-"),
    (6, "PUT consistencygroups/{group} {'consistencygroup': {'name': ''}}", "status", "400", "202"),
    (7, "GET clusters", "status", "404", "200"),
    (7, "GET os-services", "/services/0/cluster", "-", "null"),
    (8, "GET manageable_volumes?host=local@file", "status", "404", "200"),
    (8, "GET manageable_snapshots/detail?host=local@file", "status", "404", "200"),
    (8, "GET os-volume-manage?host=local@file", "status", "200", "200"),
    (9, "PUT backups/{backup} {'backup': {'name': 'n'}}", "status", "404", "200"),
    (10, "GET volumes?group_id=none", "/volumes/0", "-", "-"),
    (11, "GET group_types", "status", "404", "200"),
    (12, "GET volumes/summary", "status", "404", "200"),
    (13, "GET groups", "status", "404", "200"),
    (13, "GET volumes/{volume}", "/volume/group_id", "-", "null"),
    (14, "GET group_snapshots", "status", "404", "200"),
    (14, "GET snapshots/{snapshot}", "/snapshot/group_snapshot_id", "-", "null"),
    (15, "GET volumes/{volume}/metadata", "etag", "-", "+"),
    (
        16,
        "POST volumes/{volume}/action {'os-migrate_volume': {'cluster': 'c'}}",
        "~No available service named",
        "-",
        "+",
    ),
    (17, "GET manageable_volumes?host=local@file&cluster=c", "status", "200", "400"),
    (18, "GET backups/{backup}", "/backup/os-backup-project-attr:project_id", "-", "+"),
    (
        19,
        "POST group_snapshots/{group_snapshot}/action {'reset_status': {'status': 'available'}}",
        "status",
        "404",
        "202",
    ),
    (20, "POST groups/{group}/action {'reset_status': {'status': 'available'}}", "status", "404", "202"),
    (21, "GET volumes/{volume}", "/volume/provider_id", "-", "null"),
    (22, "GET snapshots?metadata=%7B'none':'x'%7D", "/snapshots/0", "-", "-"),
    (23, "DELETE volumes/{stuck}?force=true", "status", "400", "202"),
    (24, "POST workers/cleanup {}", "status", "404", "202"),
    (25, "GET groups/{group}?list_volume=true", "/group/volumes", "-", "+"),
    (26, "GET clusters?frozen=true", "status", "400", "200"),
    // Nothing is replicated.
    (26, "PUT os-services/failover {'host': 'local@file'}", "~failed-over", "-", "+"),
    (27, "GET attachments", "status", "404", "200"),
    (28, "GET scheduler-stats/get_pools?name=none", "/pools/0", "-", "-"),
    (29, "GET group_snapshots?limit=0", "/group_snapshots/0", "-", "-"),
    (30, "GET snapshots?sort=name:asc", "status", "400", "200"),
    // Of who does not administrate the cloud.
    (31, "GET volumes?user_id=x as a member", "status", "200", "400"),
    (32, "PUT os-services/get-log {}", "status", "404", "200"),
    (33, "GET resource_filters", "status", "404", "200"),
    (34, "GET volumes?name~=none", "/volumes/0", "-", "-"),
    (34, "GET groups?name~=none", "/groups/0", "-", "-"),
    (35, "GET scheduler-stats/get_pools?volume_type=odd", "/pools/0", "-", "-"),
    (36, "GET volumes/summary", "/volume-summary/metadata", "-", "+"),
    (37, "GET backups?sort_key=name", "status", "400", "200"),
    (38, "POST groups/{group}/action {'enable_replication': {}}", "status", "404", "400"),
    (38, "GET groups/{group}", "/group/replication_status", "-", "+"),
    (39, "GET limits?project_id=other", "~\"totalVolumesUsed\":0", "+", "+"),
    (40, "POST volumes/{volume}/action {'revert': {'snapshot_id': '{snapshot}'}}", "status", "404", "202"),
    (41, "GET snapshots/{snapshot}", "/snapshot/user_id", "-", "+"),
    (42, "POST volumes/{used}/action {'os-extend': {'new_size': 2}}", "status", "400", "202"),
    (43, "POST backups {'backup': {'volume_id': '{new}', 'metadata': {'a': 'b'}}}", "status", "400", "202"),
    (43, "GET backups/{backup}", "/backup/metadata", "-", "+"),
    (44, "POST attachments/{attachment}/action {'os-complete': null}", "status", "404", "204"),
    (45, "GET volumes?with_count=true", "/count", "-", "+"),
    (46, "POST volumes {'volume': {'size': 1, 'imageRef': '{server}'}}", "/volume/snapshot_id", "null", "+"),
    (47, "POST volumes {'volume': {'backup_id': '{backup}'}}", "status", "400", "202"),
    (48, "GET volumes/{volume}", "/volume/shared_targets", "-", "false"),
    (48, "GET volumes/{volume}", "/volume/service_uuid", "-", "null"),
    (49, "GET os-services?binary=cinder-volume", "/services/0/backend_state", "-", "+"),
    // It says that several may use a volume at once, as they always may.
    (50, "GET volumes/{volume}", "/volume/multiattach", "false", "false"),
    (
        51,
        "POST backups {'backup': {'volume_id': '{new}', 'availability_zone': 'nova'}}",
        "status",
        "400",
        "202",
    ),
    (52, "GET types?extra_specs=%7B'none':'x'%7D", "/volume_types/0", "-", "-"),
    (52, "GET types?extra_specs=%7B'vendor_name':'nobody'%7D", "/volume_types/0", "+", "+"),
    // Who may not see it does not find it either.
    (52, "GET types?extra_specs=%7B'vendor_name':'nobody'%7D as a member", "/volume_types/0", "-", "-"),
    (53, "POST volumes {'volume': {'size': 1, 'status': 'error'}}", "status", "202", "400"),
    (53, "PUT volumes/{volume} {'volume': {}}", "status", "200", "400"),
    (54, "POST attachments {'attachment': {'volume_uuid': '{new}', 'mode': 'ro'}}", "status", "400", "200"),
    (
        55,
        "POST volume-transfers {'transfer': {'volume_id': '{new}', 'no_snapshots': true}}",
        "status",
        "400",
        "202",
    ),
    (55, "GET volume-transfers/{transfer}", "/transfer/no_snapshots", "-", "false"),
    (56, "GET backups/{backup}", "/backup/user_id", "-", "+"),
    (57, "GET volume-transfers/{transfer}", "/transfer/accepted", "-", "false"),
    (58, "GET groups/{group}", "/group/project_id", "-", "+"),
    (59, "GET volume-transfers?marker=none", "status", "404", "404"),
    (60, "GET volumes?created_at=lt:2020-01-01T00:00:00", "/volumes/0", "-", "-"),
    (61, "GET volumes/{volume}", "/volume/cluster_name", "-", "null"),
    (62, "GET default-types", "status", "404", "200"),
    (63, "GET volumes/{volume}", "/volume/volume_type_id", "-", "+"),
    (64, "GET volumes/{secret}", "/volume/encryption_key_id", "-", "+"),
    (64, "GET volumes/{volume}", "/volume/encryption_key_id", "-", "-"),
    (65, "GET volumes/{volume}", "/volume/consumes_quota", "-", "true"),
    (65, "GET snapshots?consumes_quota=false", "/snapshots/0", "-", "-"),
    (66, "POST snapshots {'snapshot': {'volume_id': '{used}'}}", "status", "400", "202"),
    // Paths may do without the project, as all of these, whatever the version.
    (67, "GET volumes", "status", "200", "200"),
    (68, "POST volumes/{new}/action {'os-reimage': {'image_id': '{image}'}}", "status", "404", "202"),
    // It may be null from then on, and never is.
    (69, "GET volumes/{volume}", "/volume/shared_targets", "false", "false"),
    (70, "POST volume-transfers {'transfer': {'volume_id': '{secret}'}}", "status", "400", "202"),
    // No volume waits for Nova to make it larger.
    (
        71,
        "POST volumes/{volume}/action {'os-extend_volume_completion': {'error': false}}",
        "status",
        "404",
        "400",
    ),
];

/// Ids by the names that requests have for them.
type Things = Vec<(&'static str, String)>;

fn id(answer: &Answer, kind: &str) -> String {
    answer.body[kind]["id"].as_str().unwrap_or_else(|| panic!("{answer:?}")).to_owned()
}

/// One of each kind.
async fn things(cloud: &Cloud, images: &Images) -> Things {
    let limits = json!({ "quota_set": { "volumes": -1, "snapshots": -1, "backups": -1, "gigabytes": -1 } });
    cloud.ask(Method::PUT, "/v3/os-quota-sets/aaaa", ADMIN, limits).await;
    // A volume that has no place, of which a message tells.
    let odd = json!({ "name": "odd", "extra_specs": { "vendor_name": "nobody" } });
    cloud.post("/v3/types", ADMIN, json!({ "volume_type": odd })).await;
    cloud.post("/v3/volumes", ADMIN, json!({ "volume": { "size": 1, "volume_type": "odd" } })).await;
    secret_type(cloud).await;
    let secret = cloud.make(ADMIN, "volumes", json!({ "size": 1, "volume_type": "secret" })).await;
    let (volume, used, stuck) =
        (cloud.volume(ADMIN).await, cloud.volume(ALICE).await, cloud.volume(ADMIN).await);
    let snapshot = cloud.make(ADMIN, "snapshots", json!({ "volume_id": volume })).await;
    let backup = cloud.make(ADMIN, "backups", json!({ "volume_id": volume })).await;
    let attachment = attach(cloud, &used).await["attachment_id"].as_str().unwrap().to_owned();
    let busy = json!({ "os-reset_status": { "status": "maintenance" } });
    assert_eq!(cloud.act(&stuck, ADMIN, busy).await, 202);
    let offered = json!({ "transfer": { "volume_id": cloud.volume(ADMIN).await } });
    let transfer = id(&cloud.post("/v3/volume-transfers", ADMIN, offered).await, "transfer");
    cloud.post("/v3/group_types", ADMIN, json!({ "group_type": { "name": "k" } })).await;
    let group = json!({ "name": "g", "group_type": "k", "volume_types": ["__DEFAULT__"] });
    let group = cloud.make(ADMIN, "groups", group).await;
    let member = json!({ "size": 1, "group_id": group, "volume_type": "__DEFAULT__" });
    cloud.make(ADMIN, "volumes", member).await;
    let group_snapshot = cloud.make(ADMIN, "group_snapshots", json!({ "group_id": group })).await;
    images.lock().insert(SERVER.into(), ("raw".into(), snapshot.clone().into()));
    vec![
        ("{volume}", volume),
        ("{snapshot}", snapshot),
        ("{backup}", backup),
        ("{used}", used),
        ("{attachment}", attachment),
        ("{stuck}", stuck),
        ("{transfer}", transfer),
        ("{group}", group),
        ("{group_snapshot}", group_snapshot),
        ("{secret}", secret),
        ("{image}", RAW.into()),
        ("{server}", SERVER.into()),
    ]
}

/// Asks in a version; what there is to look at.
async fn ask(cloud: &Cloud, things: &Things, (minor, request, look): (u16, &str, &str)) -> String {
    let (request, token) = match request.strip_suffix(" as a member") {
        Some(request) => (request, ALICE),
        None => (request, ADMIN),
    };
    let mut request = request.to_owned();
    for (name, id) in things {
        request = request.replace(name, id);
    }
    if request.contains("{new}") {
        request = request.replace("{new}", &cloud.volume(ADMIN).await);
    }
    let mut words = request.splitn(3, ' ');
    let (method, path) = (words.next().unwrap().parse().unwrap(), words.next().unwrap());
    let body = words.next().map_or(Value::Null, |body| {
        serde_json::from_str(&body.replace('\'', "\"")).unwrap_or_else(|error| panic!("{body}: {error}"))
    });
    let answer = cloud.ask(method, &format!("3.{minor} /v3/{path}"), token, body).await;
    let there = |is_there: bool| if is_there { "+".to_owned() } else { "-".to_owned() };
    match look.split_at(1) {
        _ if look == "status" => answer.status.as_u16().to_string(),
        ("/", _) => answer.body.pointer(look).map_or_else(|| there(false), ToString::to_string),
        ("~", words) => there(answer.body.to_string().contains(words)),
        _ => there(answer.headers.contains_key(look)),
    }
}

/// Whether what was found is what was expected.
fn is(found: &str, expected: &str) -> bool {
    if expected == "+" { !matches!(found, "-" | "null") } else { found == expected }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_version_brings_what_it_says() {
    if skip_without_qemu() {
        return;
    }
    let versions: BTreeSet<u16> = CHANGES.iter().map(|change| change.0).collect();
    assert!(versions.into_iter().eq(1..=71), "there is a version without a row");
    on_each_database(async |db| {
        let images = Images::default();
        images.lock().insert(RAW.into(), ("raw".into(), Bytes::from("plain")));
        let folder = Arc::new(tempfile::tempdir().unwrap());
        let cloud = Cloud::over(db, folder, Some(glance(images.clone()).await)).await;
        let things = things(&cloud, &images).await;
        for &(minor, request, look, before, since) in CHANGES {
            for (minor, expected) in [(minor - 1, before), (minor, since)] {
                let found = ask(&cloud, &things, (minor, request, look)).await;
                assert!(is(&found, expected), "3.{minor} {request}: {look} is {found}, not {expected}");
            }
            // What was asked for may not be done yet.
            for (name, id) in &things {
                match *name {
                    "{volume}" => cloud.wait(ADMIN, &format!("volumes/{id}"), "available").await,
                    "{snapshot}" => cloud.wait(ADMIN, &format!("snapshots/{id}"), "available").await,
                    "{used}" => cloud.wait(ADMIN, &format!("volumes/{id}"), "in-use").await,
                    _ => {}
                }
            }
        }
        cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn the_version_header_may_have_any_catalog_type_of_the_service() {
    on_each_cloud(async |cloud| {
        for (header, status, served) in [
            ("volumev3 3.42", 200, "3.42"),
            ("compute 2.60, block-storage 3.50", 200, "3.50"),
            ("volumev3 3.42, volume 3.5", 200, "3.5"),
            ("block-store 3.99", 406, "3.71"),
            ("compute 2.60", 200, "3.0"),
        ] {
            let request = http::Request::get("/v3/volumes").header("x-auth-token", ALICE);
            let request = request.header("openstack-api-version", header).body(axum::body::Body::empty());
            let response = tower::ServiceExt::oneshot(cloud.router.clone(), request.unwrap()).await.unwrap();
            assert_eq!(response.status(), status, "{header}");
            assert_eq!(response.headers()["openstack-api-version"], format!("volume {served}"), "{header}");
        }
    })
    .await;
}
