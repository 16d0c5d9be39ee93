//! Uploads and downloads, which stream through the dashboard without being buffered.
//!
//! A large file becomes a Swift static large object. Its parts are in the container `BUCKET_segments`, as with the
//! `swift` client. They expire unless the upload is completed, so a closed tab leaves nothing behind.

use axum::Json;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, Method, StatusCode};
use serde::Deserialize;
use serde_json::json;

use super::buckets::Bucket;
use super::object_actions::objects_under;
use super::objects::Object;
use crate::api::{Call, Id, Service, encode, header};
use crate::context::Context;
use crate::error::{Error, Result, optional};
use crate::i18n::t;

/// Swift's limit on the segments of one object.
const MAX_PARTS: usize = 1000;
const UNFINISHED_PART_SECONDS: &str = "86400";
/// The metadata that names the upload whose parts a large object has.
const UPLOAD: &str = "x-object-meta-dashboard-upload";
/// An object never runs scripts or shares the dashboard's origin, whatever its type.
const OBJECT_POLICY: &str = "sandbox; default-src 'none'; frame-ancestors 'none'";

/// How a page can show an object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Preview {
    Image,
    Video,
    Audio,
    /// Shown as escaped source text, HTML and SVG included.
    Text,
}

impl Preview {
    pub fn of(content_type: &str) -> Option<Preview> {
        match essence(content_type).split_once('/')? {
            ("image", "png" | "jpeg" | "gif" | "webp" | "avif") => Some(Preview::Image),
            ("video", "mp4" | "webm" | "ogg") => Some(Preview::Video),
            ("audio", "mpeg" | "ogg" | "wav" | "flac" | "mp4") => Some(Preview::Audio),
            ("text", _) | ("image", "svg+xml") => Some(Preview::Text),
            ("application", "json" | "xml" | "yaml" | "x-yaml" | "toml" | "javascript" | "x-sh") => {
                Some(Preview::Text)
            }
            _ => None,
        }
    }
}

fn essence(content_type: &str) -> &str {
    content_type.split(';').next().unwrap_or_default().trim()
}

pub async fn download(cx: Context, request: HeaderMap) -> Result<Response> {
    let object = Object::of(&cx)?;
    let response = cx.send(forward(object.call(Method::GET), &request, &["range", "if-range"])).await?;
    let mut headers = HeaderMap::new();
    for name in ["content-length", "content-range", "accept-ranges", "etag", "last-modified"] {
        headers.extend(
            response.headers().get(name).map(|value| (http::HeaderName::from_static(name), value.clone())),
        );
    }
    let stored_type = header(response.headers(), "content-type");
    let is_inline =
        !cx.param("inline").is_empty() && Preview::of(stored_type).is_some_and(|it| it != Preview::Text);
    let name = encode(object.key.rsplit('/').next().unwrap_or_default());
    let own = [
        (
            "content-type",
            if is_inline { essence(stored_type) } else { "application/octet-stream" }.to_owned(),
        ),
        (
            "content-disposition",
            format!("{}; filename*=UTF-8''{name}", if is_inline { "inline" } else { "attachment" }),
        ),
        ("content-security-policy", OBJECT_POLICY.to_owned()),
    ];
    Ok((response.status(), headers, own, Body::from_stream(response.bytes_stream())).into_response())
}

/// Copies those of the named request headers that are present.
pub fn forward(call: Call, request: &HeaderMap, names: &[&'static str]) -> Call {
    let present = names.iter().filter(|name| !header(request, name).is_empty());
    present.fold(call, |call, name| call.header(name, header(request, name)))
}

fn target(cx: &Context) -> Result<Object> {
    Ok(Object { version: String::new(), ..Object::of(cx)? })
}

/// Writes an object, and then deletes the parts of the object that it has replaced.
async fn write(cx: &Context, object: &Object, call: Call) -> Result<StatusCode> {
    let replaced = Parts::only_used_by(cx, object).await?;
    cx.send(call).await?;
    // A repeated request to complete an upload replaces the object by itself.
    if let Some(parts) = replaced.filter(|parts| parts.upload != cx.param("upload")) {
        parts.delete(cx).await?;
    }
    Ok(StatusCode::CREATED)
}

pub async fn upload(cx: Context, request: HeaderMap, body: Body) -> Result<StatusCode> {
    let object = target(&cx)?;
    let call = forward(object.call(Method::PUT), &request, &["content-length", "content-type"]);
    write(&cx, &object, call.stream(body)).await
}

pub fn segments_of(bucket: &Id) -> Id {
    Id(format!("{}_segments", bucket.0))
}

/// The parts of one upload. Their names derive from the object's key, so a copy of the object never owns them.
pub struct Parts {
    container: Id,
    prefix: String,
    upload: String,
}

#[derive(Deserialize)]
struct Segment {
    #[serde(default)]
    name: String,
}

impl Parts {
    fn new(object: &Object, upload: &str) -> Option<Parts> {
        let prefix = format!("dashboard/{}/{upload}/", &blake3::hash(object.key.as_bytes()).to_hex()[..32]);
        let is_valid = upload.len() == 32 && upload.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_valid.then(|| Parts { container: segments_of(&object.bucket), prefix, upload: upload.to_owned() })
    }

    fn of_request(cx: &Context) -> Result<Parts> {
        Parts::new(&target(cx)?, cx.param("upload")).ok_or_else(Error::not_found)
    }

    /// The parts that nothing needs once `object` is deleted or replaced.
    pub async fn only_used_by(cx: &Context, object: &Object) -> Result<Option<Parts>> {
        // Without a readable object there is no evidence that any parts are unused.
        let Ok(Some(headers)) = object.head(cx).await else { return Ok(None) };
        let Some(parts) = Parts::new(object, header(&headers, UPLOAD)) else { return Ok(None) };
        if !headers.contains_key("x-static-large-object") {
            return Ok(None);
        }
        if object.version.is_empty() && Bucket::get(cx, &object.bucket).await?.may_keep_old_objects() {
            return Ok(None);
        }
        // A copy onto the same key has the metadata too, but parts of its own.
        let call = object.call(Method::GET).query("multipart-manifest", "get");
        let manifest: Vec<Segment> = cx.fetch(call, "").await?;
        let own = format!("/{}/{}", parts.container.0, parts.prefix);
        Ok(manifest.iter().any(|segment| segment.name.starts_with(&own)).then_some(parts))
    }

    fn part(&self, number: usize) -> Object {
        Object {
            bucket: self.container.clone(),
            key: format!("{}{number:04}", self.prefix),
            version: String::new(),
        }
    }

    pub async fn delete(&self, cx: &Context) -> Result<()> {
        for part in optional(objects_under(cx, &self.container, &self.prefix, "").await)?.unwrap_or_default()
        {
            optional(cx.send(part.call(Method::DELETE)).await)?;
        }
        Ok(())
    }
}

pub async fn upload_part(cx: Context, request: HeaderMap, body: Body) -> Result<StatusCode> {
    let parts = Parts::of_request(&cx)?;
    let number =
        cx.param("part").parse().ok().filter(|number| *number < MAX_PARTS).ok_or_else(Error::not_found)?;
    if number == 0 {
        let bucket = Bucket::get(&cx, &cx.id()).await?;
        let mut call = Service::Swift.put(format!("/{}", parts.container));
        if optional(Bucket::get(&cx, &parts.container).await)?.is_none() {
            call = forward(call, &bucket.0, &["x-storage-policy"]);
        }
        // Other clients change only the bucket's ACL. Without a listing, nobody learns the parts' random names.
        let grants: Vec<&str> = bucket.read_acl().split(',').filter(|it| it.trim() != ".rlistings").collect();
        cx.send(call.header("x-container-read", grants.join(","))).await?;
    }
    let call = forward(parts.part(number).call(Method::PUT), &request, &["content-length"]);
    cx.send(call.header("x-delete-after", UNFINISHED_PART_SECONDS).stream(body)).await?;
    Ok(StatusCode::CREATED)
}

#[derive(Deserialize)]
pub struct Completion {
    /// The size of each part. Swift refuses the manifest if a stored part differs.
    sizes: Vec<u64>,
    content_type: String,
}

pub async fn complete(cx: Context, Json(completion): Json<Completion>) -> Result<StatusCode> {
    let (object, parts) = (target(&cx)?, Parts::of_request(&cx)?);
    if !(1..=MAX_PARTS).contains(&completion.sizes.len()) {
        return Err(Error::invalid(t("An upload has 1 to 1,000 parts.")));
    }
    let mut manifest = Vec::new();
    for (number, size) in completion.sizes.into_iter().enumerate() {
        let part = parts.part(number);
        cx.send(part.call(Method::POST).header("x-remove-delete-at", "1")).await?;
        manifest.push(json!({ "path": format!("/{}/{}", part.bucket.0, part.key), "size_bytes": size }));
    }
    let content_type = Some(completion.content_type).filter(|given| !given.is_empty());
    let call = object.call(Method::PUT).query("multipart-manifest", "put").header(UPLOAD, &parts.upload);
    let call = call.header("content-type", content_type.unwrap_or("application/octet-stream".into()));
    write(&cx, &object, call.json(manifest.into())).await
}

/// Deletes the parts of a cancelled upload, unless it was completed after all.
pub async fn abort(cx: Context) -> Result<StatusCode> {
    let parts = Parts::of_request(&cx)?;
    let current = target(&cx)?.head(&cx).await?.unwrap_or_default();
    if header(&current, UPLOAD) != parts.upload {
        parts.delete(&cx).await?;
    }
    Ok(StatusCode::NO_CONTENT)
}
