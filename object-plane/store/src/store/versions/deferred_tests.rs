//! PUTs that are acknowledged at their commit. Most tests start no worker, so the fold is held back.

use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::{Entry, ObjectPath, Timestamp};

use super::Mode;
use super::change_tests::{is_pending, length, listed, objects, path, put, stage, versioned};
use super::deferred::{DeferredFolds, MAX_BYTES, MAX_KEYS};
use crate::store::fixture::{Fixture, POLICY};
use crate::store::{NewObject, Peer, Precondition, SharedStore, StoreError};

/// A store that defers the next PUT. The key has one version, of one byte.
async fn deferring() -> Fixture {
    let fixture = versioned().await;
    fixture.store.recover_folds().await.unwrap();
    put(&fixture.store, 1).await;
    assert!(!is_pending(&fixture.store).await, "the bucket is not on the durable list yet");
    fixture.store.fold_queue().await.unwrap();
    fixture
}

async fn ballots(fixture: &Fixture) -> Vec<Timestamp> {
    fixture.node.contents().await.objects.iter().map(|(_, _, stored, _)| stored.stamp.ballot).collect()
}

pub(super) async fn bytes_used(store: &SharedStore) -> u64 {
    let info = store.container("a", "c").await.unwrap();
    info.stats.bytes + store.version_bytes(&info).await.unwrap()
}

/// Stops between the two writes of a fold.
async fn apply_only(store: &SharedStore) {
    let key = store.read_key(&path(), POLICY, true).await.unwrap();
    store.apply_steps(&key).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn only_the_journal_record_is_written_before_the_response() {
    let fixture = deferring().await;
    let before = ballots(&fixture).await;
    put(&fixture.store, 4096).await;
    assert_eq!(ballots(&fixture).await.iter().filter(|ballot| !before.contains(ballot)).count(), 1);
    assert!(is_pending(&fixture.store).await);
}

#[tokio::test(start_paused = true)]
async fn readers_see_the_same_before_and_after_the_fold() {
    let store = deferring().await.store;
    let older = put(&store, 5).await;
    let id = put(&store, 7).await;
    for is_held_back in [true, false] {
        assert_eq!(is_pending(&store).await, is_held_back);
        assert_eq!(length(store.open(&path(), POLICY).await).await, 7);
        assert_eq!(length(store.open_version(&path(), POLICY, id).await).await, 7);
        assert_eq!(length(store.open_version(&path(), POLICY, older).await).await, 5);
        assert_eq!(listed(&store).await, [(7, true), (5, false), (1, false)]);
        let [Entry::Row(row)] = &objects(&store, 10).await[..] else { panic!("one object is current") };
        assert_eq!((row.version(), row.size()), (Some(id), 7));
        assert_eq!(bytes_used(&store).await, 13);
        assert_eq!(store.delete_container("a", "c").await, Err(StoreError::NotEmpty));
        store.fold_queue().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn expired_and_deleted_versions_do_not_come_back() {
    let store = deferring().await.store;
    let older = put(&store, 5).await;
    put(&store, 6).await;
    store.expire_noncurrent(&path(), POLICY, older, |_, _| true).await.unwrap();
    let id = put(&store, 7).await;
    store.delete_version(&path(), POLICY, id, true).await.unwrap();
    store.fold_queue().await.unwrap();
    assert_eq!(listed(&store).await, [(6, true), (1, false)]);
}

#[tokio::test(start_paused = true)]
async fn a_reader_of_totals_completes_a_fold_in_progress() {
    let store = deferring().await.store;
    put(&store, 7).await;
    apply_only(&store).await;
    store.finish_folds("a", "c").await;
    assert_eq!(bytes_used(&store).await, 8);
}

#[tokio::test(start_paused = true)]
async fn a_start_folds_what_a_crash_has_left() {
    for is_applied in [false, true] {
        let mut store = deferring().await.store;
        put(&store, 7).await;
        if is_applied {
            apply_only(&store).await;
        }
        Arc::get_mut(&mut store).unwrap().folds = DeferredFolds::default();

        store.start_deferred_folds().await;
        assert!(!is_pending(&store).await);
        assert_eq!(bytes_used(&store).await, 8);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_from_before_versioning_cannot_replace_an_acknowledged_version() {
    let store = deferring().await.store;
    let staged = stage(&store, path(), 2).await;
    put(&store, 7).await;
    let written = store.commit(staged, NewObject::default(), Precondition::None).await;
    assert_eq!(written, Err(StoreError::lost_race()));
    assert_ne!(written, Err(StoreError::Overloaded), "`kodiak status` would report overload");
    assert_eq!(listed(&store).await, [(7, true), (1, false)]);
}

#[tokio::test(start_paused = true)]
async fn a_disk_that_fills_after_the_response_does_not_block_the_key() {
    let Fixture { store, node } = deferring().await;
    put(&store, 7).await;
    node.set_full(true).await;
    store.fold_queue().await.unwrap();
    assert!(!is_pending(&store).await);
    assert_eq!(length(store.open(&path(), POLICY).await).await, 7);
}

#[tokio::test(start_paused = true)]
async fn a_fold_in_the_reserve_closes_the_queue() {
    let Fixture { store, node } = deferring().await;
    put(&store, 7).await;
    node.set_full(true).await;
    store.finish_folds("a", "c").await;

    // As if the next journal record went to another disk.
    node.set_full(false).await;
    put(&store, 8).await;
    assert!(!is_pending(&store).await);
}

#[tokio::test(start_paused = true)]
async fn the_scan_after_a_crash_leaves_the_reserve_of_a_full_disk_alone() {
    let Fixture { mut store, node } = deferring().await;
    let id = put(&store, 7).await;
    Arc::get_mut(&mut store).unwrap().folds = DeferredFolds::default();
    node.set_full(true).await;

    store.recover_folds().await.unwrap();
    assert!(is_pending(&store).await);
    assert_eq!(length(store.open(&path(), POLICY).await).await, 7);
    assert_eq!(listed(&store).await, [(7, true), (1, false)]);

    store.delete_version(&path(), POLICY, id, true).await.unwrap();
    assert_eq!(listed(&store).await, [(1, true)]);
}

/// Makes the key's journal record unreadable until the node is healed.
async fn damage_journal(fixture: &Fixture) {
    for index in 0..ballots(fixture).await.len() {
        fixture.node.rot(|count| index % count).await;
        if fixture.store.read_key(&path(), POLICY, true).await.is_err() {
            return;
        }
        fixture.node.heal().await;
    }
    panic!("the journal record is still readable");
}

/// Writes a version of another key, and returns whether its fold was left to the queue.
async fn is_deferred(store: &SharedStore, object: NewObject) -> bool {
    let path = ObjectPath::new("a", "c", "other");
    let staged = stage(store, path.clone(), 1).await;
    store.commit_as(Mode::Keep, staged, object, Precondition::None).await.unwrap();
    store.read_key(&path, POLICY, false).await.unwrap().pending
}

#[tokio::test(start_paused = true)]
async fn nothing_is_queued_while_a_fold_fails() {
    let fixture = deferring().await;
    put(&fixture.store, 7).await;
    damage_journal(&fixture).await;
    let error = fixture.store.fold_queue().await.unwrap_err();
    assert!(error.to_string().contains(&path().to_string()), "{error}");
    assert!(fixture.store.has_failing_folds());
    assert!(!is_deferred(&fixture.store, NewObject::default()).await);

    fixture.node.heal().await;
    fixture.store.fold_queue().await.unwrap();
    assert!(is_deferred(&fixture.store, NewObject::default()).await);
}

#[tokio::test(start_paused = true)]
async fn a_failed_recovery_is_retried() {
    let mut fixture = deferring().await;
    put(&fixture.store, 7).await;
    apply_only(&fixture.store).await;
    Arc::get_mut(&mut fixture.store).unwrap().folds = DeferredFolds::default();
    damage_journal(&fixture).await;
    fixture.store.start_deferred_folds().await;
    assert_eq!(bytes_used(&fixture.store).await, 15);
    assert!(fixture.store.has_failing_folds());

    fixture.node.heal().await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!fixture.store.has_failing_folds());
    assert_eq!(bytes_used(&fixture.store).await, 8);
}

#[tokio::test(start_paused = true)]
async fn an_object_that_expires_folds_before_the_response() {
    let store = deferring().await.store;
    assert!(is_deferred(&store, NewObject::default()).await);
    let expires_at = Some(store.expiry_now() + 3600);
    assert!(!is_deferred(&store, NewObject { expires_at, ..NewObject::default() }).await);
}

#[tokio::test(start_paused = true)]
async fn object_lock_and_replication_fold_before_the_response() {
    // A promoted replica has no rules that would queue the change for replication.
    for (setting, value) in [("s3-object-lock", "enabled"), ("replica", "promoted")] {
        let store = deferring().await.store;
        put(&store, 5).await;
        assert!(is_pending(&store).await);

        let header = (format!("x-container-sysmeta-{setting}"), value.to_owned());
        store.update_container("a", "c", vec![header]).await.unwrap();
        put(&store, 7).await;
        assert!(!is_pending(&store).await, "{setting}");
        assert_eq!(listed(&store).await, [(7, true), (5, false), (1, false)]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_queue_is_bounded_and_drained_at_shutdown() {
    let store = deferring().await.store;
    let paths: Vec<_> = (0..=MAX_KEYS).map(|number| ObjectPath::new("a", "c", &number.to_string())).collect();
    for (number, path) in paths.iter().enumerate() {
        let staged = stage(&store, path.clone(), 1).await;
        store.commit_as(Mode::Keep, staged, NewObject::default(), Precondition::None).await.unwrap();
        assert_eq!(store.read_key(path, POLICY, false).await.unwrap().pending, number < MAX_KEYS);
    }

    store.stop_deferred_folds().await;
    for path in &paths {
        assert!(!store.read_key(path, POLICY, false).await.unwrap().pending);
    }
    assert!(store.saved_fold_buckets().await.unwrap().is_empty());
    put(&store, 7).await;
    assert!(!is_pending(&store).await);
}

#[tokio::test(start_paused = true)]
async fn the_worker_folds_and_then_forgets_an_idle_bucket() {
    let store = deferring().await.store;
    store.start_deferred_folds().await;
    put(&store, 7).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(!is_pending(&store).await);
    assert!(store.saved_fold_buckets().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn large_objects_quotas_and_clusters_fold_before_the_response() {
    for reason in ["size", "bucket quota", "account quota", "cluster"] {
        let store = deferring().await.store;
        let quota = |of: &str| vec![(format!("x-{of}-meta-quota-bytes"), "100".to_owned())];
        let mut len = 7;
        match reason {
            "size" => len = MAX_BYTES as usize + 1,
            "bucket quota" => {
                store.update_container("a", "c", quota("container")).await.unwrap();
            }
            "account quota" => {
                store.create_account("a", quota("account")).await.unwrap();
                store.reload_quotas("a");
            }
            _ => {
                store.clone().record_features(2).await;
                store.set_peers(vec![Peer::new("other", 2)]);
                assert_eq!(store.has_journal().await, Ok(true));
            }
        }
        put(&store, len).await;
        assert!(!is_pending(&store).await, "{reason}");
    }
}
