//! Checks definitions against the published schemas before they are stored.
//!
//! A definition is returned as it was sent, and `glance` rejects a whole list if one entry violates the schema.

use kodiak_service::body::Attributes;
use kodiak_service::{Error, Result};
use serde_json::Value;

use super::schema;
use crate::model::Kind;

/// The name and the other fields of a definition.
pub fn read_item(kind: Kind, body: Attributes) -> Result<(String, Attributes)> {
    let (name, mut body) = kind.read(body)?;
    let properties = body.get_mut("properties").and_then(Value::as_object_mut);
    for property in properties.into_iter().flat_map(|all| all.values_mut()).filter_map(Value::as_object_mut) {
        property.retain(|_, value| !value.is_null());
    }
    let single = kind.single();
    let schema = schema(if kind == Kind::ResourceType { "resource_type" } else { single });
    let schema = schema.ok_or_else(|| Error::internal(format!("there is no schema for {single}")))?;
    match check_fields(&schema, &body) {
        Ok(()) => Ok((name, body)),
        Err(why) => Err(Error::invalid(format!("Provided object does not match schema '{single}': {why}."))),
    }
}

fn check_fields(schema: &Value, fields: &Attributes) -> Result<(), String> {
    fields.iter().try_for_each(|(name, value)| {
        let schema = schema["properties"].get(name).unwrap_or(&schema["additionalProperties"]);
        check(schema, value).map_err(|why| format!("'{name}': {why}"))
    })
}

/// Covers the keywords that `schemas.rs` uses, except those that [`Kind::read`] enforces.
fn check(schema: &Value, value: &Value) -> Result<(), String> {
    let kind = schema["type"].as_str().unwrap_or_default();
    let has_type = match kind {
        "array" => value.is_array(),
        "boolean" => value.is_boolean(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "object" => value.is_object(),
        "string" => value.is_string(),
        _ => return value.as_object().map_or(Ok(()), |fields| check_fields(schema, fields)),
    };
    if !has_type {
        return Err(format!("must be of type {kind}"));
    }
    match (value, schema["maxLength"].as_u64(), schema["minimum"].as_f64()) {
        (Value::String(text), Some(most), _) if text.chars().count() as u64 > most => {
            Err(format!("must have at most {most} characters"))
        }
        (Value::Number(number), _, Some(least)) if number.as_f64().is_some_and(|number| number < least) => {
            Err(format!("must be at least {least}"))
        }
        (Value::Array(items), ..) => items.iter().try_for_each(|item| check(&schema["items"], item)),
        (Value::Object(fields), ..) => check_fields(schema, fields),
        _ => Ok(()),
    }
}
