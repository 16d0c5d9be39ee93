//! `/v2/metadefs/namespaces`.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::LOCATION;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::clock::Timestamp;
use kodiak_service::page::{Filter, Query};
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::{Map, Value, json};
use uuid::Uuid;

use super::{filtered, items, permitted, read_item, target};
use crate::Images;
use crate::api::shown::time;
use crate::api::{DONE, own, paging, viewer};
use crate::manager::Definitions;
use crate::model::{Item, Kind, Namespace, Scope, short};

const ALL: &str = "/v2/metadefs/namespaces";
const SORT: &[Filter] =
    &[Filter::text("namespace"), Filter::number("created_at"), Filter::number("updated_at")];
const PAGE: usize = 25;

pub fn routes() -> Routes<Images> {
    const ONE: &str = "/v2/metadefs/namespaces/{namespace}";
    Routes::new()
        .get(ALL, "get_metadef_namespaces", list)
        .post(ALL, "add_metadef_namespace", create)
        .get(ONE, "get_metadef_namespace", show)
        .put(ONE, "modify_metadef_namespace", update)
        .delete(ONE, "delete_metadef_namespace", delete)
}

/// A namespace; its parts beside it, those of each kind together.
fn shown(namespace: &Namespace, parts: &[Item], prefix: &str) -> Value {
    let mut shown = json!({
        "namespace": namespace.namespace,
        "display_name": namespace.display_name,
        "description": namespace.description,
        "visibility": namespace.visibility,
        "protected": namespace.protected,
        "owner": namespace.owner,
        "created_at": time(namespace.created_at),
        "updated_at": time(namespace.updated_at),
        "self": format!("{ALL}/{}", namespace.namespace),
        "schema": "/v2/schemas/metadefs/namespace",
    });
    // The schema allows no null: a field without a value is left out.
    if let Value::Object(fields) = &mut shown {
        fields.retain(|_, value| !value.is_null());
    }
    for kind in Kind::ALL {
        let of_kind = parts.iter().filter(|item| item.kind == *kind);
        let mut found = of_kind
            .map(|item| (item.name.clone(), items::shown(&namespace.namespace, item, prefix)))
            .peekable();
        if found.peek().is_none() {
            continue;
        }
        shown[kind.word()] = match kind {
            Kind::Property => {
                found.map(|(name, item)| (format!("{prefix}{name}"), item)).collect::<Map<_, _>>().into()
            }
            _ => found.map(|(_, item)| item).collect::<Vec<_>>().into(),
        };
    }
    shown
}

async fn list(State(images): State<Images>, (context, query): (Context, Query)) -> Result<Json<Value>> {
    context.permit(&own(&context))?;
    let viewer = viewer(&context);
    let select = filtered(Images::namespaces(&viewer), &query)?;
    let marker = match query.one("marker")? {
        Some(name) => Some(images.namespace(&viewer, name).await?.id),
        None => None,
    };
    let request =
        paging::Request { limit: paging::limit(&query, PAGE)?, marker, order: paging::order(&query)? };
    let page = request.page(&images, select, SORT).await?;
    let mut namespaces = Vec::new();
    for namespace in &page.items {
        let types = images.items(&namespace.id, Some(Kind::ResourceType)).await?;
        namespaces.push(shown(namespace, &types, ""));
    }
    let first = crate::api::query::again(ALL, &query, None);
    let mut body =
        json!({ "namespaces": namespaces, "first": first, "schema": "/v2/schemas/metadefs/namespaces" });
    let last = page.next.and(page.items.last());
    paging::link(&mut body, ALL, &query, last.map(|last| last.namespace.as_str()));
    Ok(Json(body))
}

/// What a body says of the namespace itself; the rest are its parts.
fn read(context: &Context, body: &Attributes) -> Result<Namespace> {
    let now = Timestamp::now();
    let name =
        short("namespace", body.get("namespace"), 80)?.filter(|name| !name.is_empty() && !name.contains('/'));
    let visibility = match short("visibility", body.get("visibility"), 80)? {
        None => Scope::Private,
        Some(word) => {
            Scope::called(&word).ok_or_else(|| Error::invalid("'visibility' must be public or private"))?
        }
    };
    let flag = |value: &Value| value.as_bool().ok_or_else(|| Error::invalid("'protected' must be a boolean"));
    Ok(Namespace {
        id: Uuid::new_v4().to_string(),
        namespace: name.ok_or_else(|| Error::invalid("'namespace' is a required property"))?,
        display_name: short("display_name", body.get("display_name"), 80)?,
        description: short("description", body.get("description"), 500)?,
        visibility,
        protected: body.get("protected").map_or(Ok(false), flag)?,
        owner: short("owner", body.get("owner"), 255)?.or(viewer(context).project),
        created_at: now,
        updated_at: now,
    })
}

fn parts(body: &Attributes) -> Result<Definitions> {
    let mut parts = Definitions::new();
    for kind in Kind::ALL {
        let given: Vec<Value> = match body.get(kind.word()) {
            None | Some(Value::Null) => continue,
            Some(Value::Array(items)) if *kind != Kind::Property => items.clone(),
            Some(Value::Object(properties)) if *kind == Kind::Property => {
                let named = |(name, value): (&String, &Value)| {
                    let mut value = value.clone();
                    value.as_object_mut().map(|value| value.insert("name".into(), name.clone().into()));
                    value
                };
                properties.iter().map(named).collect()
            }
            Some(_) => return Err(Error::invalid(format!("'{}' has the wrong JSON type", kind.word()))),
        };
        for item in given {
            let Value::Object(item) = item else {
                return Err(Error::invalid(format!("Each entry of '{}' must be an object", kind.word())));
            };
            let (name, body) = read_item(*kind, item)?;
            parts.push((*kind, name, body));
        }
    }
    Ok(parts)
}

async fn create(
    State(images): State<Images>,
    context: Context,
    Body(body): Body<Attributes>,
) -> Result<Response> {
    let namespace = read(&context, &body)?;
    context.permit(&target(&namespace))?;
    images.create_namespace(namespace.clone(), parts(&body)?).await?;
    let location = format!("{ALL}/{}", namespace.namespace);
    let items = images.items(&namespace.id, None).await?;
    Ok((StatusCode::CREATED, [(LOCATION, location)], Json(shown(&namespace, &items, ""))).into_response())
}

async fn show(
    State(images): State<Images>,
    Path(name): Path<String>,
    (context, query): (Context, Query),
) -> Result<Json<Value>> {
    let namespace = permitted(&images, &context, &name).await?;
    let items = images.items(&namespace.id, None).await?;
    let prefix = query.get("resource_type").map(|wanted| items::prefix(&items, wanted));
    Ok(Json(shown(&namespace, &items, &prefix.unwrap_or_default())))
}

async fn update(
    State(images): State<Images>,
    Path(name): Path<String>,
    context: Context,
    Body(body): Body<Attributes>,
) -> Result<Json<Value>> {
    let known = permitted(&images, &context, &name).await?;
    let new = read(&context, &body)?;
    let new = Namespace { id: known.id, created_at: known.created_at, ..new };
    images.update_namespace(new.clone()).await?;
    Ok(Json(shown(&new, &[], "")))
}

async fn delete(
    State(images): State<Images>,
    Path(name): Path<String>,
    context: Context,
) -> Result<StatusCode> {
    let namespace = permitted(&images, &context, &name).await?;
    images.delete_namespace(&namespace).await?;
    Ok(DONE)
}
