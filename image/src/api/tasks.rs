//! `/v2/tasks`: all imports, for whoever administrates them; and the older way to ask for one.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::header::LOCATION;
use http::{HeaderMap, StatusCode};
use kodiak_service::body::{Attributes, Body, overlay};
use kodiak_service::{Context, Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::images::described;
use super::{asked, own, shown};
use crate::Images;
use crate::manager::BARE;
use crate::model::IMPORT;

pub fn routes() -> Routes<Images> {
    const RULE: &str = "tasks_api_access";
    Routes::new().get("/v2/tasks", RULE, list).post("/v2/tasks", RULE, create).get(
        "/v2/tasks/{task}",
        RULE,
        show,
    )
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

async fn list(State(images): State<Images>, context: Context) -> Result<Json<Value>> {
    context.permit(&own(&context))?;
    let tasks = images.tasks(None).await?;
    let tasks: Vec<Value> = tasks.iter().map(|task| shown::task(task, false)).collect();
    Ok(Json(json!({ "tasks": tasks, "first": "/v2/tasks", "schema": "/v2/schemas/tasks" })))
}

async fn show(State(images): State<Images>, Path(id): Path<String>, context: Context) -> Result<Json<Value>> {
    context.permit(&own(&context))?;
    Ok(Json(shown::task(&images.task(&id).await?, true)))
}
