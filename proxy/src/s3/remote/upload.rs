//! Writes an object to a store that has only the S3 API.

use std::ops::Range;
use std::sync::Once;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{HeaderMap, Method, Response};
use kodiak_transfer::{Content, TransferError};
use md5_simd::Md5;
use serde::Deserialize;

use super::bucket::Bucket;
use super::client::{ErrorXml, Pairs, UNSIGNED, document, succeeded, target};
use super::metadata::{etag, has_digest_etag, upload_headers};
use super::{Client, Result, error_code};
use crate::s3::body::MAX_PUT;
use crate::s3::xml::Xml;
use crate::store::transfer::{Description, adds_up, etag_parts};
use crate::store::{ByteStream, StoreError};

pub(super) const MAX_PARTS: usize = 10_000;
const MIN_PART: u64 = 5 << 20;
const DEFAULT_PART: u64 = 64 << 20;
const PARTS_AT_ONCE: usize = 2;
/// `Content-MD5` precedes the content, so anything longer is read twice.
const MAX_BUFFERED: u64 = 1 << 20;
const UNKNOWN_UPLOAD: [&str; 4] = ["NoSuchUpload", "NoSuchKey", "NoSuchBucket", "InvalidArgument"];
const TAGGING: &str = "x-amz-tagging";

/// The MD5 of a request's body. It is attached to the response.
#[derive(Clone, Copy)]
struct SentMd5([u8; 16]);

fn sent_md5(response: &Response<Bytes>) -> [u8; 16] {
    response.extensions().get::<SentMd5>().map_or_else(|| md5_simd::digest(b""), |sent| sent.0)
}

/// Not every store checks `Content-MD5`. The key's next attempt compares the bytes, and replaces a damaged copy.
fn check_etag(headers: &HeaderMap, stored: &str, sent: &str) -> Result<()> {
    let is_comparable = has_digest_etag(headers, stored) && etag_parts(stored) == etag_parts(sent);
    if is_comparable && !stored.eq_ignore_ascii_case(sent) {
        return Err(TransferError::Rejected(format!(
            "the target has stored other content than was sent: its ETag is {stored} instead of {sent}"
        )));
    }
    Ok(())
}

/// The ranges of the parts, or none for a single PUT. The original parts give the original ETag.
pub(super) fn split(Description { size, parts, .. }: &Description) -> Vec<Range<u64>> {
    let is_valid = (1..=MAX_PARTS).contains(&parts.len())
        && adds_up(parts, *size)
        && parts.iter().all(|part| *part <= MAX_PUT)
        && parts.iter().rev().skip(1).all(|part| *part >= MIN_PART);
    if is_valid {
        return parts.iter().scan(0, |end, part| Some(std::mem::replace(end, *end + part)..*end)).collect();
    }
    if *size <= MAX_PUT {
        return Vec::new();
    }
    let part = size.div_ceil(MAX_PARTS as u64).max(DEFAULT_PART);
    (0..size.div_ceil(part)).map(|index| index * part..(*size).min((index + 1) * part)).collect()
}

/// Fails the stream unless it has `length` bytes.
pub(super) fn exactly(content: ByteStream, length: u64) -> ByteStream {
    let pieces = stream::try_unfold((content, length), move |(mut content, left)| async move {
        match content.try_next().await?.map(|piece| (piece.len() as u64, piece)) {
            Some((size, piece)) if size <= left => Ok(Some((piece, (content, left - size)))),
            None if left == 0 => Ok(None),
            _ => Err(StoreError::Corrupt(format!("the content does not have its length of {length} bytes"))),
        }
    });
    pieces.boxed()
}

/// Aborts a multipart upload that has failed or whose future is dropped.
struct Abort(Option<(Bucket, String, String)>);

impl Drop for Abort {
    fn drop(&mut self) {
        let (Some((bucket, key, id)), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current())
        else {
            return;
        };
        runtime.spawn(async move {
            let response = bucket.call(Method::DELETE, &key, &[("uploadId", &id)], &[]).await;
            if let Err(error) = response.and_then(|response| succeeded("AbortMultipartUpload", response)) {
                tracing::warn!(bucket = bucket.name, key, %error, "failed to abort an upload at a replication target");
            }
        });
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Initiated {
    upload_id: String,
}

impl Client {
    /// Whether both remotes reach one bucket under this name. Only then does `other` know an upload that this one has
    /// begun. The upload is aborted, so it leaves no version.
    pub(in crate::s3) async fn shares_bucket(&self, other: &Client, name: &str, key: &str) -> Result<bool> {
        let bucket = Bucket { client: self.clone(), name: name.to_owned() };
        let response = bucket.call(Method::POST, key, &[("uploads", "")], &[]).await?;
        let Initiated { upload_id } =
            document("CreateMultipartUpload", "InitiateMultipartUploadResult", &response)?;
        let _abort = Abort(Some((bucket, key.to_owned(), upload_id.clone())));

        let query = [("partNumber", "1"), ("uploadId", upload_id.as_str())];
        match other.call(Method::PUT, name, key, &query, &[], Bytes::new()).await {
            Ok(response) if response.status().is_success() => Ok(true),
            Ok(response) if UNKNOWN_UPLOAD.contains(&error_code(&response).as_str()) => Ok(false),
            // The error's text is about a remote that the caller may not use.
            _ => Err(TransferError::Unavailable(format!(
                "cannot tell whether another bucket already replicates to {name}, because its remote does not \
                 accept an upload of {key}. Repair that remote, or choose another name"
            ))),
        }
    }
}

impl Bucket {
    pub(super) async fn upload(&self, key: &str, description: &Description, content: &Content) -> Result<()> {
        let parts = split(description);
        let headers = upload_headers(description, self.client.now_millis());
        let whole = parts.is_empty().then_some(description.size);
        let send = |encryption: Option<(&'static str, &'static str)>| {
            let headers: Vec<_> =
                headers.iter().map(|(name, value)| (&**name, &**value)).chain(encryption).collect();
            self.create(key, headers, content, whole)
        };
        let response = self.with_encryption(description, send).await?;
        if parts.is_empty() {
            let response = succeeded("PutObject", response)?;
            return check_etag(
                response.headers(),
                etag(response.headers())?,
                &hex::encode(sent_md5(&response)),
            );
        }

        let Initiated { upload_id } =
            document("CreateMultipartUpload", "InitiateMultipartUploadResult", &response)?;
        let mut abort = Abort(Some((self.clone(), key.to_owned(), upload_id.clone())));
        let (stored, sent) = self.put_parts(key, &upload_id, content, parts).await?;
        abort.0.take();
        check_etag(response.headers(), &stored, &sent)
    }

    /// Sends a PutObject of the `whole` size, or else a CreateMultipartUpload.
    async fn create(
        &self,
        key: &str,
        mut headers: Vec<(&str, &str)>,
        content: &Content,
        whole: Option<u64>,
    ) -> Result<Response<Bytes>> {
        static WARNING: Once = Once::new();
        loop {
            let response = match whole {
                Some(size) => self.put_range(key, &[], &headers, content, 0..size).await?,
                None => self.call(Method::POST, key, &[("uploads", "")], &headers).await?,
            };
            // Backblaze B2 has no tags. A copy without them is better than none, and a verification names it.
            let lacks_tags = response.status().is_client_error()
                && ErrorXml::of(&response).message.contains("Unsupported header 'x-amz-tagging'");
            let tags = headers.iter().position(|(name, _)| lacks_tags && *name == TAGGING);
            let Some(tags) = tags else { return Ok(response) };
            headers.remove(tags);
            WARNING.call_once(|| {
                tracing::warn!(
                    bucket = self.name,
                    "a replication target refuses tags and stores objects without them"
                );
            });
        }
    }

    /// Returns the ETag that the target reports, and the one that the sent parts give.
    async fn put_parts(
        &self,
        key: &str,
        id: &str,
        content: &Content,
        parts: Vec<Range<u64>>,
    ) -> Result<(String, String)> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Completed {
            #[serde(default)]
            e_tag: String,
        }
        const ROOT: &str = "CompleteMultipartUpload";
        let uploads = stream::iter(parts.into_iter().zip(1u32..)).map(|(range, number)| async move {
            let text = number.to_string();
            (
                number,
                self.put_range(key, &[("partNumber", &text), ("uploadId", id)], &[], content, range).await,
            )
        });
        let (mut uploads, mut xml) = (uploads.buffered(PARTS_AT_ONCE), Xml::root(ROOT));
        let mut digests = Vec::new();
        while let Some((number, response)) = uploads.next().await {
            let response = succeeded("UploadPart", response?)?;
            digests.push(sent_md5(&response));
            let quoted = format!("\"{}\"", etag(response.headers())?);
            xml.within("Part", |xml| {
                xml.value("PartNumber", number);
                xml.element("ETag", &quoted);
            });
        }
        xml.close(ROOT);
        let response = self
            .client
            .call(Method::POST, &self.name, key, &[("uploadId", id)], &[], xml.finish().into())
            .await?;
        let Completed { e_tag } = document(ROOT, "CompleteMultipartUploadResult", &response)?;
        let sent = format!("{}-{}", hex::encode(md5_simd::digest(digests.as_flattened())), digests.len());
        Ok((e_tag.trim_matches('"').to_owned(), sent))
    }

    async fn put_range(
        &self,
        key: &str,
        query: Pairs<'_>,
        headers: Pairs<'_>,
        content: &Content,
        range: Range<u64>,
    ) -> Result<Response<Bytes>> {
        let length = range.end - range.start;
        if length == 0 {
            return self.call(Method::PUT, key, query, headers).await;
        }
        let (mut pieces, mut md5, mut buffer) =
            (exactly(content(range.clone()), length), Md5::default(), Vec::new());
        while let Some(piece) = pieces.try_next().await? {
            Md5::update(&mut md5, &piece);
            if length <= MAX_BUFFERED {
                buffer.extend_from_slice(&piece);
            }
        }
        let body = match buffer.is_empty() {
            true => exactly(content(range), length),
            false => stream::iter([Ok(buffer.into())]).boxed(),
        };
        let digest = Md5::finalize(md5);
        let md5 = STANDARD.encode(digest);
        let headers = [headers, &[("content-md5", md5.as_str())]].concat();
        let (head, _) =
            self.client.sign(Method::PUT, &target(&self.name, key, query)?, &headers, UNSIGNED)?;
        let mut response = self.client.stream(head, length, body).await?;
        response.extensions_mut().insert(SentMd5(digest));
        Ok(response)
    }
}
