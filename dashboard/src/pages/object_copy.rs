//! Copies an object of any size within the store, with its metadata, tags and encryption.

use http::{HeaderMap, Method, StatusCode};

use crate::api::{BROWSER, Call, browser, encode, header};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::s3::{self, Element, Target};

/// S3's limits on the parts of one object.
const MIN_PART_SIZE: u64 = 5 << 20;
const MAX_PARTS: u64 = 10_000;
/// Settings of the version that S3 does not copy.
const REPEATED: [&str; 4] = [
    "x-amz-server-side-encryption",
    "x-amz-server-side-encryption-aws-kms-key-id",
    "x-amz-server-side-encryption-bucket-key-enabled",
    "x-amz-website-redirect-location",
];
/// Metadata besides `x-amz-meta-*`, which CopyObject copies and a multipart upload does not.
const METADATA: [&str; 7] = [
    "cache-control",
    "content-disposition",
    "content-encoding",
    "content-language",
    "content-type",
    "expires",
    "x-robots-tag",
];

/// Aborts a multipart upload when the copy fails or is cancelled. If that fails too, the bucket's settings list the upload.
struct Abort(Option<(Context, Call)>);

impl Drop for Abort {
    fn drop(&mut self) {
        if let Some((cx, call)) = self.0.take() {
            tokio::spawn(BROWSER.scope(browser(), async move { cx.send(call).await.is_ok() }));
        }
    }
}

/// What a copy may replace at its destination.
#[derive(Clone, Copy, PartialEq)]
pub enum Replace<'a> {
    Anything,
    Nothing,
    ETag(&'a str),
}

/// Returns the headers of the source as it was copied, and the ETag of the copy.
pub async fn copy(
    cx: &Context,
    source: &Target,
    target: &Target,
    replace: Replace<'_>,
) -> Result<(HeaderMap, String)> {
    let explained = |error: Error| {
        let customer_key =
            t("This version cannot be read. If it has a customer-provided key, copy it with an S3 client.");
        error
            .explain(StatusCode::METHOD_NOT_ALLOWED, t("A delete marker cannot be restored."))
            .explain(StatusCode::BAD_REQUEST, customer_key)
    };
    let head = cx.send(source.call(Method::HEAD)).await.map_err(explained)?.headers().clone();
    let size: u64 = header(&head, "content-length").parse().map_err(Error::unexpected)?;
    // The commit checks this again, but only after the data has been copied.
    if replace == Replace::Nothing && cx.send(target.call(Method::HEAD)).await.is_ok() {
        return Err(Error::new(
            StatusCode::CONFLICT,
            t("The destination already has this name. To overwrite it, start again and tick Replace."),
        ));
    }
    let commit = |call: Call| {
        s3::fetch(
            cx,
            match replace {
                Replace::Anything => call,
                Replace::Nothing => call.header("if-none-match", "*"),
                Replace::ETag(etag) => call.header("if-match", etag),
            },
        )
    };
    if size <= cx.app.settings.part_size {
        let call = with_headers(target.copy_from(source), &head, |name| REPEATED.contains(&name));
        let copied = commit(call.header("x-amz-copy-source-if-match", header(&head, "etag"))).await?;
        return Ok((head, copied.get("ETag").to_owned()));
    }
    let is_kept =
        |name: &str| REPEATED.contains(&name) || METADATA.contains(&name) || name.starts_with("x-amz-meta-");
    let mut start = with_headers(target.call(Method::POST).flag("uploads"), &head, is_kept);
    let tagging = s3::fetch(cx, source.call(Method::GET).flag("tagging")).await?;
    let tags = tagging.all("TagSet").flat_map(|set| set.all("Tag"));
    let tags: Vec<_> =
        tags.map(|tag| format!("{}={}", encode(tag.get("Key")), encode(tag.get("Value")))).collect();
    if !tags.is_empty() {
        start = start.header("x-amz-tagging", tags.join("&"));
    }
    let id = s3::fetch(cx, start.header("content-length", "0")).await?.get("UploadId").to_owned();
    let mut abort = Abort(Some((cx.clone(), target.call(Method::DELETE).query("uploadId", &id))));
    let parts = copy_parts(cx, (source, target), &id, (size, header(&head, "etag"))).await?;
    let copied = commit(target.call(Method::POST).query("uploadId", id).text(parts.to_string())).await?;
    abort.0.take();
    Ok((head, copied.get("ETag").to_owned()))
}

/// Copies all parts and returns their list. One CopyObject is limited to 5 GiB.
async fn copy_parts(
    cx: &Context,
    (source, target): (&Target, &Target),
    id: &str,
    (size, etag): (u64, &str),
) -> Result<Element> {
    let part_size = cx.app.settings.part_size.max(MIN_PART_SIZE).max(size.div_ceil(MAX_PARTS));
    let mut document = Element::new("CompleteMultipartUpload");
    for index in 0..size.div_ceil(part_size) {
        let (number, first) = ((index + 1).to_string(), index * part_size);
        let range = format!("bytes={first}-{}", size.min(first + part_size) - 1);
        let call = target.copy_from(source).query("uploadId", id).query("partNumber", &number);
        // The source can be replaced between two parts.
        let call = call.header("x-amz-copy-source-if-match", etag);
        let copied = s3::fetch(cx, call.header("x-amz-copy-source-range", range)).await?;
        let mut part = Element::new("Part");
        part.set("PartNumber", &number);
        part.set("ETag", copied.get("ETag"));
        document.children.push(part);
    }
    Ok(document)
}

fn with_headers(call: Call, from: &HeaderMap, is_wanted: impl Fn(&str) -> bool) -> Call {
    let wanted = from.iter().filter(|(name, _)| is_wanted(name.as_str()));
    wanted.fold(call, |call, (name, value)| {
        call.header(name.to_string(), String::from_utf8_lossy(value.as_bytes()))
    })
}
