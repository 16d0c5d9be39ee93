//! Volumes that go from one back end to another.

use std::sync::Arc;

use http::Method;
use kodiak_service::testing::{on_each_database, until};
use kodiak_volume::BackendSettings;
use serde_json::{Value, json};

use crate::cloud::{ADMIN, ALICE, BOB, Cloud};

/// Gives a volume the type of a back end; the status.
async fn retype(cloud: &Cloud, volume: &str, backend: &str, policy: &str) -> u16 {
    let retype = json!({ "os-retype": { "new_type": backend, "migration_policy": policy } });
    cloud.act(volume, ALICE, retype).await
}

#[tokio::test]
async fn a_volume_goes_where_its_new_type_is_and_leaves_nothing_behind() {
    on_each_database(async |db| {
        let folder = Arc::new(tempfile::tempdir().unwrap());
        let file = |name: &str| BackendSettings::File { folder: folder.path().join(name) };
        let store = BackendSettings::Object { capacity: 10 };
        let backends =
            [("disks".into(), file("disks")), ("other".into(), file("other")), ("store".into(), store)];
        let cloud = Cloud::with(db, (folder.clone(), Arc::default()), None, backends.into()).await;
        for name in ["disks", "other", "store"] {
            let specs = json!({ "volume_backend_name": name });
            let kind = json!({ "volume_type": { "name": name, "extra_specs": specs } });
            assert_eq!(cloud.post("/v3/types", ADMIN, kind).await.status, 200);
        }
        let id = cloud.make(ALICE, "volumes", json!({ "size": 1, "volume_type": "disks" })).await;
        cloud.write(&id, "what it has");
        assert_eq!(retype(&cloud, &id, "store", "never").await, 400);
        let left = |name: &str| std::fs::read_dir(folder.path().join(name)).unwrap().count();
        for (at, files) in [("store", (0, 0)), ("other", (0, 1)), ("store", (0, 0)), ("disks", (1, 0))] {
            // Until what it left there the last time is gone.
            until(|| retype(&cloud, &id, at, "on-demand"), |status| *status != 409).await;
            cloud.wait(ALICE, &format!("volumes/{id}"), "available").await;
            let volume = cloud.get(&format!("/v3/volumes/{id}"), ADMIN).await.body["volume"].clone();
            assert_eq!(volume["os-vol-host-attr:host"], format!("local@{at}#{at}"));
            assert_eq!(
                (&volume["volume_type"], &volume["migration_status"]),
                (&json!(at), &json!("success"))
            );
            until(async || (left("disks"), left("other")), |left| *left == files).await;
        }
        assert_eq!(cloud.text(&id), "what it has");

        // An operator says where it goes; others may not.
        let to = |host: &str| json!({ "os-migrate_volume": { "host": host } });
        assert_eq!(cloud.act(&id, ALICE, to("local@other#other")).await, 403);
        for wrong in ["local@disks#disks", "local@nowhere", "local@store"] {
            // The last one is not as the type says.
            assert_eq!(cloud.act(&id, ADMIN, to(wrong)).await, 400, "{wrong}");
        }
        cloud.make(ALICE, "snapshots", json!({ "volume_id": id })).await;
        assert_eq!(retype(&cloud, &id, "other", "on-demand").await, 400);
        let path = format!("/v3/volumes/{id}?cascade=true");
        assert_eq!(cloud.ask(Method::DELETE, &path, ALICE, Value::Null).await.status, 202);
        cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn a_volume_is_where_others_are_or_where_they_are_not() {
    on_each_database(async |db| {
        let folder = Arc::new(tempfile::tempdir().unwrap());
        let file = |name: &str| BackendSettings::File { folder: folder.path().join(name) };
        let backends = ["a", "b"].map(|name| (name.to_owned(), file(name)));
        let cloud = Cloud::with(db, (folder.clone(), Arc::default()), None, backends.into()).await;
        let make = async |hints: Value| {
            let new = json!({ "volume": { "size": 1 }, "OS-SCH-HNT:scheduler_hints": hints });
            let made = cloud.post("/v3/volumes", ALICE, new).await;
            made.body["volume"]["id"].as_str().map_or_else(|| made.status.to_string(), ToOwned::to_owned)
        };
        let host = async |id: &str| {
            let shown = cloud.get(&format!("/v3/volumes/{id}"), ADMIN).await.body;
            shown["volume"]["os-vol-host-attr:host"].clone()
        };
        let one = make(json!({})).await;
        let other = make(json!({ "different_host": one })).await;
        let near = make(json!({ "same_host": [other], "different_host": [one] })).await;
        assert!(host(&one).await != host(&other).await && host(&near).await == host(&other).await);
        // There is no such place; what others have nobody learns of.
        let strange = cloud.volume(BOB).await;
        let nowhere = make(json!({ "different_host": [one, other] })).await;
        cloud.wait(ALICE, &format!("volumes/{nowhere}"), "error").await;
        assert_eq!(host(&nowhere).await, Value::Null);
        assert_eq!(make(json!({ "same_host": strange })).await, "404 Not Found");
        assert_eq!(make(json!({ "same_host": "x" })).await, "400 Bad Request");
        cloud.end().await;
    })
    .await;
}
