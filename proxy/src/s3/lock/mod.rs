//! Object lock.

use super::S3Front;
use super::call::Call;
use super::error::Answer;
use crate::http::RequestBody;

impl S3Front {
    pub(super) async fn get_lock_configuration(&self, call: &Call) -> Answer {
        self.fixed_configuration(call).await
    }

    pub(super) async fn put_lock_configuration(&self, call: &Call, _body: &mut RequestBody) -> Answer {
        self.fixed_configuration(call).await
    }

    pub(super) async fn get_retention(&self, _call: &Call) -> Answer {
        Err(crate::s3::error::S3Error::invalid_request("Bucket is missing Object Lock Configuration"))
    }

    pub(super) async fn put_retention(&self, _call: &Call, _body: &mut RequestBody) -> Answer {
        Err(crate::s3::error::S3Error::invalid_request("Bucket is missing Object Lock Configuration"))
    }

    pub(super) async fn get_legal_hold(&self, _call: &Call) -> Answer {
        Err(crate::s3::error::S3Error::invalid_request("Bucket is missing Object Lock Configuration"))
    }

    pub(super) async fn put_legal_hold(&self, _call: &Call, _body: &mut RequestBody) -> Answer {
        Err(crate::s3::error::S3Error::invalid_request("Bucket is missing Object Lock Configuration"))
    }
}
