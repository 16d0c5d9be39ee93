//! Projects' own containers, in which services leave something for them. It is written as the owner's requests would be.

use std::sync::Arc;

use async_trait::async_trait;
use hyper::body::Bytes;
use kodiak_adapters::objects::failed;
use kodiak_proxy::store::{NewObject, Store, StoreError};
use kodiak_service::Result;
use kodiak_service::objects::Containers;
use kodiak_storage_api::{Directory, ObjectPath};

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
        let object = NewObject { content_type: "application/json".into(), ..NewObject::default() };
        self.store.put_for_service(&container, path, object, bytes).await
    }

    async fn remove(&self, path: &ObjectPath) -> Result<(), StoreError> {
        match self.container(path).await? {
            Some(_) => self.store.delete_for_service(path).await,
            None => Ok(()),
        }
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
