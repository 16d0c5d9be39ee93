//! Restores a version by copying it onto its own key, so that the current version is always the newest.

use http::{HeaderMap, Method, StatusCode};

use super::buckets::Bucket;
use super::objects::Object;
use crate::api::{Call, Service, encode, header};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::s3::{self, Element, Target};
use crate::ui::{Done, Form};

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

pub async fn restore(cx: Context) -> Result<Form> {
    let object = Object::of(&cx)?;
    if object.version.is_empty() {
        return Err(Error::not_found());
    }
    let form = Form::about(t("Restore"), &object.key);
    let form = match Bucket::get(&cx, &object.bucket).await?.is_versioned() {
        true => form.note(t("A copy of this version becomes the current one. The other versions are kept.")),
        false => form.warning(t(
            "Versioning is off. A copy of this version replaces any version that was written while it was off.",
        )),
    };
    Ok(form
        .command(
            "aws s3api copy-object --bucket {id} --key {key} --copy-source {id}/{key}?versionId={version}",
        )
        .bind("key", &object.key)
        .bind("version", &object.version)
        .run(async move |cx, _| copy(&cx, &object).await.map(|()| Done::default())))
}

async fn copy(cx: &Context, object: &Object) -> Result<()> {
    if !cx.has(Service::S3) {
        let method = Method::from_bytes(b"COPY").map_err(Error::unexpected)?;
        let call =
            object.call(method).header("destination", format!("{}/{}", object.bucket, encode(&object.key)));
        return cx.send(call).await.map(drop);
    }
    let source = object.target(cx);
    let current = source.clone().object(&object.key, "");
    let explained = |error: Error| {
        let customer_key =
            t("This version cannot be read. If it has a customer-provided key, copy it with an S3 client.");
        error
            .explain(StatusCode::METHOD_NOT_ALLOWED, t("A delete marker cannot be restored."))
            .explain(StatusCode::BAD_REQUEST, customer_key)
    };
    let head = cx.send(source.call(Method::HEAD)).await.map_err(explained)?.headers().clone();
    let size: u64 = header(&head, "content-length").parse().map_err(Error::unexpected)?;
    if size <= cx.app.settings.part_size {
        let call = with_headers(current.copy_from(&source), &head, |name| REPEATED.contains(&name));
        return s3::fetch(cx, call).await.map(drop);
    }
    let is_kept =
        |name: &str| REPEATED.contains(&name) || METADATA.contains(&name) || name.starts_with("x-amz-meta-");
    let mut start = with_headers(current.call(Method::POST).flag("uploads"), &head, is_kept);
    let tagging = s3::fetch(cx, source.call(Method::GET).flag("tagging")).await?;
    let tags = tagging.all("TagSet").flat_map(|set| set.all("Tag"));
    let tags: Vec<_> =
        tags.map(|tag| format!("{}={}", encode(tag.get("Key")), encode(tag.get("Value")))).collect();
    if !tags.is_empty() {
        start = start.header("x-amz-tagging", tags.join("&"));
    }
    let id = s3::fetch(cx, start.header("content-length", "0")).await?.get("UploadId").to_owned();
    let copied = copy_parts(cx, (&source, &current), &id, (size, header(&head, "etag"))).await;
    if copied.is_err() {
        // If this fails too, the bucket's settings list the upload.
        let _ = cx.send(current.call(Method::DELETE).query("uploadId", id)).await;
    }
    copied
}

/// Copies all parts and completes the upload. One CopyObject is limited to 5 GiB.
async fn copy_parts(
    cx: &Context,
    (source, current): (&Target, &Target),
    id: &str,
    (size, etag): (u64, &str),
) -> Result<()> {
    let part_size = cx.app.settings.part_size.max(MIN_PART_SIZE).max(size.div_ceil(MAX_PARTS));
    let mut document = Element::new("CompleteMultipartUpload");
    for index in 0..size.div_ceil(part_size) {
        let (number, first) = ((index + 1).to_string(), index * part_size);
        let range = format!("bytes={first}-{}", size.min(first + part_size) - 1);
        let call = current.copy_from(source).query("uploadId", id).query("partNumber", &number);
        // The version `null` can be replaced between two parts.
        let call = call.header("x-amz-copy-source-if-match", etag);
        let copied = s3::fetch(cx, call.header("x-amz-copy-source-range", range)).await?;
        let mut part = Element::new("Part");
        part.set("PartNumber", &number);
        part.set("ETag", copied.get("ETag"));
        document.children.push(part);
    }
    s3::fetch(cx, current.call(Method::POST).query("uploadId", id).text(document.to_string())).await.map(drop)
}

fn with_headers(call: Call, from: &HeaderMap, is_wanted: impl Fn(&str) -> bool) -> Call {
    let wanted = from.iter().filter(|(name, _)| is_wanted(name.as_str()));
    wanted.fold(call, |call, (name, value)| {
        call.header(name.to_string(), String::from_utf8_lossy(value.as_bytes()))
    })
}
