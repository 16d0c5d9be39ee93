//! Decides whether a change happened whose request never confirmed it.
//!
//! The evidence is the current state of the key. So an event always describes something that was really stored. It is
//! left out if a later change has replaced that state, which is safe because no client saw an acknowledgement.

use std::sync::Arc;

use kodiak_storage_api::Version;

use super::entry::{Change, EventAction, Outcome};
use crate::store::commit::written_at;
use crate::store::{Store, StoreError};

pub(super) async fn outcome(store: &Arc<Store>, change: &Change) -> Result<Option<Outcome>, StoreError> {
    let found = match change.action {
        EventAction::Delete(_) | EventAction::Expire(_) => deleted(store, change).await,
        _ => created(store, change).await,
    };
    match found {
        Err(StoreError::NoObject | StoreError::NoContainer) => Ok(None),
        found => found,
    }
}

async fn created(store: &Arc<Store>, change: &Change) -> Result<Option<Outcome>, StoreError> {
    let object = store.open(&change.path(), change.policy).await?;
    let time = object.version().map_or_else(|| written_at(object.record()), |id| id.0);
    Ok((time > change.begun).then(|| Outcome { time, ..change.created(object.record(), object.version()) }))
}

async fn deleted(store: &Store, change: &Change) -> Result<Option<Outcome>, StoreError> {
    let (path, policy) = (change.path(), change.policy);
    let time = if let Some(id) = change.action.version() {
        match store.head_version(&path, policy, id).await {
            Err(StoreError::NoObject) => store.last_write_of_version(&path, policy, id).await?,
            kept => kept.map(|_| None)?,
        }
    } else {
        let newest = store.newest(&path, policy, false).await?.map(|stored| stored.version);
        if matches!(newest, Some(Version::Live(_))) {
            return Ok(None);
        }
        let marker = if change.has_versions { store.hiding_marker(&path).await? } else { None };
        if let Some((id, _)) = marker.filter(|(id, _)| id.0 > change.begun) {
            return Ok(Some(change.marked(id)));
        }
        newest.map(|tombstone| tombstone.timestamp())
    };
    Ok(time.filter(|time| *time > change.begun).map(|time| change.removed(time)))
}
