//! JSON that was sent: read with precise complaints, and laid over what is stored.

use axum::body::Bytes;
use axum::extract::{FromRequest, Request};
use axum::response::IntoResponse;
use http::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::error::{Error, Result};

/// Attributes by name.
pub type Attributes = Map<String, Value>;

/// A body of JSON, whatever content type it claims.
pub struct Body<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Body<T> {
    type Rejection = Error;

    async fn from_request(request: Request, state: &S) -> Result<Body<T>> {
        parse(&receive(request, state).await?).map(Body)
    }
}

/// All of a body.
pub(crate) async fn receive<S: Send + Sync>(request: Request, state: &S) -> Result<Bytes> {
    Bytes::from_request(request, state).await.map_err(|rejection| match rejection.into_response().status() {
        StatusCode::PAYLOAD_TOO_LARGE => Error::TooLarge,
        _ => Error::invalid("The request body is incomplete."),
    })
}

/// Reads JSON.
pub(crate) fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T> {
    crate::audit::set_body(bytes);
    let mut json = serde_json::Deserializer::from_slice(bytes);
    let body = serde_path_to_error::deserialize(&mut json).map_err(|error| {
        if error.inner().is_syntax() || error.inner().is_eof() {
            return Error::invalid(format!("Malformed JSON in the request body: {}.", error.inner()));
        }
        complaint(&error.path().to_string(), error.inner())
    })?;
    json.end().map_err(|error| Error::invalid(format!("Malformed JSON in the request body: {error}.")))?;
    Ok(body)
}

/// Names the field, as OpenStack's schemas do.
fn complaint(path: &str, error: &serde_json::Error) -> Error {
    let text = error.to_string();
    // serde_json adds where in the text it was, which says nothing of a value that was put together.
    let text = text.split(" at line ").next().unwrap_or(&text);
    match text.strip_prefix("missing field `").and_then(|text| text.strip_suffix('`')) {
        Some(field) => Error::invalid(format!("'{field}' is a required property")),
        None if path == "." || path == "?" => Error::invalid(format!("Invalid input: {text}.")),
        None => Error::invalid(format!("Invalid input for field '{path}': {text}.")),
    }
}

/// What `base` says, with the attributes of `given` in place of its own. A null takes an attribute away, so that it has
/// its default again: clients send nulls for what a person did not say.
pub fn overlay<T: DeserializeOwned>(base: Value, given: Attributes) -> Result<T> {
    let Value::Object(mut attributes) = base else {
        return Err(Error::internal("attributes can only be merged into a JSON object"));
    };
    for (name, value) in given {
        match value {
            Value::Null => attributes.remove(&name),
            value => attributes.insert(name, value),
        };
    }
    serde_path_to_error::deserialize(Value::Object(attributes))
        .map_err(|error| complaint(&error.path().to_string(), error.inner()))
}

/// The one attribute under which OpenStack wraps a thing: `{"user": {…}}`.
pub fn unwrap(mut body: Attributes, name: &str) -> Result<Attributes> {
    match body.remove(name) {
        Some(Value::Object(attributes)) => Ok(attributes),
        Some(_) => Err(Error::invalid(format!("Invalid input for field '{name}': must be an object."))),
        None => Err(Error::invalid(format!("'{name}' is a required property"))),
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Deserialize, PartialEq, Debug)]
    struct Thing {
        name: String,
        #[serde(default)]
        size: Option<u8>,
    }

    fn laid(given: Value) -> Result<Thing> {
        let Value::Object(given) = given else { panic!("an object") };
        overlay(json!({"name": "a", "size": 1}), given)
    }

    #[test]
    fn nulls_take_away_and_the_rest_replaces() {
        assert_eq!(laid(json!({"size": null})).unwrap(), Thing { name: "a".into(), size: None });
        assert_eq!(laid(json!({"name": "b"})).unwrap(), Thing { name: "b".into(), size: Some(1) });
    }

    #[test]
    fn a_complaint_names_the_field() {
        assert_eq!(laid(json!({"name": null})).unwrap_err().to_string(), "'name' is a required property");
        let error = laid(json!({"size": 300})).unwrap_err().to_string();
        assert!(error.contains("'size'") && error.contains("300"), "{error}");
    }
}
