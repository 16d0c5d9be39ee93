//! Deletes one candidate if the bucket's current rules expire it as it is now.

use std::sync::Arc;

use kodiak_storage_api::{Directory, ListQuery, ObjectPath, ObjectRecord};

use super::rules::{Day, Lifecycle, Subject, is_due};
use super::scan::Candidate;
use crate::s3::multipart::mark_aborting;
use crate::s3::object::metadata::modified;
use crate::store::{
    Api, Internal, Noncurrent, PARTS, Precondition, Remove, SharedStore, StoreError, UPLOADS, WriteError,
};

const PARTS_PAGE: usize = 1000;

/// Fails with [`StoreError::PreconditionFailed`] or [`StoreError::NoObject`] if there is nothing to expire.
pub(super) async fn expire(
    store: &SharedStore,
    bucket: &str,
    candidate: Candidate,
) -> Result<(), StoreError> {
    let (account, name) = bucket.split_once('/').ok_or(StoreError::NoContainer)?;
    let bucket = store.container_record(account, name).await?;
    let lifecycle = store.setting::<Lifecycle>(&bucket)?.ok_or(StoreError::PreconditionFailed)?;
    let (day, now) = (Day(store.lifecycle_settings().day), store.confirmed_now());
    let (path, what) = match candidate {
        Candidate::Current { key } => {
            let path = ObjectPath::new(account, name, &key);
            let due = move |record: &ObjectRecord| {
                is_due(lifecycle.current(Subject::of(&key, record), modified(record), day), now)
            };
            (path, Remove::DueCurrent(Box::new(due)))
        }
        Candidate::Noncurrent { key, id } => {
            let path = ObjectPath::new(account, name, &key);
            let due = move |record: &ObjectRecord, standing: Noncurrent| {
                is_due(lifecycle.noncurrent(Subject::of(&key, record), standing, day), now)
            };
            (path, Remove::DueNoncurrent(id, Box::new(due)))
        }
        Candidate::Marker { key, id } if is_due(lifecycle.marker(&key, id.0, day), now) => {
            (ObjectPath::new(account, name, &key), Remove::DueMarker(id))
        }
        Candidate::Marker { .. } => return Err(StoreError::PreconditionFailed),
        Candidate::Upload { key, id } => return abort(store, &bucket, lifecycle, key, &id).await,
    };
    store.remove_object(&Internal(Api::S3), &path, what).await.map_err(WriteError::into_public)?;
    Ok(())
}

/// Takes the steps of AbortMultipartUpload. An upload whose completion has begun is refused.
async fn abort(
    store: &SharedStore,
    bucket: &Directory,
    lifecycle: Arc<Lifecycle>,
    key: String,
    id: &str,
) -> Result<(), StoreError> {
    let (account, name) = bucket.name.split_once('/').ok_or(StoreError::NoContainer)?;
    let (day, now) = (Day(store.lifecycle_settings().day), store.confirmed_now());
    let upload = ObjectPath::new(&format!("{UPLOADS}{account}"), name, &format!("{key}\0{id}"));
    let mark = move |record: &mut ObjectRecord| {
        if !is_due(lifecycle.upload(&key, record.timestamp, day), now) {
            return Err(StoreError::PreconditionFailed);
        }
        mark_aborting(record)
    };
    store.update_object(&upload, bucket.policy, mark).await?;
    let parts = format!("{PARTS}{account}");
    let mut query = ListQuery { prefix: format!("{id}\0"), limit: PARTS_PAGE, ..ListQuery::default() };
    loop {
        let page = store.list_objects(&parts, name, query.clone()).await?;
        for entry in &page.entries {
            let part = ObjectPath::new(&parts, name, entry.name());
            match store.delete_object(&part, bucket.policy, Precondition::None).await {
                Ok(_) | Err(StoreError::NoObject) => {}
                Err(error) => return Err(error),
            }
        }
        if !page.truncated {
            return store.delete_object(&upload, bucket.policy, Precondition::None).await.map(drop);
        }
        query.marker = page.entries.last().map(|entry| entry.name().to_owned());
    }
}
