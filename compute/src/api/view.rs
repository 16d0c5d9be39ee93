//! The parts that responses are made of.

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};
use serde::Serialize;
use serde_json::Value;

/// Defines a response struct. Each field after `optional` becomes an `Option` that is left out when it is `None`.
macro_rules! view {
    ($(#[$meta:meta])* $vis:vis struct $name:ident $(<$life:lifetime>)? {
        $($(#[$about:meta])* $field:ident: $kind:ty,)*
    } optional {
        $($(#[$note:meta])* $maybe:ident: $inner:ty,)*
    }) => {
        #[derive(::serde::Serialize)]
        $(#[$meta])*
        $vis struct $name $(<$life>)? {
            $($(#[$about])* $field: $kind,)*
            $($(#[$note])* #[serde(skip_serializing_if = "Option::is_none")] $maybe: Option<$inner>,)*
        }
    };
}

#[derive(Serialize)]
pub struct Link {
    pub rel: &'static str,
    pub href: String,
}

/// The members of a JSON object under construction. They are text, because a `Value` would sort the keys of each.
#[derive(Default)]
pub struct Envelope(Vec<String>);

impl Envelope {
    pub fn with(mut self, name: &str, member: impl Serialize) -> Result<Envelope> {
        let member = serde_json::to_string(&member).map_err(Error::internal)?;
        self.0.push(format!("{}:{member}", Value::from(name)));
        Ok(self)
    }

    pub fn ok(self) -> Result<Response> {
        Ok(([(CONTENT_TYPE, "application/json")], format!("{{{}}}", self.0.join(","))).into_response())
    }
}

/// `200 {"name": view}`.
pub fn wrap(name: &str, view: impl Serialize) -> Result<Response> {
    wrap_as(StatusCode::OK, name, view)
}

pub fn wrap_as(status: StatusCode, name: &str, view: impl Serialize) -> Result<Response> {
    Ok((status, Envelope::default().with(name, view)?.ok()?).into_response())
}

pub fn empty(status: StatusCode) -> Result<Response> {
    Ok(status.into_response())
}

/// Most of Nova's times: UTC with microseconds and no zone.
pub fn time(time: Timestamp) -> String {
    time.to_string().trim_end_matches('Z').into()
}

/// The times of a server itself: whole seconds and a zone.
pub fn seconds(time: Timestamp) -> String {
    format!("{}Z", time.to_string().split('.').next().unwrap_or_default())
}
