//! Parts of a bucket's configuration that cannot be set: what reading them answers, so that tools which
//! look at all of them (terraform, for one) see the defaults of a new bucket.

use http::{Method, StatusCode};

use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::s3::xml::Xml;

/// Subresources of which a bucket may have many, by `id`: what a listing of them is called.
const NAMED: [(&str, &str); 4] = [
    ("analytics", "ListBucketAnalyticsConfigurationsResult"),
    ("intelligent-tiering", "ListBucketIntelligentTieringConfigurationsResult"),
    ("inventory", "ListInventoryConfigurationsResult"),
    ("metrics", "ListMetricsConfigurationsResult"),
];
/// Subresources that every bucket has, switched off: the root of what a GET of them answers.
const OFF: [(&str, &str); 2] =
    [("accelerate", "AccelerateConfiguration"), ("requestPayment", "RequestPaymentConfiguration")];

/// Whether [`S3Front::fixed_configuration`] serves this subresource.
pub(in crate::s3) fn is_fixed(subresource: &str) -> bool {
    NAMED.iter().chain(&OFF).any(|(name, _)| *name == subresource)
}

impl S3Front {
    /// Answers a request for configuration that cannot be set.
    pub(in crate::s3) async fn fixed_configuration(&self, call: &Call) -> Answer {
        let find =
            |table: &[(&'static str, &'static str)]| table.iter().copied().find(|(name, _)| call.has(name));
        let answer = if let Some((_, root)) = find(&NAMED) {
            match (call.method == Method::GET, call.has("id")) {
                (true, true) => {
                    let message = "The bucket has no such configuration.";
                    Err(S3Error::new(StatusCode::NOT_FOUND, "NoSuchConfiguration", message))
                }
                (true, false) => none_of(root),
                _ => Err(S3Error::not_implemented()),
            }
        } else if let Some((_, root)) = find(&OFF) {
            if call.method == Method::GET { off(root) } else { Err(S3Error::not_implemented()) }
        } else {
            Err(S3Error::not_implemented())
        };
        self.bucket_record(call).await.and(answer)
    }
}

fn none_of(root: &str) -> Answer {
    let mut xml = Xml::root(root);
    xml.element("IsTruncated", "false");
    xml.answer(root)
}

fn off(root: &str) -> Answer {
    let mut xml = Xml::root(root);
    if root == "RequestPaymentConfiguration" {
        xml.element("Payer", "BucketOwner");
    }
    xml.answer(root)
}
