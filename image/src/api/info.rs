//! `/v2/info`: what the service can do, and what a project has.

use axum::Json;
use axum::extract::State;
use kodiak_service::{Context, Result, Routes};
use serde_json::{Map, Value, json};

use super::{own, viewer};
use crate::manager::METHODS;
use crate::model::{STORE, WEB};
use crate::{Catalogue, Images};

pub fn routes() -> Routes<Images> {
    Routes::new()
        .get("/v2/info/catalogue", "get_images", catalogue)
        .get("/v2/info/import", "get_info", import)
        .get("/v2/info/stores", "get_info", stores)
        .get("/v2/info/stores/detail", "stores_info_detail", detail)
        .get("/v2/info/usage", "get_usage", usage)
}

async fn catalogue(State(images): State<Images>, context: Context) -> Result<Json<Catalogue>> {
    context.permit(&own(&context))?;
    Ok(Json(images.catalogue.get().cloned().unwrap_or_default()))
}

async fn import() -> Json<Value> {
    let methods = json!({ "description": "Import methods available.", "type": "array", "value": METHODS });
    Json(json!({ "import-methods": methods }))
}

fn store((name, kind): (&str, &str)) -> Value {
    let mut store = json!({ "id": name, "description": format!("Chunks in an external store: {kind}") });
    if name == STORE {
        (store["description"], store["default"]) = ("Chunks in the object store".into(), "true".into());
    }
    store
}

/// The one that keeps nothing: where images are that stay elsewhere.
fn web() -> Value {
    json!({ "id": WEB, "description": "Image locations on HTTP servers", "read-only": "true" })
}

async fn stores(State(images): State<Images>) -> Json<Value> {
    Json(json!({ "stores": images.stores().into_iter().map(store).chain([web()]).collect::<Vec<_>>() }))
}

async fn detail(State(images): State<Images>, context: Context) -> Result<Json<Value>> {
    context.permit(&own(&context))?;
    let mut stores = Vec::new();
    for (name, kind) in images.stores() {
        let mut store = store((name, kind));
        (store["type"], store["weight"]) = (kind.into(), 0.into());
        store["properties"] =
            json!({ "chunk_size": images.chunk_size(), "stored": images.stored(name).await? });
        stores.push(store);
    }
    let mut store = web();
    (store["type"], store["weight"], store["properties"]) = (WEB.into(), 0.into(), json!({}));
    stores.push(store);
    Ok(Json(json!({ "stores": stores })))
}

async fn usage(State(images): State<Images>, context: Context) -> Result<Json<Value>> {
    context.permit(&own(&context))?;
    let usages = images.usage(&viewer(&context).project.unwrap_or_default()).await?;
    let shown = |usage: kodiak_service::quota::Usage| {
        (usage.name.to_string(), json!({ "usage": usage.used, "limit": usage.limit }))
    };
    let usage: Map<String, Value> = usages.into_iter().map(shown).collect();
    Ok(Json(json!({ "usage": usage })))
}
