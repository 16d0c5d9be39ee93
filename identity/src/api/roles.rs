//! `/v3/roles`.

use axum::extract::{Path, State};
use axum::response::Response;
use http::Uri;
use kodiak_service::db::Select;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::Value;

use super::crud::{create, delete, update};
use super::reply;
use crate::Identity;
use crate::manager::Resource;
use crate::model::Role;

pub fn routes() -> Routes<Identity> {
    Routes::new()
        .get("/v3/roles", "identity:list_roles", list)
        .post("/v3/roles", "identity:create_role", create::<Role>)
        .get("/v3/roles/{id}", "identity:get_role", show)
        .patch("/v3/roles/{id}", "identity:update_role", update::<Role>)
        .delete("/v3/roles/{id}", "identity:delete_role", delete::<Role>)
}

/// Those of a domain only if it is named.
async fn list(
    State(identity): State<Identity>,
    uri: Uri,
    (context, base, query): (Context, BaseUrl, Query),
) -> Result<Response> {
    context.permit(&vec![("target.domain_id", query.get("domain_id").unwrap_or("None").to_owned())])?;
    let mut select = Select::<Role>::new();
    if query.get("domain_id").is_none() {
        select = select.and("domain_id IS NULL", Vec::new());
    }
    let page = match query.get("domain_id") {
        Some(_) => identity.list_in_domain(&context, &query, "domain_id", select).await?,
        None => identity.list(&query, select).await?,
    };
    reply::list(&base, uri.path(), page)
}

/// Clients try a role's name as its ID first, so a missing role is reported to anyone who may see global roles.
async fn show(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (context, base): (Context, BaseUrl),
) -> Result<Response> {
    let found = identity.get::<Role>(&id).await;
    let global = || vec![("target.role.domain_id", "None".to_owned())];
    context.permit(&found.as_ref().map_or_else(|_| global(), Role::target))?;
    reply::one(&base, &found?)
}

/// Roles that something names by their ids, but for those that are gone.
pub async fn named(identity: &Identity, base: &BaseUrl, ids: &[String]) -> Result<Value> {
    let mut roles = Vec::new();
    for id in ids {
        match identity.get::<Role>(id).await {
            Err(Error::NotFound { .. }) => {}
            role => roles.push(reply::shown(base, &role?)?),
        }
    }
    Ok(roles.into())
}
