//! `/v2/images`.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::header::LOCATION;
use http::{HeaderMap, StatusCode};
use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::once::Idempotent;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{DONE, own, patch, permitted, query, shown, target, viewer};
use crate::Images;
use crate::manager::{Change, Deed, METHODS};
use crate::model::{self, Image, Relocation, Visibility};

pub fn routes() -> Routes<Images> {
    const ALL: &str = "/v2/images";
    const ONE: &str = "/v2/images/{image}";
    Routes::new()
        .get(ALL, "get_images", list)
        .post(ALL, "add_image", create)
        .get(ONE, "get_image", show)
        .patch(ONE, "modify_image", update)
        .delete(ONE, "delete_image", delete)
}

/// An image as whoever asks sees it.
fn seen(images: &Images, context: &Context, image: &Image) -> Value {
    let rights = images.rights(&context.token.asker);
    let mut seen = shown::image(image, |name| rights.may(Deed::Read, name));
    if images.settings.show_locations && context.passes("get_image_location", &target(image)) {
        seen["locations"] = shown::locations(image);
        if let Some(first) = seen["locations"].get(0) {
            seen["direct_url"] = first["url"].clone();
        }
    }
    seen
}

async fn list(State(images): State<Images>, (context, query): (Context, Query)) -> Result<Json<Value>> {
    context.permit(&own(&context))?;
    let rights = images.rights(&context.token.asker);
    let page = query::page(&images, (&viewer(&context), &rights), &query).await?;
    let address = |marker: Option<&str>| query::again("/v2/images", &query, marker);
    let mut body = json!({
        "images": page.items.iter().map(|image| seen(&images, &context, image)).collect::<Vec<_>>(),
        "first": address(None),
        "schema": "/v2/schemas/images",
    });
    if let Some(last) = page.items.last().filter(|_| page.next.is_some()) {
        body["next"] = address(Some(&last.id)).into();
    }
    Ok(Json(body))
}

/// The image that a body describes, if whoever asks may make it.
pub fn described(images: &Images, context: &Context, mut given: Attributes) -> Result<Image> {
    let mut image = Image::new(viewer(context).project, Timestamp::now());
    if let Some(id) = given.remove("id") {
        let id = id.as_str().and_then(|id| Uuid::try_parse(id).ok());
        let id = id.ok_or_else(|| {
            Error::invalid("Provided object does not match schema 'image': 'id': must be a UUID.")
        })?;
        image.id = id.to_string();
    }
    for (name, value) in given {
        model::set(&mut image, &name, value)?;
    }
    context.permit_as("add_image", &target(&image))?;
    may_show(context, &image, image.visibility)?;
    let rights = images.rights(&context.token.asker);
    image.properties.keys().try_for_each(|name| rights.check(Deed::Create, name))?;
    Ok(image)
}

async fn create(
    State(images): State<Images>,
    context: Context,
    sent: Idempotent<Attributes>,
) -> Result<Response> {
    let image = described(&images, &context, sent.body)?;
    let seen = seen(&images, &context, &image);
    let made = sent.once.run(&images.db, (image, seen), |(image, seen), db| {
        Box::pin(async move {
            Images::create(db, image).await?;
            Ok((StatusCode::CREATED, Json(seen.clone())))
        })
    });
    let (status, body) = made.await?;
    let mut headers = HeaderMap::new();
    let path = body.0["self"].as_str().unwrap_or_default().parse().map_err(Error::internal)?;
    headers.insert(LOCATION, path);
    let stores = images.stores().iter().map(|(store, _)| *store).collect::<Vec<_>>().join(",");
    let methods = METHODS.join(",").parse().map_err(Error::internal)?;
    headers.insert("openstack-image-import-methods", methods);
    headers.insert("openstack-image-store-ids", stores.parse().map_err(Error::internal)?);
    Ok((status, headers, body).into_response())
}

/// Showing an image to others takes rights of its own.
fn may_show(context: &Context, image: &Image, to: Visibility) -> Result<()> {
    let rule = match to {
        Visibility::Public => "publicize_image",
        Visibility::Community => "communitize_image",
        Visibility::Shared | Visibility::Private => return Ok(()),
    };
    if context.passes(rule, &target(image)) { Ok(()) } else { Err(Error::Forbidden(rule.into())) }
}

async fn show(State(images): State<Images>, Path(id): Path<String>, context: Context) -> Result<Json<Value>> {
    let image = permitted(&images, &context, &id).await?;
    Ok(Json(seen(&images, &context, &image)))
}

async fn update(
    State(images): State<Images>,
    Path(id): Path<String>,
    context: Context,
    patch::Changes(mut changes): patch::Changes,
) -> Result<Json<Value>> {
    let image = permitted(&images, &context, &id).await?;
    for change in &mut changes {
        let to = change.value().and_then(Value::as_str);
        match change.name() {
            "visibility" => {
                to.and_then(Visibility::called).map_or(Ok(()), |to| may_show(&context, &image, to))?;
            }
            "owner" if !viewer(&context).is_admin => {
                return Err(Error::Refused("Owner can't be updated by non admin.".into()));
            }
            _ => {}
        }
        if let Change::Move(relocation) = change {
            may_move(&images, &context, (&image, relocation))?;
            images.measure(&image, relocation.locations()).await?;
        }
    }
    let image = images.update(&id, changes, images.rights(&context.token.asker)).await?;
    Ok(Json(seen(&images, &context, &image)))
}

/// Saying where an image's bytes are takes rights of its own, and that one can see it.
fn may_move(images: &Images, context: &Context, (image, to): (&Image, &Relocation)) -> Result<()> {
    if !images.settings.show_locations {
        let message = "It's not allowed to change locations if locations are invisible.";
        return Err(Error::Refused(message.into()));
    }
    let rule = match to {
        Relocation::Remove(_) => "delete_image_location",
        Relocation::Add(..) | Relocation::Replace(_) => "set_image_location",
    };
    if context.passes(rule, &target(image)) { Ok(()) } else { Err(Error::Forbidden(rule.into())) }
}

async fn delete(
    State(images): State<Images>,
    Path(id): Path<String>,
    context: Context,
) -> Result<StatusCode> {
    permitted(&images, &context, &id).await?;
    images.delete(&id).await?;
    Ok(DONE)
}
