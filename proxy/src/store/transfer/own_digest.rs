//! Chooses the digest that a stored object's content is known to have had. That depends on where the object came from.

use kodiak_storage_api::{ObjectPath, ObjectRecord};

use super::import::CHECKED;
use super::{Check, Description, Digest};

/// The services' account. Its ETags are names.
const SERVICES: &str = ".kodiak";

/// The ETag or else a stored checksum of an unencrypted object, with the name of its kind.
pub(in crate::store) fn own_digest(
    path: &ObjectPath,
    record: &ObjectRecord,
) -> Option<(&'static str, Box<dyn Digest>)> {
    // An import with `--ignore-checksum` keeps digests that never matched.
    if path.account() == SERVICES || record.header(CHECKED) == Some(Check::Size.name()) {
        return None;
    }

    let description = Description::of(record);
    let recompute = |check: Check| Some((check.name(), crate::s3::digest(&description, check)?));
    [Check::Etag, Check::Checksum].into_iter().find_map(recompute)
}
