//! `/v3/registered_limits` and `/v3/limits`: what projects may have, for the services that count.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, Uri};
use kodiak_service::body::{Attributes, Body};
use kodiak_service::context::Scope;
use kodiak_service::db::Select;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes, values};
use serde_json::{Value, json};

use super::crud::{delete, list, show, update};
use super::reply;
use crate::Identity;
use crate::manager::{MODEL, Resource};
use crate::model::{DEFAULT_DOMAIN, Limit, Project, RegisteredLimit};

pub fn routes() -> Routes<Identity> {
    const REGISTERED: &str = "/v3/registered_limits";
    const ONE: &str = "/v3/registered_limits/{id}";
    Routes::new()
        .get(REGISTERED, "identity:list_registered_limits", list::<RegisteredLimit>)
        .post(REGISTERED, "identity:create_registered_limits", create_all::<RegisteredLimit>)
        .get(ONE, "identity:get_registered_limit", show::<RegisteredLimit>)
        .patch(ONE, "identity:update_registered_limit", update::<RegisteredLimit>)
        .delete(ONE, "identity:delete_registered_limit", delete::<RegisteredLimit>)
        .get("/v3/limits/model", "identity:get_limit_model", model)
        .get("/v3/limits", "identity:list_limits", list_limits)
        .post("/v3/limits", "identity:create_limits", create_all::<Limit>)
        .get("/v3/limits/{id}", "identity:get_limit", show_limit)
        .patch("/v3/limits/{id}", "identity:update_limit", update::<Limit>)
        .delete("/v3/limits/{id}", "identity:delete_limit", delete::<Limit>)
}

async fn model(context: Context) -> Result<Response> {
    context.permit(&Vec::new())?;
    let (name, description) = MODEL;
    Ok(Json(json!({ "model": { "name": name, "description": description } })).into_response())
}

/// Several at once: `{"limits": [{…}, {…}]}`.
async fn create_all<R: Resource>(
    State(identity): State<Identity>,
    (context, base): (Context, BaseUrl),
    Body(mut body): Body<Attributes>,
) -> Result<Response> {
    context.permit(&Vec::new())?;
    let Some(Value::Array(given)) = body.remove(R::PLURAL) else {
        return Err(Error::invalid(format!("'{}' is a required property and must be a list.", R::PLURAL)));
    };
    let drafts = given.into_iter().map(|given| match given {
        Value::Object(given) => identity.draft::<R>(given, DEFAULT_DOMAIN),
        _ => Err(Error::invalid(format!(
            "Invalid input for field '{}': each item must be an object.",
            R::PLURAL
        ))),
    });
    let created = identity.create_all(drafts.collect::<Result<_>>()?).await?;
    let targets = created.iter().flat_map(R::target);
    for (_, project) in targets.filter(|(name, _)| *name == "target.limit.project_id") {
        kodiak_service::audit::note_changed_project(&project);
    }
    let created = created.iter().map(|record| reply::shown(&base, record)).collect::<Result<Value>>()?;
    Ok((StatusCode::CREATED, Json(json!({ R::PLURAL: created }))).into_response())
}

/// Administrators and system tokens see all limits. Other tokens see those of their domain or project.
async fn list_limits(
    State(identity): State<Identity>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    context.permit(&Vec::new())?;
    let select = Select::<Limit>::new();
    let select = match &context.asker().scope {
        Scope::System => select,
        _ if context.passes("cloud_reader", &Vec::new()) => select,
        Scope::Project { project, .. } => select.equal("project_id", &project.id),
        Scope::Domain(domain) => {
            let of_domain = "domain_id = ? OR project_id IN (SELECT id FROM projects WHERE domain_id = ?)";
            select.and(of_domain, values![domain.id, domain.id])
        }
        Scope::Unscoped => select.and("1 = 0", Vec::new()),
    };
    reply::list(&base, uri.path(), identity.list(&query, select).await?)
}

async fn show_limit(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (context, base): (Context, BaseUrl),
) -> Result<Response> {
    let found = async {
        let limit = identity.get::<Limit>(&id).await?;
        let mut target = limit.target();
        if let Some(project) = &limit.project_id {
            let domain = identity.get::<Project>(project).await?.domain_id;
            target.extend(domain.map(|domain| ("target.limit.domain_id", domain)));
        }
        Ok((limit, target))
    };
    let (limit, _) = context.permit_found(found.await, |(_, target)| target.clone())?;
    reply::one(&base, &limit)
}
