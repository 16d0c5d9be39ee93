//! A bucket's CORS configuration: validation, storage and matching.

use http::HeaderName;
use serde::Deserialize;

use crate::s3::error::S3Error;
use crate::s3::xml::{self, Xml};
use crate::store::BucketSetting;

pub(super) const ROOT: &str = "CORSConfiguration";
pub(super) const METHODS: [&str; 5] = ["GET", "PUT", "HEAD", "POST", "DELETE"];
const MAX_BYTES: usize = 64 << 10;
const MAX_RULES: usize = 100;
const MAX_ID_CHARS: usize = 255;

#[derive(Debug, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub(in crate::s3) struct Cors {
    #[serde(rename = "CORSRule")]
    rules: Vec<Rule>,
}

#[derive(Debug, Deserialize, PartialEq)]
#[serde(deny_unknown_fields)]
pub(super) struct Rule {
    #[serde(rename = "ID")]
    id: Option<String>,
    #[serde(rename = "AllowedOrigin")]
    origins: Vec<String>,
    #[serde(rename = "AllowedMethod")]
    pub(super) methods: Vec<String>,
    #[serde(rename = "AllowedHeader", default)]
    headers: Vec<String>,
    #[serde(rename = "ExposeHeader", default)]
    pub(super) exposed: Vec<String>,
    #[serde(rename = "MaxAgeSeconds")]
    pub(super) max_age: Option<i32>,
}

impl Cors {
    /// Parses and validates a request body.
    pub(in crate::s3) fn parse(body: &[u8]) -> Result<Cors, S3Error> {
        if body.len() > MAX_BYTES {
            return Err(S3Error::too_long("CORS configuration", MAX_BYTES));
        }
        let mut cors: Cors = xml::parse_root(body, ROOT)?;
        if cors.rules.len() > MAX_RULES {
            return Err(S3Error::invalid_request(format!(
                "A bucket can have at most {MAX_RULES} CORS rules."
            )));
        }
        for rule in &mut cors.rules {
            let lists = [&mut rule.origins, &mut rule.methods, &mut rule.headers, &mut rule.exposed];
            lists.into_iter().flatten().for_each(|value| *value = value.trim().to_owned());
            rule.validate()?;
        }
        Ok(cors)
    }

    /// The document, with its root element still open.
    pub(super) fn to_xml(&self) -> Xml {
        let mut xml = Xml::root(ROOT);
        for rule in &self.rules {
            xml.open("CORSRule");
            rule.id.iter().for_each(|id| xml.element("ID", id));
            rule.origins.iter().for_each(|origin| xml.element("AllowedOrigin", origin));
            rule.methods.iter().for_each(|method| xml.element("AllowedMethod", method));
            rule.max_age.iter().for_each(|seconds| xml.value("MaxAgeSeconds", seconds));
            rule.exposed.iter().for_each(|name| xml.element("ExposeHeader", name));
            rule.headers.iter().for_each(|name| xml.element("AllowedHeader", name));
            xml.close("CORSRule");
        }
        xml
    }

    pub(in crate::s3) fn encode(&self) -> String {
        let mut xml = self.to_xml();
        xml.close(ROOT);
        xml.finish()
    }

    /// The first rule that allows the origin, the method and every header.
    pub(super) fn find(&self, origin: &str, method: &str, headers: &[&str]) -> Option<&Rule> {
        self.rules.iter().find(|rule| {
            rule.methods.iter().any(|allowed| allowed == method)
                && rule.origins.iter().any(|allowed| matches_origin(allowed, origin))
                && headers.iter().all(|name| rule.headers.iter().any(|allowed| matches(allowed, name)))
        })
    }
}

impl Rule {
    /// Whether the origin is allowed by something narrower than `*`.
    pub(super) fn names(&self, origin: &str) -> bool {
        self.origins.iter().any(|allowed| allowed != "*" && matches_origin(allowed, origin))
    }

    fn validate(&self) -> Result<(), S3Error> {
        let invalid = |message: String| Err(S3Error::invalid_request(message));
        if self.id.as_ref().is_some_and(|id| id.chars().count() > MAX_ID_CHARS) {
            return Err(S3Error::invalid_argument(format!(
                "A rule ID is limited to {MAX_ID_CHARS} characters."
            )));
        }
        if let Some(method) = self.methods.iter().find(|method| !METHODS.contains(&method.as_str())) {
            return invalid(format!("AllowedMethod {method:?} is not one of {}.", METHODS.join(", ")));
        }
        if let Some(value) =
            self.origins.iter().chain(&self.headers).find(|value| value.matches('*').count() > 1)
        {
            return invalid(format!("{value:?} has more than one wildcard."));
        }
        if self.origins.iter().any(String::is_empty) {
            return invalid("An AllowedOrigin is empty.".into());
        }
        // Some consoles send an empty AllowedHeader for "none".
        let mut names = self.headers.iter().filter(|name| !name.is_empty()).chain(&self.exposed);
        if let Some(name) = names.find(|name| HeaderName::from_bytes(name.as_bytes()).is_err()) {
            return invalid(format!("{name:?} is not a header name."));
        }
        if let Some(name) = self.exposed.iter().find(|name| name.contains('*')) {
            return invalid(format!("ExposeHeader {name:?} contains a wildcard. List each header by name."));
        }
        if self.max_age.is_some_and(|seconds| seconds < 0) {
            return Err(S3Error::invalid_argument("MaxAgeSeconds cannot be negative."));
        }
        Ok(())
    }
}

/// An address that is copied from a browser ends with a slash, but the `Origin` header never does.
fn matches_origin(pattern: &str, origin: &str) -> bool {
    matches(pattern, origin)
        || pattern.strip_suffix('/').is_some_and(|bare| bare.contains("://") && matches(bare, origin))
}

/// Matches a pattern with at most one `*`. Host names and header names both ignore case.
fn matches(pattern: &str, value: &str) -> bool {
    let Some((start, end)) = pattern.split_once('*') else { return pattern.eq_ignore_ascii_case(value) };
    let value = value.as_bytes();
    value.len() >= start.len() + end.len()
        && value[..start.len()].eq_ignore_ascii_case(start.as_bytes())
        && value[value.len() - end.len()..].eq_ignore_ascii_case(end.as_bytes())
}

impl BucketSetting for Cors {
    const HEADER: &'static str = "x-container-sysmeta-s3-cors";

    fn decode(stored: &str) -> Result<Cors, String> {
        xml::parse_root(stored.as_bytes(), ROOT).map_err(|error| error.message().to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::matches;

    #[test]
    fn the_two_ends_of_a_pattern_cannot_overlap() {
        assert!(matches("https://*.example.com", "https://a.b.EXAMPLE.com") && matches("ab*ba", "abba"));
        assert!(!matches("ab*ba", "aba") && !matches("https://*.example.com", "https://example.com"));
    }
}
