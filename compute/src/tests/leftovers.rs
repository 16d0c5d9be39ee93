//! The volume snapshots of a server snapshot that an external image service does not find.

use std::time::Duration;

use kodiak_service::brake::{confirm, held};
use kodiak_service::clock::Timestamp;
use kodiak_service::testing::until;
use serde_json::json;

use super::cloud::{ALICE, Cloud, sqlite};
use crate::Settings;
use crate::store::leftovers::{self, SnapshotPart};

const UNKNOWN: &str = "00000000-0000-4000-8000-000000000000";

async fn with_orphan(test: impl AsyncFn(&Cloud)) {
    let (_folder, db) = sqlite().await;
    let cloud = Cloud::without_workers(db, Settings::default()).await;
    let volume = cloud.new_volume().await;
    let part = SnapshotPart {
        id: cloud.available("snapshot", json!({ "volume_id": volume })).await,
        image_id: UNKNOWN.into(),
        volume_id: volume.as_str().into(),
        server_id: UNKNOWN.into(),
        project_id: "a11ce".into(),
        user_id: "member".into(),
    };
    leftovers::remember(&cloud.compute.db, &part.id, &part).await.unwrap();

    test(&cloud).await;
    cloud.end().await;
}

/// Runs the job so many days from now. Returns whether the volume snapshot is untouched.
async fn is_kept_after(cloud: &Cloud, days: u64) -> bool {
    let mut conductor = cloud.compute.conductor();
    conductor.base_images.manifests = None;
    let now = Timestamp::now().after(Duration::from_secs(days * 24 * 3600));
    conductor.delete_leftovers_at(now).await.unwrap();

    cloud.list(ALICE, "/v3/snapshots/detail").await.iter().any(|snapshot| snapshot["status"] == "available")
}

#[tokio::test]
async fn they_are_deleted_only_after_three_days() {
    with_orphan(async |cloud| {
        assert!(is_kept_after(cloud, 0).await);
        assert!(is_kept_after(cloud, 2).await);
        assert!(!is_kept_after(cloud, 4).await);
        until(async || cloud.list(ALICE, "/v3/snapshots").await, Vec::is_empty).await;
    })
    .await;
}

#[tokio::test]
async fn an_image_service_without_any_image_needs_the_operators_word() {
    with_orphan(async |cloud| {
        cloud.delete(ALICE, &format!("/v2/images/{}", cloud.image)).await.ok();
        assert!(is_kept_after(cloud, 0).await);
        assert!(is_kept_after(cloud, 40).await);
        assert_eq!(held(&cloud.compute.db).await.unwrap().len(), 1);

        confirm(&cloud.compute.db).await.unwrap();
        assert!(!is_kept_after(cloud, 42).await);
    })
    .await;
}
