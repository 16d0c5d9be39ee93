//! Bodies of `PATCH /v2/images/{image}`: JSON patches, as RFC 6902 has them and as a draft before it had them.

use axum::extract::{FromRequest, Request};
use http::header::CONTENT_TYPE;
use kodiak_service::body::{Attributes, Body};
use kodiak_service::{Error, Result};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::manager::Change;
use crate::model::Relocation;

/// `[{"op": "replace", "path": "/name", "value": "a"}]`
const NEW: &str = "application/openstack-images-v2.1-json-patch";
/// `[{"replace": "/name", "value": "a"}]`
const OLD: &str = "application/openstack-images-v2.0-json-patch";
const OPERATIONS: [&str; 3] = ["add", "remove", "replace"];

/// What is to be changed, one after the other.
pub struct Changes(pub Vec<Change>);

impl<S: Send + Sync> FromRequest<S> for Changes {
    type Rejection = Error;

    async fn from_request(request: Request, state: &S) -> Result<Changes> {
        let kind =
            request.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
        let kind = kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
        let is_old = match kind.as_str() {
            NEW => false,
            OLD => true,
            _ => {
                return Err(Error::Unsupported(format!(
                    "The Content-Type of a patch must be {NEW} or {OLD}."
                )));
            }
        };
        let Body(changes) = Body::<Vec<Attributes>>::from_request(request, state).await?;
        changes.into_iter().map(|change| read(change, is_old)).collect::<Result<_>>().map(Changes)
    }
}

fn read(mut change: Attributes, is_old: bool) -> Result<Change> {
    let unclear = || {
        Error::invalid(format!("Each change requires a path and one operation: {}.", OPERATIONS.join(", ")))
    };
    let (operation, path) = if is_old {
        let mut found = OPERATIONS.iter().filter(|name| change.contains_key(**name));
        match (found.next(), found.next()) {
            (Some(name), None) => ((*name).to_owned(), change.remove(*name)),
            _ => return Err(unclear()),
        }
    } else {
        let operation = change.get("op").and_then(Value::as_str).ok_or_else(unclear)?;
        (operation.to_owned(), change.remove("path"))
    };
    let path = path.as_ref().and_then(Value::as_str).ok_or_else(unclear)?;
    let value = change.remove("value");
    let value = || {
        value.ok_or_else(|| {
            Error::invalid(format!("Operation \"{operation}\" requires a member named \"value\"."))
        })
    };
    let place = path.strip_prefix("/locations");
    if let Some(place) = place.filter(|place| place.is_empty() || place.starts_with('/')) {
        return relocation((&operation, place), value).map(Change::Move);
    }
    let name = name(path)?;
    crate::model::is_reserved(&name)?;
    match operation.as_str() {
        "add" => Ok(Change::Add { name, value: value()?, is_new: is_old }),
        "replace" => Ok(Change::Replace { name, value: value()? }),
        "remove" => Ok(Change::Remove { name }),
        _ => Err(unclear()),
    }
}

/// Locations are changed one by one, `/-` being the last one, or replaced all at once.
fn relocation((operation, place): (&str, &str), value: impl FnOnce() -> Result<Value>) -> Result<Relocation> {
    let wrong = || Error::invalid(format!("Invalid JSON pointer for this resource: '/locations{place}'"));
    let at = match place.strip_prefix('/') {
        None | Some("-") => None,
        Some(at) => Some(at.parse().map_err(|_| wrong())?),
    };
    match (operation, place) {
        ("replace", "") => Ok(Relocation::Replace(locations(value()?)?)),
        (_, "") => Err(wrong()),
        ("add", _) => Ok(Relocation::Add(at, locations(value()?)?)),
        ("remove", _) => Ok(Relocation::Remove(at)),
        _ => Err(wrong()),
    }
}

fn locations<T: DeserializeOwned>(value: Value) -> Result<T> {
    serde_json::from_value(value).map_err(|error| {
        Error::invalid(format!("Provided object does not match schema 'image': 'locations': {error}."))
    })
}

/// The attribute that a JSON pointer names: nothing inside of one can be changed by itself.
fn name(pointer: &str) -> Result<String> {
    let wrong = || Error::invalid(format!("Invalid JSON pointer for this resource: '{pointer}'"));
    let name = pointer.strip_prefix('/').ok_or_else(wrong)?;
    let is_escaped = name.split('~').skip(1).all(|rest| rest.starts_with(['0', '1']));
    if name.is_empty() || name.contains('/') || !is_escaped {
        return Err(wrong());
    }
    Ok(name.replace("~1", "/").replace("~0", "~").trim().to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn changed(change: Value, is_old: bool) -> Result<String> {
        let Value::Object(change) = change else { panic!("an object") };
        read(change, is_old).map(|change| format!("{change:?}"))
    }

    #[test]
    fn both_ways_to_say_it_are_understood() {
        let new = changed(json!({ "op": "replace", "path": "/a~1b~0", "value": "x" }), false).unwrap();
        assert_eq!(new, r#"Replace { name: "a/b~", value: String("x") }"#);
        assert_eq!(changed(json!({ "replace": "/a~1b~0", "value": "x" }), true).unwrap(), new);
        assert!(changed(json!({ "add": "/a", "value": "x" }), true).unwrap().contains("is_new: true"));
        for (change, status) in [
            (json!({ "op": "replace", "path": "/a" }), 400),
            (json!({ "op": "test", "path": "/a", "value": "" }), 400),
            (json!({ "op": "add", "path": "a", "value": "" }), 400),
            (json!({ "op": "add", "path": "/a/b", "value": "" }), 400),
            (json!({ "op": "add", "path": "/a~2", "value": "" }), 400),
            (json!({ "op": "add", "path": "/", "value": "" }), 400),
            (json!({ "path": "/a", "value": "" }), 400),
            (json!({ "op": "replace", "path": "/status", "value": "active" }), 403),
            (json!({ "op": "add", "path": "/locations/-", "value": {} }), 400),
            (json!({ "op": "add", "path": "/locations/x", "value": { "url": "" } }), 400),
            (json!({ "op": "add", "path": "/locations", "value": [] }), 400),
            (json!({ "op": "replace", "path": "/locations/0", "value": {} }), 400),
            (json!({ "op": "remove", "path": "/os_glance_x" }), 403),
        ] {
            let refused = changed(change.clone(), false).unwrap_err();
            assert_eq!(refused.status().as_u16(), status, "{change}");
        }
        assert!(changed(json!({ "add": "/a", "remove": "/b" }), true).is_err());
        let moved = changed(json!({ "op": "add", "path": "/locations/-", "value": { "url": "u" } }), false);
        assert!(moved.unwrap().starts_with("Move(Add(None, Location { url: \"u\""));
        assert_eq!(changed(json!({ "remove": "/locations/1" }), true).unwrap(), "Move(Remove(Some(1)))");
        assert!(changed(json!({ "remove": "/locations_of" }), true).unwrap().starts_with("Remove {"));
    }
}
