//! Refuses the S3 Control API, whose requests would otherwise be read as requests for objects.

use http::StatusCode;
use http::request::Parts;

use super::error::Answer;
use super::xml::Xml;

const MESSAGE: &str = "Kodiak does not support the S3 Control API. \
    For the tags of a bucket, use GetBucketTagging and PutBucketTagging.";

/// S3's own requests never have this header, so a bucket or folder named `v20180820` stays reachable.
pub(super) fn is_request(parts: &Parts) -> bool {
    parts.uri.path().starts_with("/v20180820/") && parts.headers.contains_key("x-amz-account-id")
}

/// Terraform's AWS provider falls back to S3's tagging operations on this code, but not on `NotImplemented`.
pub(super) fn refusal(id: &str) -> Answer {
    let mut xml = Xml::document();
    xml.open("ErrorResponse");
    xml.within("Error", |xml| {
        xml.element("Code", "MethodNotAllowed");
        xml.element("Message", MESSAGE);
    });
    xml.element("RequestId", id);

    let mut response = xml.answer("ErrorResponse")?;
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    Ok(response)
}
