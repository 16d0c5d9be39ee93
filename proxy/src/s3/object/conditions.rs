//! Conditional deletes: by ETag, size and modification time, of a key or of one version.

use http::StatusCode;
use kodiak_storage_api::{Directory, ObjectPath, Timestamp};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::metadata::modified;
use super::versions::{Opened, Requested};
use crate::http::{Payload, etags, parse_http_date};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::store::{Deletion, Precondition, StoreError, Versioning};

const NOTHING: Deletion = Deletion { existed: false, version: None, marker: false };

/// One object to delete, as the headers of DeleteObject or an entry of DeleteObjects give it.
pub(super) struct Target<'a> {
    pub(super) key: &'a str,
    pub(super) version: Option<Requested>,
    pub(super) etags: Option<&'a str>,
    pub(super) size: Option<&'a str>,
    pub(super) modified: Option<&'a str>,
}

impl Target<'_> {
    /// Whether the conditions hold of the object as HeadObject shows it.
    fn matches(&self, Opened { object, large, .. }: &Opened) -> Result<bool, S3Error> {
        let record = object.record();
        let etag = large.as_ref().map_or(&record.etag, |large| &large.etag);
        let size = large.as_ref().map_or(record.size, |large| large.segments.length());
        let wanted_size = self.size.map(parse_size).transpose()?;
        let wanted_time = self.modified.map(parse_time).transpose()?;
        Ok(self.etags.is_none_or(|list| etags(list).iter().any(|tag| tag == "*" || tag == etag))
            && wanted_size.is_none_or(|wanted| wanted == size)
            && wanted_time.is_none_or(|wanted| wanted == seconds(modified(record))))
    }
}

impl S3Front {
    /// Deletes the target if its conditions hold.
    pub(super) async fn delete_target(
        &self,
        call: &Call,
        bucket: &Directory,
        target: &Target<'_>,
    ) -> Result<Deletion, S3Error> {
        let path = ObjectPath::new(call.account(), call.bucket(), target.key);
        let bypass = self.bypass(call, target.key);
        // The store checks the ETag of a current object itself.
        let in_store = target.etags.is_none() || target.version.is_none();
        if in_store && target.size.is_none() && target.modified.is_none() {
            let condition =
                target.etags.map_or(Precondition::None, |list| Precondition::Matches(etags(list)));
            return self.delete_requested(call, &path, target.version, condition, bypass).await;
        }
        if target.version == Some(Requested::Null) && Versioning::of(bucket) == Versioning::Suspended {
            // A write can replace this version between the check and the delete. Other versions never change.
            let message =
                "A delete of the null version cannot have conditions while versioning is suspended.";
            return Err(S3Error::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", message));
        }
        // Read before the object, so that any later write of the key fails the delete.
        let last_write = self.store.last_write(&path, bucket.policy).await?;
        let mut object = call.clone();
        object.key = Some(target.key.to_owned());
        match self.open_requested(&object, target.version).await {
            Ok(opened) if target.matches(&opened)? => {
                let unchanged = Precondition::Is(last_write.unwrap_or(Timestamp::ZERO));
                self.delete_requested(call, &path, target.version, unchanged, bypass).await
            }
            Ok(_) => Err(S3Error::precondition_failed()),
            Err(error) => match error.code {
                "NoSuchVersion" => Ok(NOTHING),
                "NoSuchKey" => self.delete_missing(&path, bucket, target).await,
                // A delete marker has no ETag or size.
                "MethodNotAllowed" => Err(S3Error::precondition_failed()),
                _ => Err(error),
            },
        }
    }

    /// The result for a key that cannot be read. Only an ETag condition requires the object to exist.
    async fn delete_missing(
        &self,
        path: &ObjectPath,
        bucket: &Directory,
        target: &Target<'_>,
    ) -> Result<Deletion, S3Error> {
        match (self.store.head(path, bucket.policy).await, target.etags) {
            (Err(StoreError::NoObject), None) if target.version.is_none() => Ok(NOTHING),
            // An existing record is a broken symlink, or was just written.
            (Ok(_), _) | (Err(StoreError::NoObject), None | Some("*")) => Err(S3Error::precondition_failed()),
            (Err(error), _) => Err(error.into()),
        }
    }
}

fn parse_size(text: &str) -> Result<u64, S3Error> {
    text.trim()
        .parse()
        .map_err(|_| S3Error::invalid_argument(format!("The size condition {text:?} is not a number.")))
}

/// Parses the time of a condition, an HTTP date or RFC 3339, to seconds since 1970.
pub(in crate::s3) fn parse_time(text: &str) -> Result<u64, S3Error> {
    let iso = || u64::try_from(OffsetDateTime::parse(text.trim(), &Rfc3339).ok()?.unix_timestamp()).ok();
    let invalid = || S3Error::invalid_argument(format!("The time condition {text:?} is not a date."));
    parse_http_date(text.trim()).or_else(iso).ok_or_else(invalid)
}

/// A time as responses show it: rounded up to seconds.
pub(in crate::s3) fn seconds(at: Timestamp) -> u64 {
    at.micros().div_ceil(1_000_000)
}
