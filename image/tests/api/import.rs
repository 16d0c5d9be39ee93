//! Images that are staged or fetched, and then imported.

use std::time::Duration;

use axum::Router;
use axum::routing::get;
use http::{Method, StatusCode};
use kodiak_image::{ImportSettings, QuotaSettings, Settings};
use kodiak_service::clock::Timestamp;
use kodiak_service::serve;
use kodiak_service::testing::{on_each_database, until};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::locations::Site;
use crate::world::{ADMIN, ANN, BOB, World, on_each_world};

async fn import(world: &World, who: &str, id: &str, method: Value) -> StatusCode {
    let path = format!("/v2/images/{id}/import");
    world.ask(who, Method::POST, &path, json!({ "method": method })).await.status
}

fn has_ended(task: &Value) -> bool {
    matches!(task["status"].as_str(), Some("success" | "failure"))
}

/// What becomes of an import.
pub async fn end(world: &World, id: &str) -> Value {
    let path = format!("/v2/images/{id}/tasks");
    until(async || world.get(ADMIN, &path).await.body["tasks"][0].clone(), has_ended).await
}

#[tokio::test]
async fn what_has_been_staged_is_imported() {
    on_each_world(async |world| {
        let id = world.make(ANN, json!({})).await;
        let direct = || json!({ "name": "glance-direct" });
        assert_eq!(import(&world, ANN, &id, direct()).await, 409);
        assert_eq!(world.send(ANN, &id, "stage", vec![1, 2, 3]).await.status, 204);
        assert_eq!(world.status(&id).await, "uploading");
        assert_eq!(world.get(ANN, &format!("/v2/images/{id}/file")).await.status, 204);
        assert_eq!(import(&world, BOB, &id, direct()).await, 404);
        assert_eq!(import(&world, ANN, &id, direct()).await, 202);
        let task = end(&world, &id).await;
        assert_eq!(task["status"], "success", "{task}");
        assert_eq!(task["input"]["import_req"]["method"]["name"], "glance-direct");
        assert!(task["request_id"].as_str().unwrap().starts_with("req-"));
        assert_eq!(world.get(ANN, &format!("/v2/images/{id}/file")).await.bytes, [1, 2, 3]);
        assert_eq!(import(&world, ANN, &id, direct()).await, 409);
        // It is there already.
        let copy = json!({ "method": { "name": "copy-image" }, "all_stores": true });
        let path = format!("/v2/images/{id}/import");
        assert_eq!(world.ask(ANN, Method::POST, &path, copy.clone()).await.status, 403);
        assert_eq!(world.ask(ADMIN, Method::POST, &path, copy).await.status, 202);
    })
    .await;
}

#[tokio::test]
async fn images_are_fetched_from_elsewhere_unless_that_is_inside() {
    on_each_database(async |db| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let files = Router::new().route("/image", get(async || vec![7_u8; 100_000]));
        let (_stop, stopped) = watch::channel(false);
        tokio::spawn(async move { serve::run(listener, files, &Default::default(), stopped).await });
        let inside = ImportSettings { private_addresses: true, ports: vec![port], ..Default::default() };
        let world = World::new(db.clone(), Settings { import: inside, ..Default::default() }).await;
        let web =
            |path: &str| json!({ "name": "web-download", "uri": format!("http://127.0.0.1:{port}/{path}") });
        let id = world.make(ANN, json!({})).await;
        assert_eq!(import(&world, ANN, &id, web("none")).await, 202);
        let task = end(&world, &id).await;
        assert!(task["message"].as_str().unwrap().contains("404"), "{task}");
        let image = world.get(ANN, &format!("/v2/images/{id}")).await.body;
        assert_eq!(
            (&image["status"], &image["os_glance_failed_import"]),
            (&json!("queued"), &json!("objects"))
        );
        let other = world.make(ANN, json!({})).await;
        assert_eq!(import(&world, ANN, &other, web("image")).await, 202);
        assert_eq!(end(&world, &other).await["status"], "success");
        assert_eq!(world.get(ANN, &format!("/v2/images/{other}/file")).await.bytes, vec![7; 100_000]);
        let careful = World::new(db, Settings::default()).await;
        assert_eq!(import(&careful, ANN, &id, web("image")).await, 400);
    })
    .await;
}

#[tokio::test]
async fn images_may_be_in_several_stores() {
    on_each_world(async |world| {
        let id = world.make(ANN, json!({})).await;
        let (file, path) = (format!("/v2/images/{id}/file"), format!("/v2/images/{id}"));
        let headers = |store| {
            [
                ("x-auth-token", ANN),
                ("content-type", "application/octet-stream"),
                ("x-image-meta-store", store),
            ]
        };
        let send =
            async |store| world.ask_with((Method::PUT, &file), &headers(store), vec![5; 100_000]).await;
        let refused = send("moon").await;
        assert_eq!(refused.status, 400);
        assert!(refused.body.to_string().contains("objects, nas"), "{refused:?}");
        assert_eq!(send("nas").await.status, 204);
        assert_eq!(world.get(ANN, &path).await.body["stores"], "nas");
        assert!(world.objects.names().is_empty());
        assert_eq!(world.get(ANN, &file).await.bytes, vec![5; 100_000]);

        let copy = |stores: Value| {
            let mut body = json!({ "method": { "name": "copy-image" } });
            body.as_object_mut().unwrap().extend(stores.as_object().unwrap().clone());
            body
        };
        let import =
            async |body| world.ask(ADMIN, Method::POST, &format!("{path}/import"), body).await.status;
        assert_eq!(import(copy(json!({ "stores": ["nas"] }))).await, 400);
        assert_eq!(import(copy(json!({ "stores": ["moon"] }))).await, 409);
        assert_eq!(import(copy(json!({ "all_stores": true }))).await, 202);
        assert_eq!(end(&world, &id).await["status"], "success");
        assert_eq!(world.get(ANN, &path).await.body["stores"], "objects,nas");
        assert!(!world.objects.names().is_empty());

        let leave = async |who, store: &str| {
            world.ask(who, Method::DELETE, &format!("/v2/stores/{store}/{id}"), Value::Null).await.status
        };
        assert_eq!(leave(ANN, "nas").await, 403);
        assert_eq!(leave(ADMIN, "moon").await, 409);
        assert_eq!(leave(ADMIN, "objects").await, 204);
        assert_eq!(leave(ADMIN, "objects").await, 404);
        assert_eq!(leave(ADMIN, "nas").await, 403);
        assert_eq!(world.get(ANN, &file).await.bytes, vec![5; 100_000]);

        // What is staged comes in by the cloud's own store, and stays there only if it is wanted there.
        let staged = world.make(ANN, json!({})).await;
        world.send(ANN, &staged, "stage", vec![6; 1000]).await;
        let direct = json!({ "method": { "name": "glance-direct" }, "stores": ["nas"] });
        let path = format!("/v2/images/{staged}/import");
        assert_eq!(world.ask(ANN, Method::POST, &path, direct).await.status, 202);
        assert_eq!(end(&world, &staged).await["status"], "success");
        let image = world.get(ANN, &format!("/v2/images/{staged}")).await.body;
        assert_eq!((&image["stores"], &image["os_glance_failed_import"]), (&json!("nas"), &json!("")));
        assert_eq!(world.get(ANN, &format!("/v2/images/{staged}/file")).await.bytes, vec![6; 1000]);
    })
    .await;
}

#[tokio::test]
async fn a_task_makes_an_image_or_leaves_none() {
    on_each_database(async |db| {
        let site = Site::new().await;
        let world = site.world(db, false).await;
        let asked = |page: &str, format: &str| {
            let about = json!({ "name": "debian", "os": "x" });
            let from = site.at(page);
            let input =
                json!({ "import_from": from, "import_from_format": format, "image_properties": about });
            json!({ "type": "import", "input": input })
        };
        let ask = async |who, body| world.ask(who, Method::POST, "/v2/tasks", body).await;
        assert_eq!(ask(ANN, asked("whole", "raw")).await.status, 403);
        let mut elsewhere = asked("whole", "raw");
        elsewhere["input"]["import_from"] = "http://127.0.0.1:1/".into();
        for wrong in
            [json!({ "type": "export", "input": {} }), json!({ "type": "import", "input": {} }), elsewhere]
        {
            assert_eq!(ask(ADMIN, wrong.clone()).await.status, 400, "{wrong}");
        }
        for (page, format, becomes) in
            [("whole", "raw", "success"), ("none", "raw", "failure"), ("whole", "qcow2", "failure")]
        {
            let made = ask(ADMIN, asked(page, format)).await;
            assert_eq!((made.status.as_u16(), &made.body["type"]), (201, &json!("import")), "{made:?}");
            let (path, image) = (made.headers["location"].to_str().unwrap(), made.body["image_id"].clone());
            let task = until(async || world.get(ADMIN, path).await.body, has_ended).await;
            assert_eq!(
                (&task["status"], &task["input"]["image_properties"]["os"]),
                (&json!(becomes), &json!("x"))
            );
            let status = world.status(image.as_str().unwrap()).await;
            if becomes == "success" {
                assert_eq!((status.as_str(), &task["result"]["image_id"]), ("active", &image));
            } else {
                assert_eq!((status.as_str(), &task["result"]), ("none", &Value::Null));
            }
        }
        assert_eq!(world.get(ADMIN, "/v2/tasks").await.body["tasks"].as_array().unwrap().len(), 3);
    })
    .await;
}

/// A qcow2 of a KiB, whose disk has so many bytes, all of them zeros.
fn zeros(size: u64) -> Vec<u8> {
    let mut bytes = [b"QFI\xfb\0\0\0\x02".to_vec(), vec![0; 1016]].concat();
    // Clusters of 64 KiB, and a table with one entry.
    (bytes[23], bytes[39], bytes[46]) = (16, 1, 2);
    bytes[24..32].copy_from_slice(&size.to_be_bytes());
    bytes
}

#[tokio::test]
async fn a_small_image_with_a_large_disk_is_made_raw_only_if_that_may_be() {
    on_each_database(async |db| {
        let raw = ImportSettings { convert_to_raw: true, ..Default::default() };
        let quotas = QuotaSettings { image_size_total: 100, ..Default::default() };
        let world = World::new(db, Settings { import: raw, quotas, ..Default::default() }).await;
        let direct = || json!({ "name": "glance-direct" });
        for (size, why) in [(2 << 40, "The raw image would be"), (200 << 20, "over limit of 100")] {
            let id = world.make(ANN, json!({ "disk_format": "qcow2" })).await;
            assert_eq!(world.send(ANN, &id, "stage", zeros(size)).await.status, 204);
            assert_eq!(import(&world, ANN, &id, direct()).await, 202);
            let task = end(&world, &id).await;
            assert!(task["message"].as_str().unwrap().contains(why), "{task}");
            assert_eq!(world.status(&id).await, "queued");
        }
        let id = world.make(ANN, json!({ "disk_format": "qcow2" })).await;
        world.send(ANN, &id, "stage", zeros(50 << 20)).await;
        assert_eq!(import(&world, ANN, &id, direct()).await, 202);
        assert_eq!(end(&world, &id).await["status"], "success");
        let image = world.get(ANN, &format!("/v2/images/{id}")).await.body;
        assert_eq!((&image["disk_format"], &image["size"]), (&json!("raw"), &json!(50 << 20)));
        // Zeros take no room, and what they were made of has gone.
        world.chunks.sweep(Timestamp::now().after(Duration::from_secs(1))).await.unwrap();
        assert!(world.objects.names().is_empty());
    })
    .await;
}

#[tokio::test]
async fn what_is_fetched_from_the_web_counts_as_an_upload() {
    on_each_database(async |db| {
        let quotas = QuotaSettings { image_count_uploading: 0, ..Default::default() };
        let world = World::new(db, Settings { quotas, ..Default::default() }).await;
        let id = world.make(ANN, json!({})).await;
        let web = json!({ "name": "web-download", "uri": "http://1.1.1.1/" });
        assert_eq!(import(&world, ANN, &id, web).await, 413);
        assert_eq!(world.status(&id).await, "queued");
    })
    .await;
}
