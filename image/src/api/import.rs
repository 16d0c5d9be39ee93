//! `/v2/images/{image}/import`, and what has become of imports.

use axum::Json;
use axum::extract::{Path, State};
use http::{HeaderMap, StatusCode};
use kodiak_service::body::{Attributes, Body};
use kodiak_service::context::token;
use kodiak_service::db::Select;
use kodiak_service::page::Query;
use kodiak_service::policy::Target;
use kodiak_service::{Context, Error, Result, Routes, values};
use serde_json::{Value, json};

use super::{DONE, asked, paging, permitted, shown, target, viewer};
use crate::Images;
use crate::checksum::Checksum;
use crate::manager::{METHODS, Method, Remote, Stores};
use crate::model::{IMPORT, Image, STORE, WEB};

/// The header that names one store, as `glance image-import --store` sends it.
const STORE_HEADER: &str = "x-image-meta-store";
/// The fields of `method`, and the import method that each belongs to.
const METHOD_FIELDS: [(&str, &str); 4] = [
    ("uri", "web-download"),
    ("checksum", "web-download"),
    ("glance_region", "glance-download"),
    ("glance_image_id", "glance-download"),
];

pub fn routes() -> Routes<Images> {
    Routes::new()
        .post("/v2/images/{image}/import", "modify_image", import)
        .get("/v2/images/{image}/tasks", "get_image", tasks)
        .delete("/v2/stores/{store}/{image}", "delete_image_location", delete_from_store)
}

async fn import(
    State(images): State<Images>,
    Path(id): Path<String>,
    (context, headers): (Context, HeaderMap),
    Body(body): Body<Attributes>,
) -> Result<StatusCode> {
    let method =
        body.get("method").ok_or_else(|| Error::invalid("Import request requires a 'method' field."))?;
    let name = method["name"].as_str();
    let name = name.ok_or_else(|| Error::invalid("Import request requires a 'name' field."))?;
    let image = permitted(&images, &context, &id).await?;
    let mut stores = wanted_stores(&images, &body, &headers)?;
    let wanted = match name {
        "glance-direct" => Method::Direct,
        "web-download" => from_web(method)?,
        "glance-download" => from_region(&images, &id, (&context, &headers), method)?,
        "copy-image" => {
            if stores.names.is_empty() {
                stores.names.push(STORE.into());
            }
            may_copy(&context, &image, (&stores, &body))?;
            Method::Copy
        }
        _ => {
            return Err(Error::invalid(format!(
                "Unknown import method name '{name}'. Available methods: {}.",
                METHODS.join(", ")
            )));
        }
    };
    check_method_fields(name, method)?;
    let asked = asked(&context, &headers, body);
    images.import(&id, (wanted, stores), asked).await?;
    Ok(StatusCode::ACCEPTED)
}

/// Refuses a source that the method would not read. Clients send unused fields as null or empty.
fn check_method_fields(name: &str, method: &Value) -> Result<()> {
    for (field, owner) in METHOD_FIELDS {
        if name != owner && !method[field].is_null() && method[field] != "" {
            let message = format!("The field '{field}' applies only to {owner}, not to {name}. Remove it.");
            return Err(Error::invalid(message));
        }
    }
    Ok(())
}

/// `checksum` is Kodiak's extension.
fn from_web(method: &Value) -> Result<Method> {
    let url = method["uri"].as_str().ok_or_else(|| Error::invalid("web-download requires a 'uri' field."))?;
    match &method["checksum"] {
        Value::Null => Ok(Method::Web(url.to_owned())),
        Value::String(checksum) => Ok(Method::Verified(url.to_owned(), Checksum::parse(checksum)?)),
        _ => Err(Error::invalid("'checksum' must be a string.")),
    }
}

/// An import of an image that another region has, which is asked for with the same token.
fn from_region(
    images: &Images,
    id: &str,
    (context, headers): (&Context, &HeaderMap),
    method: &Value,
) -> Result<Method> {
    let said = |name: &str| {
        let missing = || Error::invalid(format!("glance-download requires a '{name}' field."));
        method[name].as_str().map(ToOwned::to_owned).ok_or_else(missing)
    };
    let interface = method["glance_service_interface"].as_str().unwrap_or("public").to_owned();
    let remote = Remote { region: said("glance_region")?, interface, image: said("glance_image_id")? };
    images.from_region(id, remote, (context.asker(), token(headers).ok_or(Error::Unauthenticated)?))
}

/// The stores that `stores` or the header names. openstacksdk sends both, with the same store.
fn named_stores(body: &Attributes, headers: &HeaderMap) -> Result<Option<Vec<Value>>> {
    let header = headers.get(STORE_HEADER).map(|store| String::from_utf8_lossy(store.as_bytes()));
    let header = header.map(|store| vec![Value::from(store.into_owned())]);
    match (body.get("stores").filter(|stores| !stores.is_null()), header) {
        (None, header) => Ok(header),
        (Some(Value::Array(stores)), Some(header)) if *stores != header => Err(Error::invalid(format!(
            "'stores' and the {STORE_HEADER} header differ. Send only one of them."
        ))),
        (Some(Value::Array(stores)), _) => Ok(Some(stores.clone())),
        (Some(_), _) => Err(Error::invalid("'stores' must be a list of store names.")),
    }
}

/// Where an image is to be.
fn wanted_stores(images: &Images, body: &Attributes, headers: &HeaderMap) -> Result<Stores> {
    let is = |name: &str, usual: bool| match body.get(name) {
        None | Some(Value::Null) => Ok(usual),
        Some(Value::Bool(value)) => Ok(*value),
        Some(_) => Err(Error::invalid(format!("'{name}' must be boolean value only"))),
    };
    let (all, lenient) = (is("all_stores", false)?, !is("all_stores_must_succeed", true)?);
    let known: Vec<&str> = images.stores().into_iter().map(|(store, _)| store).collect();
    let named = named_stores(body, headers)?;
    let names = match named {
        _ if all && named.is_some() => {
            return Err(Error::invalid(
                "all_stores parameter can't be set with x-image-meta-store header or stores",
            ));
        }
        _ if all => known.iter().map(|store| (*store).to_owned()).collect(),
        Some(named) => {
            let name = |store: &Value| {
                let name = store.as_str().filter(|store| known.contains(store)).map(ToOwned::to_owned);
                let unknown = || format!("Unknown store {store}. Available stores: {}.", known.join(", "));
                name.ok_or_else(|| Error::Conflict(unknown()))
            };
            let distinct = named.iter().enumerate().filter(|(at, store)| !named[..*at].contains(store));
            distinct.map(|(_, store)| name(store)).collect::<Result<_>>()?
        }
        None => Vec::new(),
    };
    Ok(Stores { names, lenient })
}

/// Copying takes rights of its own. What is there already can only be asked for among all others.
fn may_copy(context: &Context, image: &Image, (stores, body): (&Stores, &Attributes)) -> Result<()> {
    if !context.passes("copy_image", &target(image)) {
        return Err(Error::Forbidden("copy_image".into()));
    }
    let (has, named) = (image.stores(), body.get("all_stores") != Some(&Value::Bool(true)));
    match stores.names.iter().find(|store| named && has.contains(&store.as_str())) {
        Some(store) => Err(Error::invalid(format!("Image is already present at store '{store}'"))),
        None => Ok(()),
    }
}

async fn tasks(
    State(images): State<Images>,
    Path(id): Path<String>,
    (context, query): (Context, Query),
) -> Result<Json<Value>> {
    permitted(&images, &context, &id).await?;
    // Those that have made an image are their administrators', as are the properties that they name.
    let select = Select::new().equal("image_id", &id).and("kind <> ?", values![IMPORT]);
    let page = super::tasks::page(&images, select, &query).await?;
    let tasks: Vec<Value> = page.items.iter().map(|task| shown::task(task, true)).collect();
    let (mut body, last) = (json!({ "tasks": tasks }), page.next.and(page.items.last()));
    paging::link(&mut body, &format!("/v2/images/{id}/tasks"), &query, last.map(|last| last.id.as_str()));
    Ok(Json(body))
}

async fn delete_from_store(
    State(images): State<Images>,
    Path((store, id)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    context.permit(&Target::new())?;
    images.find(&viewer(&context), &id).await?;
    if store != WEB && !images.stores().iter().any(|(known, _)| *known == store) {
        return Err(Error::Conflict(format!("The selected store {store} is not available on this node.")));
    }
    images.leave_store(&id, &store).await.map(|()| DONE)
}
