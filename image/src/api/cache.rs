//! `/v2/cache`: images that are kept near.

use axum::Json;
use axum::extract::{Path, State};
use http::{HeaderMap, StatusCode};
use kodiak_service::policy::Target;
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::{Value, json};

use super::{DONE, permitted, shown};
use crate::Images;
use crate::manager::Entries;

/// The header that says what is to be cleared.
const TARGET: &str = "x-image-cache-clear-target";

pub fn routes() -> Routes<Images> {
    const ALL: &str = "/v2/cache";
    const ONE: &str = "/v2/cache/{image}";
    Routes::new()
        .get(ALL, "cache_list", list)
        .delete(ALL, "cache_delete", clear)
        .put(ONE, "cache_image", queue)
        .delete(ONE, "cache_delete", delete)
}

async fn list(State(images): State<Images>, context: Context) -> Result<Json<Value>> {
    context.permit(&Target::new())?;
    let (queued, cached): (Vec<_>, Vec<_>) =
        images.cached(&Entries::All).await?.into_iter().partition(|entry| entry.manifest.is_none());
    let queued: Vec<Value> = queued.into_iter().map(|entry| entry.image_id.into()).collect();
    let cached: Vec<Value> = cached.iter().map(shown::cached).collect();
    Ok(Json(json!({ "cached_images": cached, "queued_images": queued })))
}

async fn queue(State(images): State<Images>, Path(id): Path<String>, context: Context) -> Result<StatusCode> {
    permitted(&images, &context, &id).await?;
    images.cache(&id).await?;
    Ok(StatusCode::ACCEPTED)
}

async fn delete(
    State(images): State<Images>,
    Path(id): Path<String>,
    context: Context,
) -> Result<StatusCode> {
    permitted(&images, &context, &id).await?;
    images.uncache(Entries::Of(id)).await?;
    Ok(DONE)
}

async fn clear(State(images): State<Images>, context: Context, headers: HeaderMap) -> Result<StatusCode> {
    context.permit(&Target::new())?;
    let target = headers.get(TARGET).map(|target| target.as_bytes().to_ascii_lowercase());
    let which = match target.as_deref().unwrap_or_default() {
        b"" => Entries::All,
        b"cache" => Entries::Filled,
        b"queue" => Entries::Queued,
        _ => {
            return Err(Error::invalid(format!("The {TARGET} header must be 'cache', 'queue' or empty.")));
        }
    };
    images.uncache(which).await?;
    Ok(DONE)
}
