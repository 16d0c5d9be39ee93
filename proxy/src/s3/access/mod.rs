//! Access control.

use super::S3Front;
use super::call::Call;
use super::error::Answer;
use crate::http::RequestBody;

impl S3Front {
    pub(super) async fn get_ownership(&self, call: &Call) -> Answer {
        self.fixed_configuration(call).await
    }

    pub(super) async fn put_ownership(&self, call: &Call, _body: &mut RequestBody) -> Answer {
        self.fixed_configuration(call).await
    }

    pub(super) async fn delete_ownership(&self, call: &Call) -> Answer {
        self.fixed_configuration(call).await
    }

    pub(super) async fn get_public_access_block(&self, call: &Call) -> Answer {
        self.fixed_configuration(call).await
    }

    pub(super) async fn put_public_access_block(&self, call: &Call, _body: &mut RequestBody) -> Answer {
        self.fixed_configuration(call).await
    }

    pub(super) async fn delete_public_access_block(&self, call: &Call) -> Answer {
        self.fixed_configuration(call).await
    }
}
