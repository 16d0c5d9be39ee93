//! `/v3/projects/{project}/tags`: words to find projects by.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::header::LOCATION;
use http::{StatusCode, Uri};
use kodiak_service::body::Body;
use kodiak_service::frame::BaseUrl;
use kodiak_service::{Context, Error, Result, Routes};
use serde::Deserialize;
use serde_json::json;

use crate::Identity;
use crate::manager::Resource;
use crate::model::Project;

pub fn routes() -> Routes<Identity> {
    const ALL: &str = "/v3/projects/{project}/tags";
    const ONE: &str = "/v3/projects/{project}/tags/{tag}";
    Routes::new()
        .get(ALL, "identity:list_project_tags", list)
        .put(ALL, "identity:update_project_tags", replace)
        .delete(ALL, "identity:delete_project_tags", clear)
        .get(ONE, "identity:get_project_tag", check)
        .put(ONE, "identity:create_project_tag", add)
        .delete(ONE, "identity:delete_project_tag", remove)
}

async fn project(identity: &Identity, context: &Context, id: &str) -> Result<Project> {
    context.permit_found(identity.get::<Project>(id).await, Project::target)
}

async fn permit_change(identity: &Identity, context: &Context, id: &str) -> Result<()> {
    identity.check_not_admin_project(context, &project(identity, context, id).await?.name)
}

fn shown(base: &BaseUrl, uri: &Uri, tags: &[String]) -> Response {
    let links = json!({ "self": format!("{}{}", base.0, uri.path()) });
    Json(json!({ "tags": tags, "links": links })).into_response()
}

async fn list(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (uri, context, base): (Uri, Context, BaseUrl),
) -> Result<Response> {
    Ok(shown(&base, &uri, &project(&identity, &context, &id).await?.tags))
}

#[derive(Deserialize)]
struct Tags {
    tags: Vec<String>,
}

async fn replace(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (uri, context, base): (Uri, Context, BaseUrl),
    Body(Tags { tags: wanted }): Body<Tags>,
) -> Result<Response> {
    permit_change(&identity, &context, &id).await?;
    let tags = identity.retag(&id, |tags| {
        *tags = wanted;
        Ok(())
    });
    Ok(shown(&base, &uri, &tags.await?))
}

async fn clear(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    context: Context,
) -> Result<StatusCode> {
    permit_change(&identity, &context, &id).await?;
    let cleared = identity.retag(&id, |tags| {
        tags.clear();
        Ok(())
    });
    cleared.await.map(|_| StatusCode::NO_CONTENT)
}

fn unknown(id: &str, tag: &str) -> Error {
    Error::not_found("project tag", format!("{tag} of project {id}"))
}

async fn check(
    State(identity): State<Identity>,
    Path((id, tag)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    let has_tag = project(&identity, &context, &id).await?.tags.contains(&tag);
    if has_tag { Ok(StatusCode::NO_CONTENT) } else { Err(unknown(&id, &tag)) }
}

async fn add(
    State(identity): State<Identity>,
    Path((id, tag)): Path<(String, String)>,
    (uri, context, base): (Uri, Context, BaseUrl),
) -> Result<Response> {
    permit_change(&identity, &context, &id).await?;
    let added = identity.retag(&id, |tags| {
        if !tags.contains(&tag) {
            tags.push(tag);
        }
        Ok(())
    });
    added.await?;
    Ok((StatusCode::CREATED, [(LOCATION, format!("{}{}", base.0, uri.path()))]).into_response())
}

async fn remove(
    State(identity): State<Identity>,
    Path((id, tag)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    permit_change(&identity, &context, &id).await?;
    let removed = identity.retag(&id, |tags| {
        let at = tags.iter().position(|known| *known == tag).ok_or_else(|| unknown(&id, &tag))?;
        tags.remove(at);
        Ok(())
    });
    removed.await.map(|_| StatusCode::NO_CONTENT)
}
