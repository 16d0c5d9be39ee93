//! Applies Swift's container and account quotas to S3 uploads.

use http::StatusCode;
use kodiak_storage_api::Directory;

use super::S3Front;
use super::auth::sigv4::Payload;
use super::call::Call;
use super::error::S3Error;
use crate::store::quota::Growth;

/// The size of the content according to the request's headers. A form does not declare it.
pub(super) fn declared_size(call: &Call) -> Option<u64> {
    let header = match call.payload {
        Payload::Chunked { .. } => "x-amz-decoded-content-length",
        Payload::Unsigned | Payload::Sha256(_) => "content-length",
        Payload::Form { .. } => return None,
    };
    call.header(header)?.parse().ok()
}

impl S3Front {
    /// Refuses an object or a part of this size if it would exceed a quota.
    pub(super) async fn check_quotas(
        &self,
        call: &Call,
        bucket: &Directory,
        bytes: u64,
    ) -> Result<(), S3Error> {
        let is_part = call.has("uploadId") && call.has("partNumber");
        let growth = Growth { bytes, is_part, by_admin: call.principal.reseller_admin };
        if self.store.fits_quotas(bucket, growth).await? {
            return Ok(());
        }
        // AWS has no quotas. This is the status and code of Ceph RGW.
        let message = "The upload exceeds the quota of the bucket or its account.";
        Err(S3Error::new(StatusCode::FORBIDDEN, "QuotaExceeded", message).with("BucketName", call.bucket()))
    }
}
