//! A `file` back end whose storage is not mounted.

use std::fs;

use kodiak_service::testing::on_each_database;
use serde_json::json;

use crate::cloud::{ADMIN, ALICE, Cloud};

#[tokio::test]
async fn a_backend_with_volumes_is_unavailable_while_its_folder_is_empty() {
    on_each_database(async |db| {
        let cloud = Cloud::new(db.clone()).await;
        let volume = cloud.volume(ALICE).await;
        cloud.write(&volume, "kept");
        let folder = cloud.folder.clone();
        let heartbeat = async |cloud: &Cloud| {
            let listed = cloud.get("/v3/os-services?binary=cinder-volume", ADMIN).await;
            listed.body["services"][0]["updated_at"].as_str().unwrap().to_owned()
        };
        cloud.end().await;
        let (disks, elsewhere) = (folder.path().join("disks"), folder.path().join("unmounted"));
        fs::rename(&disks, &elsewhere).unwrap();

        let cloud = Cloud::over(db.clone(), folder.clone(), None).await;
        assert!(!disks.exists(), "a folder was created in place of the mount");
        let before = heartbeat(&cloud).await;
        cloud.end().await;
        fs::create_dir(&disks).unwrap();
        let cloud = Cloud::over(db, folder, None).await;
        assert_eq!(heartbeat(&cloud).await, before, "the back end reports that it is up");

        // No restart is needed.
        fs::rename(&elsewhere, &disks).unwrap();
        let copy = cloud.make(ALICE, "volumes", json!({ "source_volid": volume })).await;
        assert_eq!(cloud.text(&copy), "kept");
        cloud.end().await;
    })
    .await;
}
