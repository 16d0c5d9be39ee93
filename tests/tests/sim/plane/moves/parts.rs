//! Objects of several parts. S3 accepts no part under 5 MiB but the last, so these are written through the store.

use bytes::Bytes;
use kodiak_proxy::store::{NewObject, PARTS, Precondition, StoreError};
use kodiak_storage_api::{ObjectPath, PolicyIndex};

use super::{ACCOUNT, Run};

/// That of the bucket's records.
const POLICY: PolicyIndex = PolicyIndex(0);

impl Run {
    /// Writes an object with parts of these sizes. The bucket must be unversioned, and must have had a multipart upload.
    pub(super) async fn write_parts(
        &self,
        bucket: &str,
        key: &str,
        sizes: &[usize],
    ) -> Result<(), StoreError> {
        let store = self.plane.world.proxy();
        let path = ObjectPath::new(ACCOUNT, bucket, key);

        let mut parts = Vec::new();
        let mut extents = Vec::new();
        for (number, size) in (1..).zip(sizes) {
            let part = ObjectPath::new(&format!("{PARTS}{ACCOUNT}"), bucket, &format!("{key}\0{number:05}"));
            let line = format!("part {number} of {key}\n");
            let content = Bytes::from(line.repeat(size.div_ceil(line.len()))).slice(..*size);

            // The MD5 of a large part would be computed on another thread, while the simulated clock runs on.
            let mut upload = store.upload(part.clone(), POLICY, true).part_of(&path).with_own_etag();
            upload.write(content).await?;
            let record =
                store.commit(upload.finish().await?, NewObject::default(), Precondition::None).await?;
            extents.extend_from_slice(record.owned_extents());
            parts.push(part);
        }

        let etag = format!("{}-{}", "0".repeat(32), sizes.len());
        let object =
            NewObject { content_type: "text/plain".into(), etag: Some(etag), ..NewObject::default() };
        store.assemble(path, POLICY, extents, object, Precondition::None).await?;
        for part in &parts {
            store.forget(part, POLICY).await?;
        }
        Ok(())
    }
}
