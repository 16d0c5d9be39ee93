//! Helpers for request bodies.

use kodiak_service::Result;
use kodiak_service::fields::{Flag, Whole};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::model::invalid;

const MAX_TEXT: usize = 255;

/// At most 255 characters.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Text(pub String);

impl<'de> Deserialize<'de> for Text {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Text, D::Error> {
        let text = String::deserialize(from)?;
        if text.chars().count() > MAX_TEXT {
            return Err(D::Error::custom(format!("exceeds the maximum length of {MAX_TEXT} characters")));
        }
        Ok(Text(text))
    }
}

/// Tells `null` from an absent attribute.
pub fn nullable<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Option<Option<T>>, D::Error> {
    Option::deserialize(from).map(Some)
}

/// Reads `null` as the empty value.
pub fn clearable<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    from: D,
) -> Result<Option<T>, D::Error> {
    Option::deserialize(from).map(|value| Some(value.unwrap_or_default()))
}

/// Overwrites an attribute if the request has it.
pub fn set<T>(attribute: &mut T, given: Option<T>) {
    if let Some(given) = given {
        *attribute = given;
    }
}

pub fn set_flag(attribute: &mut bool, given: Option<Flag>) {
    set(attribute, given.map(|flag| flag.0));
}

pub fn set_number(attribute: &mut i64, given: Option<Whole>) {
    set(attribute, given.map(|number| number.0));
}

/// Refuses a list that is too long or repeats an entry.
pub fn check_list<T: PartialEq>(name: &str, list: &[T], limit: usize) -> Result<()> {
    if list.len() > limit {
        return Err(invalid(format!("{name} has {} entries, and the limit is {limit}", list.len())));
    }
    if list.iter().enumerate().any(|(at, entry)| list[..at].contains(entry)) {
        return Err(invalid(format!("{name} has duplicate entries")));
    }
    Ok(())
}

/// An attribute of an unsupported feature. Clients send it with an empty value, and any other value is refused.
#[derive(Clone, Copy, Debug, Default)]
pub struct Unsupported;

impl<'de> Deserialize<'de> for Unsupported {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Unsupported, D::Error> {
        let is_unused = is_neutral(&Value::deserialize(from)?);
        is_unused.then_some(Unsupported).ok_or_else(|| D::Error::custom("this attribute is not supported"))
    }
}

/// Whether a value leaves a feature off.
pub fn is_neutral(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(map) => map.is_empty(),
        _ => false,
    }
}
