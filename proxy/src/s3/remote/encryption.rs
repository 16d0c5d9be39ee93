//! Asks another store for an object's kind of encryption, and for a weaker one only with the owner's consent.

use bytes::Bytes;
use http::{Response, StatusCode};
use kodiak_transfer::Loss;

use super::bucket::Bucket;
use super::metadata::ENCRYPTION;
use super::{Result, error_code, failure};
use crate::store::transfer::Description;

/// Without a key manager, MinIO responds with 501 and Ceph with 400.
fn may_lack_encryption(response: &Response<Bytes>) -> bool {
    match response.status() {
        StatusCode::NOT_IMPLEMENTED => true,
        StatusCode::BAD_REQUEST => matches!(&*error_code(response), "InvalidArgument" | "InvalidRequest"),
        _ => false,
    }
}

impl Bucket {
    /// `send` creates the object with the given header. Key names belong to one store, so none is sent.
    pub(super) async fn with_encryption<F: Future<Output = Result<Response<Bytes>>>>(
        &self,
        description: &Description,
        send: impl Fn(Option<(&'static str, &'static str)>) -> F,
    ) -> Result<Response<Bytes>> {
        let kinds: &[&'static str] = match description.protection.kms {
            Some(_) => &["aws:kms", "AES256"],
            None if description.is_encrypted => &["AES256"],
            None => &[],
        };
        for &kind in kinds {
            let response = send(Some((ENCRYPTION, kind))).await?;
            if !may_lack_encryption(&response) {
                return Ok(response);
            }
            if !self.client.link.as_ref().is_some_and(|link| link.may_weaken_encryption) {
                return Err(Loss::Encryption.refusal(failure(&format!("An upload with {kind}"), &response)));
            }
        }
        send(None).await
    }
}
