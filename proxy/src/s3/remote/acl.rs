//! Object ACLs at AWS and Ceph. Other stores ignore them, or report an ACL that they do not enforce.

use bytes::Bytes;
use http::{Method, Response};
use kodiak_transfer::TransferError;
use serde::Deserialize;

use super::bucket::{Bucket, Object};
use super::client::{document, succeeded};
use super::{Result, error_code, failure};
use crate::http::header;

fn enforces_acls(response: &Response<Bytes>) -> bool {
    // Ceph's request IDs are `txNUMBER-TIME-INSTANCE-ZONE`. Older releases send no `Server`.
    let is_cephs = |id: &str| id.starts_with("tx0") && id.matches('-').count() >= 3;
    header(response.headers(), "server") == Some("AmazonS3")
        || header(response.headers(), "x-amz-request-id").is_some_and(is_cephs)
}

/// A gateway's error says nothing about the store behind it.
fn available(what: &str, response: Response<Bytes>) -> Result<Response<Bytes>> {
    if !response.status().is_success()
        && let error @ TransferError::Unavailable(_) = failure(what, &response)
    {
        return Err(error);
    }
    Ok(response)
}

impl Bucket {
    pub(super) async fn can_keep_acl(&self, is_public: bool) -> Result<bool> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Status {
            is_public: String,
        }
        const WHAT: &str = "GetBucketPolicyStatus";
        let response = available(WHAT, self.call(Method::GET, "", &[("policyStatus", "")], &[]).await?)?;

        // A public bucket policy overrides a private ACL.
        let is_closed = error_code(&response) == "NoSuchBucketPolicy"
            || document::<Status>(WHAT, "PolicyStatus", &response)
                .is_ok_and(|status| status.is_public.eq_ignore_ascii_case("false"));
        Ok(enforces_acls(&response) && (is_public || is_closed))
    }

    pub(super) async fn has_public_acl(&self, object: Object<'_>) -> Result<bool> {
        let response = available("GetObjectAcl", self.subresource(object, "acl").await?)?;
        if !enforces_acls(&response) {
            return Err(TransferError::Rejected("the target has no object ACLs".into()));
        }
        let response = succeeded("GetObjectAcl", response)?;
        Ok(String::from_utf8_lossy(response.body()).contains("/groups/global/AllUsers</URI>"))
    }

    pub(super) async fn put_acl(&self, object: Object<'_>, is_public: bool) -> Result<()> {
        let headers = [("x-amz-acl", if is_public { "public-read" } else { "private" })];
        let response = self.call(Method::PUT, object.key, &object.query(&[("acl", "")]), &headers).await?;
        succeeded("PutObjectAcl", response).map(drop)
    }
}
