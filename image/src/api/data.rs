//! `/v2/images/{image}/file` and `…/stage`: the bytes.

use std::ops::Range;

use axum::body::{Body, HttpBody};
use axum::extract::{Path, Request, State};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, TryStreamExt, stream};
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, EXPECT, RANGE,
};
use http::{HeaderMap, HeaderValue, StatusCode};
use kodiak_service::frame::Unhurried;
use kodiak_service::{Context, Error, Result, Routes};

use super::{DONE, permitted, viewer};
use crate::Images;
use crate::manager::{Drain, Payload};
use crate::model::{Image, STORE, Status};

const BYTES: &str = "application/octet-stream";
/// How many bytes an image has: clients say so beside the length of the body, which may have none.
const SIZE: &str = "x-openstack-image-size";
/// How many bytes have come of an upload that was cut off, as the IETF's draft on resumable uploads calls it.
const OFFSET: &str = "upload-offset";
/// With the value `false`, the data is a disk even if it starts like a compressed file or an archive.
const UNPACK: &str = "x-kodiak-unpack";
/// If present, a refusal is sent at once, while the client is still sending.
const EARLY_REFUSAL: &str = "x-kodiak-early-refusal";

pub fn routes() -> Routes<Images> {
    const FILE: &str = "/v2/images/{image}/file";
    Routes::new()
        .get(FILE, "download_image", download)
        .get("/v2/images/{image}/raw", "download_image", download_raw)
        .put(FILE, "upload_image", upload)
        .put("/v2/images/{image}/stage", "modify_image", stage)
}

async fn upload(
    State(images): State<Images>,
    Path(id): Path<String>,
    (context, _): (Context, Unhurried),
    request: Request,
) -> Result<Response> {
    let wanted = request.headers().get("x-image-meta-store").map_or(STORE.as_bytes(), HeaderValue::as_bytes);
    let stores = images.stores();
    let Some((store, _)) = stores.iter().find(|(store, _)| store.as_bytes() == wanted) else {
        let names: Vec<&str> = stores.iter().map(|(store, _)| *store).collect();
        return Err(Error::invalid(format!("Unknown store. Available stores: {}.", names.join(", "))));
    };
    receive(&images, &id, (&context, Status::Saving, store), request).await
}

async fn stage(
    State(images): State<Images>,
    Path(id): Path<String>,
    (context, _): (Context, Unhurried),
    request: Request,
) -> Result<Response> {
    receive(&images, &id, (&context, Status::Uploading, STORE), request).await
}

/// Whoever is refused learns where to go on.
async fn receive(
    images: &Images,
    id: &str,
    (context, stage, store): (&Context, Status, &str),
    request: Request,
) -> Result<Response> {
    let Err(refusal) = take(images, id, (context, stage, store), request).await else {
        return Ok(DONE.into_response());
    };
    let image = images.find(&viewer(context), id).await;
    Ok((image.map(|image| progress(&image)).unwrap_or_default(), refusal).into_response())
}

/// How many bytes there are of an image that waits for the others.
fn progress(image: &Image) -> HeaderMap {
    let mut headers = HeaderMap::new();
    if image.status == Status::Queued {
        headers.insert(OFFSET, image.offset().into());
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    headers
}

async fn take(
    images: &Images,
    id: &str,
    (context, stage, store): (&Context, Status, &str),
    request: Request,
) -> Result<()> {
    let (head, body) = request.into_parts();
    let length = body.size_hint();
    let cut_off = |_| Error::invalid("The image data ended before it was complete.");
    // Whoever drains it may come after its end.
    let body = body.into_data_stream().map(move |piece| piece.map_err(cut_off)).fuse().boxed();
    let begun = async {
        permitted(images, context, id).await?;
        if head.headers.get(CONTENT_TYPE).is_none_or(|kind| kind != BYTES) {
            return Err(Error::Unsupported(format!("The Content-Type of image data must be {BYTES}.")));
        }
        let rest = rest(&head.headers, length.exact())?;
        let (first, said) = match rest {
            Some((first, size)) => (first, Some(size)),
            None => (0, said(&head.headers)?.or(length.exact())),
        };
        let sizes = (first, length.lower().max(said.unwrap_or(0)));
        let image = images.begin(id, (stage, store), sizes).await?;
        Ok((image, said))
    };
    let is_verbatim = head.headers.get(UNPACK).is_some_and(|value| value == "false");
    let payload = if is_verbatim { Payload::Verbatim } else { Payload::File };
    let is_early = head.headers.contains_key(EARLY_REFUSAL);
    let drain = if is_early { Drain::InBackground } else { Drain::BeforeResponse };
    match begun.await {
        Ok(begun) => images.upload_as(payload, drain, begun, body).await,
        Err(refusal) => {
            // Who has asked whether to send it has not begun.
            if !head.headers.contains_key(EXPECT) {
                drain.discard(body).await;
            }
            Err(refusal)
        }
    }
}

/// How many bytes there will be. 0 is said by who does not know.
fn said(headers: &HeaderMap) -> Result<Option<u64>> {
    let Some(size) = headers.get(SIZE) else { return Ok(None) };
    let size: Option<u64> = size.to_str().ok().and_then(|size| size.trim().parse().ok());
    let size = size.ok_or_else(|| Error::invalid(format!("{SIZE} must be a number of bytes.")))?;
    Ok(Some(size).filter(|size| *size > 0))
}

/// Where a body begins that is the rest of an image, and how many bytes that has: `bytes 10-99/100`.
fn rest(headers: &HeaderMap, length: Option<u64>) -> Result<Option<(u64, u64)>> {
    let Some(range) = headers.get(CONTENT_RANGE) else { return Ok(None) };
    let found = range.to_str().ok().and_then(|range| {
        let (places, size) = range.strip_prefix("bytes ")?.split_once('/')?;
        let (first, last) = places.split_once('-')?;
        let (first, last, size): (u64, u64, u64) =
            (first.parse().ok()?, last.parse().ok()?, size.parse().ok()?);
        let is_rest = first <= last && size.checked_sub(1) == Some(last);
        (is_rest && length.is_none_or(|length| length == size - first)).then_some((first, size))
    });
    let wrong =
        "Content-Range must be 'bytes FIRST-LAST/SIZE', match the body and end at the image's last byte.";
    found.map(Some).ok_or_else(|| Error::invalid(wrong))
}

/// An image whose bytes somebody may have.
pub async fn downloadable(images: &Images, context: &Context, id: &str) -> Result<Image> {
    let image = permitted(images, context, id).await?;
    if image.status == Status::Deactivated && !viewer(context).is_admin {
        let message = "The requested image has been deactivated. Image data download is forbidden.";
        return Err(Error::Refused(message.into()));
    }
    Ok(image)
}

async fn download(
    State(images): State<Images>,
    Path(id): Path<String>,
    context: Context,
    headers: HeaderMap,
) -> Result<Response> {
    let image = downloadable(&images, &context, &id).await?;
    let Some(data) = images.data(&image).await? else { return Ok((DONE, progress(&image)).into_response()) };
    let size = data.size();
    let wanted = headers.get(RANGE).map(|range| parse(range.to_str().unwrap_or_default(), size));
    let (status, range) = match wanted {
        None => (StatusCode::OK, 0..size),
        Some(Some(range)) => (StatusCode::PARTIAL_CONTENT, range),
        Some(None) => {
            let unsatisfiable = [(CONTENT_RANGE, format!("bytes */{size}"))];
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, unsatisfiable).into_response());
        }
    };
    let mut pieces = data.read(range.clone()).await?;
    // An unavailable store can be reported with a status only before the response begins.
    let first = pieces.try_next().await?;
    let mut response = Response::new(Body::from_stream(stream::iter(first.map(Ok)).chain(pieces)));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(BYTES));
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(CONTENT_LENGTH, (range.end - range.start).into());
    if status == StatusCode::PARTIAL_CONTENT {
        let range = format!("bytes {}-{}/{size}", range.start, range.end - 1);
        headers.insert(CONTENT_RANGE, range.parse().map_err(Error::internal)?);
    }
    if let Some(checksum) = &image.checksum {
        headers.insert("content-md5", checksum.parse().map_err(Error::internal)?);
    }
    Ok(response)
}

/// The disk as a guest sees it. Glance has no such route.
async fn download_raw(
    State(images): State<Images>,
    Path(id): Path<String>,
    context: Context,
) -> Result<Response> {
    let image = downloadable(&images, &context, &id).await?;
    let (size, mut pieces) = images.raw_disk(&image).await?;
    let first = pieces.try_next().await?;
    let mut pieces = stream::iter(first.map(Ok)).chain(pieces).boxed();
    // Compute stores what it downloads here. A user's download leaves no copy in the cloud.
    if context.asker().roles.iter().any(|role| role.name == "service") {
        pieces = images.meter_raw_copy(image, size, pieces).await?;
    }
    let headers = [(CONTENT_TYPE, BYTES.to_owned()), (CONTENT_LENGTH, size.to_string())];
    Ok((headers, Body::from_stream(pieces)).into_response())
}

/// `bytes=0-9`, `bytes=10-` or `bytes=-5`; none if it makes no sense or lies beyond the end.
fn parse(range: &str, size: u64) -> Option<Range<u64>> {
    let (first, last) = range.strip_prefix("bytes=")?.trim().split_once('-')?;
    let range = match (first.trim(), last.trim()) {
        ("", last) => size.saturating_sub(last.parse().ok()?)..size,
        (first, "") => first.parse().ok()?..size,
        (first, last) => first.parse().ok()?..last.parse::<u64>().ok()?.saturating_add(1).min(size),
    };
    (range.start < range.end).then_some(range)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rest_of_an_image_goes_up_to_its_end() {
        for (text, length, found) in [
            ("bytes 40-99/100", Some(60), Some((40, 100))),
            ("bytes 0-99/100", None, Some((0, 100))),
            ("bytes 40-99/100", Some(59), None),
            ("bytes 40-98/100", Some(59), None),
            ("bytes 40-99/*", Some(60), None),
            ("bytes 99-40/41", None, None),
            ("bytes 0-0/0", None, None),
            ("bytes 1-18446744073709551615/0", None, None),
            ("bytes */100", None, None),
            ("40-99/100", Some(60), None),
        ] {
            let headers = HeaderMap::from_iter([(CONTENT_RANGE, HeaderValue::from_static(text))]);
            assert_eq!(rest(&headers, length).ok().flatten(), found, "{text}");
        }
        assert_eq!(rest(&HeaderMap::new(), Some(5)).unwrap(), None);
    }

    #[test]
    fn ranges_lie_within_the_image() {
        for (text, range) in [
            ("bytes=0-4", Some(0..5)),
            ("bytes=5-", Some(5..10)),
            ("bytes=5-99", Some(5..10)),
            ("bytes=-3", Some(7..10)),
            ("bytes=-30", Some(0..10)),
            ("bytes=10-", None),
            ("bytes=4-3", None),
            ("bytes=-0", None),
            ("bytes=0-1,3-4", None),
            ("items=0-1", None),
            ("bytes=x", None),
        ] {
            assert_eq!(parse(text, 10), range, "{text}");
        }
    }
}
