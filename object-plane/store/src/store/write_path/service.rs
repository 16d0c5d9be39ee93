//! Changes that Kodiak's own services and background jobs make in users' containers.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::{Directory, ObjectPath};

use super::{Actor, Api, Remove, WriteError};
use crate::access::Resource;
use crate::policy::Action;
use crate::store::{EventAction, EventOrigin, NewObject, Precondition, Store, StoreError};

/// Kodiak itself. Bucket policies govern requests, so they do not bind it.
pub struct Internal(pub Api);

impl Actor for Internal {
    fn api(&self) -> Api {
        self.0
    }

    fn origin(&self) -> EventOrigin {
        EventOrigin::default()
    }

    fn is_admin(&self) -> bool {
        true
    }

    fn is_denied(&self, _: &Store, _: Action, _: &Resource<'_>) -> bool {
        false
    }
}

impl Store {
    /// Stores a service's object in a user's container, as an administrator's Swift PUT would.
    pub async fn put_for_service(
        self: &Arc<Self>,
        container: &Directory,
        path: ObjectPath,
        object: NewObject,
        content: Bytes,
    ) -> Result<(), StoreError> {
        let mut write = self.begin_write(&Internal(Api::Swift), container, path);
        let mut upload = write.upload(None)?;
        upload.write(content).await?;
        write
            .commit(EventAction::Put, upload.finish().await?, object, Precondition::None)
            .await
            .map_err(WriteError::into_public)?;
        Ok(())
    }

    /// Deletes a service's object from a user's container, as a Swift DELETE would. A missing object is no error.
    pub async fn delete_for_service(self: &Arc<Self>, path: &ObjectPath) -> Result<(), StoreError> {
        self.remove_object(&Internal(Api::Swift), path, Remove::Current(Precondition::None))
            .await
            .map_err(WriteError::into_public)?;
        Ok(())
    }
}
