//! Signs and sends requests, with timeouts, and classifies failures.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::StreamExt;
use http::header::{ACCEPT_ENCODING, CONTENT_LENGTH, HOST, USER_AGENT};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response};
use http_body_util::BodyExt;
use kodiak_storage_api::Clock;
use kodiak_transfer::{Link, TransferError};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Remote, Result};
use crate::http::{ResponseBody, empty, full, header, streamed};
use crate::s3::access::split_qualified;
use crate::s3::auth::sigv4::Verified;
use crate::s3::xml;
use crate::store::{ByteStream, StoreError};

/// The longest silence during a read, for which a client may be waiting.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest silence during a write. It includes draining the socket's buffer, and the target's commit.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// A document may take this many timeouts in all. CompleteMultipartUpload can send spaces for minutes.
const DOCUMENT_TIMEOUTS: u32 = 20;
/// Enough for a listing of 1,000 encoded keys of 1,024 bytes.
const MAX_DOCUMENT: usize = 8 << 20;
/// Characters of a remote's error that are passed on.
const MAX_MESSAGE: usize = 400;
/// Codes below status 500 that a retry can cure.
const TRANSIENT: [&str; 5] =
    ["RequestTimeout", "IncompleteBody", "SlowDown", "ConditionalRequestConflict", "NoSuchUpload"];

const COMPONENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const PATH: &AsciiSet = &COMPONENT.remove(b'/');
pub(super) const UNSIGNED: &str = "UNSIGNED-PAYLOAD";
const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

pub(super) type Pairs<'a> = &'a [(&'a str, &'a str)];

/// Sends path-style requests to one remote.
#[derive(Clone)]
pub(in crate::s3) struct Client {
    pub(super) remote: Arc<Remote>,
    pub(super) clock: Arc<Clock>,
    pub(super) is_local: bool,
    /// Set if it sends for a replicated bucket.
    pub(super) link: Option<Arc<Link>>,
}

/// The path and query of a request.
pub(super) fn target(bucket: &str, key: &str, query: Pairs<'_>) -> Result<String> {
    if bucket.contains('/') || matches!(bucket, "." | "..") || bucket.is_empty() && !key.is_empty() {
        return Err(TransferError::Rejected(format!("{bucket:?} is not a bucket name")));
    }
    let mut target = format!("/{}", utf8_percent_encode(bucket, COMPONENT));
    if !key.is_empty() {
        target.push('/');
        target.extend(utf8_percent_encode(key, PATH));
    }
    for (index, (name, value)) in query.iter().enumerate() {
        target.extend([if index == 0 { "?" } else { "&" }, name, "="]);
        target.extend(utf8_percent_encode(value, COMPONENT));
    }
    Ok(target)
}

impl Client {
    /// The buckets to which the operator has limited the remote.
    pub(in crate::s3) fn named_buckets(&self) -> Option<&[String]> {
        self.remote.limits.buckets.as_deref()
    }

    pub(in crate::s3) fn holds_checkpoints(&self, bucket: &str) -> bool {
        let bare = |name: &str| split_qualified(name).map_or(name, |(_, bucket)| bucket).to_owned();
        self.remote.checkpoint_bucket.as_deref().is_some_and(|reserved| bare(reserved) == bare(bucket))
    }

    /// A request with both bodies in memory. Any status is `Ok`.
    #[expect(clippy::too_many_arguments, reason = "the parts of an HTTP request, in their order")]
    pub(in crate::s3) async fn call(
        &self,
        method: Method,
        bucket: &str,
        key: &str,
        query: &[(&str, &str)],
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response<Bytes>> {
        let target = target(bucket, key, query)?;
        if method.is_safe() {
            return collect(self.open(method, &target, headers).await?, READ_TIMEOUT).await;
        }
        let (md5, mut headers) = (STANDARD.encode(md5_simd::digest(&body)), headers.to_vec());
        if method == Method::PUT || !body.is_empty() {
            headers.push(("content-md5", &md5));
        }
        let (mut head, _) = self.sign(method, &target, &headers, &hex::encode(Sha256::digest(&body)))?;
        head.headers.insert(CONTENT_LENGTH, body.len().into());
        let sent = timeout(WRITE_TIMEOUT, self.send(head, full(body))).await;
        collect(sent.map_err(|_| timed_out(WRITE_TIMEOUT))??, WRITE_TIMEOUT).await
    }

    /// A GET or HEAD. It is repeated once, because the remote may have closed a pooled connection.
    pub(super) async fn open(
        &self,
        method: Method,
        target: &str,
        headers: Pairs<'_>,
    ) -> Result<Response<ResponseBody>> {
        let attempts = async {
            let head = || self.sign(method.clone(), target, headers, EMPTY_SHA256).map(|(head, _)| head);
            if let Ok(response) = self.send(head()?, empty()).await {
                return Ok(response);
            }
            self.send(head()?, empty()).await
        };
        timeout(READ_TIMEOUT, attempts).await.map_err(|_| timed_out(READ_TIMEOUT))?
    }

    /// Sends a body of any length. An error of `content` is returned as it is, so that the remote is not blamed.
    pub(super) async fn stream(
        &self,
        mut head: Parts,
        length: u64,
        content: ByteStream,
    ) -> Result<Response<Bytes>> {
        head.headers.insert(CONTENT_LENGTH, length.into());
        let (report, mut progress) = watch::channel(None::<StoreError>);
        let content = content.inspect(move |piece| drop(report.send_replace(piece.as_ref().err().cloned())));
        let mut sending = std::pin::pin!(self.send(head, streamed(content)));
        let sent = loop {
            tokio::select! {
                biased;
                sent = &mut sending => break sent,
                Ok(()) = progress.changed() => {}
                () = tokio::time::sleep(WRITE_TIMEOUT) => break Err(timed_out(WRITE_TIMEOUT)),
            }
        };
        let unreadable = progress.borrow().clone();
        match unreadable {
            Some(error) => Err(error.into()),
            None => collect(sent?, WRITE_TIMEOUT).await,
        }
    }

    pub(super) fn sign(
        &self,
        method: Method,
        target: &str,
        headers: Pairs<'_>,
        payload: &str,
    ) -> Result<(Parts, Verified)> {
        let invalid =
            || TransferError::Rejected("the name or metadata cannot be sent in an S3 request".into());
        let mut builder = Request::builder().method(method).uri(target).header(HOST, &self.remote.host);
        for (name, value) in headers.iter().chain(&[("x-amz-content-sha256", payload)]) {
            builder = builder.header(*name, value.as_bytes());
        }
        let (mut head, ()) = builder.body(()).map_err(|_| invalid())?.into_parts();
        if self.is_local {
            return Ok((head, Verified::without_chunks()));
        }
        let encoding = head.headers.remove(ACCEPT_ENCODING);
        let signed = self.remote.signer.sign(&mut head, self.now_millis() / 1000).ok_or_else(invalid)?;
        // Not signed, because gateways rewrite them.
        head.headers.insert(ACCEPT_ENCODING, encoding.unwrap_or(HeaderValue::from_static("identity")));
        head.headers
            .insert(USER_AGENT, HeaderValue::from_static(concat!("kodiak/", env!("CARGO_PKG_VERSION"))));
        Ok((head, signed))
    }

    pub(super) fn now_millis(&self) -> u64 {
        self.clock.wall_micros() / 1000
    }

    /// Every request to a remote passes through here.
    async fn send(&self, head: Parts, body: ResponseBody) -> Result<Response<ResponseBody>> {
        self.remote.limits.check(&head.method, head.uri.path())?;
        let sent = self.remote.transport.send(Request::from_parts(head, body)).await;
        sent.map_err(|why| TransferError::Unavailable(format!("cannot reach the remote: {why}")))
    }
}

fn timed_out(limit: Duration) -> TransferError {
    TransferError::Unavailable(format!("the remote did not respond within {} s", limit.as_secs()))
}

pub(super) fn malformed(what: &str) -> TransferError {
    TransferError::Unavailable(format!("the remote's response has no valid {what}"))
}

/// The next bytes of a response, which are never empty.
pub(super) async fn next_piece(body: &mut ResponseBody, idle: Duration) -> Result<Option<Bytes>> {
    while let Some(frame) = timeout(idle, body.frame()).await.map_err(|_| timed_out(idle))? {
        let frame = frame
            .map_err(|why| TransferError::Unavailable(format!("the remote's response broke off: {why}")))?;
        if let Some(data) = frame.into_data().ok().filter(|data| !data.is_empty()) {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

pub(super) async fn collect(response: Response<ResponseBody>, idle: Duration) -> Result<Response<Bytes>> {
    let (head, mut body) = response.into_parts();
    let read = async move {
        let mut all = Vec::new();
        while let Some(piece) = next_piece(&mut body, idle).await? {
            if all.len() + piece.len() > MAX_DOCUMENT {
                return Err(malformed("document of at most 8 MiB"));
            }
            all.extend_from_slice(&piece);
        }
        Ok(Response::from_parts(head, all.into()))
    };
    let limit = idle * DOCUMENT_TIMEOUTS;
    timeout(limit, read).await.map_err(|_| timed_out(limit))?
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct ErrorXml {
    pub(super) code: String,
    pub(super) message: String,
}

impl ErrorXml {
    pub(super) fn of(response: &Response<Bytes>) -> ErrorXml {
        xml::parse_root(response.body(), "Error").unwrap_or_else(|_| {
            let code = header(response.headers(), "x-minio-error-code").unwrap_or("");
            ErrorXml { code: code.to_owned(), message: String::new() }
        })
    }
}

/// The S3 error code, or an empty string.
pub(in crate::s3) fn error_code(response: &Response<Bytes>) -> String {
    ErrorXml::of(response).code
}

/// The error for a failed response to the operation `what`.
pub(in crate::s3) fn failure(what: &str, response: &Response<Bytes>) -> TransferError {
    let (ErrorXml { code, mut message }, status) = (ErrorXml::of(response), response.status().as_u16());
    let region = header(response.headers(), "x-amz-bucket-region");
    let is_misdirected = response.status().is_redirection() || code == "AuthorizationHeaderMalformed";
    if let Some(region) = region.filter(|_| is_misdirected) {
        message = format!(
            "The bucket is in the region {region:.64}. Use a remote with that region and its endpoint. {message}"
        );
    } else if response.status().is_redirection() {
        message = format!("Redirects are not followed. Check the remote's endpoint and region. {message}");
    }
    let said: String =
        format!("{code}: {message}").chars().filter(|c| !c.is_control()).take(MAX_MESSAGE).collect();
    let text = format!("{what} failed at the remote: {status} {}", said.trim_matches([':', ' ']));
    if matches!(status, 200..300 | 408 | 429 | 500 | 502..) || TRANSIENT.contains(&code.as_str()) {
        TransferError::Unavailable(text)
    } else {
        TransferError::Rejected(text)
    }
}

pub(super) fn succeeded(what: &str, response: Response<Bytes>) -> Result<Response<Bytes>> {
    if response.status().is_success() { Ok(response) } else { Err(failure(what, &response)) }
}

/// The document of a successful response. An error can also come with status 200.
pub(super) fn document<T: serde::de::DeserializeOwned>(
    what: &str,
    root: &str,
    response: &Response<Bytes>,
) -> Result<T> {
    match (response.status().is_success(), xml::parse_root(response.body(), root)) {
        (true, Ok(document)) => Ok(document),
        (true, Err(_)) if error_code(response).is_empty() => Err(malformed(root)),
        _ => Err(failure(what, response)),
    }
}
