//! The `?logging` subresource, and the names of S3 operations in access logs.

use http::{Response, StatusCode};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::S3Front;
use super::call::Call;
use super::error::{Answer, S3Error};
use super::operation::Operation;
use super::xml::{self, Xml};
use crate::http::{RequestBody, empty};
use crate::logging::{self, Access, KeyFormat, Logging, Record};
use crate::policy::{Action, Policy, SignaturePlace};

const ROOT: &str = "BucketLoggingStatus";
/// Leaves space for the rest of a partitioned key.
const MAX_PREFIX: usize = 512;
const MAX_BUCKET: usize = 256;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Status {
    logging_enabled: Option<Enabled>,
    #[serde(rename = "@xmlns")]
    _namespace: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Enabled {
    #[serde(rename = "TargetBucket")]
    bucket: String,
    #[serde(rename = "TargetPrefix")]
    prefix: String,
    #[serde(rename = "TargetGrants")]
    grants: Option<Grants>,
    #[serde(rename = "TargetObjectKeyFormat")]
    format: Option<Format>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Grants {
    #[serde(default)]
    grant: Vec<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Format {
    simple_prefix: Option<Simple>,
    partitioned_prefix: Option<Partitioned>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Simple {}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase", deny_unknown_fields)]
struct Partitioned {
    partition_date_source: Option<String>,
}

fn invalid_target(bucket: &str) -> S3Error {
    let message = "The target bucket for logging must exist in the account of the source bucket.";
    S3Error::new(StatusCode::BAD_REQUEST, "InvalidTargetBucketForLogging", message)
        .with("TargetBucket", bucket)
}

/// `None` turns logging off.
pub(super) fn parse(body: &[u8]) -> Result<Option<Logging>, S3Error> {
    let Some(Enabled { bucket, prefix, grants, format }) =
        xml::parse_root::<Status>(body, ROOT)?.logging_enabled
    else {
        return Ok(None);
    };
    if grants.is_some_and(|grants| !grants.grant.is_empty()) {
        let message = "TargetGrants is not supported. Give the target bucket a policy instead.";
        return Err(S3Error::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", message));
    }
    if bucket.is_empty() || bucket.len() > MAX_BUCKET || bucket.contains(['/', '\0']) {
        return Err(invalid_target(&bucket));
    }
    if prefix.len() > MAX_PREFIX || prefix.contains(char::is_control) {
        return Err(S3Error::invalid_argument(format!(
            "TargetPrefix must have at most {MAX_PREFIX} bytes and no control characters."
        )));
    }
    let format = match format.map(|format| (format.simple_prefix, format.partitioned_prefix)) {
        None => None,
        Some((Some(_), None)) => Some(KeyFormat::Simple),
        Some((None, Some(partitioned))) => match partitioned.partition_date_source.as_deref() {
            Some("EventTime") => Some(KeyFormat::EventTime),
            Some("DeliveryTime") | None => Some(KeyFormat::DeliveryTime),
            Some(_) => return Err(S3Error::malformed_xml()),
        },
        Some(_) => return Err(S3Error::malformed_xml()),
    };
    Ok(Some(Logging { bucket, prefix, format }))
}

/// Such as `REST.GET.OBJECT`.
pub(super) fn operation_name(call: &Call, operation: Operation) -> String {
    use Operation::*;
    let resource = match operation {
        CopyObject => return "REST.COPY.OBJECT".into(),
        UploadPartCopy => return "REST.COPY.PART".into(),
        GetObject | PutObject | DeleteObject => "OBJECT",
        ListBuckets | CreateBucket | HeadBucket | DeleteBucket | ListObjects | ListObjectsV2 => "BUCKET",
        ListObjectVersions => "BUCKETVERSIONS",
        DeleteObjects => "MULTI_OBJECT_DELETE",
        UploadPart => "PART",
        CreateMultipartUpload | ListMultipartUploads => "UPLOADS",
        ListParts | CompleteMultipartUpload | AbortMultipartUpload => "UPLOAD",
        GetBucketAcl | PutBucketAcl | GetObjectAcl | PutObjectAcl => "ACL",
        GetBucketLocation => "LOCATION",
        GetBucketTagging | PutBucketTagging | DeleteBucketTagging => "TAGGING",
        GetObjectTagging | PutObjectTagging | DeleteObjectTagging => "OBJECT_TAGGING",
        GetObjectAttributes => "OBJECT_ATTRIBUTES",
        GetBucketVersioning | PutBucketVersioning => "VERSIONING",
        GetBucketPolicy | PutBucketPolicy | DeleteBucketPolicy => "BUCKETPOLICY",
        GetBucketPolicyStatus => "POLICY_STATUS",
        GetBucketOwnershipControls | PutBucketOwnershipControls | DeleteBucketOwnershipControls => {
            "OWNERSHIP_CONTROLS"
        }
        GetPublicAccessBlock | PutPublicAccessBlock | DeletePublicAccessBlock => "PUBLIC_ACCESS_BLOCK",
        GetBucketCors | PutBucketCors | DeleteBucketCors => "CORS",
        GetBucketWebsite | PutBucketWebsite | DeleteBucketWebsite => "WEBSITE",
        GetBucketLifecycleConfiguration | PutBucketLifecycleConfiguration | DeleteBucketLifecycle => {
            "LIFECYCLE"
        }
        GetObjectLockConfiguration | PutObjectLockConfiguration => "OBJECT_LOCK_CONFIGURATION",
        GetObjectRetention | PutObjectRetention => "RETENTION",
        GetObjectLegalHold | PutObjectLegalHold => "LEGAL_HOLD",
        GetBucketEncryption | PutBucketEncryption | DeleteBucketEncryption => "ENCRYPTION",
        GetBucketNotificationConfiguration | PutBucketNotificationConfiguration => "NOTIFICATION",
        GetBucketLogging | PutBucketLogging => "LOGGING_STATUS",
        GetBucketReplication | PutBucketReplication | DeleteBucketReplication => "REPLICATION",
        FixedConfiguration => {
            let mut names = call.parameters().map(|(name, _)| name);
            names.find(|name| super::bucket::configuration::is_fixed(name)).unwrap_or("BUCKET")
        }
    };
    format!("REST.{}.{}", call.method, resource.to_uppercase())
}

impl S3Front {
    pub(super) async fn get_logging(&self, call: &Call) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let mut xml = Xml::root(ROOT);
        if let Some(logging) = self.store.setting::<Logging>(&bucket)? {
            xml.open("LoggingEnabled");
            xml.element("TargetBucket", &logging.bucket);
            xml.element("TargetPrefix", &logging.prefix);
            if let Some(format) = logging.format {
                xml.open("TargetObjectKeyFormat");
                if format == KeyFormat::Simple {
                    xml.element("SimplePrefix", "");
                } else {
                    xml.open("PartitionedPrefix");
                    xml.element("PartitionDateSource", &format!("{format:?}"));
                    xml.close("PartitionedPrefix");
                }
                xml.close("TargetObjectKeyFormat");
            }
            xml.close("LoggingEnabled");
        }
        xml.answer(ROOT)
    }

    pub(super) async fn put_logging(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let bucket = self.bucket_record(call).await?;
        let mut stored = String::new();
        if let Some(logging) = parse(&self.receive_xml(call, body).await?)? {
            kodiak_listener::audit::detail("target", &format!("{}/{}", logging.bucket, logging.prefix));
            self.check_log_target(call, &bucket.name, &logging).await?;
            self.store.require_current_level("bucket logging").await?;
            stored = serde_json::to_string(&logging).map_err(|_| S3Error::internal())?;
        }
        self.store.put_setting::<Logging>(&bucket, stored).await?;
        Ok(Response::builder().header("content-length", 0).body(empty())?)
    }

    /// Deliveries are not authorized, so the caller must be allowed to write such an object.
    async fn check_log_target(&self, call: &Call, source: &str, logging: &Logging) -> Result<(), S3Error> {
        let record = self.store.find_bucket(call.account(), &logging.bucket).await?;
        let record = record.ok_or_else(|| invalid_target(&logging.bucket))?;
        let target = Call {
            bucket: Some(logging.bucket.clone()),
            qualified: None,
            policy: self.store.setting::<Policy>(&record)?,
            record: Some(record),
            // A delivery has none of this request's options, so they must not satisfy a condition.
            query: Vec::new(),
            headers: Default::default(),
            ..call.clone()
        };
        let now = logging::now(&self.store);
        let key = logging.new_key(source, &self.settings.region, now.date(), now);
        self.permit(&target, Action::PutObject, &key).map_err(|_| {
            S3Error::denied("Enabling logging requires s3:PutObject on the target bucket and prefix.")
        })
    }

    /// Names the request's bucket in traces, and logs the request if that bucket has logging.
    #[inline]
    pub(super) fn log_access(&self, call: &Call, key: &str, operation: impl FnOnce() -> String) {
        super::observe::resolved(call, key);
        logging::attach(self.log_record(call, key, None, operation));
    }

    /// Logs one of the many copies of a rewind.
    pub(super) fn log_copy(&self, call: &Call) {
        if let Some(record) = self.log_record(call, call.key(), None, || "REST.COPY.OBJECT".into()) {
            record.finish(StatusCode::OK, "");
        }
    }

    /// Logs one key of a batch delete.
    pub(super) fn log_delete(&self, call: &Call, key: &str, version: Option<&str>, error: Option<&S3Error>) {
        if let Some(record) = self.log_record(call, key, version, || "BATCH.DELETE.OBJECT".into()) {
            let (status, code) =
                error.map_or((StatusCode::NO_CONTENT, ""), |error| (error.status, error.code));
            record.finish(status, code);
        }
    }

    #[inline]
    fn log_record(
        &self,
        call: &Call,
        key: &str,
        version: Option<&str>,
        operation: impl FnOnce() -> String,
    ) -> Option<Box<Record>> {
        logging::begin(&self.store, call.record.as_deref()?, || Access {
            operation: operation(),
            key,
            version: version.or(call.query("versionId")).unwrap_or(""),
            requester: call.caller_name(),
            signature: call.signature.map_or("", |signature| if signature.v4 { "SigV4" } else { "SigV2" }),
            authentication: match call.signature.map(|signature| signature.place) {
                _ if call.is_anonymous() => "",
                Some(SignaturePlace::Query) => "QueryString",
                Some(SignaturePlace::Form) => "HtmlForm",
                _ => "AuthHeader",
            },
            headers: &call.headers,
            context: call.context.as_deref(),
        })
    }
}
