//! One bucket of a remote, and the evidence that it lacks a key.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use http::{HeaderMap, Method, Response, StatusCode};
use kodiak_transfer::{Attached, Content, RemoteBucket, RemotePage, RemoteQuery, TransferError};
use serde::Deserialize;

use super::client::{ErrorXml, Pairs, READ_TIMEOUT, collect, document, succeeded, target};
use super::download::Download;
use super::metadata::has_digest_etag;
use super::seaweedfs::{is_normalized_away, is_seaweedfs};
use super::upload::split;
use super::{Client, Result, error_code, failure};
use crate::http::{ResponseBody, header};
use crate::store::ByteStream;
use crate::store::transfer::{Check, Description, Digest, Listed, Offer, Outcome, digest};

/// MinIO's code for `.` or `..` between slashes, in the path or in any parameter.
pub(super) const DOT_COMPONENT: &str = "XMinioInvalidResourceName";
/// The codes for a name that the store cannot hold. They do not show that the bucket exists.
pub(super) const IMPOSSIBLE_NAME: [&str; 3] = [DOT_COMPONENT, "XMinioInvalidObjectName", "KeyTooLongError"];

#[derive(Clone)]
pub(super) struct Bucket {
    pub(super) client: Client,
    pub(super) name: String,
}

/// A version, or the current object.
#[derive(Clone, Copy)]
pub(super) struct Object<'a> {
    pub(super) key: &'a str,
    pub(super) version: Option<&'a str>,
}

impl<'a> Object<'a> {
    pub(super) fn query(self, other: Pairs<'a>) -> Vec<(&'a str, &'a str)> {
        other.iter().copied().chain(self.version.map(|id| ("versionId", id))).collect()
    }
}

/// Garage serves `a` for `/a`, and SeaweedFS serves a folder as an empty object.
fn may_be_another(object: Object<'_>, headers: &HeaderMap) -> bool {
    let has_version = header(headers, "x-amz-version-id").is_some_and(|id| id != "null");
    let may_be_folder = is_seaweedfs(headers) && header(headers, "content-length") == Some("0");
    object.version.is_none() && !has_version && (object.key.starts_with('/') || may_be_folder)
}

impl Bucket {
    /// A request without a body.
    pub(super) async fn call(
        &self,
        method: Method,
        key: &str,
        query: Pairs<'_>,
        headers: Pairs<'_>,
    ) -> Result<Response<Bytes>> {
        self.client.call(method, &self.name, key, query, headers, Bytes::new()).await
    }

    pub(super) async fn subresource(&self, object: Object<'_>, name: &str) -> Result<Response<Bytes>> {
        self.call(Method::GET, object.key, &object.query(&[(name, "")]), &[]).await
    }

    /// Whether a request for the key would reach something else. MinIO takes `/a` for `a`, and `a__XLDIR__` for `a/`.
    async fn is_alias(&self, key: &str) -> Result<bool> {
        if is_normalized_away(key) {
            let response = self.call(Method::GET, "", &[("max-keys", "1")], &[]).await?;
            if is_seaweedfs(succeeded("ListObjects", response)?.headers()) {
                return Ok(true);
            }
        }
        if !key.starts_with('/') && !key.ends_with("__XLDIR__") {
            return Ok(key.is_empty());
        }
        self.is_minio().await
    }

    /// Provokes one of MinIO's own errors, because a gateway can replace the `Server` header.
    pub(super) async fn is_minio(&self) -> Result<bool> {
        let response = self.call(Method::GET, "", &[("max-keys", "1"), ("prefix", ".")], &[]).await?;
        Ok(error_code(&response) == DOT_COMPONENT || succeeded("ListObjects", response).map(|_| false)?)
    }

    async fn refuse_alias(&self, key: &str) -> Result<()> {
        if self.is_alias(key).await? {
            return Err(TransferError::Rejected("the remote cannot hold an object of this name".into()));
        }
        Ok(())
    }

    /// A successful GET or HEAD of a whole object, or `None` if it is certainly missing.
    pub(super) async fn open(
        &self,
        mut method: Method,
        object: Object<'_>,
    ) -> Result<Option<Response<ResponseBody>>> {
        if self.is_alias(object.key).await? {
            return self.probe().await.map(|()| None);
        }
        let target = target(&self.name, object.key, &object.query(&[]))?;
        loop {
            let response = self
                .client
                .open_stored(method.clone(), &target, &[("x-amz-checksum-mode", "ENABLED")])
                .await?;
            if response.status() == StatusCode::OK {
                let is_doubtful = may_be_another(object, response.headers());
                let exists = !is_doubtful || Box::pin(self.lists(object.key)).await?;
                return Ok(exists.then_some(response));
            }
            let response = collect(response, READ_TIMEOUT).await?;
            let ErrorXml { code, message } = ErrorXml::of(&response);
            match (response.status().as_u16(), code.as_str()) {
                (404, "NoSuchKey" | "NoSuchVersion") => return Ok(None),
                (404 | 405, _) if header(response.headers(), "x-amz-delete-marker") == Some("true") => {
                    return Ok(None);
                }
                (400, code) if IMPOSSIBLE_NAME.contains(&code) => return self.probe().await.map(|()| None),
                // Only a body tells a missing key from a missing bucket or a gateway's 404.
                (400..500, _) if method == Method::HEAD => method = Method::GET,
                (400, "InvalidRequest" | "InvalidArgument") if message.to_lowercase().contains("encrypt") => {
                    return Err(TransferError::CustomerKey);
                }
                _ => return Err(failure("GetObject", &response)),
            }
        }
    }

    async fn require_versioning(&self) -> Result<()> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Versioning {
            status: Option<String>,
        }
        let response = self.call(Method::GET, "", &[("versioning", "")], &[]).await?;
        let Versioning { status } = match response.status() {
            StatusCode::NOT_IMPLEMENTED => Versioning { status: None },
            _ => document("GetBucketVersioning", "VersioningConfiguration", &response)?,
        };
        if status.as_deref() != Some("Enabled") {
            return Err(TransferError::Rejected(format!(
                "enable versioning on the target bucket {:?}. A store without versioning, such as Garage or \
                 Cloudflare R2, cannot be a target",
                self.name
            )));
        }
        Ok(())
    }
}

#[async_trait]
impl RemoteBucket for Bucket {
    async fn probe(&self) -> Result<()> {
        let response = self.call(Method::HEAD, "", &[], &[]).await?;
        if response.status().is_client_error() {
            // This response has a body that says why.
            succeeded("ListObjects", self.call(Method::GET, "", &[("max-keys", "1")], &[]).await?)?;
        }
        succeeded("HeadBucket", response).map(drop)
    }

    async fn list(&self, query: &RemoteQuery) -> Result<RemotePage> {
        self.list_page(query).await
    }

    async fn hides_keys(&self) -> Result<bool> {
        match self.is_minio().await {
            // MinIO would have responded with its own error code.
            Err(TransferError::Rejected(_)) => Ok(false),
            is_minio => is_minio,
        }
    }

    async fn versions_of(&self, key: &str, limit: usize) -> Result<Vec<Listed>> {
        self.list_key(key, limit).await
    }

    async fn describe(&self, key: &str, version: Option<&str>) -> Result<Option<Description>> {
        let object = Object { key, version };
        let Some(response) = self.open(Method::HEAD, object).await? else { return Ok(None) };
        let (head, _) = response.into_parts();
        let mut description = self.description(Method::HEAD, object, &head.headers).await?;
        description.has_digest_etag = has_digest_etag(&head.headers, &description.etag);
        Ok(Some(description))
    }

    async fn check_permissions(&self, key: &str, version: Option<&str>) -> Result<()> {
        self.check_version(Object { key, version }).await
    }

    async fn fetch(&self, key: &str, version: Option<&str>) -> Result<Option<(Description, ByteStream)>> {
        let object = Object { key, version };
        let Some(response) = self.open(Method::GET, object).await? else { return Ok(None) };
        let (head, body) = response.into_parts();
        let mut description = self.description(Method::GET, object, &head.headers).await?;
        description.has_digest_etag = has_digest_etag(&head.headers, &description.etag);
        description.parts = self.part_sizes(object, &description).await?;
        let download = Download::new(self, object, &description.etag, 0..description.size)?;
        Ok(Some((description, download.into_stream(body))))
    }

    async fn read(
        &self,
        key: &str,
        version: Option<&str>,
        etag: &str,
        range: Range<u64>,
    ) -> Result<ByteStream> {
        let download = Download::new(self, Object { key, version }, etag, range)?;
        let body = download.request().await?;
        Ok(download.into_stream(body))
    }

    fn digest(&self, description: &Description, check: Check) -> Option<Box<dyn Digest>> {
        digest(description, check)
    }

    fn upload_parts(&self, description: &Description) -> Vec<u64> {
        split(description).iter().map(|part| part.end - part.start).collect()
    }

    async fn check_attach(&self, is_kodiak: bool) -> Result<()> {
        if is_kodiak { self.check_replica().await } else { self.require_versioning().await }
    }

    async fn attach(&self, is_kodiak: bool) -> Result<Attached> {
        if is_kodiak {
            return self.attach_replica().await;
        }
        self.require_versioning().await.map(|()| Attached::default())
    }

    async fn offer(&self, offer: &Offer, content: Option<ByteStream>) -> Result<Outcome> {
        self.send_offer(offer, content).await
    }

    async fn put(&self, key: &str, description: &Description, content: Content) -> Result<()> {
        self.refuse_alias(key).await?;
        self.upload(key, description, &content).await
    }

    async fn update(&self, key: &str, version: &str, held: &Description, wanted: &Description) -> Result<()> {
        self.update_version(Object { key, version: Some(version) }, held, wanted).await
    }

    async fn keeps_acl(&self, is_public: bool) -> Result<bool> {
        self.can_keep_acl(is_public).await
    }

    async fn is_public(&self, key: &str, version: &str) -> Result<bool> {
        self.has_public_acl(Object { key, version: Some(version) }).await
    }

    async fn set_public(&self, key: &str, version: &str, is_public: bool) -> Result<()> {
        self.put_acl(Object { key, version: Some(version) }, is_public).await
    }

    async fn hide(&self, key: &str) -> Result<()> {
        self.refuse_alias(key).await?;
        // With versioning suspended, the DELETE would destroy the null version.
        self.require_versioning().await?;
        succeeded("DeleteObject", self.call(Method::DELETE, key, &[], &[]).await?).map(drop)
    }
}
