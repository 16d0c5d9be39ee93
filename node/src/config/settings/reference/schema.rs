//! Lists the keys that [`Settings`] accepts, with their types and defaults.
//!
//! serde has no reflection, but its errors name the type, fields or variants that it expected. This module
//! deserializes wrong values and reads those errors. Every table must therefore have `deny_unknown_fields`,
//! which rules out `flatten`.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::config::settings::Settings;

/// Stands for a table name that the operator chooses.
const NAME: &str = "NAME";

/// A key that holds a value rather than further keys.
pub struct Key {
    /// The type, as the reference names it.
    pub kind: String,
    /// The accepted values of an enum.
    pub variants: Vec<String>,
    /// The value after omitting the key: `None` if that is an error, null if the key stays unset.
    pub default: Option<Value>,
}

/// All keys by dotted path. A key of one variant of a table looks like `volume.backend.NAME(lvm).group`.
pub fn keys() -> BTreeMap<String, Key> {
    let shape = Shape::discover(&|document| match Settings::deserialize(document) {
        Ok(_) => String::new(),
        Err(error) => error.to_string(),
    });
    let mut keys = BTreeMap::new();
    shape.collect("", "", &shape.sample(), &mut keys);
    keys
}

/// Puts a value at a fixed place in an otherwise empty configuration and returns serde's error.
type Probe<'a> = &'a dyn Fn(Value) -> String;

enum Shape {
    /// A type name and a valid value.
    Scalar(&'static str, Value),
    Enum(Vec<String>),
    List(Box<Shape>),
    Map(Box<Shape>),
    Struct(Vec<(String, Shape)>),
    /// The key that selects a variant, and the variants.
    Tagged(String, Vec<(String, Shape)>),
}

/// The parts of a text that are in backticks.
pub fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// The names that serde offers in place of the field or variant `?`.
fn alternatives(error: &str) -> Vec<String> {
    assert!(error.starts_with("unknown "), "an unknown name was accepted: add deny_unknown_fields ({error})");
    quoted(error).skip(1).map(str::to_owned).collect()
}

impl Shape {
    fn discover(probe: Probe<'_>) -> Shape {
        let error = probe(json!(0.5));
        let Some((_, expected)) = error.split_once(", expected ") else {
            return Shape::Scalar("number", json!(0.5));
        };
        match expected {
            "a boolean" => Shape::Scalar("boolean", json!(true)),
            "u8" | "u16" | "u32" | "u64" | "usize" | "i32" | "i64" => Shape::Scalar("integer", json!(1)),
            "a nonzero u32" => Shape::Scalar("integer", json!(1)),
            "a string" => Shape::Scalar("string", json!("")),
            "path string" => Shape::Scalar("path", json!("file")),
            "IPv4 address" | "IP address" => Shape::Scalar("string", json!("192.0.2.1")),
            "socket address" => Shape::Scalar("address", json!("127.0.0.1:0")),
            "string or map" => Shape::Enum(alternatives(&probe(json!("?")))),
            "a sequence" => Shape::List(Box::new(Shape::discover(&|item| probe(json!([item]))))),
            "a map" => Shape::Map(Box::new(Shape::discover(&|item| probe(json!({ NAME: item }))))),
            _ if expected.starts_with("struct ") => Shape::discover_struct(probe),
            _ if expected.starts_with("internally tagged enum ") => Shape::discover_tagged(probe),
            _ => panic!("add this type to Shape::discover: {error}"),
        }
    }

    fn discover_struct(probe: Probe<'_>) -> Shape {
        let mut fields = Vec::new();
        for name in alternatives(&probe(json!({ "?": 0 }))) {
            let shape = Shape::discover(&|value| probe(json!({ name.as_str(): value })));
            fields.push((name, shape));
        }
        Shape::Struct(fields)
    }

    fn discover_tagged(probe: Probe<'_>) -> Shape {
        let missing = probe(json!({}));
        let tag = quoted(&missing).next().expect("serde names the missing tag");
        let mut variants = Vec::new();
        for name in alternatives(&probe(json!({ tag: "?" }))) {
            let shape = Shape::discover_struct(&|table| probe(tagged(table, tag, &name)));
            variants.push((name, shape));
        }
        Shape::Tagged(tag.to_owned(), variants)
    }

    /// A valid value that sets every key.
    fn sample(&self) -> Value {
        match self {
            Shape::Scalar(_, value) => value.clone(),
            Shape::Enum(variants) => json!(variants[0]),
            Shape::List(item) => json!([item.sample()]),
            Shape::Map(item) => json!({ NAME: item.sample() }),
            Shape::Struct(fields) => {
                fields.iter().map(|(name, shape)| (name.clone(), shape.sample())).collect()
            }
            Shape::Tagged(tag, variants) => tagged(variants[0].1.sample(), tag, &variants[0].0),
        }
    }

    /// The type name and enum values; `None` for a shape that has keys of its own.
    fn describe(&self) -> Option<(String, Vec<String>)> {
        match self {
            Shape::Scalar(kind, _) => Some(((*kind).to_owned(), Vec::new())),
            Shape::Enum(variants) => Some(("enum".to_owned(), variants.clone())),
            Shape::List(item) => item.describe().map(|(kind, variants)| (format!("{kind} list"), variants)),
            Shape::Map(item) => item.describe().map(|(_, variants)| ("table".to_owned(), variants)),
            Shape::Struct(_) | Shape::Tagged(..) => None,
        }
    }

    /// Adds the keys of this shape, whose sample is at the JSON `pointer` in `document`.
    fn collect(&self, path: &str, pointer: &str, document: &Value, keys: &mut BTreeMap<String, Key>) {
        if let Some((kind, variants)) = self.describe() {
            let key = Key { kind, variants, default: default_at(pointer, document) };
            keys.insert(path.trim_start_matches('.').to_owned(), key);
            return;
        }
        let mut child = |name: &str, shape: &Shape| {
            shape.collect(&format!("{path}.{name}"), &format!("{pointer}/{name}"), document, keys);
        };
        match self {
            Shape::Scalar(..) | Shape::Enum(_) => {}
            Shape::List(item) => item.collect(path, &format!("{pointer}/0"), document, keys),
            Shape::Map(item) => child(NAME, item),
            Shape::Struct(fields) => fields.iter().for_each(|(name, shape)| child(name, shape)),
            Shape::Tagged(tag, variants) => {
                child(tag, &Shape::Enum(variants.iter().map(|(name, _)| name.clone()).collect()));
                for (name, shape) in variants {
                    let mut document = document.clone();
                    *document.pointer_mut(pointer).unwrap() = tagged(shape.sample(), tag, name);
                    shape.collect(&format!("{path}({name})"), pointer, &document, keys);
                }
            }
        }
    }
}

fn tagged(mut table: Value, tag: &str, variant: &str) -> Value {
    table[tag] = json!(variant);
    table
}

/// Removes one key from a complete configuration and reports what takes its place.
fn default_at(pointer: &str, document: &Value) -> Option<Value> {
    let (table, name) = pointer.rsplit_once('/').unwrap();
    let mut document = document.clone();
    let removed = document.pointer_mut(table).and_then(Value::as_object_mut).unwrap().remove(name);
    // Serialization skips some empty lists and tables.
    let skipped = match removed {
        Some(Value::Array(_)) => json!([]),
        Some(Value::Object(_)) => json!({}),
        _ => Value::Null,
    };
    match Settings::deserialize(document) {
        Ok(settings) => Some(json!(settings).pointer(pointer).cloned().unwrap_or(skipped)),
        Err(error) => {
            assert_eq!(error.to_string(), format!("missing field `{name}`"), "Shape::sample is invalid");
            None
        }
    }
}
