//! Request fields that validate themselves.

use std::collections::BTreeSet;

use kodiak_service::body::Attributes;
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::model::instance_data::decode_user_data;

pub const MAX_TAGS: usize = 50;
/// In Base64.
const MAX_USER_DATA: usize = 65_535;

/// Defines a text field. The closure says whether a text is valid, and the message what is expected.
macro_rules! text {
    ($(#[$meta:meta])* $name:ident, $is_valid:expr, $expected:expr) => {
        $(#[$meta])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
        #[serde(try_from = "String")]
        pub struct $name(pub String);

        impl TryFrom<String> for $name {
            type Error = String;

            fn try_from(text: String) -> Result<$name, String> {
                let is_valid: fn(&str) -> bool = $is_valid;
                if is_valid(&text) { Ok($name(text)) } else { Err($expected.into()) }
            }
        }
    };
}

fn is_line(text: &str, longest: usize) -> bool {
    (1..=longest).contains(&text.chars().count()) && !text.contains(char::is_control)
}

text! {
    Name,
    |text| is_line(text, 255) && text.trim() == text,
    "must be 1 to 255 printable characters, without spaces at either end"
}

text! {
    Description,
    |text| text.chars().count() <= 255 && !text.contains('\0'),
    "must be at most 255 characters"
}

text! {
    /// Of a server or a device.
    Tag,
    |text| is_line(text, 60) && !text.contains([',', '/']),
    "must be 1 to 60 characters, without a comma or a slash"
}

text! {
    /// A DNS name, which has dots only in newer microversions.
    Hostname,
    |text| text.len() <= 255 && text.split('.').all(|label| {
        is_line(label, 63)
            && label.trim_matches('-') == label
            && label.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '-')
    }),
    "must be a valid host name"
}

text! {
    UserData,
    |text| text.len() <= MAX_USER_DATA && decode_user_data(text).is_some(),
    format!("must be Base64 of at most {MAX_USER_DATA} characters")
}

text! {
    Password,
    |text| is_line(text, 255),
    "must be 1 to 255 printable characters"
}

/// `OS-DCF:diskConfig`. Partitions are never changed: the guest grows its own.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum DiskConfig {
    Auto,
    Manual,
}

pub fn tags(tags: impl IntoIterator<Item = Tag>) -> Result<BTreeSet<String>> {
    let tags: BTreeSet<String> = tags.into_iter().map(|tag| tag.0).collect();
    if tags.len() > MAX_TAGS {
        return Err(Error::invalid(format!("A server can have at most {MAX_TAGS} tags.")));
    }
    Ok(tags)
}

/// Older clients send the URL of a flavor or image instead of its id.
pub fn last_segment(reference: &str) -> &str {
    reference.rsplit('/').next().unwrap_or_default()
}

/// An id that clients send as text or as a number.
#[derive(Deserialize)]
#[serde(untagged, expecting = "must be a string or an integer")]
pub enum Reference {
    Text(String),
    Number(i64),
}

impl Reference {
    pub fn id(&self) -> String {
        match self {
            Reference::Text(text) => last_segment(text).into(),
            Reference::Number(number) => number.to_string(),
        }
    }
}

/// The parameters of an action. Unlike `fields::arguments`, it keeps nulls, which can mean "remove".
pub fn parameters<T: DeserializeOwned>(value: Value) -> Result<T> {
    let value = if value.is_null() { Attributes::new().into() } else { value };
    if !value.is_object() {
        return Err(Error::invalid("The parameters of the action must be an object."));
    }
    kodiak_service::body::overlay(value, Attributes::new())
}

/// Reports something that a request body names, and that does not exist, as a bad request.
pub fn referenced<T>(found: Result<T>) -> Result<T> {
    found.map_err(|error| match error {
        Error::NotFound { .. } => Error::Invalid(error.to_string()),
        error => error,
    })
}
