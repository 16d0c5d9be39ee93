//! Writes an object to any S3 store.

use std::ops::Range;
use std::sync::Once;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::{Method, Response, StatusCode};
use md5_simd::Md5;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::Result;
use super::bucket::Bucket;
use super::client::{Pairs, UNSIGNED, document, succeeded, target};
use super::download::adds_up;
use super::metadata::{ENCRYPTION, etag, upload_headers};
use crate::s3::body::MAX_PUT;
use crate::s3::xml::Xml;
use crate::store::transfer::{Content, Description};
use crate::store::{ByteStream, StoreError};

pub(super) const MAX_PARTS: usize = 10_000;
const MIN_PART: u64 = 5 << 20;
const DEFAULT_PART: u64 = 64 << 20;
const PARTS_AT_ONCE: usize = 2;
/// `Content-MD5` precedes the content, so anything longer is read twice.
const MAX_BUFFERED: u64 = 1 << 20;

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

impl Bucket {
    pub(super) async fn upload(&self, key: &str, description: &Description, content: &Content) -> Result<()> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Initiated {
            upload_id: String,
        }
        static WARNING: Once = Once::new();
        let (parts, headers) = (split(description), upload_headers(description, self.client.now_millis()));
        let mut encryption = description.is_encrypted.then_some((ENCRYPTION, "AES256"));
        let response = loop {
            let headers: Vec<_> =
                headers.iter().map(|(name, value)| (&**name, &**value)).chain(encryption).collect();
            let response = match parts.is_empty() {
                true => self.put_range(key, &[], &headers, content, 0..description.size).await?,
                false => self.call(Method::POST, key, &[("uploads", "")], &headers).await?,
            };
            if response.status() != StatusCode::NOT_IMPLEMENTED || encryption.take().is_none() {
                break response;
            }
            WARNING.call_once(|| {
                tracing::warn!(
                    bucket = self.name,
                    "a replication target lacks SSE-S3 and stores objects unencrypted"
                );
            });
        };
        if parts.is_empty() {
            return etag(succeeded("PutObject", response)?.headers()).map(drop);
        }
        let Initiated { upload_id } =
            document("CreateMultipartUpload", "InitiateMultipartUploadResult", &response)?;
        let mut abort = Abort(Some((self.clone(), key.to_owned(), upload_id.clone())));
        self.put_parts(key, &upload_id, content, parts).await?;
        abort.0.take();
        Ok(())
    }

    async fn put_parts(&self, key: &str, id: &str, content: &Content, parts: Vec<Range<u64>>) -> Result<()> {
        const ROOT: &str = "CompleteMultipartUpload";
        let uploads = stream::iter(parts.into_iter().zip(1u32..)).map(|(range, number)| async move {
            let text = number.to_string();
            (
                number,
                self.put_range(key, &[("partNumber", &text), ("uploadId", id)], &[], content, range).await,
            )
        });
        let (mut uploads, mut xml) = (uploads.buffered(PARTS_AT_ONCE), Xml::root(ROOT));
        while let Some((number, response)) = uploads.next().await {
            let quoted = format!("\"{}\"", etag(succeeded("UploadPart", response?)?.headers())?);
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
        document::<IgnoredAny>(ROOT, "CompleteMultipartUploadResult", &response).map(drop)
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
        let md5 = STANDARD.encode(Md5::finalize(md5));
        let headers = [headers, &[("content-md5", md5.as_str())]].concat();
        let (head, _) =
            self.client.sign(Method::PUT, &target(&self.name, key, query)?, &headers, UNSIGNED)?;
        self.client.stream(head, length, body).await
    }
}
