//! Reads without a quorum, for objects whose names determine their content.

use std::ops::Range;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use kodiak_storage_api::{Layout, ObjectPath, PolicyIndex, StoredVersion};

use super::encryption::is_encrypted;
use super::{ByteStream, OpenObject, Store, hedge};

impl Store {
    /// The nearest replica's version of an unversioned object, which may be stale. `None` says nothing about the object.
    pub async fn open_nearest(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Option<OpenObject> {
        let (record, inline) = self.visible(self.nearest_version(path, policy, 0..u64::MAX).await).ok()?;
        Some(self.opened(path, policy, record, inline))
    }

    /// The size and a range of the object that [`Store::open_nearest`] finds. The range may reach beyond its end.
    ///
    /// Unlike that method, it does not read all the data of an inline object.
    #[doc(hidden)]
    pub async fn read_nearest(
        self: &Arc<Self>,
        path: &ObjectPath,
        policy: PolicyIndex,
        range: Range<u64>,
    ) -> Option<(u64, ByteStream)> {
        let read = |object: OpenObject| {
            let end = range.end.min(object.record().size);
            (object.record().size, object.read(range.start.min(end)..end))
        };
        if !self.always_encrypts() {
            let (record, part) =
                self.visible(self.nearest_version(path, policy, range.clone()).await).ok()?;
            if matches!(record.layout, Layout::Extents(_)) {
                return Some(read(self.opened(path, policy, record, None)));
            }
            if !is_encrypted(&record) {
                return Some((record.size, stream::iter([Ok(part?)]).boxed()));
            }
        }
        // Encrypted inline data can only be authenticated as a whole.
        Box::pin(self.open_nearest(path, policy)).await.map(read)
    }

    async fn nearest_version(
        &self,
        path: &ObjectPath,
        policy: PolicyIndex,
        inline: Range<u64>,
    ) -> Option<StoredVersion> {
        let map = self.map.load_full();
        let key = map.object(path, policy).ok()?;
        let replicas = map.object_replicas(policy, key.place()).ok()?;
        let health = hedge::health_of(&replicas);
        let [start, end] = [inline.start, inline.end].map(|at| u32::try_from(at).unwrap_or(u32::MAX));
        let read =
            |index: usize| replicas[index].node.read_object_range(replicas[index].device, key, start..end);
        hedge::ask(&health, 1, hedge::PIECE_SLACK, read).await.0.pop()?.1
    }
}
