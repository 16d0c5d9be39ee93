//! Describes the admin API from the commands' own definitions.

use std::any::TypeId;

use clap::Arg;
use kodiak_proxy::s3::admin_api::{ROOT, VERSION};
use serde_json::{Map, Value, json};

use super::parameters::{is_list, is_switch};
use super::{COMMANDS, Entry};

/// The path of a command.
pub fn path_of(name: &str) -> String {
    format!("/{ROOT}/{VERSION}{}", name.replace(' ', "/"))
}

/// The OpenAPI 3.1 document.
pub fn document() -> Value {
    let paths = COMMANDS.iter().map(|entry| (path_of(entry.name), json!({ "post": operation(entry) })));
    let signature = json!({
        "type": "apiKey", "in": "header", "name": "Authorization",
        "description": "AWS Signature Version 4 for the service s3, with an admin key or the root key.",
    });
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Kodiak admin API", "version": env!("CARGO_PKG_VERSION") },
        "security": [{ "sigv4": [] }],
        "paths": Map::from_iter(paths),
        "components": { "securitySchemes": { "sigv4": signature }, "schemas": { "Event": event() } },
    })
}

fn operation(entry: &Entry) -> Value {
    let definition = entry.definition();
    let arguments = || definition.get_arguments();
    let properties = arguments().map(|argument| (argument.get_id().to_string(), parameter(argument)));
    let required = arguments().filter(|it| it.is_required_set()).map(|it| it.get_id().as_str());
    let body = json!({
        "type": "object", "additionalProperties": false,
        "properties": Map::from_iter(properties), "required": Vec::from_iter(required),
    });

    let events = json!({ "application/x-ndjson": { "schema": { "$ref": "#/components/schemas/Event" } } });
    json!({
        "operationId": entry.name.replace([' ', '-'], "_"),
        "summary": definition.get_about().map(ToString::to_string),
        "requestBody": { "content": { "application/json": { "schema": body } } },
        "responses": {
            "200": { "description": "One event on each line. The last is a result or an error.", "content": events },
            "default": { "description": "The command has not started. The body is an S3 error in XML." },
        },
    })
}

fn parameter(argument: &Arg) -> Value {
    let parsed = argument.get_value_parser().type_id();
    let integers = [TypeId::of::<u8>(), TypeId::of::<u16>(), TypeId::of::<u32>(), TypeId::of::<u64>()];
    let kind = match () {
        () if is_switch(argument) || parsed == TypeId::of::<bool>() => "boolean",
        () if integers.iter().any(|integer| parsed == *integer) => "integer",
        () if parsed == TypeId::of::<f64>() => "number",
        () => "string",
    };

    let mut schema = match is_list(argument) {
        true => json!({ "type": "array", "items": { "type": kind } }),
        false => json!({ "type": kind }),
    };
    schema["description"] = json!(argument.get_help().map(ToString::to_string));
    if let Some(default) = argument.get_default_values().first().map(|value| value.to_string_lossy()) {
        schema["default"] = serde_json::from_str(&default).unwrap_or_else(|_| json!(default));
    }
    schema
}

fn event() -> Value {
    let field = |kind: &str, description: &str| json!({ "type": kind, "description": description });
    json!({
        "type": "object",
        "required": ["event"],
        "properties": {
            "event": field("string", "accepted, output, note, item, progress, heartbeat, result or error. Ignore others."),
            "node": field("string", "accepted: the node that responds."),
            "version": field("string", "accepted: its release."),
            "addresses": field("object", "accepted: the S3 URL of each node, or null."),
            "text": field("string", "output, note, item: text for a person."),
            "list": field("string", "item: the field of the result that the value belongs to."),
            "value": { "description": "item: one element. result: what the command prints with --json, or null." },
            "what": field("string", "progress: the work and its unit."),
            "done": field("integer", "progress: the amount so far."),
            "total": field("integer", "progress: the whole amount, which can change."),
            "finished": field("boolean", "progress: this work is complete."),
            "exit_code": field("integer", "result: the command's exit code."),
            "message": field("string", "error: why the command has failed."),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_and_parameter_is_described() {
        let document = document();
        let paths = document["paths"].as_object().unwrap();
        assert_eq!(paths.len(), COMMANDS.len(), "two commands have one name");

        for (path, operation) in paths {
            assert!(operation["post"]["summary"].is_string(), "{path}");
            let body = &operation["post"]["requestBody"]["content"]["application/json"]["schema"];
            for (name, schema) in body["properties"].as_object().unwrap() {
                assert!(schema["description"].is_string(), "{path} {name}");
            }
        }
        let status =
            &paths["/_admin/v1/status"]["post"]["requestBody"]["content"]["application/json"]["schema"];
        assert_eq!(status["properties"]["max_used"]["type"], "integer");
        assert_eq!(status["properties"]["max_used"]["default"], 90);
    }
}
