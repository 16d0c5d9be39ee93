//! What an S3 request offers to policy conditions. Each fact is computed only when a statement asks for it.

use std::cell::OnceCell;

use kodiak_storage_api::Timestamp;
use serde::Deserialize;

use super::{Check, actions};
use crate::access::decode_tags;
use crate::http::{Client, RequestBody};
use crate::policy::{Action, Context, Fact, Signature};
use crate::s3::bucket::CreateBucketConfiguration;
use crate::s3::call::Call;
use crate::s3::error::S3Error;
use crate::s3::operation::Operation;
use crate::s3::{S3Front, tags, xml};
use crate::store::{BucketNames, Store};

const TAGGING: &str = "x-amz-tagging";
const LOCK_MODE: &str = "x-amz-object-lock-mode";
const LOCK_UNTIL: &str = "x-amz-object-lock-retain-until-date";
const LEGAL_HOLD: &str = "x-amz-object-lock-legal-hold";

/// Options that an operation takes from elsewhere than its headers, under the names of those headers. They replace
/// the headers, which the handler ignores and which could otherwise satisfy a condition.
#[derive(Clone, Debug, Default)]
pub(in crate::s3) struct Supplied {
    headers: Vec<(String, Option<String>)>,
    /// Condition keys that no header has, by their lowercase names.
    keys: Vec<(String, Vec<String>)>,
}

impl Supplied {
    pub(super) fn set(&mut self, name: &str, value: Option<String>) {
        self.headers.push((name.to_owned(), value));
    }
}

pub(super) struct Facts<'a> {
    store: &'a Store,
    call: &'a Call,
    check: Check<'a>,
    existing_tags: OnceCell<Vec<(String, String)>>,
    request_tags: OnceCell<Vec<(String, String)>>,
}

impl<'a> Facts<'a> {
    pub(super) fn new(store: &'a Store, call: &'a Call, check: Check<'a>) -> Facts<'a> {
        Facts { store, call, check, existing_tags: OnceCell::new(), request_tags: OnceCell::new() }
    }
}

impl Context for Facts<'_> {
    fn client(&self) -> Client {
        self.call.client
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.store.clock().wall_micros(), 0)
    }

    fn header(&self, name: &str) -> Option<&str> {
        match self.call.supplied.headers.iter().find(|(supplied, _)| supplied == name) {
            Some((_, value)) => value.as_deref(),
            None => self.call.header(name),
        }
    }

    fn query(&self, name: &str) -> Option<&str> {
        use Action::{ListBucket, ListBucketMultipartUploads, ListBucketVersions};
        let lists = matches!(self.check.action, ListBucket | ListBucketVersions | ListBucketMultipartUploads);
        match (name, self.check.prefix) {
            ("versionId", _) => self.check.version.filter(|_| self.check.key.is_some()),
            ("prefix", Some(prefix)) => Some(prefix),
            (_, None) if lists => self.call.query(name),
            _ => None,
        }
    }

    fn region(&self) -> Option<&str> {
        Some(&self.call.region)
    }

    fn signature(&self) -> Option<Signature> {
        self.call.signature
    }

    fn values(&self, key: &str) -> Option<&[String]> {
        self.call.supplied.keys.iter().find(|(name, _)| name == key).map(|(_, values)| values.as_slice())
    }

    fn has_global_names(&self) -> bool {
        self.store.bucket_names() == BucketNames::Global
    }

    fn is_upload_step(&self) -> bool {
        self.call.has("uploads") || self.call.method == http::Method::PUT && self.call.has("uploadId")
    }

    fn existing_tags(&self) -> &[(String, String)] {
        self.existing_tags.get_or_init(|| self.check.object.tags())
    }

    fn request_tags(&self) -> &[(String, String)] {
        // The handler refuses tags that cannot be parsed.
        let parse = || crate::s3::query::parse(self.header(TAGGING).unwrap_or("")).unwrap_or_default();
        self.request_tags.get_or_init(parse)
    }
}

/// The body of PutObjectRetention or PutObjectLegalHold. The handler validates it.
#[derive(Deserialize)]
struct LockBody {
    #[serde(rename = "Mode")]
    mode: Option<String>,
    #[serde(rename = "RetainUntilDate")]
    until: Option<String>,
    #[serde(rename = "Status")]
    status: Option<String>,
}

impl S3Front {
    async fn peek_xml(&self, call: &Call, body: &mut RequestBody) -> Result<bytes::Bytes, S3Error> {
        let sent = xml::body(body).await?;
        *body = RequestBody::full(sent.clone());
        self.receive_xml(call, &mut RequestBody::full(sent)).await
    }

    /// Reads the tags or lock settings in a body if a policy tests them, and leaves the body for the handler.
    pub(super) async fn facts_in_body(
        &self,
        call: &Call,
        operation: Operation,
        body: &mut RequestBody,
    ) -> Result<Supplied, S3Error> {
        let mut supplied = Supplied::default();
        if !call.has_policies() {
            return Ok(supplied);
        }
        let fact = match operation {
            Operation::CreateBucket => {
                let text = Box::pin(self.peek_xml(call, body)).await?;
                supplied.keys = CreateBucketConfiguration::parse(&text)?.condition_keys()?;
                return Ok(supplied);
            }
            Operation::PutObjectTagging => Fact::RequestTags,
            Operation::PutObjectRetention | Operation::PutObjectLegalHold => Fact::ObjectLock,
            Operation::CopyObject if call.header("x-amz-tagging-directive") != Some("REPLACE") => {
                supplied.set(TAGGING, None);
                return Ok(supplied);
            }
            _ => return Ok(supplied),
        };
        if !call.policies_use(fact, actions::of(operation, call)) {
            return Ok(supplied);
        }
        let text = Box::pin(self.peek_xml(call, body)).await?;
        if fact == Fact::RequestTags {
            supplied.set(TAGGING, Some(tags::parse(&text, tags::MAX_OBJECT)?));
        } else {
            let LockBody { mode, until, status } = xml::parse(&text)?;
            for (name, value) in [(LOCK_MODE, mode), (LOCK_UNTIL, until), (LEGAL_HOLD, status)] {
                supplied.set(name, value.map(|value| value.trim().to_owned()));
            }
        }
        Ok(supplied)
    }
}

/// The headers of CreateMultipartUpload that conditions also see on the upload's later requests.
pub(super) const UPLOAD_OPTIONS: [&str; 14] = [
    "x-amz-acl",
    "x-amz-grant-full-control",
    "x-amz-grant-read",
    "x-amz-grant-read-acp",
    "x-amz-grant-write",
    "x-amz-grant-write-acp",
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-customer-algorithm",
    "x-amz-storage-class",
    TAGGING,
    LOCK_MODE,
    LOCK_UNTIL,
    LEGAL_HOLD,
];

/// The options that were recorded with a multipart upload, in the form of a query string.
pub(super) fn of_upload(recorded: &str) -> Supplied {
    let recorded = decode_tags(recorded);
    let value =
        |option: &str| recorded.iter().find(|(name, _)| name == option).map(|(_, value)| value.clone());
    let headers = UPLOAD_OPTIONS.into_iter().map(|option| (option.to_owned(), value(option))).collect();
    Supplied { headers, keys: Vec::new() }
}
