//! Answers in Keystone's shape: a thing under its name, with links.

use axum::Json;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Page;
use kodiak_service::{Error, Result};
use serde_json::{Value, json};

use crate::manager::Resource;

/// A record with a link to itself.
pub fn shown<R: Resource>(base: &BaseUrl, record: &R) -> Result<Value> {
    let mut shown = record.shown().map_err(Error::internal)?;
    shown["links"] = json!({ "self": format!("{}/v3/{}", base.0, record.path()) });
    Ok(shown)
}

/// `{"region": {…}}`
pub fn one<R: Resource>(base: &BaseUrl, record: &R) -> Result<Response> {
    Ok(Json(json!({ R::KIND: shown(base, record)? })).into_response())
}

/// The same for one that is new.
pub fn created<R: Resource>(base: &BaseUrl, record: &R) -> Result<Response> {
    Ok((StatusCode::CREATED, one(base, record)?).into_response())
}

/// `{"regions": […], "links": {…}}`; `path` is where the list is.
pub fn list<R: Resource>(base: &BaseUrl, path: &str, page: Page<R>) -> Result<Response> {
    let shown = page.items.iter().map(|record| shown(base, record)).collect::<Result<Vec<_>>>()?;
    Ok(items::<R>(base, path, shown, page.next))
}

/// The same for things that show more than their records; `next` is the query for the next page.
pub fn items<R: Resource>(base: &BaseUrl, path: &str, items: Vec<Value>, next: Option<String>) -> Response {
    collection(base, path, R::PLURAL, items, next)
}

/// A list under `name`. One that continues also has a top-level `next`: openstacksdk ignores `links.next`, and fails on a
/// `Link` header.
pub fn collection(
    base: &BaseUrl,
    path: &str,
    name: &str,
    items: Vec<Value>,
    next: Option<String>,
) -> Response {
    let address = format!("{}{path}", base.0);
    let next = next.map(|query| format!("{address}?{query}"));
    let mut body = json!({ "links": { "self": address, "previous": null, "next": next } });
    body[name] = items.into();
    if let Some(next) = next {
        body["truncated"] = true.into();
        body["next"] = next.into();
    }
    Json(body).into_response()
}
