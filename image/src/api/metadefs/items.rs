//! What is in a namespace: objects, properties, tags, and the resource types that they are for. All are served alike.

use axum::Json;
use axum::extract::{Path, State};
use http::StatusCode;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::db::Select;
use kodiak_service::page::{Filter, MAX_PAGE, Page, Query};
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::{Map, Value, json};

use super::{filtered, path, permitted, read_item};
use crate::Images;
use crate::api::query::again;
use crate::api::shown::time;
use crate::api::{DONE, own, paging};
use crate::model::{Item, Kind, Namespace};

const SORT: &[Filter] = &[Filter::text("name"), Filter::number("created_at"), Filter::number("updated_at")];

/// What properties are for, whoever has named it.
const TYPES: [&str; 5] = [
    "OS::Glance::Image",
    "OS::Cinder::Volume",
    "OS::Nova::Flavor",
    "OS::Nova::Aggregate",
    "OS::Nova::Server",
];

/// One kind of parts, as a type: each has its routes.
pub trait Part: Send + 'static {
    const KIND: Kind;
}

macro_rules! parts {
    ($($name:ident),*) => {$(
        struct $name;

        impl Part for $name {
            const KIND: Kind = Kind::$name;
        }
    )*};
}

parts!(Object, Property, Tag, ResourceType);

pub fn routes() -> Routes<Images> {
    const OBJECTS: &str = "/v2/metadefs/namespaces/{namespace}/objects";
    const OBJECT: &str = "/v2/metadefs/namespaces/{namespace}/objects/{name}";
    const PROPERTIES: &str = "/v2/metadefs/namespaces/{namespace}/properties";
    const PROPERTY: &str = "/v2/metadefs/namespaces/{namespace}/properties/{name}";
    const TAGS: &str = "/v2/metadefs/namespaces/{namespace}/tags";
    const TAG: &str = "/v2/metadefs/namespaces/{namespace}/tags/{name}";
    const TYPES: &str = "/v2/metadefs/namespaces/{namespace}/resource_types";
    Routes::new()
        .get(OBJECTS, "get_metadef_objects", list::<Object>)
        .post(OBJECTS, "add_metadef_object", create::<Object>)
        .delete(OBJECTS, "delete_metadef_object", clear::<Object>)
        .get(OBJECT, "get_metadef_object", show::<Object>)
        .put(OBJECT, "modify_metadef_object", update::<Object>)
        .delete(OBJECT, "delete_metadef_object", delete::<Object>)
        .get(PROPERTIES, "get_metadef_properties", list::<Property>)
        .post(PROPERTIES, "add_metadef_property", create::<Property>)
        .delete(PROPERTIES, "remove_metadef_property", clear::<Property>)
        .get(PROPERTY, "get_metadef_property", show::<Property>)
        .put(PROPERTY, "modify_metadef_property", update::<Property>)
        .delete(PROPERTY, "remove_metadef_property", delete::<Property>)
        .get(TAGS, "get_metadef_tags", list::<Tag>)
        .post(TAGS, "add_metadef_tags", replace_tags)
        .delete(TAGS, "delete_metadef_tags", clear::<Tag>)
        .get(TAG, "get_metadef_tag", show::<Tag>)
        .post(TAG, "add_metadef_tag", create_tag)
        .put(TAG, "modify_metadef_tag", update::<Tag>)
        .delete(TAG, "delete_metadef_tag", delete::<Tag>)
        .get(TYPES, "list_metadef_resource_types", list::<ResourceType>)
        .post(TYPES, "add_metadef_resource_type_association", create::<ResourceType>)
        .delete(
            "/v2/metadefs/namespaces/{namespace}/resource_types/{name}",
            "remove_metadef_resource_type_association",
            delete::<ResourceType>,
        )
        .get("/v2/metadefs/resource_types", "get_metadef_resource_types", resource_types)
}

/// What stands before names of properties where they are used for a resource type.
pub fn prefix(items: &[Item], resource_type: &str) -> String {
    let found = items.iter().find(|item| item.kind == Kind::ResourceType && item.name == resource_type);
    found.and_then(|item| item.body.get("prefix")?.as_str()).unwrap_or_default().to_owned()
}

/// A part as clients see it.
pub fn shown(namespace: &str, item: &Item, prefix: &str) -> Value {
    let mut shown = item.body.clone();
    shown.insert("name".into(), item.name.clone().into());
    if let Some(Value::Object(properties)) = shown.get_mut("properties").filter(|_| !prefix.is_empty()) {
        *properties =
            properties.iter().map(|(name, value)| (format!("{prefix}{name}"), value.clone())).collect();
    }
    if item.kind == Kind::Property {
        return shown.into();
    }
    shown.insert("created_at".into(), time(item.created_at).into());
    shown.insert("updated_at".into(), time(item.updated_at).into());
    if matches!(item.kind, Kind::Object | Kind::Tag) {
        shown.insert("self".into(), path(namespace, item.kind, &item.name).into());
        shown.insert("schema".into(), format!("/v2/schemas/metadefs/{}", item.kind.single()).into());
    }
    shown.into()
}

async fn list<P: Part>(
    State(images): State<Images>,
    Path(namespace): Path<String>,
    (context, query): (Context, Query),
) -> Result<Json<Value>> {
    let found = permitted(&images, &context, &namespace).await?;
    let (kind, shown) = (P::KIND.word(), |item: &Item| shown(&namespace, item, ""));
    if matches!(P::KIND, Kind::Property | Kind::ResourceType) {
        let items = images.items(&found.id, Some(P::KIND)).await?;
        let items: Value = match P::KIND {
            Kind::Property => items.iter().map(|item| (item.name.clone(), shown(item))).collect(),
            _ => items.iter().map(shown).collect(),
        };
        return Ok(Json(json!({ kind: items })));
    }
    let page = page(&images, &found, P::KIND, &query).await?;
    let items: Vec<Value> = page.items.iter().map(shown).collect();
    let path = format!("/v2/metadefs/namespaces/{namespace}/{kind}");
    let schema = format!("/v2/schemas/metadefs/{kind}");
    let mut body = json!({ kind: items, "schema": schema, "first": again(&path, &query, None) });
    paging::link(&mut body, &path, &query, page.next.and(page.items.last()).map(|last| last.name.as_str()));
    Ok(Json(body))
}

/// A page of objects or tags. The marker is a name. `visibility` and `resource_types` test the namespace.
async fn page(images: &Images, namespace: &Namespace, kind: Kind, query: &Query) -> Result<Page<Item>> {
    let marker = match query.one("marker")? {
        Some(name) => Some(images.item(&namespace.id, kind, name).await?.id),
        None => None,
    };
    let mut order = match query.get("sort_key").or(query.get("sort_dir")) {
        Some(_) => paging::order(query)?,
        None => vec![("created_at", "asc")],
    };
    if order.iter().all(|(key, _)| *key != "name") {
        order.push(("name", "asc"));
    }
    let mut limit = paging::limit(query, MAX_PAGE)?;
    let matching = filtered(Select::new().equal("id", &namespace.id), query)?;
    if matching.count(&mut *images.db.read().await?).await? == 0 {
        limit = 0;
    }
    let select = Select::new().equal("namespace_id", &namespace.id).equal("kind", kind);
    paging::Request { limit, marker, order }.page(images, select, SORT).await
}

async fn create<P: Part>(
    State(images): State<Images>,
    Path(namespace): Path<String>,
    context: Context,
    Body(body): Body<Attributes>,
) -> Result<(StatusCode, Json<Value>)> {
    let found = permitted(&images, &context, &namespace).await?;
    let (name, body) = read_item(P::KIND, body)?;
    let made = images.add_items(&found.id, vec![(P::KIND, name, body)], None).await?;
    let made = made.first().ok_or_else(|| Error::internal("failed to create the metadata definition"))?;
    Ok((StatusCode::CREATED, Json(shown(&namespace, made, ""))))
}

async fn create_tag(
    State(images): State<Images>,
    Path((namespace, name)): Path<(String, String)>,
    context: Context,
) -> Result<(StatusCode, Json<Value>)> {
    let body = Map::from_iter([("name".to_owned(), Value::from(name))]);
    create::<Tag>(State(images), Path(namespace), context, Body(body)).await
}

/// All tags at once.
async fn replace_tags(
    State(images): State<Images>,
    Path(namespace): Path<String>,
    (context, headers): (Context, http::HeaderMap),
    Body(body): Body<Attributes>,
) -> Result<(StatusCode, Json<Value>)> {
    let found = permitted(&images, &context, &namespace).await?;
    let tags = body.get("tags").and_then(Value::as_array).cloned();
    let tags = tags.ok_or_else(|| Error::invalid("'tags' is a required property"))?;
    let read = |tag: Value| {
        let Value::Object(tag) = tag else {
            return Err(Error::invalid("Each tag must be an object with a 'name'."));
        };
        read_item(Kind::Tag, tag).map(|(name, body)| (Kind::Tag, name, body))
    };
    let tags = tags.into_iter().map(read).collect::<Result<_>>()?;
    let appends =
        headers.get("x-openstack-append").is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"));
    if !appends && !images.items(&found.id, Some(Kind::Tag)).await?.is_empty() {
        found.check_unprotected()?;
    }
    let made = images.add_items(&found.id, tags, (!appends).then_some(Kind::Tag)).await?;
    let made: Vec<Value> = made.iter().map(|tag| json!({ "name": tag.name })).collect();
    Ok((StatusCode::CREATED, Json(json!({ "tags": made }))))
}

async fn clear<P: Part>(
    State(images): State<Images>,
    Path(namespace): Path<String>,
    context: Context,
) -> Result<StatusCode> {
    let found = permitted(&images, &context, &namespace).await?;
    found.check_unprotected()?;
    images.add_items(&found.id, Vec::new(), Some(P::KIND)).await?;
    Ok(DONE)
}

async fn show<P: Part>(
    State(images): State<Images>,
    Path((namespace, name)): Path<(String, String)>,
    (context, query): (Context, Query),
) -> Result<Json<Value>> {
    let found = permitted(&images, &context, &namespace).await?;
    let prefix = match query.get("resource_type") {
        Some(wanted) => prefix(&images.items(&found.id, Some(Kind::ResourceType)).await?, wanted),
        None => String::new(),
    };
    let bare = name.strip_prefix(&prefix).unwrap_or(&name);
    Ok(Json(shown(&namespace, &images.item(&found.id, P::KIND, bare).await?, &prefix)))
}

async fn update<P: Part>(
    State(images): State<Images>,
    Path((namespace, name)): Path<(String, String)>,
    context: Context,
    Body(body): Body<Attributes>,
) -> Result<Json<Value>> {
    let found = permitted(&images, &context, &namespace).await?;
    let item = images.item(&found.id, P::KIND, &name).await?;
    let (name, body) = read_item(P::KIND, body)?;
    let item = images.update_item(Item { name, body, ..item }).await?;
    Ok(Json(shown(&namespace, &item, "")))
}

async fn delete<P: Part>(
    State(images): State<Images>,
    Path((namespace, name)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    let found = permitted(&images, &context, &namespace).await?;
    let item = images.item(&found.id, P::KIND, &name).await?;
    found.check_unprotected()?;
    images.delete_item(&item.id).await?;
    Ok(DONE)
}

async fn resource_types(State(images): State<Images>, context: Context) -> Result<Json<Value>> {
    context.permit(&own(&context))?;
    let mut names: Vec<String> = TYPES.map(String::from).into();
    for item in images.resource_types().await? {
        if !names.contains(&item.name) {
            names.push(item.name);
        }
    }
    let types: Vec<Value> = names.into_iter().map(|name| json!({ "name": name })).collect();
    Ok(Json(json!({ "resource_types": types })))
}
