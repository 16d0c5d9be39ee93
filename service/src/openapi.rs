//! The OpenAPI document of a service, made from its routes.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::context::AUTH_TOKEN;
use crate::routes::Route;

/// What calls may be answered with beside what they are for, and when.
const REFUSALS: [(&str, &str); 17] = [
    ("400", "The request is invalid."),
    ("401", "The credentials are missing or invalid."),
    ("403", "The caller is not permitted to perform this action."),
    ("404", "The resource was not found."),
    ("405", "The method is not allowed for this path."),
    ("406", "The requested microversion is not supported."),
    ("409", "The request conflicts with the current state of the resource."),
    ("410", "The resource was deleted during the request."),
    ("412", "A precondition of the request does not hold."),
    ("413", "The request body is too large, or a quota is exceeded."),
    ("415", "The media type or the content of the body is not supported."),
    ("416", "The requested range is outside the data."),
    ("422", "The Idempotency-Key was already used for a different request."),
    ("429", "Too many requests."),
    ("501", "The operation is not implemented."),
    ("503", "The service is overloaded or a dependency is unavailable."),
    ("507", "The service has no free space."),
];

/// The document of a service with these routes.
pub fn document(title: &str, version: &str, routes: &[Route]) -> Value {
    let mut paths: BTreeMap<&str, Value> = BTreeMap::new();
    for route in routes {
        let path = paths.entry(route.path).or_insert_with(|| json!({}));
        path[route.method.as_str().to_lowercase()] = operation(route);
    }
    json!({
        "openapi": "3.1.0",
        "info": { "title": title, "version": version },
        "paths": paths,
        "components": {
            "securitySchemes": { "token": { "type": "apiKey", "in": "header", "name": AUTH_TOKEN } },
            "schemas": { "Error": error_schema() },
        },
    })
}

/// The error formats in [`crate::error`].
fn error_schema() -> Value {
    let (text, integer) = (json!({ "type": "string" }), json!({ "type": "integer" }));
    let keystone = json!({
        "title": "Identity and image",
        "required": ["error"],
        // OAuth 2.0 has a word there.
        "properties": { "error": {
            "type": ["object", "string"],
            "required": ["code", "message", "title"],
            "properties": { "code": integer, "message": text, "title": text },
        } },
    });
    let cinder = json!({
        "title": "Volume and compute",
        "minProperties": 1,
        "maxProperties": 1,
        "additionalProperties": {
            "type": "object",
            "required": ["code", "message"],
            "properties": { "code": integer, "message": text },
        },
    });
    let neutron = json!({
        "title": "Network",
        "required": ["NeutronError"],
        "properties": { "NeutronError": {
            "type": "object",
            "required": ["type", "message", "detail"],
            "properties": { "type": text, "message": text, "detail": text },
        } },
    });
    json!({ "type": "object", "anyOf": [keystone, cinder, neutron] })
}

fn operation(route: &Route) -> Value {
    let names = route.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let parameter =
        |name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } });
    let parameters: Vec<Value> = names.map(parameter).collect();
    let refusal = |(status, why): (&str, &str)| {
        let schema = json!({ "$ref": "#/components/schemas/Error" });
        let content = json!({ "application/json": { "schema": schema } });
        (status.to_owned(), json!({ "description": why, "content": content }))
    };
    let mut answers: BTreeMap<String, Value> = REFUSALS.into_iter().map(refusal).collect();
    answers.insert("2XX".into(), json!({ "description": "The request succeeded." }));
    answers.insert("300".into(), json!({ "description": "The list of available API versions." }));
    let mut operation = json!({
        "operationId": format!("{} {}", route.method, route.path),
        "parameters": parameters,
        "responses": answers,
    });
    if let Some(rule) = route.rule {
        operation["security"] = json!([{ "token": [] }]);
        operation["description"] = format!("Authorized by the policy rule {rule}.").into();
    }
    if matches!(route.method.as_str(), "POST" | "PATCH" | "PUT") {
        operation["requestBody"] =
            json!({ "content": { "application/json": { "schema": { "type": "object" } } } });
    }
    operation
}

#[cfg(test)]
mod tests {
    use http::Method;

    use super::*;

    #[test]
    fn a_route_becomes_an_operation() {
        let route = |method, rule| Route { method, path: "/v3/policies/{id}", rule };
        let routes = [route(Method::GET, None), route(Method::PATCH, Some("identity:update_policy"))];
        let document = document("Identity", "3.14", &routes);
        let path = &document["paths"]["/v3/policies/{id}"];
        assert_eq!(path["get"]["parameters"][0]["name"], "id");
        assert!(path["get"]["security"].is_null() && path["get"]["requestBody"].is_null());
        let schema = &path["patch"]["requestBody"]["content"]["application/json"]["schema"];
        assert_eq!(schema, &json!({ "type": "object" }));
        assert!(path["patch"]["security"].is_array());
    }
}
