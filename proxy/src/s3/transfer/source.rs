//! Reads what an import needs to know about its source before it starts.

use std::collections::BTreeSet;

use bytes::Bytes;
use http::{Method, Response, StatusCode};
use kodiak_transfer::{RemoteBucket, TransferError};
use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::http::{header, parse_http_date};
use crate::s3::remote::{Client, error_code, failure};
use crate::s3::xml;
use crate::store::Versioning;
use crate::store::transfer::Listed;

type Result<T> = std::result::Result<T, TransferError>;

const MAX_BUCKETS: usize = 100_000;
/// A subresource that stays behind, an element that shows that it is in use, and the warning.
const NOT_IMPORTED: [(&str, &str, &str); 4] = [
    ("notification", "<Event>", "Event notifications are not imported. Configure them again."),
    ("replication", "<Rule>", "Replication rules are not imported. Configure them again."),
    ("logging", "<LoggingEnabled>", "Bucket logging is not imported. Configure it again."),
    // MinIO lists the uploads of its other buckets too.
    ("uploads", "<Upload>", "The source reports incomplete multipart uploads. They are not imported."),
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BucketPage {
    buckets: Buckets,
    #[serde(default)]
    continuation_token: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Buckets {
    #[serde(default)]
    bucket: Vec<Named>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Named {
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct VersioningXml {
    status: String,
    #[serde(alias = "MFADelete")]
    mfa_delete: String,
    excluded_prefixes: Vec<IgnoredAny>,
    exclude_folders: bool,
}

fn unparsable(what: &str) -> TransferError {
    TransferError::Rejected(format!(
        "The source's {what} is not valid. Check that the endpoint serves the S3 API."
    ))
}

pub(super) async fn list_buckets(client: &Client) -> Result<BTreeSet<String>> {
    let (mut names, mut token) = (BTreeSet::new(), String::new());
    loop {
        let query = (!token.is_empty()).then_some(("continuation-token", token.as_str()));
        let response = client.call(Method::GET, "", "", query.as_slice(), &[], Bytes::new()).await?;
        if !response.status().is_success() {
            return Err(failure("ListBuckets", &response));
        }
        let page: BucketPage = xml::parse(response.body()).map_err(|_| unparsable("list of buckets"))?;
        let known = names.len();
        names.extend(page.buckets.bucket.into_iter().map(|bucket| bucket.name));
        token = page.continuation_token;
        if token.is_empty() {
            return Ok(names);
        }
        if names.len() == known || names.len() > MAX_BUCKETS {
            let reason = format!(
                "The source's list of buckets does not end within {MAX_BUCKETS} names. Import them by name."
            );
            return Err(TransferError::Rejected(reason));
        }
    }
}

/// The document in a response, or `None` if the bucket or its store lacks the subresource.
fn document(subresource: &str, response: &Response<Bytes>) -> Result<Option<String>> {
    match response.status() {
        status if status.is_success() => {
            let text = std::str::from_utf8(response.body()).map_err(|_| unparsable(subresource))?;
            // Some stores list the bucket if they do not know the subresource.
            let is_listing = text.starts_with('<') && text.contains("<ListBucketResult");
            Ok((!is_listing && !text.trim().is_empty()).then(|| text.to_owned()))
        }
        StatusCode::NOT_FOUND if error_code(response) != "NoSuchBucket" => Ok(None),
        StatusCode::NOT_IMPLEMENTED | StatusCode::METHOD_NOT_ALLOWED => Ok(None),
        _ => Err(failure(&format!("Reading the source's {subresource}"), response)),
    }
}

/// MinIO has no ACLs, and shows an owner without an ID.
fn is_acl_of_minio(acl: &str) -> bool {
    acl.contains("<ID></ID>")
}

pub(super) struct Source {
    pub(super) client: Client,
    pub(super) bucket: String,
    pub(super) is_kodiak: bool,
    pub(super) versioning: Versioning,
    /// The source's clock, in microseconds since 1970.
    pub(super) time: u64,
    options: VersioningXml,
}

impl Source {
    pub(super) async fn open(client: Client, bucket: &str, now: u64) -> Result<Source> {
        let response = client.call(Method::GET, bucket, "", &[("versioning", "")], &[], Bytes::new()).await?;
        let parse = |text: String| xml::parse_root(text.as_bytes(), "VersioningConfiguration");
        let options = document("versioning", &response)?.map(parse).transpose();
        let options: VersioningXml = options.map_err(|_| unparsable("versioning"))?.unwrap_or_default();
        let versioning = match options.status.trim() {
            "Enabled" => Versioning::Enabled,
            "Suspended" => Versioning::Suspended,
            "" | "Disabled" => Versioning::Never,
            _ => return Err(unparsable("versioning")),
        };
        let date = header(response.headers(), "date").and_then(parse_http_date);
        let time = date.map_or(now, |seconds| seconds * 1_000_000);
        let is_kodiak = client.is_kodiak(bucket).await?;
        Ok(Source { client, bucket: bucket.to_owned(), is_kodiak, versioning, time, options })
    }

    pub(super) async fn get(&self, subresource: &str) -> Result<Option<String>> {
        let query = [(subresource, "")];
        document(
            subresource,
            &self.client.call(Method::GET, &self.bucket, "", &query, &[], Bytes::new()).await?,
        )
    }

    /// Empty if the remote's key may not read the subresource.
    pub(super) async fn peek(&self, subresource: &str) -> Result<String> {
        match self.get(subresource).await {
            Err(TransferError::Rejected(_)) => Ok(String::new()),
            document => Ok(document?.unwrap_or_default()),
        }
    }

    pub(super) async fn is_minio(&self) -> Result<bool> {
        Ok(is_acl_of_minio(&self.peek("acl").await?))
    }

    /// What the import leaves behind, apart from single objects.
    pub(super) async fn losses(&self) -> Result<Vec<String>> {
        let (acl, options) = (self.peek("acl").await?, &self.options);
        let is_minio = is_acl_of_minio(&acl);
        let mut losses = vec![
            (
                self.versioning != Versioning::Never && !self.is_kodiak,
                "Version IDs change. Applications that store them, such as backup software, must list them again.",
            ),
            (options.mfa_delete == "Enabled", "MFA delete is not supported. Use object lock instead."),
            (
                options.exclude_folders || !options.excluded_prefixes.is_empty(),
                "The source excludes some keys from versioning. After the import, every key keeps versions.",
            ),
            (
                acl.matches("<Grant>").count() > 1 || acl.contains("<URI>"),
                "The bucket's ACL grants access to other users, and is not imported. Replace it with a bucket policy.",
            ),
            (!is_minio, "The ACLs and owners of objects are not imported."),
            (
                is_minio,
                "MinIO does not list a/b while any version of a exists. `kodiak import scan` finds such keys.",
            ),
        ];
        for (subresource, element, warning) in NOT_IMPORTED {
            // MinIO's logging status has an example in a comment.
            let text = xml::root_element(&self.peek(subresource).await?, None).unwrap_or_default();
            losses.push((text.contains(element), warning));
        }
        Ok(losses
            .into_iter()
            .filter(|(applies, _)| *applies)
            .map(|(_, warning)| warning.to_owned())
            .collect())
    }

    /// Why this version cannot be copied, if its headers show a reason.
    pub(super) async fn obstacle(
        &self,
        remote: &dyn RemoteBucket,
        listed: &Listed,
    ) -> Result<Option<String>> {
        let (key, version) = (&listed.key, listed.version.as_deref());
        let query = version.map(|version| ("versionId", version));
        let head =
            self.client.call(Method::HEAD, &self.bucket, key, query.as_slice(), &[], Bytes::new()).await?;
        let value = |name| header(head.headers(), name).unwrap_or("");
        if head.status().is_success() && value("x-amz-server-side-encryption-customer-algorithm").is_empty() {
            let is_archived = matches!(value("x-amz-storage-class"), "GLACIER" | "DEEP_ARCHIVE")
                && !self.is_kodiak
                || !value("x-amz-archive-status").is_empty();
            let is_restored = value("x-amz-restore").contains("ongoing-request=\"false\"");
            if is_archived && !is_restored {
                return Ok(Some("the object is archived: restore it at the source".into()));
            }
            return match remote.check_permissions(key, version).await {
                Err(TransferError::Rejected(reason)) => Ok(Some(reason)),
                checked => checked.map(|()| None),
            };
        }
        match remote.describe(key, version).await {
            Err(error @ (TransferError::Rejected(_) | TransferError::CustomerKey)) => {
                Ok(Some(error.to_string()))
            }
            described => {
                Ok(described?.is_none().then(|| "the source lists the object, but does not find it".into()))
            }
        }
    }
}
