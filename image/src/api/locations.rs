//! `/v2/images/{image}/locations`: where the bytes of images are, for services that know what to do with that.

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::policy::Target;
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::Value;

use super::{shown, target, viewer};
use crate::Images;
use crate::manager::Change;
use crate::model::{Image, Location, Relocation, Status};
use crate::store::Viewer;

pub fn routes() -> Routes<Images> {
    const ALL: &str = "/v2/images/{image}/locations";
    Routes::new().get(ALL, "fetch_image_location", list).post(ALL, "add_image_location", add)
}

/// The caller's view on these routes, where services see every image.
pub fn service_viewer(context: &Context) -> Viewer {
    let mut viewer = viewer(context);
    viewer.is_admin |= context.passes("service_api", &Target::new());
    viewer
}

/// An image that whoever asks may see, if the route's rule permits this. Services see all.
async fn found(images: &Images, context: &Context, id: &str) -> Result<Image> {
    let image = images.find(&service_viewer(context), id).await?;
    context.permit(&target(&image))?;
    Ok(image)
}

async fn list(State(images): State<Images>, Path(id): Path<String>, context: Context) -> Result<Json<Value>> {
    Ok(Json(shown::locations(&found(&images, &context, &id).await?)))
}

/// Glance looks at the location after it has answered. Here the image can be used by then.
async fn add(
    State(images): State<Images>,
    Path(id): Path<String>,
    context: Context,
    Body(mut location): Body<Location>,
) -> Result<StatusCode> {
    let image = found(&images, &context, &id).await?;
    if image.status != Status::Queued {
        let status = image.status.word();
        let message = format!("It's not allowed to add locations if image status is {status}.");
        return Err(Error::Conflict(message));
    }
    images.measure(&image, std::slice::from_mut(&mut location)).await?;
    let change = Change::Move(Relocation::Add(None, location));
    images.update(&id, vec![change], images.rights(&context.token.asker)).await?;
    Ok(StatusCode::ACCEPTED)
}
