//! Internal objects that a full store still accepts, because deletions depend on them.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::{INLINE_MAX, ObjectPath, PolicyIndex};

use super::{NewObject, Precondition, Store, StoreError};

impl Store {
    /// Stores a small internal object, if necessary in the devices' reserves. The caller must limit the total.
    pub async fn put_in_reserve(
        self: &Arc<Self>,
        path: ObjectPath,
        policy: PolicyIndex,
        content: Bytes,
    ) -> Result<(), StoreError> {
        let mut upload = self.upload(path, policy, false).prefer_inline();
        upload.allow_reserve();
        if content.len() > INLINE_MAX {
            return self.put_internal(upload, content, NewObject::reserved(), Precondition::None).await;
        }
        upload.write(content).await?;
        self.commit(upload.finish().await?, NewObject::reserved(), Precondition::None).await.map(drop)
    }
}
