//! What bodies hold, as clients write it: numbers and truths may be texts.

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::body::Attributes;
use crate::error::{Error, Result};

/// Longest name, and longest key or value of metadata.
const LONGEST: usize = 255;

/// Yes or no: `true`, `"True"`, `"yes"`, `1`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Flag(pub bool);

impl<'de> Deserialize<'de> for Flag {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Flag, D::Error> {
        let value = Value::deserialize(from)?;
        let text = match &value {
            Value::Bool(value) => return Ok(Flag(*value)),
            Value::String(text) => text.trim().to_lowercase(),
            other => other.to_string(),
        };
        flag(&text).map(Flag).ok_or_else(|| D::Error::custom(format!("{value} is not a boolean")))
    }
}

/// A truth in lower case.
pub fn flag(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "true" | "on" | "y" | "yes" => Some(true),
        "0" | "f" | "false" | "off" | "n" | "no" => Some(false),
        _ => None,
    }
}

/// A whole number: `10` or `"10"`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Whole(pub i64);

impl<'de> Deserialize<'de> for Whole {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Whole, D::Error> {
        let value = Value::deserialize(from)?;
        let number = match &value {
            Value::String(text) => text.trim().parse().ok(),
            other => other.as_i64(),
        };
        // Cinder keeps them in 32 bits.
        let number = number.filter(|number| i32::try_from(*number).is_ok());
        number
            .map(Whole)
            .ok_or_else(|| D::Error::custom(format!("{value} is not an integer or is out of range")))
    }
}

/// A name or a description: spaces at its ends are left out.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Text(pub String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Text, D::Error> {
        let text = String::deserialize(from)?.trim().to_owned();
        if text.chars().count() > LONGEST {
            return Err(D::Error::custom(format!("must have at most {LONGEST} characters")));
        }
        Ok(Text(text))
    }
}

/// What is in it, if anything.
pub fn text(text: Option<Text>) -> Option<String> {
    text.map(|text| text.0)
}

/// Tells what was sent as null from what was not sent.
pub fn given<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(from).map(Some)
}

/// What people keep with things: texts by short names.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pairs(pub BTreeMap<String, String>);

impl<'de> Deserialize<'de> for Pairs {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Pairs, D::Error> {
        let pairs = BTreeMap::<String, String>::deserialize(from)?;
        for (key, value) in &pairs {
            if key.is_empty() || key.chars().count() > LONGEST || value.chars().count() > LONGEST {
                return Err(D::Error::custom(format!(
                    "{key:?}: keys must have 1 to {LONGEST} characters, and values at most {LONGEST}"
                )));
            }
        }
        Ok(Pairs(pairs))
    }
}

impl From<Pairs> for Attributes {
    fn from(pairs: Pairs) -> Attributes {
        pairs.0.into_iter().map(|(key, value)| (key, value.into())).collect()
    }
}

/// An action is the one name of its body.
pub fn action(body: Attributes) -> Result<(String, Value)> {
    let mut names = body.into_iter();
    match (names.next(), names.next()) {
        (Some(action), None) => Ok(action),
        _ => Err(Error::invalid("The request body must contain exactly one action.")),
    }
}

/// What comes with an action.
pub fn arguments<T: serde::de::DeserializeOwned>(value: Value) -> Result<T> {
    let value = if value.is_null() { Value::Object(Attributes::new()) } else { value };
    let Value::Object(given) = value else {
        return Err(Error::invalid("Action parameters must be an object."));
    };
    crate::body::overlay(Value::Object(Attributes::new()), given)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn truths_and_numbers_may_be_texts() {
        let flag = |value| serde_json::from_value::<Flag>(value).ok().map(|flag| flag.0);
        assert_eq!(
            (flag(json!("True")), flag(json!(0)), flag(json!("maybe"))),
            (Some(true), Some(false), None)
        );
        let whole = |value| serde_json::from_value::<Whole>(value).ok().map(|whole| whole.0);
        assert_eq!(
            (whole(json!("10")), whole(json!(1.5)), whole(json!(1_u64 << 40))),
            (Some(10), None, None)
        );
    }

    #[test]
    fn pairs_are_short() {
        let pairs = |value| serde_json::from_value::<Pairs>(value).is_ok();
        assert!(pairs(json!({ "a": "b".repeat(255) })));
        assert!(
            !pairs(json!({ "a": "b".repeat(256) }))
                && !pairs(json!({ "": "b" }))
                && !pairs(json!({ "a": 1 }))
        );
    }
}
