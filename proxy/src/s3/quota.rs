//! Applies Swift's container and account quotas to S3 uploads.

use kodiak_storage_api::Directory;

use super::S3Front;
use super::auth::sigv4::Payload;
use super::call::Call;
use super::error::S3Error;
use crate::store::WriteError;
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
    /// Refuses a part of this size if it would exceed a quota. The store checks whole objects.
    pub(super) async fn check_quotas(
        &self,
        call: &Call,
        bucket: &Directory,
        bytes: u64,
    ) -> Result<(), S3Error> {
        let growth = Growth { bytes, is_part: true, by_admin: call.principal.reseller_admin };
        if self.store.fits_quotas(bucket, growth).await? {
            Ok(())
        } else {
            Err(WriteError::over_quota(bucket).into())
        }
    }
}
