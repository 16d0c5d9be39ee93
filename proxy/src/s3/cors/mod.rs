//! Cross-origin resource sharing.

use super::S3Front;
use super::call::Call;
use super::error::Answer;
use crate::http::RequestBody;

impl S3Front {
    pub(super) async fn get_cors(&self, call: &Call) -> Answer {
        self.fixed_configuration(call).await
    }

    pub(super) async fn put_cors(&self, call: &Call, _body: &mut RequestBody) -> Answer {
        self.fixed_configuration(call).await
    }

    pub(super) async fn delete_cors(&self, call: &Call) -> Answer {
        self.fixed_configuration(call).await
    }
}
