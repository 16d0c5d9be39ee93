//! `/v3/auth/{catalog,projects,domains,system}`: what the asker can get a token for, and find with it.

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::Uri;
use kodiak_service::context::Scope;
use kodiak_service::db::Select;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes, values};
use serde_json::json;

use super::projects::tagged;
use super::reply;
use crate::Identity;
use crate::model::{Domain, Place, Project};
use crate::store::access::REACHED;

pub fn routes() -> Routes<Identity> {
    Routes::new()
        .get("/v3/auth/catalog", "identity:get_auth_catalog", catalog)
        .get("/v3/auth/projects", "identity:get_auth_projects", projects)
        .get("/v3/auth/domains", "identity:get_auth_domains", domains)
        .get("/v3/auth/system", "identity:get_auth_system", system)
}

async fn catalog(
    State(identity): State<Identity>,
    (uri, context, base): (Uri, Context, BaseUrl),
) -> Result<Response> {
    if context.asker().scope == Scope::Unscoped {
        return Err(Error::Forbidden("identity:get_auth_catalog".into()));
    }
    let catalog = identity.catalog(context.asker(), base.host()).await?;
    let links = json!({ "self": format!("{}{}", base.0, uri.path()) });
    Ok(Json(json!({ "catalog": catalog, "links": links })).into_response())
}

async fn projects(
    State(identity): State<Identity>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    let me = &context.asker().user.id;
    let select = Select::<Project>::new().equal("is_domain", false).equal("enabled", true);
    let select = tagged(select.and(REACHED, values![me, me, me, me]), &query)?;
    reply::list(&base, uri.path(), identity.list(&query, select).await?)
}

async fn domains(
    State(identity): State<Identity>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    let me = &context.asker().user.id;
    let select = Select::<Domain>::new().equal("enabled", true).and(REACHED, values![me, me, me, me]);
    reply::list(&base, uri.path(), identity.list(&query, select).await?)
}

async fn system(
    State(identity): State<Identity>,
    (uri, context, base): (Uri, Context, BaseUrl),
) -> Result<Response> {
    let has_roles = identity.has_roles(&context.asker().user.id, &Place::System).await?;
    let system = if has_roles { vec![json!({ "all": true })] } else { Vec::new() };
    let links = json!({ "self": format!("{}{}", base.0, uri.path()) });
    Ok(Json(json!({ "system": system, "links": links })).into_response())
}
