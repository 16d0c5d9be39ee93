//! The five verbs for any [`Resource`]. A route names one of them where a resource does nothing of its own:
//! `.get("/v3/regions", "identity:list_regions", list::<Region>)`.

use axum::extract::{Path, State};
use axum::response::Response;
use http::{StatusCode, Uri};
use kodiak_service::body::{Attributes, Body, unwrap};
use kodiak_service::db::Select;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result};

use super::reply;
use crate::Identity;
use crate::manager::Resource;
use crate::model::DEFAULT_DOMAIN;

/// All that the query lets through. Who acts on a domain sees only what is in it.
pub async fn list<R: Resource>(
    State(identity): State<Identity>,
    uri: Uri,
    (context, base, query): (Context, BaseUrl, Query),
) -> Result<Response> {
    permit_list(&context, &query)?;
    let select = Select::<R>::new();
    let page = match R::COLUMNS.contains(&"domain_id") {
        true => identity.list_in_domain(&context, &query, "domain_id", select).await?,
        false => identity.list(&query, select).await?,
    };
    reply::list(&base, uri.path(), page)
}

/// Authorizes a list. Returns the domain of the filter or the token, or an empty string for all domains.
pub fn permit_list(context: &Context, query: &Query) -> Result<String> {
    let domain = query.get("domain_id").or(context.domain()).unwrap_or_default();
    context.permit(&vec![("target.domain_id", domain.to_owned())])?;
    Ok(domain.to_owned())
}

/// One.
pub async fn show<R: Resource>(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (context, base): (Context, BaseUrl),
) -> Result<Response> {
    let record = context.permit_found(identity.get::<R>(&id).await, R::target)?;
    reply::one(&base, &record)
}

/// Makes one.
pub async fn create<R: Resource>(
    State(identity): State<Identity>,
    (context, base): (Context, BaseUrl),
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let given = unwrap(body, R::KIND)?;
    let draft: R = identity.draft(given, context.domain().unwrap_or(DEFAULT_DOMAIN))?;
    context.permit(&draft.target())?;
    reply::created(&base, &identity.create(draft).await?)
}

/// Makes one with the id that the path says.
pub async fn put<R: Resource>(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (context, base): (Context, BaseUrl),
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let mut given = unwrap(body, R::KIND)?;
    if given.get("id").is_some_and(|given| *given != *id) {
        return Err(Error::invalid(format!(
            "The {} ID in the request body does not match the ID in the URL.",
            R::KIND
        )));
    }
    given.insert("id".into(), id.into());
    let draft: R = identity.draft(given, DEFAULT_DOMAIN)?;
    context.permit(&draft.target())?;
    reply::created(&base, &identity.create(draft).await?)
}

/// Changes the attributes that are given.
pub async fn update<R: Resource>(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (context, base): (Context, BaseUrl),
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let given = unwrap(body, R::KIND)?;
    context.permit_found(identity.get::<R>(&id).await, R::target)?;
    reply::one(&base, &identity.update::<R>(&id, given).await?)
}

/// Deletes one.
pub async fn delete<R: Resource>(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    context: Context,
) -> Result<StatusCode> {
    context.permit_found(identity.get::<R>(&id).await, R::target)?;
    identity.delete::<R>(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}
