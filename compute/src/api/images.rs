//! `/images/{id}`: the part of Nova's deprecated image proxy that clients use to follow a snapshot.

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::{Error, Result, Routes};
use serde::Serialize;

use super::call::Call;
use super::versions::NO_PROXIES;
use super::view::{Link, empty, wrap};
use crate::Compute;
use crate::model::Metadata;
use crate::model::guest::ImageId;

pub fn routes() -> Routes<Compute> {
    Routes::new().get("/v2.1/images/{id}", "os_compute_api:images:show", show).delete(
        "/v2.1/images/{id}",
        "os_compute_api:images:delete",
        delete,
    )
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
        metadata: &'a Metadata,
        links: [Link; 2],
        #[serde(rename = "OS-EXT-IMG-SIZE:size")]
        size: Option<u64>,
    } optional {
        server: Origin<'a>,
    }
}

#[derive(Serialize)]
struct Origin<'a> {
    id: &'a str,
    links: [Link; 2],
}

async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<ImageId>) -> Result<Response> {
    call.route_before(NO_PROXIES)?;
    call.permit()?;
    let image = compute.clients.images.get(call.acting(), &id).await?;
    let image = image.ok_or_else(|| Error::not_found("image", &*id))?;
    let (status, progress) = match &*image.status {
        "active" => ("ACTIVE", 100),
        "queued" => ("SAVING", 25),
        "saving" | "uploading" | "importing" => ("SAVING", 50),
        "killed" => ("ERROR", 0),
        _ => ("UNKNOWN", 0),
    };
    let metadata = &image.properties();
    let view = ImageView {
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
        server: metadata.get("instance_uuid").map(|id| Origin { id, links: call.links("servers", id) }),
    };
    wrap("image", view)
}

async fn delete(State(compute): State<Compute>, call: Call, Path(id): Path<ImageId>) -> Result<Response> {
    call.route_before(NO_PROXIES)?;
    call.permit()?;
    compute.clients.images.delete(call.acting(), &id).await?;
    empty(StatusCode::NO_CONTENT)
}
