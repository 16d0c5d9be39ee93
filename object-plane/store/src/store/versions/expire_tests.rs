//! Lifecycle deletes after the state has changed since the listing.

use kodiak_storage_api::{Layout, ObjectPath, ObjectRecord, Timestamp, VersionId};
use tokio::sync::mpsc;

use super::{Mode, Noncurrent};
use crate::store::commit::{Change, new_record};
use crate::store::fixture::{Fixture, POLICY};
use crate::store::{NewObject, Precondition, SharedStore, Store, StoreError};

fn path() -> ObjectPath {
    ObjectPath::new("a", "c", "k")
}

async fn put(store: &SharedStore) -> VersionId {
    let staged = store.upload(path(), POLICY, false).finish().await.unwrap();
    let written = store.commit_as(Mode::Keep, staged, NewObject::default(), Precondition::None).await;
    written.unwrap().version.unwrap()
}

#[tokio::test]
async fn a_version_that_has_become_current_or_retained_does_not_expire() {
    let store = Fixture::with(|_: &mut Store| {}).await.store;
    let (first, second, third) = (put(&store).await, put(&store).await, put(&store).await);
    store.delete_version(&path(), POLICY, third, true).await.unwrap();
    let refused = Err(StoreError::PreconditionFailed.into());
    assert_eq!(store.expire_noncurrent(&path(), POLICY, second, |_, _| true).await, refused);
    assert_eq!(
        store.expire_noncurrent(&path(), POLICY, first, |_, standing| standing.newer >= 1).await,
        refused
    );
    let since_second = move |_: &ObjectRecord, standing: Noncurrent| standing.since == second.0;
    store.expire_noncurrent(&path(), POLICY, first, since_second).await.unwrap();
    assert_eq!(store.head_version(&path(), POLICY, first).await, Err(StoreError::NoObject));
}

#[tokio::test]
async fn a_marker_expires_only_after_the_versions_that_it_hides() {
    let store = Fixture::with(|_: &mut Store| {}).await.store;
    let version = put(&store).await;
    let refused = Err(StoreError::PreconditionFailed.into());
    assert_eq!(
        store.expire_current(&path(), POLICY, Mode::Keep, |_| false).await,
        Err(StoreError::PreconditionFailed)
    );
    let marker = store.expire_current(&path(), POLICY, Mode::Keep, |_| true).await.unwrap().version.unwrap();
    assert_eq!(store.expire_marker(&path(), POLICY, marker).await, refused);
    assert_eq!(store.expire_noncurrent(&path(), POLICY, marker, |_, _| true).await, refused);
    store.expire_noncurrent(&path(), POLICY, version, |_, _| true).await.unwrap();
    assert!(store.expire_marker(&path(), POLICY, marker).await.unwrap().marker);
}

/// The time from which a rule counts the noncurrent days of a version.
async fn since(store: &SharedStore, id: VersionId) -> Timestamp {
    let (sender, mut seen) = mpsc::unbounded_channel();
    let never_due = move |_: &ObjectRecord, standing: Noncurrent| sender.send(standing.since).is_err();
    let refused = store.expire_noncurrent(&path(), POLICY, id, never_due).await;
    assert_eq!(refused, Err(StoreError::PreconditionFailed.into()));
    seen.try_recv().unwrap()
}

#[tokio::test]
async fn noncurrent_days_start_again_after_a_restore() {
    let store = Fixture::with(|_: &mut Store| {}).await.store;
    let (first, second, third) = (put(&store).await, put(&store).await, put(&store).await);
    store.restore(&path(), POLICY, first).await.unwrap();
    let before = store.clock.now();
    store.restore(&path(), POLICY, second).await.unwrap();
    assert!(since(&store, first).await > before);
    let fourth = put(&store).await;
    put(&store).await;
    for id in [first, second, third] {
        assert_eq!(since(&store, id).await, fourth.0);
    }
}

#[tokio::test]
async fn without_a_tombstone_noncurrent_days_count_from_the_first_scan() {
    let store = Fixture::with(|_: &mut Store| {}).await.store;
    store.make_versions_container("a", "c", POLICY).await.unwrap();
    // A version whose key has no record, as after the reclamation of its tombstone.
    let id = VersionId(store.clock.now());
    let record = new_record(NewObject::default(), String::new(), 0, Layout::Inline);
    let change = Change { at: Some(id.0), ..Change::of(&super::version_path(&path(), id), POLICY) };
    store.put(change, record).await.unwrap();
    let before = store.clock.now();
    let first_scan = since(&store, id).await;
    assert!(first_scan > before);
    assert_eq!(since(&store, id).await, first_scan);
    let newer = put(&store).await;
    store.delete_version(&path(), POLICY, newer, true).await.unwrap();
    assert!(!super::expire::is_dated(&store.head_version(&path(), POLICY, id).await.unwrap()));
}
