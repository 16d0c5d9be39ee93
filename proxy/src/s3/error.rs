//! The S3 errors for the proxy's own failures. `kodiak-aws` has the type, and renders it.

pub(super) use kodiak_aws::{Answer, S3Error};

use crate::http::{PayloadError, RequestBodyError};
use crate::rate_limits::SlowDown;

impl From<SlowDown> for S3Error {
    fn from(reason: SlowDown) -> S3Error {
        match reason {
            SlowDown::Overloaded => S3Error::slow_down(),
            SlowDown::RateLimited => S3Error::rate_limited(),
        }
    }
}

impl From<RequestBodyError> for S3Error {
    fn from(error: RequestBodyError) -> S3Error {
        match error {
            RequestBodyError::TimedOut => S3Error::request_timeout(),
            RequestBodyError::CutShort => S3Error::incomplete_body(),
        }
    }
}

impl From<PayloadError> for S3Error {
    fn from(error: PayloadError) -> S3Error {
        match error {
            PayloadError::Store(error) => error.into(),
            PayloadError::Http(error) => error.into(),
        }
    }
}
