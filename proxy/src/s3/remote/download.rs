//! An object's content and the sizes of its parts.

use std::ops::Range;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Method, Response, StatusCode};
use kodiak_transfer::TransferError;
use serde::Deserialize;

use super::bucket::{Bucket, Object};
use super::client::{Pairs, READ_TIMEOUT, collect, malformed, next_piece, succeeded, target};
use super::metadata::{content_length, etag};
use super::upload::MAX_PARTS;
use super::{Client, Result, failure};
use crate::http::{ResponseBody, header};
use crate::s3::xml;
use crate::store::transfer::{Description, adds_up};
use crate::store::{ByteStream, StoreError};

const HEADS_AT_ONCE: usize = 8;

impl Client {
    /// A GET or HEAD of an object's stored bytes. Google Cloud Storage and Cloudflare R2 decompress an object with
    /// `Content-Encoding: gzip` unless the request accepts gzip. Accepting it always would let gateways compress others.
    pub(super) async fn open_stored(
        &self,
        method: Method,
        target: &str,
        headers: Pairs<'_>,
    ) -> Result<Response<ResponseBody>> {
        let response = self.open(method.clone(), target, headers).await?;
        let is_decompressed = response.status() == StatusCode::OK
            && header(response.headers(), "etag").is_some_and(|etag| {
                etag.starts_with("W/") || !response.headers().contains_key("content-length")
            });
        if !is_decompressed {
            return Ok(response);
        }

        drop(response);
        let headers = [headers, &[("accept-encoding", "gzip")]].concat();
        let response = self.open(method, target, &headers).await?;
        // A weak ETag now means that a gateway has compressed the content.
        if header(response.headers(), "etag").is_some_and(|etag| etag.starts_with("W/")) {
            return Err(malformed("strong ETag"));
        }
        Ok(response)
    }
}

/// A range of an object. After a broken response it resumes, provided that the response brought some bytes.
pub(super) struct Download {
    client: Client,
    target: String,
    etag: String,
    left: Range<u64>,
    has_progressed: bool,
}

impl Download {
    pub(super) fn new(bucket: &Bucket, object: Object<'_>, etag: &str, left: Range<u64>) -> Result<Download> {
        let target = target(&bucket.name, object.key, &object.query(&[]))?;
        Ok(Download {
            client: bucket.client.clone(),
            target,
            etag: etag.to_owned(),
            left,
            has_progressed: false,
        })
    }

    pub(super) async fn request(&self) -> Result<ResponseBody> {
        let Range { start, end } = self.left;
        let span = format!("{start}-{}", end.saturating_sub(1));
        let range = format!("bytes={span}");
        // No `If-Match`, because SeaweedFS compares it with the current version, whichever is requested.
        let response = self.client.open_stored(Method::GET, &self.target, &[("range", &range)]).await?;
        let status = response.status();
        if !status.is_success() && status != StatusCode::RANGE_NOT_SATISFIABLE {
            return Err(failure("GetObject", &collect(response, READ_TIMEOUT).await?));
        }
        if !status.is_success() || etag(response.headers())? != self.etag {
            return Err(TransferError::Rejected("the object has changed at the remote".into()));
        }
        let is_requested = match header(response.headers(), "content-range") {
            Some(range) => range.starts_with(&format!("bytes {span}/")),
            None => start == 0 && content_length(response.headers())? == end,
        };
        if is_requested { Ok(response.into_body()) } else { Err(malformed("Content-Range")) }
    }

    pub(super) fn into_stream(self, body: ResponseBody) -> ByteStream {
        let pieces = stream::try_unfold((self, body), |(mut download, mut body)| async move {
            let piece =
                download.next(&mut body).await.map_err(|error| StoreError::Unavailable(error.to_string()))?;
            Ok(piece.map(|piece| (piece, (download, body))))
        });
        pieces.boxed()
    }

    async fn next(&mut self, body: &mut ResponseBody) -> Result<Option<Bytes>> {
        while !self.left.is_empty() {
            let error = match next_piece(body, READ_TIMEOUT).await {
                Ok(Some(piece)) if piece.len() as u64 <= self.left.end - self.left.start => {
                    self.left.start += piece.len() as u64;
                    self.has_progressed = true;
                    return Ok(Some(piece));
                }
                Ok(_) => malformed("length"),
                Err(error) => error,
            };
            if !std::mem::take(&mut self.has_progressed) {
                return Err(error);
            }
            *body = self.request().await?;
        }
        Ok(None)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct AttributesXml {
    object_parts: PartsXml,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PartsXml {
    part: Vec<PartXml>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct PartXml {
    part_number: u32,
    size: u64,
}

/// `None` if the store refuses the request for good.
fn optional(what: &str, response: Response<Bytes>) -> Result<Option<Response<Bytes>>> {
    match succeeded(what, response) {
        Err(TransferError::Rejected(_)) => Ok(None),
        other => other.map(Some),
    }
}

impl Bucket {
    /// Empty if the object has no parts or the store does not tell their sizes.
    pub(super) async fn part_sizes(&self, object: Object<'_>, description: &Description) -> Result<Vec<u64>> {
        let count = match description.etag.rsplit_once('-').and_then(|(_, count)| count.parse().ok()) {
            Some(1) => return Ok(vec![description.size]),
            Some(count @ 2..=MAX_PARTS) => count,
            _ => return Ok(Vec::new()),
        };
        let is_complete = |parts: &[u64]| parts.len() == count && adds_up(parts, description.size);
        let mut parts = self.parts_in_attributes(object, count).await?;
        if is_complete(&parts) {
            return Ok(parts);
        }
        // AWS lists only parts that have a checksum.
        parts.clear();
        let mut sizes =
            stream::iter(1..=count).map(|number| self.part_size(object, number)).buffered(HEADS_AT_ONCE);
        while let Some(size) =
            sizes.next().await.transpose()?.flatten().filter(|size| *size < description.size)
        {
            parts.push(size);
        }
        Ok(if is_complete(&parts) { parts } else { Vec::new() })
    }

    async fn parts_in_attributes(&self, object: Object<'_>, count: usize) -> Result<Vec<u64>> {
        let target = target(&self.name, object.key, &object.query(&[("attributes", "")]))?;
        let (mut sizes, mut last) = (Vec::new(), 0);
        while sizes.len() < count {
            let marker = last.to_string();
            let headers = [("x-amz-object-attributes", "ObjectParts"), ("x-amz-part-number-marker", &marker)];
            let response = self.client.open(Method::GET, &target, &headers).await?;
            // A store that lacks the operation sends the object instead.
            if etag(response.headers()).is_ok() {
                break;
            }
            let response = optional("GetObjectAttributes", collect(response, READ_TIMEOUT).await?)?;
            let parsed = response.and_then(|response| xml::parse::<AttributesXml>(response.body()).ok());
            let parts = parsed.map(|it| it.object_parts.part).unwrap_or_default();
            let Some(next) = parts.last().map(|part| part.part_number).filter(|next| *next > last) else {
                break;
            };
            sizes.extend(parts.iter().map(|part| part.size));
            last = next;
        }
        Ok(sizes)
    }

    async fn part_size(&self, object: Object<'_>, number: usize) -> Result<Option<u64>> {
        let number = number.to_string();
        let response =
            self.call(Method::HEAD, object.key, &object.query(&[("partNumber", &number)]), &[]).await?;
        Ok(optional("HeadObject", response)?.and_then(|response| content_length(response.headers()).ok()))
    }
}
