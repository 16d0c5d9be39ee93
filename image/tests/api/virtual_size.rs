//! `virtual_size`, for each way that data arrives. `tests/clients/test_image_disks.py` covers QEMU's formats.

use http::Method;
use kodiak_service::testing::on_each_database;
use serde_json::{Value, json};

use crate::import::end;
use crate::locations::Site;
use crate::world::{ADMIN, ANN, World, on_each_world};

async fn virtual_size(world: &World, id: &str) -> Value {
    world.get(ANN, &format!("/v2/images/{id}")).await.body["virtual_size"].clone()
}

#[tokio::test]
async fn a_raw_image_has_its_size_however_it_arrives() {
    on_each_database(async |db| {
        let site = Site::new().await;
        let world = site.world(db, false).await;
        for (upload, action, body) in [
            ("file", "", Value::Null),
            ("stage", "import", json!({ "method": { "name": "glance-direct" } })),
            ("", "import", json!({ "method": { "name": "web-download", "uri": site.at("whole") } })),
            ("", "locations", json!({ "url": site.at("parts") })),
        ] {
            let id = world.make(ANN, json!({})).await;
            if !upload.is_empty() {
                world.send(ANN, &id, upload, vec![1; 200_000]).await;
            }
            if !action.is_empty() {
                world.ask(ADMIN, Method::POST, &format!("/v2/images/{id}/{action}"), body).await;
            }
            if action == "import" {
                end(&world, &id).await;
            }
            assert_eq!(virtual_size(&world, &id).await, 200_000, "{upload} {action}");
        }
    })
    .await;
}

#[tokio::test]
async fn the_virtual_size_follows_the_declared_format() {
    on_each_world(async |world| {
        // A file system of 20 blocks of 2 KiB, and more data after it.
        let mut iso = vec![0; 50_000];
        iso[32_768..32_774].copy_from_slice(b"\x01CD001");
        (iso[32_768 + 80], iso[32_768 + 129]) = (20, 8);
        for (disk_format, container_format, data, expected) in [
            ("iso", "bare", iso.clone(), json!(40_960)),
            ("raw", "bare", iso, json!(50_000)),
            ("ami", "bare", vec![1; 700], json!(700)),
            ("raw", "compressed", vec![1; 700], Value::Null),
        ] {
            let formats = json!({ "disk_format": disk_format, "container_format": container_format });
            let id = world.make(ANN, formats.clone()).await;
            assert_eq!(world.send(ANN, &id, "file", data).await.status, 204);
            assert_eq!(virtual_size(&world, &id).await, expected, "{formats}");
        }
    })
    .await;
}
