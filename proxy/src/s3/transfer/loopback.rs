//! Recognises a remote that leads back to the same bucket, by the bucket's exact time of creation.

use bytes::Bytes;
use http::Method;
use kodiak_storage_api::Directory;
use kodiak_transfer::TransferError;

use super::respond;
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::Answer;
use crate::s3::remote::{Client, REPLICA_ROUTE, failure};

fn identity(bucket: &Directory) -> String {
    format!("{}@{}", bucket.name, bucket.created.micros())
}

impl Client {
    /// Call it only for a remote that is a Kodiak.
    pub(super) async fn is_same_bucket(&self, name: &str, own: &Directory) -> Result<bool, TransferError> {
        let identity = identity(own);
        let query = [(REPLICA_ROUTE, "same"), ("as", identity.as_str())];
        let response = self.call(Method::GET, name, "", &query, &[], Bytes::new()).await?;
        serde_json::from_slice(response.body()).map_err(|_| failure("Identifying the bucket", &response))
    }
}

impl S3Front {
    /// Needs no permission, because it only confirms what the caller knows.
    pub(in crate::s3) async fn identify_bucket(&self, call: &mut Call) -> Answer {
        self.resolve(call).await?;
        respond(call.record.as_ref().is_some_and(|bucket| call.query("as") == Some(&identity(bucket))))
    }
}
