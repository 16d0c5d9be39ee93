//! `/v3/projects`.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, Uri};
use kodiak_service::body::{Attributes, Body, unwrap};
use kodiak_service::db::{Bind, Select, Value};
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::json;

use super::crud::permit_list;
use super::{hierarchy, reply};
use crate::Identity;
use crate::manager::Resource;
use crate::model::{DEFAULT_DOMAIN, Project};
use crate::store::projects::{TAGGED, tag};

/// Tags of one filter. Each adds a level to an SQL expression.
const MAX_FILTER_TAGS: usize = 200;

pub fn routes() -> Routes<Identity> {
    Routes::new()
        .get("/v3/projects", "identity:list_projects", list)
        .post("/v3/projects", "identity:create_project", create)
        .get("/v3/projects/{id}", "identity:get_project", show)
        .patch("/v3/projects/{id}", "identity:update_project", update)
        .delete("/v3/projects/{id}", "identity:delete_project", delete)
}

/// Domains are projects too, but only who asks for them sees them.
async fn list(
    State(identity): State<Identity>,
    uri: Uri,
    (context, base, query): (Context, BaseUrl, Query),
) -> Result<Response> {
    permit_list(&context, &query)?;
    let mut select = tagged(Select::new(), &query)?;
    if query.get("is_domain").is_none() {
        select = select.equal("is_domain", false);
    }
    reply::list(&base, uri.path(), identity.list_in_domain(&context, &query, "domain_id", select).await?)
}

/// Applies the four tag filters. A repeated parameter continues its list of tags.
pub fn tagged(mut select: Select<Project>, query: &Query) -> Result<Select<Project>> {
    for (name, joint, negation) in [
        ("tags", " AND ", ""),
        ("tags-any", " OR ", ""),
        ("not-tags", " AND ", "NOT "),
        ("not-tags-any", " OR ", "NOT "),
    ] {
        let tags = query.all(name).flat_map(|tags| tags.split(','));
        let tags: Vec<Value> = tags.map(|wanted| tag(wanted).bind()).collect();
        if tags.len() > MAX_FILTER_TAGS {
            return Err(Error::invalid(format!(
                "The query parameter '{name}' has {} tags. Specify at most {MAX_FILTER_TAGS}.",
                tags.len()
            )));
        }
        if !tags.is_empty() {
            let condition = vec![TAGGED; tags.len()].join(joint);
            select = select.and(&format!("{negation}({condition})"), tags);
        }
    }
    Ok(select)
}

async fn show(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (context, base, query): (Context, BaseUrl, Query),
) -> Result<Response> {
    let project = context.permit_found(identity.get::<Project>(&id).await, Project::target)?;
    let mut shown = reply::shown(&base, &project)?;
    hierarchy::add(&identity, (&context, &base, &query), &project, &mut shown).await?;
    Ok(Json(json!({ Project::KIND: shown })).into_response())
}

/// Who names a parent need not name its domain.
async fn create(
    State(identity): State<Identity>,
    (context, base): (Context, BaseUrl),
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let mut given = unwrap(body, Project::KIND)?;
    let has_domain = given.get("domain_id").is_some_and(|domain| !domain.is_null());
    let parent = given.get("parent_id").and_then(|parent| parent.as_str()).map(ToOwned::to_owned);
    if let Some(parent) = parent {
        // The parent may be a domain, which the caller need not be allowed to change.
        let as_child = |parent: &Project| {
            let domain_id = parent.domain_id.clone().or(Some(parent.id.clone()));
            Project { domain_id, is_domain: false, ..parent.clone() }.target()
        };
        let parent = context.permit_found(identity.get::<Project>(&parent).await, as_child)?;
        if !has_domain {
            given.insert("domain_id".into(), json!(parent.domain_id.unwrap_or(parent.id)));
        }
    }
    let draft: Project = identity.draft(given, context.domain().unwrap_or(DEFAULT_DOMAIN))?;
    context.permit(&draft.target())?;
    if draft.is_domain && has_domain {
        return Err(Error::invalid("A project acting as a domain cannot have a 'domain_id'. Remove it."));
    }
    identity.check_not_admin_project(&context, &draft.name)?;
    reply::created(&base, &identity.create(draft).await?)
}

async fn update(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (context, base): (Context, BaseUrl),
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let given = unwrap(body, Project::KIND)?;
    let project = context.permit_found(identity.get::<Project>(&id).await, Project::target)?;
    identity.check_not_admin_project(&context, &project.name)?;
    if let Some(name) = given.get("name").and_then(|name| name.as_str()) {
        identity.check_not_admin_project(&context, name)?;
    }
    reply::one(&base, &identity.update::<Project>(&id, given).await?)
}

async fn delete(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    context: Context,
) -> Result<StatusCode> {
    let project = context.permit_found(identity.get::<Project>(&id).await, Project::target)?;
    identity.check_not_admin_project(&context, &project.name)?;
    identity.delete::<Project>(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}
