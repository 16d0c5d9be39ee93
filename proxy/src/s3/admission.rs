//! Decides whose share and rate limits an S3 request counts against.

use super::S3Front;
use super::call::Call;
use super::error::{Answer, S3Error};
use super::operation::Operation;
use crate::http::RequestBody;
use crate::rate_limits;

/// Call this after authentication. `access_key` may be empty.
pub(super) async fn admit(call: &Call, access_key: &str) -> Result<(), S3Error> {
    let caller = if access_key.is_empty() { call.caller_name() } else { access_key };
    Ok(rate_limits::admit(&call.principal.account, caller, call.bucket()).await?)
}

impl S3Front {
    /// Charges an anonymous request to the bucket's account, as soon as it is known to be allowed.
    pub(super) async fn dispatch_anonymous(
        &self,
        operation: Operation,
        call: &Call,
        body: &mut RequestBody,
    ) -> Answer {
        // These operations are authorized by their handlers. A batch delete succeeds even if every key is denied.
        let is_read = matches!(operation, Operation::GetObject | Operation::GetObjectAttributes);
        if !is_read && operation != Operation::DeleteObjects {
            rate_limits::charge(call.account()).await?;
        }
        let response = self.dispatch(operation, call, body).await?;
        if is_read {
            rate_limits::charge(call.account()).await?;
        }
        Ok(response)
    }
}
