//! GetBucketVersioning and PutBucketVersioning.

use http::Response;
use serde::Deserialize;

use crate::http::{RequestBody, empty};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::error::{Answer, S3Error};
use crate::s3::lock::invalid_bucket_state;
use crate::s3::xml::{self, Xml};
use crate::store::{ENABLED, Location, Versioning, refuse_suspension};

#[derive(Deserialize)]
enum Request {
    VersioningConfiguration(Configuration),
}

/// An unknown element is refused. MinIO's `ExcludedPrefixes`, for one, changes which objects keep versions.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Configuration {
    #[serde(rename = "Status")]
    status: Option<Status>,
    /// MinIO's Python SDK spells it as the API's data type does.
    #[serde(rename = "MfaDelete", alias = "MFADelete")]
    mfa_delete: Option<Status>,
}

#[derive(Deserialize, PartialEq, Eq)]
enum Status {
    Enabled,
    Suspended,
    Disabled,
}

impl S3Front {
    pub(in crate::s3) async fn get_versioning(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let mut xml = Xml::root("VersioningConfiguration");
        match Versioning::of(&bucket) {
            Versioning::Never => {}
            Versioning::Enabled => xml.element("Status", "Enabled"),
            Versioning::Suspended => xml.element("Status", "Suspended"),
        }
        xml.answer("VersioningConfiguration")
    }

    pub(in crate::s3) async fn put_versioning(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let text = self.receive_xml(call, body).await?;
        let Request::VersioningConfiguration(wanted) = xml::parse(&text)?;
        if wanted.mfa_delete == Some(Status::Enabled) {
            return Err(S3Error::not_implemented().with("Element", "MfaDelete"));
        }
        let enabled = match wanted.status {
            Some(Status::Enabled) => "True",
            Some(Status::Suspended) => "False",
            Some(Status::Disabled) | None => return Err(S3Error::malformed_xml()),
        };
        if enabled == "False" && refuse_suspension(&bucket).is_err() {
            return Err(invalid_bucket_state(
                "Versioning cannot be suspended on a bucket with object lock or replication.",
            ));
        }
        if Location::of(&bucket).is_some() {
            return Err(S3Error::invalid_request(
                "Cannot configure versioning: the bucket uses Swift's legacy versioning (X-Versions-Location).",
            ));
        }
        let (account, name) = (call.account(), call.bucket());
        self.store.prepare_versions(account, name, bucket.policy).await?;
        self.store.update_container(account, name, vec![(ENABLED.into(), enabled.into())]).await?;
        Ok(Response::builder().header("content-length", 0).body(empty())?)
    }
}
