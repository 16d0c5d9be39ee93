//! Uploads and downloads, which stream through the dashboard without being buffered.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, Method, StatusCode};

use super::objects::Object;
use crate::api::{Call, encode, header};
use crate::context::Context;
use crate::error::Result;

/// An object never runs scripts or shares the dashboard's origin, whatever its type.
const OBJECT_POLICY: &str = "sandbox; default-src 'none'; frame-ancestors 'self'";

/// How a page can show an object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Preview {
    Image,
    Video,
    Audio,
    Pdf,
    /// Shown as escaped source text, HTML and SVG included.
    Text,
}

impl Preview {
    pub fn of(content_type: &str) -> Option<Preview> {
        match essence(content_type).split_once('/')? {
            ("image", "png" | "jpeg" | "gif" | "webp" | "avif") => Some(Preview::Image),
            ("video", "mp4" | "webm" | "ogg" | "quicktime") => Some(Preview::Video),
            ("audio", "mpeg" | "ogg" | "wav" | "x-wav" | "flac" | "mp4" | "x-m4a" | "aac" | "webm") => {
                Some(Preview::Audio)
            }
            ("application", "pdf") => Some(Preview::Pdf),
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
    let response = cx.send(forward(object.call(&cx, Method::GET), &request, &["range", "if-range"])).await?;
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
    present.fold(call, |call, name| call.header(*name, header(request, name)))
}

/// The object that the request names, whatever version it names.
pub fn current(cx: &Context) -> Result<Object> {
    Ok(Object { version: String::new(), ..Object::of(cx)? })
}

pub async fn upload(cx: Context, request: HeaderMap, body: Body) -> Result<StatusCode> {
    let call = forward(
        current(&cx)?.call(&cx, Method::PUT),
        &request,
        &["content-length", "content-type", "if-none-match"],
    );
    cx.send(call.stream(body)).await?;
    Ok(StatusCode::CREATED)
}
