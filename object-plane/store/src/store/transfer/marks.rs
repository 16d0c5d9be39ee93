//! The headers and listing fields by which a bucket or a record shows that it takes part in a transfer.

use kodiak_storage_api::{Directory, ObjectRecord, Pending, StoredVersion};

use super::{IMPORT, ORIGIN, REPLICA, field};
use crate::store::{StoreError, WriteError};

pub const ACCOUNT: &str = "\0transfers";
/// The bucket's header with the setting of its import.
pub const IMPORT_SETTING: &str = "x-container-sysmeta-import";
/// The bucket's header with its replication rules.
pub const REPLICATION_SETTING: &str = "x-container-sysmeta-s3-replication";
/// [`REPLICA`], or `promoted` for a bucket that a source may not make a replica again.
pub const ROLE: &str = "x-container-sysmeta-replica";
const READ_ONLY: &str = "The bucket is a read-only replica. An administrator can make it writable with `kodiak replication promote`.";
/// The listing field of a stub: `v` and the source's version id, if it has one.
pub const STUB: &str = "-transfer-stub";
/// The source's [`super::Description::fingerprint`] when the record was imported. Missing if the source would not tell.
pub const FINGERPRINT: &str = "x-object-sysmeta-transfer-fingerprint";
/// The name of the check that the content passed while it was copied.
pub const CHECKED: &str = "x-object-sysmeta-transfer-checked";

pub fn is_importing(bucket: &Directory) -> bool {
    bucket.header(IMPORT_SETTING).is_some()
}

/// Whether an object of the bucket can have a replication status.
pub fn has_replication(bucket: &Directory) -> bool {
    bucket.header(REPLICATION_SETTING).is_some() || bucket.header(ROLE).is_some()
}

pub(crate) fn needs_versions(bucket: &Directory) -> bool {
    bucket.header(REPLICATION_SETTING).is_some() || is_replica(bucket)
}

pub fn is_replica(bucket: &Directory) -> bool {
    bucket.header(ROLE) == Some(REPLICA)
}

pub fn refuse_on_replica(bucket: &Directory) -> Result<(), WriteError> {
    if is_replica(bucket) { Err(WriteError::Denied(READ_ONLY.into())) } else { Ok(()) }
}

pub fn is_stub(record: &ObjectRecord) -> bool {
    field(&record.listing, STUB).is_some()
}

/// False for a key that certainly has a current version, to which an import has nothing to add.
pub fn may_be_imported(stored: Option<&StoredVersion>) -> bool {
    stored
        .and_then(|stored| stored.version.live())
        .is_none_or(|record| Pending::of(&record.listing).is_some())
}

pub fn is_imported(record: &ObjectRecord) -> bool {
    field(&record.listing, ORIGIN) == Some(IMPORT)
}

pub fn optional<T>(result: Result<T, StoreError>) -> Result<Option<T>, StoreError> {
    match result {
        Err(StoreError::NoObject) => Ok(None),
        result => result.map(Some),
    }
}
