//! One line in the format of AWS's "Amazon S3 server access log format".

use std::sync::Arc;
use std::time::Instant;

use http::{HeaderMap, Method, Response, StatusCode, Uri, Version};
use kodiak_listener::access::ByteCount;
use kodiak_listener::audit::browser;
use kodiak_storage_api::Directory;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use time::macros::format_description;

use super::Logging;
use super::buffer::Destination;
use crate::request::{RequestContext, header};
use crate::store::Store;

const QUOTED: &AsciiSet = &CONTROLS.add(b'"').add(b'\\');
const BARE: &AsciiSet = &QUOTED.add(b' ').add(b'%').add(b'+');
/// Bytes of a field before it is encoded. The longest key fits.
const MAX_FIELD: usize = 1024;
/// The query parameters whose values are logged. Any other may be a signature, a token or an encryption key.
const PUBLIC_PARAMETERS: [&str; 18] = [
    "delimiter",
    "encoding-type",
    "end_marker",
    "format",
    "key-marker",
    "limit",
    "list-type",
    "marker",
    "max-keys",
    "multipart-manifest",
    "partNumber",
    "prefix",
    "start-after",
    "uploadId",
    "version-id",
    "versionId",
    "x-id",
    "X-Amz-Expires",
];

/// What a front end knows of a request. Values that do not apply are empty.
pub struct Access<'a> {
    pub operation: String,
    pub key: &'a str,
    pub version: &'a str,
    pub requester: &'a str,
    pub signature: &'static str,
    pub authentication: &'static str,
    pub headers: &'a HeaderMap,
    pub context: Option<&'a RequestContext>,
}

/// It is logged on drop, so a cancelled request is logged too, without a status.
pub struct Record {
    store: Arc<Store>,
    destination: Option<Destination>,
    begun: Instant,
    /// The fields from the bucket owner to the request ID.
    head: String,
    operation: String,
    key: String,
    request: String,
    status: Option<u16>,
    pub error: &'static str,
    sent: ByteCount,
    size: Option<u64>,
    turnaround: Option<u128>,
    /// The fields from the referrer on.
    tail: String,
}

fn field(text: &str, escaped: &'static AsciiSet) -> String {
    match &text[..text.floor_char_boundary(MAX_FIELD)] {
        "" => "-".into(),
        text => utf8_percent_encode(text, escaped).to_string(),
    }
}

fn optional(value: Option<impl ToString>) -> String {
    value.map_or("-".into(), |value| value.to_string())
}

pub fn request_line(method: &Method, uri: &Uri, version: Version) -> String {
    let mut line = format!("{method} {}", uri.path());
    for (index, pair) in uri.query().into_iter().flat_map(|query| query.split('&')).enumerate() {
        line.push(if index == 0 { '?' } else { '&' });
        // A client that encodes the whole query by mistake puts the signature in a name.
        let (name, value) = pair.split_once(['=', '%']).unwrap_or((pair, ""));
        match value.is_empty() || PUBLIC_PARAMETERS.contains(&name) && pair[name.len()..].starts_with('=') {
            true => line += pair,
            false => line.extend([name, "=XXXX"]),
        }
    }
    format!("\"{} {version:?}\"", field(&line, QUOTED))
}

impl Record {
    pub fn new(store: &Arc<Store>, bucket: &Directory, target: Arc<Logging>, access: &Access<'_>) -> Record {
        let (now, (owner, name)) = (super::now(store), super::owner_and_bucket(&bucket.name));
        let time = now
            .format(format_description!("[day]/[month repr:short]/[year]:[hour]:[minute]:[second]"))
            .unwrap_or_default();
        let sent = |name| header(access.headers, name).unwrap_or("");
        let address =
            optional(browser::verify(access.headers).or(access.context.map(|context| context.peer.ip())));
        let id = access.context.map_or("-", |context| &context.id);
        let [owner, name, requester, version, signature, authentication, host] = [
            owner,
            name,
            access.requester,
            access.version,
            access.signature,
            access.authentication,
            sent("host"),
        ]
        .map(|text| field(text, BARE));
        // The referring page can be a presigned URL.
        let referrer = field(sent("referer").split(['?', '#']).next().unwrap_or(""), QUOTED);
        let agent = field(sent("user-agent"), QUOTED);
        let is_upload = [".PUT.OBJECT", ".PUT.PART"].iter().any(|end| access.operation.ends_with(end));
        let length = sent("x-amz-decoded-content-length").parse().or_else(|_| sent("content-length").parse());
        Record {
            store: store.clone(),
            destination: Some(Destination { source: bucket.name.clone(), target, day: now.date() }),
            begun: Instant::now(),
            head: format!("{owner} {name} [{time} +0000] {address} {requester} {id}"),
            operation: field(&access.operation, BARE),
            key: field(access.key, BARE),
            request: "-".into(),
            status: None,
            error: "",
            sent: ByteCount::default(),
            size: length.ok().filter(|_| is_upload),
            turnaround: None,
            tail: format!(
                "\"{referrer}\" \"{agent}\" {version} {id} {signature} - {authentication} {host} - - - -"
            ),
        }
    }

    pub(super) fn is_same_access(&self, other: &Record) -> bool {
        (&self.destination, &self.operation, &self.key) == (&other.destination, &other.operation, &other.key)
    }

    pub(super) fn discard(mut self) {
        self.destination = None;
    }

    /// Logs one item of a batch.
    pub fn finish(mut self, status: StatusCode, error: &'static str) {
        (self.status, self.error) = (Some(status.as_u16()), error);
    }

    pub fn set_response<B>(&mut self, request: &str, response: &Response<B>, sent: ByteCount) {
        (self.request, self.status, self.sent) = (request.into(), Some(response.status().as_u16()), sent);
        self.turnaround = Some(self.begun.elapsed().as_millis());
        if [".GET.OBJECT", ".HEAD.OBJECT"].iter().any(|end| self.operation.ends_with(end)) {
            let size = match response.status() {
                StatusCode::OK => header(response.headers(), "content-length"),
                _ => header(response.headers(), "content-range").and_then(|range| range.rsplit('/').next()),
            };
            self.size = size.and_then(|size| size.parse().ok());
        }
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let Some(destination) = self.destination.take() else { return };
        let Record { head, operation, key, request, tail, .. } = &*self;
        let (status, error, size) = (optional(self.status), field(self.error, BARE), optional(self.size));
        let sent = optional(Some(self.sent.get()).filter(|sent| *sent > 0));
        let (total, turnaround) = (self.begun.elapsed().as_millis(), optional(self.turnaround));
        let line = format!(
            "{head} {operation} {key} {request} {status} {error} {sent} {size} {total} {turnaround} {tail}\n"
        );
        self.store.bucket_logs.push(destination, &line);
    }
}
