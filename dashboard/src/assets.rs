//! The style sheet, scripts and icons, embedded in the binary.

use std::io::Write;
use std::sync::LazyLock;

use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::HeaderMap;

use crate::api::header;
use crate::error::{Error, Result};

struct Asset {
    name: &'static str,
    text: &'static str,
}

macro_rules! assets {
    ($($name:literal),*) => { &[$(Asset { name: $name, text: include_str!(concat!("../assets/", $name)) }),*] };
}

const ASSETS: &[Asset] = assets![
    "base.css",
    "layout.css",
    "components.css",
    "operator.css",
    "icons.svg",
    "logo.svg",
    "main.js",
    "dom.js",
    "navigate.js",
    "dialog.js",
    "command.js",
    "upload.js",
    "progress.js",
    "rewind.js",
    "time.js",
    "ova.js",
    "batch.js",
    "search.js"
];

/// A hash of all assets. It is part of their URLs, so browsers may cache them for good.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut hasher = blake3::Hasher::new();
    for asset in ASSETS {
        hasher.update(asset.text.as_bytes());
    }
    hasher.finalize().to_hex()[..12].to_owned()
});

pub fn asset(name: &str) -> String {
    format!("/assets/{}/{name}", *VERSION)
}

pub async fn serve(Path((version, name)): Path<(String, String)>, request: HeaderMap) -> Result<Response> {
    let asset = ASSETS.iter().find(|asset| asset.name == name).ok_or_else(Error::not_found)?;
    let content_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        _ => "image/svg+xml",
    };
    let cache = if version == *VERSION { "public, max-age=31536000, immutable" } else { "no-store" };
    let headers = [("content-type", content_type), ("cache-control", cache), ("vary", "accept-encoding")];
    if !header(&request, "accept-encoding").contains("gzip") {
        return Ok((headers, asset.text).into_response());
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    let compressed = encoder.write_all(asset.text.as_bytes()).and_then(|()| encoder.finish());
    Ok((headers, [("content-encoding", "gzip")], compressed.map_err(Error::unexpected)?).into_response())
}
