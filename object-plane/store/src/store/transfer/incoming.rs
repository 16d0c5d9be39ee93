//! A version from another store, before its commit.

use std::sync::Arc;

use bytes::Bytes;
use kodiak_storage_api::{Directory, Layout, ObjectPath, ObjectRecord, PolicyIndex, Row, Timestamp, Version};

use super::description::{PARTS, field, set};
use super::{CHECKED, Description, FINGERPRINT, STUB, is_imported, is_stub};
use crate::store::commit::new_record;
use crate::store::encryption::{KeyError, KmsOptions, Scheme};
use crate::store::register::{Draft, Register};
use crate::store::upload::Blocks;
use crate::store::{ByteStream, DataLocation, LISTED_MODIFIED, NewObject, Staged, Store, StoreError};

const ATTEMPTS: u32 = 16;

/// The listing field of such a version: [`IMPORT`] or [`REPLICA`].
pub const ORIGIN: &str = "-transfer-origin";
pub const IMPORT: &str = "import";
pub const REPLICA: &str = "replica";

/// An object, version or delete marker in a remote listing.
#[derive(Clone, Debug, Default)]
pub struct Listed {
    pub key: String,
    /// Set in listings of versions, where it can be `null`.
    pub version: Option<String>,
    /// The id by which Swift knows a Kodiak's `null` version.
    pub null_id: Option<String>,
    pub is_marker: bool,
    /// Always true in listings of objects.
    pub is_latest: bool,
    pub size: u64,
    /// Without quotes.
    pub etag: String,
    /// Microseconds since 1970.
    pub modified: u64,
}

pub struct Incoming {
    pub record: ObjectRecord,
    pub inline: Vec<Bytes>,
    blocks: Option<Blocks>,
}

/// Drops what a copy must not take from its source.
pub(crate) fn forget_origin(object: &mut NewObject) {
    object.headers.retain(|(name, _)| !name.starts_with("x-object-sysmeta-transfer-"));
    object.listing.retain(|(name, _)| !name.starts_with("-transfer-"));
}

/// The time of a listing entry, or its source's if it came from another store.
pub fn original_time(row: &Row) -> Timestamp {
    let micros = row.extra(ORIGIN).and_then(|_| row.extra(LISTED_MODIFIED)?.parse().ok());
    micros.map_or(row.timestamp, |micros| Timestamp::from_micros(micros, 0))
}

impl Incoming {
    pub fn new(description: &Description, origin: &str, time: Timestamp, staged: Option<Staged>) -> Incoming {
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
    pub(crate) fn keep_blocks(&mut self) -> Result<(), StoreError> {
        self.blocks.as_mut().map_or(Ok(()), Blocks::hand_over)
    }

    /// The record that replaces `held`, if any does. A stub keeps the metadata that clients have given it.
    pub(crate) fn in_place_of(&self, held: &ObjectRecord) -> Option<ObjectRecord> {
        if !is_imported(held) || is_stub(&self.record) {
            return None;
        }
        if held.etag != self.record.etag || is_stub(held) && held.header(FINGERPRINT).is_none() {
            return Some(self.record.clone());
        }
        if !is_stub(held) {
            return None;
        }
        let mut record = self.record.clone();
        let listed_modified = field(&record.listing, LISTED_MODIFIED).unwrap_or("").to_owned();
        record.headers.retain(|(name, _)| describes_content(name));
        record.headers.extend(held.headers.iter().filter(|(name, _)| !describes_content(name)).cloned());
        record.listing = held.listing.iter().filter(|(name, _)| name != STUB).cloned().collect();
        DataLocation::of(&self.record.listing).write(&mut record.listing);
        set(&mut record.listing, LISTED_MODIFIED, listed_modified);
        let (timestamp, content_type, expires_at) =
            (held.timestamp, held.content_type.clone(), held.expires_at);
        Some(ObjectRecord { timestamp, content_type, expires_at, ..record })
    }
}

fn describes_content(header: &str) -> bool {
    header.starts_with("x-object-sysmeta-encryption") || header == PARTS || header == CHECKED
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
    #[doc(hidden)]
    pub async fn stage_incoming(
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
        let _reservation = Box::pin(upload.admit_copy(description.size)).await?;
        upload.write_all(content).await?;
        if upload.written() != description.size {
            let (received, size) = (upload.written(), description.size);
            return Err(StoreError::Refused(format!("received {received} bytes of an object of {size}")));
        }
        upload.finish().await
    }

    /// Like [`Store::add_imported`], in a bucket without versions.
    #[doc(hidden)]
    pub async fn add_imported_object<F: Future<Output = Result<bool, StoreError>>>(
        &self,
        (path, policy): (&ObjectPath, PolicyIndex),
        mut incoming: Incoming,
        may_add: impl Fn(bool) -> F,
    ) -> Result<(), StoreError> {
        for attempt in 0..ATTEMPTS {
            let register = Register::of(self, path, policy)?;
            let seen = register.read(false).await?;
            let record = match seen.as_ref().and_then(|seen| seen.version.live()) {
                Some(held) => incoming.in_place_of(held),
                None => may_add(seen.is_some()).await?.then(|| incoming.record.clone()),
            };
            let Some(record) = record else { return Ok(()) };
            incoming.keep_blocks()?;
            let draft = Draft {
                at: Some(record.timestamp),
                version: Version::Live(record),
                inline: incoming.inline.clone(),
            };
            if register.replace(seen.map(|seen| seen.stamp), draft, attempt).await?.is_some() {
                return Ok(());
            }
            register.pause(attempt).await;
        }
        Err(StoreError::lost_race())
    }
}
