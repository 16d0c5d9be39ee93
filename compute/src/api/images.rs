//! The parts of Nova's deprecated image proxy that clients use to find an image and to follow a snapshot.

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result, Routes};
use serde::Serialize;

use super::call::{Call, unsupported_parameter};
use super::fields::last_segment;
use super::versions::NO_PROXIES;
use super::view::{Link, empty, wrap};
use crate::Compute;
use crate::clients::images::Image;
use crate::model::Metadata;
use crate::model::guest::ImageId;

pub fn routes() -> Routes<Compute> {
    Routes::new()
        .get("/v2.1/images/detail", "os_compute_api:images:detail", list)
        .get("/v2.1/images/{id}", "os_compute_api:images:show", show)
        .delete("/v2.1/images/{id}", "os_compute_api:images:delete", delete)
}

view! {
    #[serde(rename_all = "camelCase")]
    struct ImageView<'a> {
        id: &'a ImageId,
        name: Option<&'a str>,
        status: &'static str,
        progress: u8,
        min_disk: i64,
        min_ram: i64,
        created: &'a str,
        updated: &'a str,
        metadata: Metadata,
        links: [Link; 2],
        #[serde(rename = "OS-EXT-IMG-SIZE:size")]
        size: Option<u64>,
    } optional {
        server: Origin,
    }
}

#[derive(Serialize)]
struct Origin {
    id: String,
    links: [Link; 2],
}

async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<ImageId>) -> Result<Response> {
    call.route_before(NO_PROXIES)?;
    call.permit()?;
    let image = compute.clients.images.get(call.acting(), &id).await?;
    let image = image.ok_or_else(|| Error::not_found("image", &*id))?;
    wrap("image", view(&call, &image))
}

/// A query parameter of Nova as one of Glance.
fn filter(call: &Call, name: &str, value: &str) -> Result<(String, String)> {
    let (name, value) = match name {
        "name" | "marker" => (name, value.to_owned()),
        "status" => match &*value.to_lowercase() {
            "saving" => (name, "in:queued,saving,uploading,importing".into()),
            "error" => (name, "killed".into()),
            status => (name, status.into()),
        },
        "changes-since" => ("updated_at", format!("gte:{}", call.time(name)?.unwrap_or_else(Timestamp::now))),
        "server" => ("instance_uuid", last_segment(value).into()),
        "type" => ("image_type", value.into()),
        "minRam" => ("min_ram", value.into()),
        "minDisk" => ("min_disk", value.into()),
        _ => (name.strip_prefix("property-").ok_or_else(|| unsupported_parameter(name))?, value.into()),
    };
    Ok((name.into(), value))
}

async fn list(State(compute): State<Compute>, call: Call) -> Result<Response> {
    call.route_before(NO_PROXIES)?;
    call.permit()?;
    let mut filters = vec![("limit".to_owned(), call.limit()?.to_string())];
    for (name, value) in call.query.pairs().filter(|(name, _)| *name != "limit") {
        call.query.one(name)?;
        filters.push(filter(&call, name, value)?);
    }
    let images = compute.clients.images.list(call.acting(), &filters).await?;
    let next = call.next_page(images.len(), images.last().map(|image| &*image.id))?;
    call.list("images", images.iter().map(|image| view(&call, image)).collect::<Vec<_>>(), next)
}

fn view<'a>(call: &Call, image: &'a Image) -> ImageView<'a> {
    let (status, progress) = match &*image.status {
        "active" => ("ACTIVE", 100),
        "queued" => ("SAVING", 25),
        "saving" | "uploading" | "importing" => ("SAVING", 50),
        "killed" => ("ERROR", 0),
        _ => ("UNKNOWN", 0),
    };
    let metadata = image.properties();
    let server =
        metadata.get("instance_uuid").map(|id| Origin { id: id.clone(), links: call.links("servers", id) });
    ImageView {
        id: &image.id,
        name: image.name.as_deref(),
        status,
        progress,
        min_disk: image.min_disk,
        min_ram: image.min_ram,
        created: &image.created_at,
        updated: &image.updated_at,
        metadata,
        links: call.links("images", &image.id),
        size: image.size,
        server,
    }
}

async fn delete(State(compute): State<Compute>, call: Call, Path(id): Path<ImageId>) -> Result<Response> {
    call.route_before(NO_PROXIES)?;
    call.permit()?;
    compute.clients.images.delete(call.acting(), &id).await?;
    empty(StatusCode::NO_CONTENT)
}
