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
pub struct Accounts {
    pub store: Arc<Store>,
    /// The id of the administrators' project and its account, if that is not named after the id.
    pub admin: Option<(String, String)>,
}

impl Accounts {
    fn account(&self, project: &str) -> String {
        let admin = self.admin.as_ref().filter(|(id, _)| id == project);
        admin.map_or_else(|| account(project), |(_, account)| account.clone())
    }

    async fn container(&self, path: &ObjectPath) -> Result<Option<Directory>, StoreError> {
        match self.store.container(path.account(), path.container()).await {
            Ok(info) => Ok(Some(info.directory)),
            Err(StoreError::NoContainer | StoreError::NoAccount) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn write(&self, path: ObjectPath, bytes: Bytes) -> Result<(), StoreError> {
        let container = match self.container(&path).await? {
            Some(container) => container,
            None => {
                let policy = self.store.policies().default_index();
                let made = self.store.create_container(path.account(), path.container(), policy, Vec::new());
                made.await?.0.directory
            }
        };
        self.store.archive(&container, &path).await?;
        let mut upload = self.store.upload(path, container.policy, false).in_container(&container)?;
        upload.write(bytes).await?;
        let object = NewObject { content_type: "application/json".into(), ..NewObject::default() };
        let mode = Versioning::of(&container).mode(Mode::Replace);
        self.store.commit_as(mode, upload.finish().await?, object, Precondition::None).await.map(drop)
    }

    async fn remove(&self, path: &ObjectPath) -> Result<(), StoreError> {
        let Some(container) = self.container(path).await? else { return Ok(()) };
        if self.store.delete_archived(&container, path, &Precondition::None).await? {
            return Ok(());
        }
        let mode = Versioning::of(&container).mode(Mode::Replace);
        self.store.delete_as(mode, path, container.policy, Precondition::None).await.map(drop)
    }
}

#[async_trait]
impl Containers for Accounts {
    async fn put(&self, (project, container): (&str, &str), name: &str, bytes: Bytes) -> Result<()> {
        self.write(ObjectPath::new(&self.account(project), container, name), bytes).await.map_err(failed)
    }

    async fn delete(&self, (project, container): (&str, &str), name: &str) -> Result<()> {
        self.remove(&ObjectPath::new(&self.account(project), container, name)).await.map_err(failed)
    }
}
