//! Who owns a backup, and who can delete it.

use http::Method;
use kodiak_service::testing::on_each_database;
use serde_json::{Value, json};

use crate::cloud::{ADMIN, ALICE, Cloud, SYSTEM_ADMIN, on_each_cloud};

async fn listed(cloud: &Cloud, token: &str) -> Vec<String> {
    let backups = cloud.get("/v3/backups", token).await.body["backups"].take();
    backups.as_array().unwrap().iter().map(|backup| backup["id"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn an_operators_backup_is_out_of_the_tenants_reach() {
    on_each_cloud(async |cloud| {
        let volume = cloud.volume(ALICE).await;
        let no_backups = json!({ "quota_set": { "backups": 0 } });
        assert_eq!(cloud.ask(Method::PUT, "/v3/os-quota-sets/a11ce", ADMIN, no_backups).await.status, 200);
        for (operator, project) in [(ADMIN, json!("aaaa")), (SYSTEM_ADMIN, Value::Null)] {
            cloud.write(&volume, "saved");
            let wanted = json!({ "volume_id": volume, "container": "offsite" });
            let backup = cloud.make(operator, "backups", wanted).await;
            let path = format!("/v3/backups/{backup}");
            assert_eq!(
                cloud.get(&path, operator).await.body["backup"]["os-backup-project-attr:project_id"],
                project
            );
            assert!(listed(cloud, operator).await.contains(&backup));

            assert!(listed(cloud, ALICE).await.is_empty());
            assert_eq!(cloud.ask(Method::DELETE, &path, ALICE, Value::Null).await.status, 404);
            let incremental = json!({ "backup": { "volume_id": volume, "incremental": true } });
            assert_eq!(cloud.post("/v3/backups", ALICE, incremental).await.status, 400);

            cloud.write(&volume, "damaged");
            let restore = json!({ "restore": { "volume_id": volume } });
            assert_eq!(cloud.post(&format!("{path}/restore"), ADMIN, restore).await.status, 202);
            cloud.wait(ALICE, &format!("volumes/{volume}"), "available").await;
            assert_eq!(cloud.text(&volume), "saved");
        }
    })
    .await;
}

#[tokio::test]
async fn a_schedule_expires_only_its_own_projects_scheduled_backups() {
    on_each_database(async |db| {
        let cloud = Cloud::new(db.clone()).await;
        let volume = cloud.volume(ALICE).await;
        let back_up = async |token: &str, metadata: Value| {
            cloud.make(token, "backups", json!({ "volume_id": volume, "metadata": metadata })).await
        };
        let others = [
            back_up(ADMIN, json!({ "scheduled": "true" })).await,
            back_up(ALICE, json!({ "reason": "scheduled" })).await,
            back_up(ALICE, json!({ "scheduled": "false" })).await,
        ];
        // Retention deletes the oldest first, so it has passed the others once this one is gone.
        let expired = back_up(ALICE, json!({ "scheduled": "true" })).await;
        back_up(ALICE, json!({ "scheduled": "true" })).await;
        let schedule = json!({ "metadata": { "backup_schedule": "monthly=1" } });
        let path = format!("/v3/volumes/{volume}/metadata");
        assert_eq!(cloud.ask(Method::PUT, &path, ALICE, schedule).await.status, 200);
        let folder = cloud.folder.clone();
        cloud.end().await;

        // Schedules are applied at start-up.
        let cloud = Cloud::over(db, folder, None).await;
        cloud.wait(ALICE, &format!("backups/{expired}"), "gone").await;
        for backup in others {
            assert_eq!(cloud.get(&format!("/v3/backups/{backup}"), ADMIN).await.status, 200);
        }
        cloud.end().await;
    })
    .await;
}

#[tokio::test]
async fn an_operators_snapshot_belongs_to_the_operators_project() {
    on_each_cloud(async |cloud| {
        let volume = cloud.volume(ALICE).await;
        let none = json!({ "quota_set": { "snapshots": 0 } });
        assert_eq!(cloud.ask(Method::PUT, "/v3/os-quota-sets/a11ce", ADMIN, none).await.status, 200);
        let snapshot = cloud.make(ADMIN, "snapshots", json!({ "volume_id": volume })).await;
        assert_eq!(cloud.get("/v3/snapshots", ADMIN).await.body["snapshots"][0]["id"], snapshot);
        let path = format!("/v3/snapshots/{snapshot}");
        assert_eq!(cloud.ask(Method::DELETE, &path, ALICE, Value::Null).await.status, 404);

        let revert = json!({ "revert": { "snapshot_id": snapshot } });
        let refused =
            cloud.ask(Method::POST, &format!("/v3/volumes/{volume}/action"), ALICE, revert.clone()).await;
        let message = refused.body.to_string();
        assert_eq!(refused.status, 400);
        assert!(message.contains("another project") && !message.contains(&snapshot), "{message}");
        assert_eq!(cloud.act(&volume, ADMIN, revert).await, 202);
    })
    .await;
}
