//! Body fields and options take effect or are refused.

use std::sync::Arc;

use axum::routing::get;
use axum::{Json, Router};
use http::Method;
use kodiak_service::db::execute;
use kodiak_service::testing::on_each_database;
use kodiak_service::values;
use kodiak_volume::Glance;
use serde_json::{Value, json};

use crate::cloud::{ADMIN, ALICE, BOB, Cloud, on_each_cloud};
use crate::images::serve_glance;

const IMAGE: &str = "00000000-0000-4000-8000-00000000000a";

/// A caller, a request, its status, and text that the response contains. Names in braces stand for ids.
const REQUESTS: &[(&str, &str, u16, &str)] = &[
    // What the CLI sends for options that were not given.
    (
        ALICE,
        "3.0 POST volumes {'volume': {'size': 1, 'backup_id': null, 'source_replica': null, 'imageRef': null,
        'consistencygroup_id': null, 'multiattach': false}, 'OS-SCH-HNT:scheduler_hints': {'query': ''}}",
        202,
        "creating",
    ),
    (ALICE, "3.0 POST volumes {'volume': {'size': 1, 'source_replica': '{own}'}}", 400, "source_replica"),
    (ALICE, "3.0 POST volumes {'volume': {'size': 1, 'backup_id': '{own}'}}", 400, "backup_id"),
    (ALICE, "3.0 POST volumes {'volume': {'size': 1, 'group_id': 'missing'}}", 404, "missing"),
    (ALICE, "3.71 POST volumes {'volume': {'size': 1, 'multiattach': true}}", 400, "multiattach"),
    (
        ALICE,
        "3.71 POST volumes {'volume': {'source_volid': '{own}', 'availability_zone': 'nova'}}",
        202,
        "nova",
    ),
    (
        ALICE,
        "3.71 POST volumes {'volume': {'source_volid': '{own}', 'availability_zone': 'far'}}",
        400,
        "availability_zone 'far'",
    ),
    (ALICE, "3.71 POST volumes {'volume': {'source_volid': '{foreign}'}}", 404, "Could not find"),
    (ALICE, "3.71 POST volumes {'volume': {'imageRef': '{image}'}}", 202, "\"volume_type\":\"fast\""),
    (
        ALICE,
        "3.71 POST volumes {'volume': {'imageRef': '{image}', 'volume_type': '__DEFAULT__'}}",
        202,
        "\"volume_type\":\"__DEFAULT__\"",
    ),
    // The image's type is private, and Bob's project may not use it.
    (BOB, "3.71 POST volumes {'volume': {'imageRef': '{image}'}}", 404, "fast"),
    (
        ALICE,
        "3.0 POST volumes {'volume': {'size': 1}, {hints}: {'local_to_instance': 'i'}}",
        400,
        "local_to_instance",
    ),
    (ALICE, "3.0 POST volumes {'volume': {'size': 1}, {hints}: {'query': '[]'}}", 400, "query"),
    (
        ALICE,
        "3.0 POST volumes {'volume': {'size': 1}, {hints}: {'different_host': '{foreign}'}}",
        404,
        "Could not find",
    ),
    (
        ALICE,
        "3.0 POST volumes {'volume': {'size': 1, 'scheduler_hints': {'same_host': '{foreign}'}}}",
        404,
        "Could not find",
    ),
    (ALICE, "3.71 DELETE volumes/{own}?cascade=None", 400, "cascade"),
    (ADMIN, "3.71 DELETE volumes/{own}?force=None", 400, "force"),
    (
        ALICE,
        "3.71 POST os-volume-transfer {'transfer': {'volume_id': '{own}', 'no_snapshots': true}}",
        400,
        "no_snapshots",
    ),
    (ADMIN, "3.71 POST types {'volume_type': {'name': 'n', 'is_public': false}}", 200, "\"is_public\":false"),
    (ADMIN, "3.71 POST group_types {'group_type': {'name': 'hidden', 'is_public': false}}", 202, "hidden"),
    (ALICE, "3.71 POST groups {'group': {'group_type': 'hidden', 'volume_types': ['fast']}}", 404, "hidden"),
    (
        ADMIN,
        "3.71 POST os-volume-manage {'volume': {'host': 'local@file', 'ref': {'source-name': 'd'},
        'availability_zone': 'far'}}",
        400,
        "availability_zone 'far'",
    ),
    (ADMIN, "3.0 GET limits?project_id=b0b", 200, "\"totalVolumesUsed\":1"),
    (BOB, "3.71 GET limits?project_id=b0b", 200, "\"totalVolumesUsed\":1"),
    (ALICE, "3.71 GET limits?project_id=b0b", 400, "project_id"),
    (ALICE, "3.0 GET extensions", 200, "\"VolumeTypeEncryption\""),
];

/// An image service whose one image names a volume type.
async fn glance() -> Glance {
    let image = json!({
        "id": IMAGE, "status": "active", "size": 4, "disk_format": "raw", "min_disk": 0, "min_ram": 0,
        "cinder_img_volume_type": "fast",
    });
    let routes = Router::new()
        .route("/v2/images/{id}", get(async move || Json(image.clone())))
        .route("/v2/images/{id}/file", get(async || "data"));
    serve_glance(routes).await
}

#[tokio::test]
async fn every_field_takes_effect_or_is_refused() {
    on_each_database(async |database| {
        let folder = Arc::new(tempfile::tempdir().unwrap());
        let cloud = Cloud::over(database.clone(), folder, Some(glance().await)).await;
        let (own, foreign) = (cloud.volume(ALICE).await, cloud.volume(BOB).await);
        let fast = json!({ "volume_type": { "name": "fast", "os-volume-type-access:is_public": false } });
        let fast = cloud.post("/v3/types", ADMIN, fast).await.body["volume_type"]["id"].take();
        let access = json!({ "addProjectAccess": { "project": "a11ce" } });
        cloud.post(&format!("/v3/types/{}/action", fast.as_str().unwrap()), ADMIN, access).await;
        let mut db = database.write().await.unwrap();
        let second_zone = "INSERT INTO volume_services VALUES ('far', 'cinder-volume', 'far@b', 'far', 1, NULL, 0, '{}', 0)";
        execute(&mut db, second_zone, values![]).await.unwrap();
        db.commit().await.unwrap();
        for (token, request, status, text) in REQUESTS {
            let request = request.replace("{own}", &own).replace("{foreign}", &foreign).replace("{image}", IMAGE);
            let request = request.replace("{hints}", "'OS-SCH-HNT:scheduler_hints'").replace('\'', "\"");
            let words: Vec<&str> = request.splitn(4, ' ').collect();
            let body = words.get(3).map_or(Value::Null, |body| serde_json::from_str(body).unwrap());
            let (method, path) = (words[1].parse().unwrap(), format!("{} /v3/{}", words[0], words[2]));
            let answer = cloud.ask(method, &path, token, body).await;
            assert!(answer.status == *status && answer.body.to_string().contains(text), "{request}: {answer:?}");
        }
        cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn disks_to_adopt_are_sorted_and_paged() {
    on_each_cloud(async |cloud| {
        for (name, gib) in [("a", 2), ("b", 3), ("c", 1)] {
            let file =
                std::fs::File::create(cloud.folder.path().join("disks").join(format!("{name}.raw"))).unwrap();
            file.set_len(gib << 30).unwrap();
        }
        for (query, expected) in [
            ("", "cba"),
            ("sort=reference:asc", "abc"),
            ("sort=size", "bac"),
            ("sort_key=size&sort_dir=asc", "cab"),
            ("limit=2", "cb"),
            ("offset=1&limit=1", "b"),
            ("marker=c", "ba"),
            ("marker={%22source-name%22:%22b%22}", "a"),
            ("marker=missing", "400"),
            ("sort=name", "400"),
            ("limit=-1", "400"),
        ] {
            let answer = cloud.get(&format!("/v3/manageable_volumes?host=local@file&{query}"), ADMIN).await;
            let found = match answer.body["manageable-volumes"].as_array() {
                Some(disks) => {
                    disks.iter().filter_map(|disk| disk["reference"]["source-name"].as_str()).collect()
                }
                None => answer.status.as_u16().to_string(),
            };
            assert_eq!(found, expected, "{query}");
        }
    })
    .await;
}

/// The quota usage follows a volume and its snapshot through a retype, a transfer and their deletion.
#[tokio::test]
async fn usage_follows_every_change() {
    on_each_cloud(async |cloud| {
        let usage = async |project: &str| {
            let set = cloud.get(&format!("/v3/os-quota-sets/{project}?usage=true"), ADMIN).await.body;
            ["volumes", "snapshots", "gigabytes", "volumes_t", "snapshots_t", "gigabytes_t"]
                .map(|name| set["quota_set"][name]["in_use"].as_i64().unwrap())
        };
        cloud.post("/v3/types", ADMIN, json!({ "volume_type": { "name": "t" } })).await;
        let volume = cloud.make(ALICE, "volumes", json!({ "size": 2 })).await;
        let path = format!("volumes/{volume}");
        cloud.make(ALICE, "snapshots", json!({ "volume_id": volume })).await;
        assert_eq!(cloud.act(&volume, ALICE, json!({ "os-extend": { "new_size": 3 } })).await, 202);
        cloud.wait(ALICE, &path, "available").await;
        assert_eq!(usage("a11ce").await, [1, 1, 5, 0, 0, 0]);
        assert_eq!(cloud.act(&volume, ALICE, json!({ "os-retype": { "new_type": "t" } })).await, 202);
        assert_eq!(usage("a11ce").await, [1, 1, 5, 1, 1, 5]);

        // An operator's snapshot counts for the operator's project, and stays there.
        cloud.make(ADMIN, "snapshots", json!({ "volume_id": volume })).await;
        let offer =
            cloud.post("/v3/volume-transfers", ALICE, json!({ "transfer": { "volume_id": volume } })).await;
        let offer = &offer.body["transfer"];
        let accept = format!("/v3/volume-transfers/{}/accept", offer["id"].as_str().unwrap());
        cloud.post(&accept, BOB, json!({ "accept": { "auth_key": offer["auth_key"] } })).await;
        assert_eq!((usage("a11ce").await, usage("b0b").await), ([0; 6], [1, 1, 5, 1, 1, 5]));
        assert_eq!(usage("aaaa").await, [0, 1, 3, 0, 1, 3]);

        cloud.ask(Method::DELETE, &format!("/v3/{path}?cascade=true"), BOB, Value::Null).await;
        cloud.wait(BOB, &path, "gone").await;
        assert_eq!(usage("b0b").await, [0; 6]);
    })
    .await;
}
