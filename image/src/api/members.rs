//! `/v2/images/{image}/members`: projects that it is shared with.

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::{Context, Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{DONE, shown, target, viewer};
use crate::Images;
use crate::model::{Consent, Image, LONGEST_NAME, Visibility};

pub fn routes() -> Routes<Images> {
    const ALL: &str = "/v2/images/{image}/members";
    const ONE: &str = "/v2/images/{image}/members/{member}";
    Routes::new()
        .get(ALL, "get_members", list)
        .post(ALL, "add_member", share)
        .get(ONE, "get_member", show)
        .put(ONE, "modify_member", answer)
        .delete(ONE, "delete_member", unshare)
}

/// An image that has members, if the route's rule permits this to whoever asks as one of them or as its owner.
async fn shared(images: &Images, context: &Context, id: &str, member: &str) -> Result<Image> {
    let image = images.find(&viewer(context), id).await?;
    let mut target = target(&image);
    target.push(("member_id", member.to_owned()));
    context.permit(&target)?;
    if image.visibility != Visibility::Shared {
        return Err(Error::Refused("Only shared images have members.".into()));
    }
    Ok(image)
}

async fn list(State(images): State<Images>, Path(id): Path<String>, context: Context) -> Result<Json<Value>> {
    // Members see themselves only.
    let viewer = viewer(&context);
    let own = viewer.project.clone().unwrap_or_default();
    let image = shared(&images, &context, &id, &own).await?;
    let sees_all = viewer.is_admin || image.owner == viewer.project;
    let members = images.members(&id).await?;
    let members = members.iter().filter(|member| sees_all || member.member_id == own);
    let members: Vec<Value> = members.map(shown::member).collect();
    Ok(Json(json!({ "members": members, "schema": "/v2/schemas/members" })))
}

#[derive(Deserialize)]
struct New {
    member: String,
}

async fn share(
    State(images): State<Images>,
    Path(id): Path<String>,
    context: Context,
    Body(New { member }): Body<New>,
) -> Result<Json<Value>> {
    shared(&images, &context, &id, &member).await?;
    if member.is_empty() || member.len() > LONGEST_NAME {
        return Err(Error::invalid("Member can't be empty or longer than 255 bytes."));
    }
    Ok(Json(shown::member(&images.share(&id, &member).await?)))
}

async fn show(
    State(images): State<Images>,
    Path((id, member)): Path<(String, String)>,
    context: Context,
) -> Result<Json<Value>> {
    let hidden = |error| match error {
        // Who may not see it does not learn that it is there.
        Error::Forbidden(_) | Error::Refused(_) => Error::not_found("member", member.clone()),
        error => error,
    };
    shared(&images, &context, &id, &member).await.map_err(hidden)?;
    Ok(Json(shown::member(&images.member(&id, &member).await?)))
}

#[derive(Deserialize)]
struct Answer {
    status: String,
}

async fn answer(
    State(images): State<Images>,
    Path((id, member)): Path<(String, String)>,
    context: Context,
    Body(Answer { status }): Body<Answer>,
) -> Result<Json<Value>> {
    shared(&images, &context, &id, &member).await?;
    let status = Consent::called(&status);
    let status = status.ok_or_else(|| Error::invalid("'status' must be pending, accepted or rejected."))?;
    Ok(Json(shown::member(&images.answer(&id, &member, status).await?)))
}

async fn unshare(
    State(images): State<Images>,
    Path((id, member)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    shared(&images, &context, &id, &member).await?;
    images.unshare(&id, &member).await?;
    Ok(DONE)
}
