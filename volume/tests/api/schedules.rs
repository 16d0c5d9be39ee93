//! Backups that nobody asks for each time.

use std::time::{Duration, UNIX_EPOCH};

use http::Method;
use kodiak_service::db::execute;
use kodiak_service::testing::{on_each_database, until};
use serde_json::{Value, json};

use crate::cloud::{ADMIN, ALICE, BOB, COMPUTE, Cloud, on_each_cloud};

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

const KEY: &str = "kodiak:backup_schedule";

async fn set(cloud: &Cloud, volume: &str, metadata: Value) -> u16 {
    let path = format!("/v3/volumes/{volume}/metadata");
    cloud.post(&path, ALICE, json!({ "metadata": metadata })).await.status.as_u16()
}

async fn set_quota(cloud: &Cloud, quotas: Value) {
    let set = cloud.ask(Method::PUT, "/v3/os-quota-sets/a11ce", ADMIN, json!({ "quota_set": quotas })).await;
    assert_eq!(set.status, 200);
}

#[tokio::test]
async fn schedules_and_manual_backups_must_fit_the_quota_together() {
    on_each_cloud(async |cloud| {
        let first = cloud.volume(ALICE).await;
        let second = cloud.volume(ALICE).await;
        cloud.make(ALICE, "backups", json!({ "volume_id": first })).await;
        assert_eq!(set(cloud, &first, json!({ KEY: "daily=10" })).await, 400);
        assert_eq!(set(cloud, &first, json!({ KEY: "daily=7" })).await, 200);

        for key in [KEY, "backup_schedule"] {
            let metadata = json!({ key: "daily=3" });
            let new = json!({ "volume": { "size": 1, "metadata": metadata } });
            let changed = json!({ "volume": { "metadata": metadata } });
            for refused in [
                cloud.post("/v3/volumes", ALICE, new).await,
                cloud.ask(Method::PUT, &format!("/v3/volumes/{second}"), ALICE, changed).await,
            ] {
                assert!(refused.body.to_string().contains("would need 11"), "{refused:?}");
            }
            assert_eq!(set(cloud, &second, metadata).await, 400);
        }
        assert_eq!(set(cloud, &second, json!({ "backup_schedule": "daily=2" })).await, 200);
        assert_eq!(set(cloud, &second, json!({ KEY: "daily=1" })).await, 400, "it would be ignored");
        let manual = cloud.post("/v3/backups", ALICE, json!({ "backup": { "volume_id": first } })).await;
        assert!(manual.body.to_string().contains("schedules need the rest"), "{manual:?}");

        set_quota(cloud, json!({ "backups": -1, "backup_gigabytes": 5 })).await;
        assert_eq!(set(cloud, &first, json!({ KEY: "daily=8" })).await, 400);
        assert_eq!(set(cloud, &first, json!({ KEY: "daily=6" })).await, 200);
    })
    .await;
}

#[tokio::test]
async fn a_schedule_that_fills_the_quota_keeps_working() {
    on_each_database(async |db| {
        keep_clear_of_midnight().await;
        let mut cloud = Cloud::new(db.clone()).await;
        set_quota(&cloud, json!({ "backups": 1, "backup_gigabytes": 1 })).await;
        let volume = cloud.make(ALICE, "volumes", json!({ "size": 1, "metadata": { KEY: "daily=1" } })).await;

        let mut seen = Vec::new();
        for _ in 0..3 {
            let folder = cloud.folder.clone();
            cloud.end().await;
            let mut write = db.write().await.unwrap();
            let a_day_passes = "UPDATE volume_backups SET created_at = created_at - 86400000000";
            execute(&mut write, a_day_passes, Vec::new()).await.unwrap();
            write.commit().await.unwrap();

            cloud = Cloud::over(db.clone(), folder, None).await;
            let is_new = |backup: &Value| backup["status"] == "available" && !seen.contains(&backup["id"]);
            let all = until(|| backups(&cloud), |all| all.iter().any(is_new)).await;
            assert!(all.len() <= 2, "{all:?}");
            seen.extend(all.iter().map(|backup| backup["id"].clone()));
        }

        for metadata in [json!({}), json!({ "scheduled": "true" })] {
            let third = json!({ "backup": { "volume_id": volume, "metadata": metadata } });
            assert_eq!(cloud.post("/v3/backups", ALICE, third).await.status, 413);
        }
        cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn an_inherited_schedule_that_does_not_fit_leaves_the_others_their_quota() {
    on_each_database(async |db| {
        keep_clear_of_midnight().await;
        let mut cloud = Cloud::new(db.clone()).await;
        let source = cloud.make(ALICE, "volumes", json!({ "size": 1, "metadata": { KEY: "daily=9" } })).await;

        // The service's first check of schedules can come late, and then has the volume for a while.
        let manual = json!({ "backup": { "volume_id": source } });
        let accepted =
            until(|| cloud.post("/v3/backups", ALICE, manual.clone()), |it| it.status == 202).await;
        let backup = accepted.body["backup"]["id"].as_str().unwrap().to_owned();
        let earlier = until(|| backups(&cloud), |all| all.iter().all(|it| it["status"] == "available")).await;

        assert_eq!(set(&cloud, &source, json!({ KEY: "daily=3" })).await, 200);
        set_quota(&cloud, json!({ "backups": 5 })).await;
        let restored = cloud.make(ALICE, "volumes", json!({ "size": 1, "backup_id": backup })).await;
        for (volume, warns) in [(&source, false), (&restored, true)] {
            let shown = cloud.get(&format!("/v3/volumes/{volume}/protection"), ALICE).await;
            assert_eq!(shown.body.to_string().contains("does not fit"), warns, "{shown:?}");
        }

        let mut seen: Vec<Value> = earlier.iter().map(|it| it["id"].clone()).collect();
        for day in 0..5 {
            let folder = cloud.folder.clone();
            cloud.end().await;
            let mut write = db.write().await.unwrap();
            let a_day_passes = "UPDATE volume_backups SET created_at = created_at - 86400000000";
            execute(&mut write, a_day_passes, Vec::new()).await.unwrap();
            write.commit().await.unwrap();

            cloud = Cloud::over(db.clone(), folder, None).await;
            let is_new =
                |it: &Value| it["volume_id"] == source && it["id"] != backup && !seen.contains(&it["id"]);
            let is_done = |all: &Vec<Value>| {
                all.iter().any(is_new)
                    && all.iter().any(|it| it["volume_id"] == restored)
                    && all.iter().all(|it| it["status"] == "available")
            };
            let all = until(|| backups(&cloud), is_done).await;
            assert_eq!(all.iter().filter(|it| it["volume_id"] == restored).count(), 1, "day {day}");
            seen.extend(all.iter().map(|it| it["id"].clone()));

            for (token, metadata) in [(ALICE, json!({})), (COMPUTE, json!({ "scheduled": "true" }))] {
                let another = json!({ "backup": { "volume_id": restored, "metadata": metadata } });
                assert_eq!(cloud.post("/v3/backups", token, another).await.status, 413, "day {day}");
            }
        }

        let messages = async || cloud.get("/v3/messages", ALICE).await.body["messages"].clone();
        let stopped = until(messages, |all| !all[0].is_null()).await;
        assert!(stopped[0]["resource_uuid"] == restored && stopped[1].is_null(), "{stopped}");
        cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn a_transferred_schedule_gets_only_the_quota_that_earlier_ones_leave() {
    on_each_cloud(async |cloud| {
        let scheduled = json!({ "size": 1, "metadata": { KEY: "daily=6" } });
        let old = cloud.make(BOB, "volumes", scheduled.clone()).await;

        // The service's first check of schedules can come late, and then has the volume for a while.
        let offer = json!({ "transfer": { "volume_id": old } });
        let offer =
            until(|| cloud.post("/v3/volume-transfers", BOB, offer.clone()), |it| it.status == 202).await;
        let offer = &offer.body["transfer"];

        // This volume is newer than the offer too.
        let new = cloud.make(ALICE, "volumes", scheduled).await;
        let path = format!("/v3/volume-transfers/{}/accept", offer["id"].as_str().unwrap());
        let accept = json!({ "accept": { "auth_key": offer["auth_key"] } });
        assert_eq!(cloud.post(&path, ALICE, accept).await.status, 202);

        for (volume, warns) in [(&new, false), (&old, true)] {
            let shown = cloud.get(&format!("/v3/volumes/{volume}/protection"), ALICE).await;
            assert_eq!(shown.body.to_string().contains("does not fit"), warns, "{shown:?}");
        }
        for token in [ALICE, BOB] {
            assert_eq!(cloud.get("/v3/volume-transfers", token).await.body["transfers"], json!([]));
        }
    })
    .await;
}

async fn fits(cloud: &Cloud, volume: &str) -> bool {
    let shown = cloud.get(&format!("/v3/volumes/{volume}/protection"), ALICE).await;
    assert_eq!(shown.status, 200);
    !shown.body.to_string().contains("does not fit")
}

async fn extend(cloud: &Cloud, volume: &str, size: u32) {
    // The service's first check of schedules can come late, and then has the volume for a while.
    let action = json!({ "os-extend": { "new_size": size } });
    until(|| cloud.act(volume, ALICE, action.clone()), |status| *status == 202).await;
    cloud.wait(ALICE, &format!("volumes/{volume}"), "available").await;
}

#[tokio::test]
async fn an_extended_volume_gets_only_the_quota_that_other_schedules_leave() {
    on_each_cloud(async |cloud| {
        set_quota(cloud, json!({ "backup_gigabytes": 10 })).await;
        let scheduled = json!({ "size": 1, "metadata": { KEY: "daily=3" } });
        let old = cloud.make(ALICE, "volumes", scheduled.clone()).await;
        let new = cloud.make(ALICE, "volumes", scheduled).await;

        extend(cloud, &old, 3).await;
        assert_eq!([fits(cloud, &old).await, fits(cloud, &new).await], [false, true]);

        // Growth that fits does not let the older schedule back in.
        extend(cloud, &new, 2).await;
        assert_eq!([fits(cloud, &old).await, fits(cloud, &new).await], [false, true]);

        set_quota(cloud, json!({ "backup_gigabytes": 15 })).await;
        assert_eq!([fits(cloud, &old).await, fits(cloud, &new).await], [true, true]);
    })
    .await;
}

#[tokio::test]
async fn the_backups_of_a_schedule_that_does_not_fit_still_take_quota() {
    on_each_cloud(async |cloud| {
        let large = cloud.volume(ALICE).await;
        cloud
            .make(ALICE, "backups", json!({ "volume_id": large, "metadata": { "scheduled": "true" } }))
            .await;
        assert_eq!(set(cloud, &large, json!({ KEY: "daily=6" })).await, 200);
        let small = cloud.make(ALICE, "volumes", json!({ "size": 1, "metadata": { KEY: "daily=3" } })).await;

        set_quota(cloud, json!({ "backups": 3 })).await;
        assert!(!fits(cloud, &small).await);
        set_quota(cloud, json!({ "backups": 5 })).await;
        assert!(fits(cloud, &small).await);
    })
    .await;
}

#[tokio::test]
async fn the_schedule_of_a_type_cannot_change_while_a_volume_has_it() {
    on_each_cloud(async |cloud| {
        let kind = cloud.post("/v3/types", ADMIN, json!({ "volume_type": { "name": "kept" } })).await;
        let path = format!("/v3/types/{}/extra_specs", kind.body["volume_type"]["id"].as_str().unwrap());
        cloud.make(ALICE, "volumes", json!({ "size": 1, "volume_type": "kept" })).await;

        let refused =
            cloud.post(&path, ADMIN, json!({ "extra_specs": { "backup:schedule": "daily=9" } })).await;
        assert!(refused.body.to_string().contains("in use"), "{refused:?}");
    })
    .await;
}

#[tokio::test]
async fn an_upgrade_does_not_apply_an_ignored_key_to_existing_backups() {
    on_each_database(async |db| {
        let cloud = Cloud::new(db.clone()).await;
        let with_backups = cloud.volume(ALICE).await;
        let without = cloud.volume(ALICE).await;
        let scheduled = json!({ "volume_id": with_backups, "metadata": { "scheduled": "true" } });
        cloud.make(ALICE, "backups", scheduled).await;

        let mut write = db.write().await.unwrap();
        let set_by_release = r#"UPDATE volumes SET metadata = '{"kodiak:backup_schedule":"daily=1"}'"#;
        for statement in [set_by_release, include_str!("../../migrations/0008.sql")] {
            execute(&mut write, statement, Vec::new()).await.unwrap();
        }
        write.commit().await.unwrap();

        for (volume, key) in [(with_backups, "ignored:backup_schedule"), (without, KEY)] {
            let shown = cloud.get(&format!("/v3/volumes/{volume}/metadata"), ALICE).await;
            assert_eq!(shown.body["metadata"], json!({ key: "daily=1" }));
        }
        cloud.end().await;
    })
    .await;
}
