//! Lifecycle deletes after the state has changed since the listing.

use kodiak_storage_api::{ObjectPath, ObjectRecord, VersionId};

use super::{Mode, Noncurrent};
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
    let refused = Err(StoreError::PreconditionFailed);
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
    let refused = Err(StoreError::PreconditionFailed);
    assert_eq!(store.expire_current(&path(), POLICY, Mode::Keep, |_| false).await, refused);
    let marker = store.expire_current(&path(), POLICY, Mode::Keep, |_| true).await.unwrap().version.unwrap();
    assert_eq!(store.expire_marker(&path(), POLICY, marker).await, refused);
    assert_eq!(store.expire_noncurrent(&path(), POLICY, marker, |_, _| true).await, refused);
    store.expire_noncurrent(&path(), POLICY, version, |_, _| true).await.unwrap();
    assert!(store.expire_marker(&path(), POLICY, marker).await.unwrap().marker);
}
