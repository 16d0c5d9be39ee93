//! Uploads of large files. They are S3 multipart uploads, so the bucket's encryption, lock and policy cover all data.

use axum::Json;
use axum::body::Body;
use http::{HeaderMap, Method, StatusCode};
use serde::Deserialize;

use super::bucket_settings::SETTINGS;
use super::buckets;
use super::objects::Object;
use super::transfer::{current, forward};
use crate::api::Call;
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::s3::{self, Element, Target};
use crate::ui::{Cell, Form, Html, PAGE_SIZE, Row, Table};

/// One response of ListParts has at most this many parts.
const MAX_PARTS: usize = 1000;

/// A call about the upload that the request names. Without an id, it would address the object itself.
fn upload_call(cx: &Context, method: Method) -> Result<Call> {
    let id = Some(cx.param("upload")).filter(|id| !id.is_empty()).ok_or_else(Error::not_found)?;
    Ok(current(cx)?.target(cx).call(method).query("uploadId", id))
}

/// Starts an upload and returns its id.
pub async fn start(cx: Context) -> Result<Json<String>> {
    let object = current(&cx)?;
    let content_type =
        Some(cx.param("type")).filter(|it| !it.is_empty()).unwrap_or("application/octet-stream");
    let call = object.target(&cx).call(Method::POST).flag("uploads").header("content-type", content_type);
    Ok(Json(s3::fetch(&cx, call.header("content-length", "0")).await?.get("UploadId").to_owned()))
}

pub async fn upload_part(cx: Context, request: HeaderMap, body: Body) -> Result<StatusCode> {
    let number: usize = cx
        .param("part")
        .parse()
        .ok()
        .filter(|number| (1..=MAX_PARTS).contains(number))
        .ok_or_else(Error::not_found)?;
    let call = upload_call(&cx, Method::PUT)?.query("partNumber", number.to_string());
    cx.send(forward(call, &request, &["content-length"]).stream(body)).await?;
    Ok(StatusCode::CREATED)
}

#[derive(Deserialize)]
pub struct Completion {
    /// The size of each part that the browser has sent.
    sizes: Vec<u64>,
}

pub async fn complete(
    cx: Context,
    request: HeaderMap,
    Json(completion): Json<Completion>,
) -> Result<StatusCode> {
    let listing = s3::fetch(&cx, upload_call(&cx, Method::GET)?).await?;
    let stored: Vec<Option<u64>> = listing.all("Part").map(|part| part.get("Size").parse().ok()).collect();
    if !stored.into_iter().eq(completion.sizes.into_iter().map(Some)) {
        return Err(Error::invalid(t("The stored parts do not match the file. Upload it again.")));
    }
    let mut document = Element::new("CompleteMultipartUpload");
    document.children = listing.all("Part").cloned().collect();
    for part in &mut document.children {
        part.children.retain(|child| matches!(child.name.as_str(), "PartNumber" | "ETag"));
    }
    s3::fetch(
        &cx,
        forward(upload_call(&cx, Method::POST)?, &request, &["if-none-match"]).text(document.to_string()),
    )
    .await?;
    Ok(StatusCode::CREATED)
}

pub async fn abort(cx: Context) -> Result<StatusCode> {
    cx.send(upload_call(&cx, Method::DELETE)?).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// The bucket's first unfinished uploads, by any client.
pub async fn section(cx: Context) -> Result<Html> {
    let call = Target::bucket(&cx, &buckets::id(&cx)?).call(Method::GET).flag("uploads");
    let listing = s3::fetch(&cx, call.query("max-uploads", PAGE_SIZE.to_string())).await?;
    let rows = listing.all("Upload").map(|upload| {
        let key = upload.get("Key");
        let params = [("id", cx.param("id")), ("key", key), ("upload", upload.get("UploadId"))];
        let cells = [key.to_owned().into(), Cell::time(upload.get("Initiated").to_owned())];
        Row::new(key, cells).menu(vec![SETTINGS.button("delete_upload", &params)])
    });
    let table = Table::new(t("Unfinished uploads"), [t("Name"), t("Started")]);
    Ok(Html::of(&table.rows(rows).empty("", t("No uploads are in progress.")).section([])))
}

pub async fn delete_upload(cx: Context) -> Result<Form> {
    let object = Object::of(&cx)?;
    Ok(Form::delete(&object.key)
        .warning(t("This deletes the uploaded parts. If the upload is still running, it fails."))
        .command("aws s3api abort-multipart-upload --bucket {id} --key {key} --upload-id {upload}")
        .bind("key", &object.key)
        .bind("upload", cx.param("upload"))
        .call(upload_call(&cx, Method::DELETE)?))
}
