//! Microversions: an API that changes in small steps, each of which a client has to ask for.
//!
//! `OpenStack-API-Version: volume 3.44` asks for one; without it the client has the first. The answer says which one it is
//! of. Handlers take a [`Microversion`] as an argument and compare it with the one in which something came.

use std::fmt;

use axum::extract::{FromRequestParts, Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::header::VARY;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::error::{Error, Result};

/// In requests and in answers.
pub const API_VERSION: HeaderName = HeaderName::from_static("openstack-api-version");

/// A version, as `3.44`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Microversion(pub u16, pub u16);

impl fmt::Display for Microversion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

impl Microversion {
    /// Two numbers without leading zeros.
    fn parse(text: &str) -> Option<Microversion> {
        let number = |text: &str| {
            let right = text == "0" || text.starts_with(|first: char| matches!(first, '1'..='9'));
            text.parse().ok().filter(|_| right)
        };
        let (major, minor) = text.split_once('.')?;
        Some(Microversion(number(major)?, number(minor)?))
    }
}

impl<S: Sync> FromRequestParts<S> for Microversion {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Microversion> {
        parts.extensions.get().copied().ok_or_else(|| Error::internal("missing microversion middleware"))
    }
}

/// Those that a service serves.
#[derive(Clone, Copy, Debug)]
pub struct Microversions {
    /// The name before the number in the header, as `volume`.
    pub service: &'static str,
    /// The first one.
    pub least: Microversion,
    /// The newest one, which is also `latest`.
    pub most: Microversion,
}

impl Microversions {
    /// The one that is asked for. The header may name other services too, or come several times.
    fn asked(&self, headers: &HeaderMap) -> Result<Microversion> {
        let texts = headers.get_all(API_VERSION).iter().filter_map(|value| value.to_str().ok());
        let words = texts.flat_map(|text| text.split(',')).map(str::trim);
        let Some(asked) = words
            .filter_map(|words| words.split_once(' '))
            .find(|(name, _)| name.eq_ignore_ascii_case(self.service))
        else {
            return Ok(self.least);
        };
        let asked = asked.1.trim();
        if asked == "latest" {
            return Ok(self.most);
        }
        let version = Microversion::parse(asked).ok_or_else(|| {
            Error::invalid(format!(
                "API Version String {asked} is of invalid format. Must be of format MajorNum.MinorNum."
            ))
        })?;
        if version < self.least || version > self.most {
            let Microversions { least, most, .. } = self;
            return Err(Error::VersionNotServed(format!(
                "Version {version} is not supported by the API. Minimum is {least} and maximum is {most}."
            )));
        }
        Ok(version)
    }
}

/// Before the routes of a service: finds out what is asked for, and says in the answer what it is of.
pub async fn negotiate(State(served): State<Microversions>, mut request: Request, next: Next) -> Response {
    let (version, mut response) = match served.asked(request.headers()) {
        Ok(version) => {
            request.extensions_mut().insert(version);
            (version, next.run(request).await)
        }
        Err(error) => (served.most, error.into_response()),
    };
    let headers = response.headers_mut();
    if let Ok(value) = HeaderValue::from_str(&format!("{} {version}", served.service)) {
        headers.insert(API_VERSION, value);
    }
    headers.append(VARY, HeaderValue::from_static("OpenStack-API-Version"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_the_version_that_it_asks_for() {
        let served =
            Microversions { service: "volume", least: Microversion(3, 0), most: Microversion(3, 71) };
        let asked = |values: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(API_VERSION, HeaderValue::from_static(value));
            }
            served.asked(&headers).map(|version| version.to_string()).map_err(|error| error.status().as_u16())
        };
        assert_eq!(asked(&[]), Ok("3.0".into()));
        assert_eq!(asked(&["volume 3.5"]), Ok("3.5".into()));
        assert_eq!(asked(&["compute 2.96, volume 3.71"]), Ok("3.71".into()));
        assert_eq!(asked(&["compute 2.96", "volume latest"]), Ok("3.71".into()));
        assert_eq!(asked(&["Volume 3.5"]), Ok("3.5".into()));
        assert_eq!(asked(&["compute 2.96"]), Ok("3.0".into()));
        for outside in ["volume 3.72", "volume 2.9", "volume 4.0"] {
            assert_eq!(asked(&[outside]), Err(406));
        }
        for strange in
            ["volume 3", "volume 3.05", "volume x", "volume 3.5.1", "volume 3.+5", "volume 99999.1"]
        {
            assert_eq!(asked(&[strange]), Err(400));
        }
    }
}
