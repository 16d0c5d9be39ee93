//! Projects' own containers, in which services leave something for them. It is written as the owner's requests would be.

use std::sync::Arc;

use async_trait::async_trait;
use hyper::body::Bytes;
use kodiak_proxy::store::{Mode, NewObject, Precondition, Store, StoreError, Versioning};
use kodiak_service::Result;
use kodiak_service::objects::Containers;
use kodiak_storage_api::{Directory, ObjectPath};

use crate::control_plane::objects::failed;
use crate::object_plane::users::account;

/// Those in the store of this process.
pub struct Accounts(pub Arc<Store>);

impl Accounts {
    async fn container(&self, path: &ObjectPath) -> Result<Option<Directory>, StoreError> {
        match self.0.container(path.account(), path.container()).await {
            Ok(info) => Ok(Some(info.directory)),
            Err(StoreError::NoContainer | StoreError::NoAccount) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn write(&self, path: ObjectPath, bytes: Bytes) -> Result<(), StoreError> {
        let container = match self.container(&path).await? {
            Some(container) => container,
            None => {
                let policy = self.0.policies().default_index();
                let made = self.0.create_container(path.account(), path.container(), policy, Vec::new());
                made.await?.0.directory
            }
        };
        self.0.archive(&container, &path).await?;
        let mut upload = self.0.upload(path, container.policy, false);
        upload.write(bytes).await?;
        let object = NewObject { content_type: "application/json".into(), ..NewObject::default() };
        let mode = Versioning::of(&container).mode(Mode::Replace);
        self.0.commit_as(mode, upload.finish().await?, object, Precondition::None).await.map(drop)
    }

    async fn remove(&self, path: &ObjectPath) -> Result<(), StoreError> {
        let Some(container) = self.container(path).await? else { return Ok(()) };
        if self.0.delete_archived(&container, path, &Precondition::None).await? {
            return Ok(());
        }
        let mode = Versioning::of(&container).mode(Mode::Replace);
        self.0.delete_as(mode, path, container.policy, Precondition::None).await.map(drop)
    }
}

#[async_trait]
impl Containers for Accounts {
    async fn put(&self, (project, container): (&str, &str), name: &str, bytes: Bytes) -> Result<()> {
        self.write(ObjectPath::new(&account(project), container, name), bytes).await.map_err(failed)
    }

    async fn delete(&self, (project, container): (&str, &str), name: &str) -> Result<()> {
        self.remove(&ObjectPath::new(&account(project), container, name)).await.map_err(failed)
    }
}
