//! `/v2/tasks`: all imports, for whoever administrates them; and the older way to ask for one.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::header::LOCATION;
use http::{HeaderMap, StatusCode};
use kodiak_service::body::{Attributes, Body, overlay};
use kodiak_service::db::Select;
use kodiak_service::page::{Filter, Page, Query};
use kodiak_service::{Context, Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::images::described;
use super::query::again;
use super::{asked, own, paging, shown};
use crate::Images;
use crate::manager::BARE;
use crate::model::{IMPORT, Progress, TASK_TYPES, Task};

const ALL: &str = "/v2/tasks";
const SORT: &[Filter] = &[
    Filter::text("id"),
    Filter::text("type").column("kind"),
    Filter::text("status"),
    Filter::number("created_at"),
    Filter::number("updated_at"),
    Filter::number("expires_at"),
];

pub fn routes() -> Routes<Images> {
    const RULE: &str = "tasks_api_access";
    Routes::new().get(ALL, RULE, list).post(ALL, RULE, create).get("/v2/tasks/{task}", RULE, show)
}

#[derive(Deserialize)]
struct New {
    #[serde(rename = "type")]
    kind: String,
    input: Attributes,
}

#[derive(Deserialize)]
struct Input {
    import_from: String,
    /// What the bytes there are.
    import_from_format: String,
    image_properties: Attributes,
}

async fn create(
    State(images): State<Images>,
    (context, headers): (Context, HeaderMap),
    Body(New { kind, input }): Body<New>,
) -> Result<Response> {
    context.permit(&own(&context))?;
    if kind != IMPORT {
        return Err(Error::invalid(format!("Only tasks of type '{IMPORT}' can be created.")));
    }
    let Input { import_from, import_from_format, image_properties: mut about } =
        overlay(json!({}), input.clone())?;
    for (name, usual) in [("disk_format", import_from_format.as_str()), ("container_format", BARE)] {
        about.entry(name).or_insert_with(|| usual.into());
    }
    let asked = asked(&context, &headers, input);
    let image = described(&images, &context, about)?;
    let task = images.import_new(image, import_from, asked).await?;
    let path = format!("/v2/tasks/{}", task.id);
    Ok((StatusCode::CREATED, [(LOCATION, path)], Json(shown::task(&task, true))).into_response())
}

async fn list(State(images): State<Images>, (context, query): (Context, Query)) -> Result<Json<Value>> {
    context.permit(&own(&context))?;
    let page = page(&images, Select::new(), &query).await?;
    let tasks: Vec<Value> = page.items.iter().map(|task| shown::task(task, false)).collect();
    let mut body =
        json!({ "tasks": tasks, "first": again(ALL, &query, None), "schema": "/v2/schemas/tasks" });
    paging::link(&mut body, ALL, &query, page.next.and(page.items.last()).map(|last| last.id.as_str()));
    Ok(Json(body))
}

/// The page of these tasks that a query asks for.
pub async fn page(images: &Images, mut select: Select<Task>, query: &Query) -> Result<Page<Task>> {
    let unknown = |name: &str, value: &str, known: &[&str]| {
        Error::invalid(format!("Invalid {name} value: {value}. Use one of: {}.", known.join(", ")))
    };
    let statuses: Vec<&str> = Progress::ALL.iter().map(|status| status.word()).collect();
    for (name, column, known) in [("status", "status", &statuses[..]), ("type", "kind", &TASK_TYPES[..])] {
        select = match query.one(name)? {
            Some(value) if known.contains(&value) => select.equal(column, value),
            Some(value) => return Err(unknown(name, value, known)),
            None => select,
        };
    }
    let request = paging::Request {
        limit: paging::limit(query, paging::MAX_PAGE)?,
        marker: query.one("marker")?.map(ToOwned::to_owned),
        order: paging::order(query)?,
    };
    request.page(images, select, SORT).await
}

async fn show(State(images): State<Images>, Path(id): Path<String>, context: Context) -> Result<Json<Value>> {
    context.permit(&own(&context))?;
    Ok(Json(shown::task(&images.task(&id).await?, true)))
}
