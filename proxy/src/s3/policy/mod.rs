//! The operations on a bucket's policy. The language itself is in `crate::policy`.

use http::{Response, StatusCode};

use super::S3Front;
use super::call::Call;
use super::error::{Answer, S3Error};
use super::response::gone;
use super::xml::Xml;
use crate::access::PublicAccessBlock;
use crate::http::{RequestBody, decode_text, full};
use crate::policy::{MAX_BYTES, Malformed, Policy, minify};
use crate::store::BucketSetting;

/// The largest request body, including white space.
const MAX_BODY: usize = 8 * MAX_BYTES;

impl S3Front {
    pub(super) async fn get_policy(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let Some(stored) = bucket.headers.get(Policy::HEADER).filter(|stored| !stored.value.is_empty())
        else {
            return Err(no_policy(call));
        };
        let builder = Response::builder()
            .header("content-type", "application/json")
            .header("content-length", stored.value.len());
        Ok(builder.body(full(stored.value.clone()))?)
    }

    pub(super) async fn put_policy(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let (policy, stored) = parse_body(&self.receive_xml(call, body).await?, call.bucket())?;
        if policy.is_public() && PublicAccessBlock::of(&bucket).block_public_policy {
            return Err(S3Error::denied(
                "The policy is public, and the bucket has BlockPublicPolicy enabled.",
            ));
        }
        self.store.require_upgraded("bucket policies").await?;
        Box::pin(self.iam.refuse_unmatched_denials(&policy, call.policy.as_deref(), &call.principal)).await?;
        if policy.allows_anonymous() {
            self.claim_name(call).await?;
        }
        self.store.put_setting::<Policy>(&bucket, stored).await?;
        gone()
    }

    pub(super) async fn delete_policy(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        self.store.put_setting::<Policy>(&bucket, String::new()).await?;
        gone()
    }

    pub(super) async fn get_policy_status(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let policy = self.store.setting::<Policy>(&bucket)?.ok_or_else(|| no_policy(call))?;
        let mut xml = Xml::root("PolicyStatus");
        xml.value("IsPublic", policy.is_public());
        xml.answer("PolicyStatus")
    }
}

fn no_policy(call: &Call) -> S3Error {
    S3Error::new(StatusCode::NOT_FOUND, "NoSuchBucketPolicy", "The bucket has no policy.")
        .with("BucketName", call.bucket())
}

/// Returns the policy and the text to store. That is the client's own text, unless only its minified form fits.
pub(super) fn parse_body(body: &[u8], bucket: &str) -> Result<(Policy, String), Malformed> {
    let too_large = || Malformed(format!("The policy exceeds the maximum size of {MAX_BYTES} bytes."));
    if body.len() > MAX_BODY {
        return Err(too_large());
    }
    let text = decode_text(body).ok_or_else(|| Malformed("Policies must be JSON in UTF-8.".into()))?;
    let stored = if text.len() > MAX_BYTES { minify(&text) } else { text.to_string() };
    if stored.len() > MAX_BYTES {
        return Err(too_large());
    }
    Ok((Policy::parse(&text, Some(bucket))?, stored))
}
