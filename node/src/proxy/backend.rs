//! Checks the keys of the dashboard's logins, and keeps the records that its nodes share in the object store.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{TryFutureExt, TryStreamExt};
use hyper::http::request::Parts;
use kodiak_auth::{AuthError, Secret};
use kodiak_dashboard::{KeyBackend, KeyHolder};
use kodiak_proxy::s3::S3Front;
use kodiak_proxy::store::{NewObject, Precondition, Store, StoreError};
use kodiak_storage_api::{ObjectPath, ObjectRecord, PolicyIndex};
use tokio::sync::OnceCell;

use crate::object_plane::ACCOUNT;

const CONTAINER: &str = "dashboard";
/// A full device accepts a record of at most this many bytes as metadata, so that a logout still takes effect.
const MAX_SIZE_WHEN_FULL: usize = 8;

pub struct Backend {
    store: Arc<Store>,
    s3: Arc<S3Front>,
    policy: OnceCell<PolicyIndex>,
}

impl Backend {
    pub fn new(store: Arc<Store>, s3: Arc<S3Front>) -> Backend {
        Backend { store, s3, policy: OnceCell::new() }
    }

    /// Only a write creates the container, so that a login works on a full store.
    async fn read(&self, name: &str) -> Result<Vec<u8>, StoreError> {
        let find = || self.store.container(ACCOUNT, CONTAINER).map_ok(|info| info.directory.policy);
        let policy = *self.policy.get_or_try_init(find).await?;
        let object = self.store.open(&ObjectPath::new(ACCOUNT, CONTAINER, name), policy).await?;
        let size = object.record().size;
        Ok(object.read(0..size).try_collect::<Vec<Bytes>>().await?.concat())
    }

    async fn write(&self, name: &str, value: Vec<u8>, lifetime: Duration) -> Result<(), StoreError> {
        let create = || async {
            let policy = self.store.current_map().internal_policy();
            let created = self.store.create_container(ACCOUNT, CONTAINER, policy, Vec::new()).await;
            created.map(|(info, _)| info.directory.policy)
        };
        let policy = *self.policy.get_or_try_init(create).await?;
        let upload = self.store.upload(ObjectPath::new(ACCOUNT, CONTAINER, name), policy, false);
        let mut object =
            NewObject { expires_at: Some(self.store.now() + lifetime.as_secs()), ..NewObject::default() };
        if value.len() <= MAX_SIZE_WHEN_FULL {
            object.listing.push((ObjectRecord::RESERVED.into(), "true".into()));
        }
        self.store.put_internal(upload, value.into(), object, Precondition::None).await
    }
}

impl KeyBackend for Backend {
    fn identify(&self, request: Parts) -> BoxFuture<'_, Result<KeyHolder, AuthError>> {
        Box::pin(async move {
            let caller = self.s3.identify(request).await?;
            let mut holder = KeyHolder::default();
            holder.is_admin = caller.is_admin();
            holder.is_owner = !caller.is_restricted && caller.principal.owns(&caller.principal.account);
            holder.is_read_only = caller.is_read_only;
            holder.prefix = caller.prefix;
            holder.account = caller.principal.account;
            holder.name = caller.name;
            Ok(holder)
        })
    }

    fn secrets<'a>(&'a self, access_key: &'a str) -> BoxFuture<'a, Result<Vec<Secret>, AuthError>> {
        Box::pin(self.s3.accepted_secrets(access_key))
    }

    fn get<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Option<Vec<u8>>, String>> {
        Box::pin(async move {
            match self.read(name).await {
                Ok(value) => Ok(Some(value)),
                Err(StoreError::NoAccount | StoreError::NoContainer | StoreError::NoObject) => Ok(None),
                Err(error) => Err(error.to_string()),
            }
        })
    }

    fn put<'a>(
        &'a self,
        name: &'a str,
        value: Vec<u8>,
        lifetime: Duration,
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(self.write(name, value, lifetime).map_err(|error| error.to_string()))
    }
}
