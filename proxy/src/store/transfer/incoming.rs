//! A version from another store, before its commit.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::{Directory, Layout, ObjectPath, ObjectRecord, Row, Timestamp};

use super::Description;
use super::description::set;
use crate::store::commit::new_record;
use crate::store::encryption::{KeyError, KmsOptions, Scheme};
use crate::store::upload::Blocks;
use crate::store::{ByteStream, DataLocation, LISTED_MODIFIED, NewObject, Staged, Store, StoreError};

/// The listing field of such a version: [`IMPORT`] or [`REPLICA`].
pub(in crate::store) const ORIGIN: &str = "-transfer-origin";
pub(super) const IMPORT: &str = "import";
pub(in crate::store) const REPLICA: &str = "replica";

pub(in crate::store) struct Incoming {
    pub(in crate::store) record: ObjectRecord,
    pub(in crate::store) inline: Vec<Bytes>,
    blocks: Option<Blocks>,
}

/// Drops what a copy must not take from its source.
pub(in crate::store) fn forget_origin(object: &mut NewObject) {
    object.headers.retain(|(name, _)| !name.starts_with("x-object-sysmeta-transfer-"));
    object.listing.retain(|(name, _)| !name.starts_with("-transfer-"));
}

/// The time of a listing entry, or its source's if it came from another store.
pub(crate) fn original_time(row: &Row) -> Timestamp {
    let micros = row.extra(ORIGIN).and_then(|_| row.extra(LISTED_MODIFIED)?.parse().ok());
    micros.map_or(row.timestamp, |micros| Timestamp::from_micros(micros, 0))
}

impl Incoming {
    pub(in crate::store) fn new(
        description: &Description,
        origin: &str,
        time: Timestamp,
        staged: Option<Staged>,
    ) -> Incoming {
        let (mut record, inline, blocks) = match staged {
            Some(staged) => (staged.record(NewObject::default()), staged.inline, Some(staged.blocks)),
            None => (
                new_record(NewObject::default(), String::new(), description.size, Layout::Inline),
                Vec::new(),
                None,
            ),
        };
        (record.timestamp, record.etag, record.expires_at) =
            (time, description.etag.clone(), description.expires_at);
        description.write_metadata(&mut record);
        description.write_parts(&mut record);
        set(&mut record.listing, ORIGIN, origin);
        Incoming { record, inline, blocks }
    }

    /// Call it before the record may be stored.
    pub(in crate::store) fn keep_blocks(&mut self) -> Result<(), StoreError> {
        self.blocks.as_mut().map_or(Ok(()), Blocks::hand_over)
    }
}

impl Store {
    /// SSE-KMS stays SSE-KMS. Its key is the bucket's, or else the one of the same name, or else the default key.
    async fn incoming_scheme(
        &self,
        bucket: &Directory,
        description: &Description,
    ) -> Result<Option<Scheme>, StoreError> {
        let default = self.default_scheme(bucket)?;
        let kms = description.protection.kms.as_ref().filter(|_| !matches!(default, Some(Scheme::Kms(_))));
        let Some(kms) = kms else {
            return Ok(default.or(description.is_encrypted.then_some(Scheme::Managed)));
        };

        let key_id = match Box::pin(self.new_data_key(Scheme::Kms(kms.clone()), None)).await {
            Ok(_) => kms.key_id.clone(),
            Err(KeyError::NoSuchKey(_)) => String::new(),
            Err(error) => return Err(error.into()),
        };
        Ok(Some(Scheme::Kms(KmsOptions { key_id, ..kms.clone() })))
    }

    /// Stores the content, encrypted if the source's was or the bucket's default says so.
    pub(super) async fn stage_incoming(
        self: &Arc<Self>,
        (bucket, path): (&Directory, &ObjectPath),
        description: &Description,
        content: ByteStream,
        needs_md5: bool,
    ) -> Result<Staged, StoreError> {
        let scheme = self.incoming_scheme(bucket, description).await?;
        let upload = self.upload(path.clone(), bucket.policy, false).with_scheme(scheme);
        let upload = upload.at(DataLocation::for_write(bucket, None));
        let mut upload = if needs_md5 { upload } else { upload.with_own_etag() };
        upload.write_all(content).await?;
        if upload.written() != description.size {
            let (received, size) = (upload.written(), description.size);
            return Err(StoreError::Refused(format!("received {received} bytes of an object of {size}")));
        }
        upload.finish().await
    }
}
