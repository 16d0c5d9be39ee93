//! `/v3/domains`.

use axum::extract::State;
use axum::response::Response;
use http::Uri;
use kodiak_service::body::{Attributes, Body, unwrap};
use kodiak_service::db::Select;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::Value;

use super::crud::{delete, show, update};
use super::reply;
use crate::Identity;
use crate::manager::Resource;
use crate::model::{DEFAULT_DOMAIN, Domain};

pub fn routes() -> Routes<Identity> {
    Routes::new()
        .get("/v3/domains", "identity:list_domains", list)
        .post("/v3/domains", "identity:create_domain", create)
        .get("/v3/domains/{id}", "identity:get_domain", show::<Domain>)
        .patch("/v3/domains/{id}", "identity:update_domain", update::<Domain>)
        .delete("/v3/domains/{id}", "identity:delete_domain", delete::<Domain>)
}

/// A domain-scoped token lists only its own domain.
async fn list(
    State(identity): State<Identity>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    context.permit(&context.domain().map(|id| ("target.domain.id", id.to_owned())).into_iter().collect())?;
    let page = identity.list_in_domain(&context, &query, "id", Select::<Domain>::new()).await?;
    reply::list(&base, uri.path(), page)
}

async fn create(
    State(identity): State<Identity>,
    (context, base): (Context, BaseUrl),
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let mut given = unwrap(body, Domain::KIND)?;
    let id = explicit_id(given.remove("explicit_domain_id"))?;
    let mut draft: Domain = identity.draft(given, DEFAULT_DOMAIN)?;
    if let Some(id) = id {
        draft.id = id;
    }
    context.permit(&draft.target())?;
    reply::created(&base, &identity.create_domain(draft).await?)
}

/// An explicit ID has the form of a generated one, as in Keystone.
fn explicit_id(given: Option<Value>) -> Result<Option<String>> {
    let is_digit = |digit: u8| digit.is_ascii_digit() || (b'a'..=b'f').contains(&digit);
    match given {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(id)) if id.len() == 32 && id.bytes().all(is_digit) => Ok(Some(id)),
        Some(other) => Err(Error::invalid(format!(
            "Invalid input for field 'explicit_domain_id': {other}. Use a UUID in lower case without dashes."
        ))),
    }
}
