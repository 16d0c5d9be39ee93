//! Backups that nobody asks for each time.

use std::time::{Duration, UNIX_EPOCH};

use http::Method;
use kodiak_service::testing::{on_each_database, until};
use serde_json::{Value, json};

use crate::cloud::{ADMIN, ALICE, Cloud};

async fn backups(cloud: &Cloud) -> Vec<Value> {
    cloud.get("/v3/backups/detail", ALICE).await.body["backups"].as_array().unwrap().clone()
}

/// Waits for the next day if this one, and so perhaps a period, is about to end.
async fn keep_clear_of_midnight() {
    const DAY: u64 = 24 * 3600;
    let left = DAY - UNIX_EPOCH.elapsed().unwrap().as_secs() % DAY;
    if left < 120 {
        tokio::time::sleep(Duration::from_secs(left + 1)).await;
    }
}

#[tokio::test]
async fn a_volume_is_backed_up_once_in_its_period() {
    on_each_database(async |db| {
        keep_clear_of_midnight().await;
        let cloud = Cloud::new(db.clone()).await;
        let wrong = json!({ "volume": { "size": 1, "metadata": { "backup_schedule": "sometimes" } } });
        let refused = cloud.post("/v3/volumes", ALICE, wrong).await;
        assert_eq!(refused.status, 400);
        assert!(refused.body.to_string().contains("daily=7"), "{:?}", refused.body);
        let specs = json!({ "backup:schedule": "monthly=1" });
        let kind = json!({ "volume_type": { "name": "kept", "extra_specs": specs } });
        assert_eq!(cloud.post("/v3/types", ADMIN, kind).await.status, 200);
        let metadata = json!({ "backup_schedule": "monthly=2" });
        let own =
            cloud.make(ALICE, "volumes", json!({ "size": 1, "name": "own", "metadata": metadata })).await;
        let typed = cloud.make(ALICE, "volumes", json!({ "size": 1, "volume_type": "kept" })).await;
        let none = json!({ "backup_schedule": "none" });
        cloud.make(ALICE, "volumes", json!({ "size": 1, "volume_type": "kept", "metadata": none })).await;
        cloud.volume(ALICE).await;
        let path = format!("/v3/volumes/{own}/metadata");
        let wrong = json!({ "metadata": { "backup_schedule": "daily" } });
        assert_eq!(cloud.ask(Method::PUT, &path, ALICE, wrong).await.status, 400);
        let folder = cloud.folder.clone();
        cloud.end().await;
        // Schedules are looked at when it starts, and twice changes nothing.
        for _ in 0..2 {
            let cloud = Cloud::over(db.clone(), folder.clone(), None).await;
            let both =
                |all: &Vec<Value>| all.iter().filter(|backup| backup["status"] == "available").count() >= 2;
            let backups = until(|| backups(&cloud), both).await;
            let mut of: Vec<&str> =
                backups.iter().map(|backup| backup["volume_id"].as_str().unwrap()).collect();
            let mut expected = [own.as_str(), typed.as_str()];
            of.sort_unstable();
            expected.sort_unstable();
            assert_eq!(of, expected);
            let name = backups.iter().find(|backup| backup["volume_id"] == own).unwrap()["name"].clone();
            assert!(name.as_str().unwrap().starts_with("own 20"), "{name}");
            cloud.end().await;
        }
    })
    .await;
}
