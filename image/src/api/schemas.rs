//! `/v2/schemas`: what bodies look like, which clients ask for before they send one.

use axum::Json;
use axum::extract::Path;
use kodiak_service::{Error, Result, Routes};
use serde_json::{Value, json};

use super::metadefs;
use crate::Images;
use crate::model::{
    CONTAINER_FORMATS, Consent, DISK_FORMATS, LONGEST_NAME, Progress, Status, TASK_TYPES, Visibility,
};

pub fn routes() -> Routes<Images> {
    Routes::new().get("/v2/schemas/{schema}", "get_schema", show).get(
        "/v2/schemas/metadefs/{schema}",
        "get_schema",
        definition,
    )
}

async fn show(Path(name): Path<String>) -> Result<Json<Value>> {
    let schema = match name.as_str() {
        "image" => image(),
        "member" => member(),
        "task" => task(true),
        "images" => collection("images", image()),
        "members" => collection("members", member()),
        "tasks" => collection("tasks", task(false)),
        _ => return Err(Error::not_found("schema", name)),
    };
    Ok(Json(schema))
}

async fn definition(Path(name): Path<String>) -> Result<Json<Value>> {
    metadefs::schema(&name).map(Json).ok_or_else(|| Error::not_found("schema", name))
}

fn text(about: &str) -> Value {
    json!({ "type": "string", "description": about })
}

/// What the service says, and does not take.
fn said(kind: Value, about: &str) -> Value {
    json!({ "type": kind, "readOnly": true, "description": about })
}

fn one_of(kind: Value, values: Vec<Value>, about: &str) -> Value {
    json!({ "type": kind, "enum": values, "description": about })
}

fn words(words: impl Iterator<Item = &'static str>) -> Vec<Value> {
    words.map(Value::from).collect()
}

fn or_none(formats: &[&str]) -> Vec<Value> {
    [Value::Null].into_iter().chain(formats.iter().map(|format| (*format).into())).collect()
}

const UUID: &str = "^[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}$";

fn image() -> Value {
    let nullable = |kind: &str| json!(["null", kind]);
    let name =
        |about: &str| json!({ "type": ["null", "string"], "maxLength": LONGEST_NAME, "description": about });
    let properties = json!({
        "id": { "type": "string", "pattern": UUID, "description": "Image ID" },
        "name": name("Image name"),
        "status": {
            "type": "string", "readOnly": true, "description": "Image status",
            "enum": words(Status::ALL.iter().map(|status| status.word())),
        },
        "visibility": one_of("string".into(), words(Visibility::ALL.iter().map(|to| to.word())), "Image visibility"),
        "protected": { "type": "boolean", "description": "If true, the image cannot be deleted" },
        "os_hidden": { "type": "boolean", "description": "If true, listings omit the image by default" },
        "owner": name("ID of the project that owns the image"),
        "disk_format": one_of(nullable("string"), or_none(&DISK_FORMATS), "Format of the disk"),
        "container_format": one_of(nullable("string"), or_none(&CONTAINER_FORMATS), "Container format"),
        "min_ram": { "type": "integer", "description": "Minimum RAM to boot the image, in MB" },
        "min_disk": { "type": "integer", "description": "Minimum disk size to boot the image, in GB" },
        "tags": {
            "type": "array", "description": "Image tags",
            "items": { "type": "string", "maxLength": LONGEST_NAME },
        },
        "size": said(nullable("integer"), "Size of the image data in bytes"),
        "virtual_size": said(nullable("integer"), "Size of the virtual disk in bytes"),
        "checksum": said(nullable("string"), "MD5 of the image data, in hexadecimal"),
        "os_hash_algo": said(nullable("string"), "Hash algorithm of os_hash_value"),
        "os_hash_value": said(nullable("string"), "Hash of the image data, in hexadecimal"),
        "created_at": said("string".into(), "Creation time"),
        "updated_at": said("string".into(), "Time of the last update"),
        "self": said("string".into(), "URL of the image"),
        "file": said("string".into(), "URL of the image data"),
        "schema": said("string".into(), "URL of this schema"),
        "stores": said("string".into(), "Stores that hold the image data"),
        "direct_url": said("string".into(), "URL of the image data in its store"),
        "locations": {
            "type": "array", "description": "Locations of the image data",
            "items": {
                "type": "object", "required": ["url", "metadata"],
                "properties": {
                    "url": text("URL of the location"),
                    "metadata": { "type": "object" },
                    "validation_data": { "type": "object", "writeOnly": true },
                },
            },
        },
    });
    json!({
        "name": "image",
        "properties": properties,
        "additionalProperties": { "type": "string" },
        "links": [
            { "rel": "self", "href": "{self}" },
            { "rel": "enclosure", "href": "{file}" },
            { "rel": "describedby", "href": "{schema}" },
        ],
    })
}

fn member() -> Value {
    json!({ "name": "member", "properties": {
        "member_id": text("The project that the image is shared with"),
        "image_id": json!({ "type": "string", "pattern": UUID, "description": "Image ID" }),
        "status": one_of("string".into(), words(Consent::ALL.iter().map(|said| said.word())), "Membership status"),
        "created_at": text("When the image was shared"),
        "updated_at": text("Time of the last update"),
        "schema": said("string".into(), "URL of this schema"),
    } })
}

fn task(is_whole: bool) -> Value {
    let mut properties = json!({
        "id": { "type": "string", "pattern": UUID, "description": "Task ID" },
        "type": one_of("string".into(), words(TASK_TYPES.into_iter()), "Task type"),
        "status": one_of("string".into(), words(Progress::ALL.iter().map(|how| how.word())), "Task status"),
        "owner": { "type": ["null", "string"], "description": "ID of the project that owns the task" },
        "user_id": text("ID of the user who created the task"),
        "request_id": text("ID of the request that created the task"),
        "image_id": text("ID of the image that the task operates on"),
        "expires_at": { "type": ["null", "string"], "description": "Expiry time of the task" },
        "created_at": text("Creation time"),
        "updated_at": text("Time of the last update"),
        "self": said("string".into(), "URL of the task"),
        "schema": said("string".into(), "URL of this schema"),
    });
    if is_whole {
        properties["input"] = json!({ "type": ["null", "object"], "description": "Task parameters" });
        properties["result"] = json!({ "type": ["null", "object"], "description": "Task result" });
        properties["message"] = text("Error message, if the task failed");
    }
    json!({ "name": "task", "properties": properties })
}

/// Several of a kind.
pub fn collection(name: &str, item: Value) -> Value {
    json!({
        "name": name,
        "properties": {
            name: { "type": "array", "items": item },
            "first": { "type": "string" },
            "next": { "type": "string" },
            "schema": { "type": "string" },
        },
        "links": [
            { "rel": "first", "href": "{first}" },
            { "rel": "next", "href": "{next}" },
            { "rel": "describedby", "href": "{schema}" },
        ],
    })
}
