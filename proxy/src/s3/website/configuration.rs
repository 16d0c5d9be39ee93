//! A bucket's website configuration: validation and storage.

use std::ops::RangeInclusive;

use http::uri::Authority;
use serde::{Deserialize, Serialize};

use crate::s3::call::MAX_KEY;
use crate::s3::error::S3Error;
use crate::s3::xml::{self, Xml};
use crate::store::BucketSetting;

pub(super) const ROOT: &str = "WebsiteConfiguration";
const MAX_BYTES: usize = 128 << 10;
const MAX_RULES: usize = 50;

#[derive(Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub(in crate::s3) struct Website {
    pub(super) redirect_all_requests_to: Option<RedirectAll>,
    index_document: Option<IndexDocument>,
    error_document: Option<ErrorDocument>,
    routing_rules: Option<RoutingRules>,
}

#[derive(Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub(super) struct RedirectAll {
    pub(super) host_name: String,
    pub(super) protocol: Option<String>,
}

#[derive(Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct IndexDocument {
    #[serde(default)]
    suffix: String,
}

#[derive(Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct ErrorDocument {
    #[serde(default)]
    key: String,
}

#[derive(Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct RoutingRules {
    routing_rule: Vec<RoutingRule>,
}

#[derive(Debug, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub(super) struct RoutingRule {
    condition: Option<Condition>,
    pub(super) redirect: Redirect,
}

#[derive(Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
struct Condition {
    key_prefix_equals: Option<String>,
    http_error_code_returned_equals: Option<u16>,
}

#[derive(Debug, Default, Deserialize, Serialize, PartialEq)]
#[serde(deny_unknown_fields, rename_all = "PascalCase")]
pub(super) struct Redirect {
    pub(super) protocol: Option<String>,
    pub(super) host_name: Option<String>,
    replace_key_prefix_with: Option<String>,
    replace_key_with: Option<String>,
    pub(super) http_redirect_code: Option<u16>,
}

impl Website {
    /// Parses and validates a request body.
    pub(in crate::s3) fn parse(body: &[u8]) -> Result<Website, S3Error> {
        if body.len() > MAX_BYTES {
            return Err(S3Error::too_long("website configuration", MAX_BYTES));
        }
        let site: Website = xml::parse_root(body, ROOT)?;
        let invalid =
            |name: &str, message| Err(S3Error::invalid_argument(message).with("ArgumentName", name));
        if let Some(all) = &site.redirect_all_requests_to {
            if site.index_document.is_some() || site.error_document.is_some() || site.routing_rules.is_some()
            {
                return invalid("RedirectAllRequestsTo", "RedirectAllRequestsTo must be the only element.");
            }
            check_target(all.protocol.as_deref(), Some(&all.host_name))?;
            return Ok(site);
        }
        if site.index().is_empty() || site.index().contains(['/', '\0']) || site.index().len() > MAX_KEY {
            return invalid("IndexDocument", "IndexDocument needs a Suffix: a file name without a slash.");
        }
        if site.error_key().is_some_and(|key| key.is_empty() || key.contains('\0') || key.len() > MAX_KEY) {
            return invalid("ErrorDocument", "ErrorDocument needs a valid object Key.");
        }
        if site.rules().len() > MAX_RULES {
            return Err(S3Error::invalid_request(format!(
                "A website can have at most {MAX_RULES} routing rules."
            )));
        }
        site.rules().iter().try_for_each(RoutingRule::validate)?;
        Ok(site)
    }

    pub(super) fn index(&self) -> &str {
        self.index_document.as_ref().map_or("", |index| &index.suffix)
    }

    pub(super) fn error_key(&self) -> Option<&str> {
        self.error_document.as_ref().map(|error| error.key.as_str())
    }

    fn rules(&self) -> &[RoutingRule] {
        self.routing_rules.as_ref().map_or(&[], |rules| &rules.routing_rule)
    }

    /// The first rule for this key: before the object is read if `error` is `None`, or else for that status.
    pub(super) fn rule_for(&self, key: &str, error: Option<u16>) -> Option<&RoutingRule> {
        let error_of = |rule: &RoutingRule| rule.condition.as_ref()?.http_error_code_returned_equals;
        self.rules().iter().find(|rule| key.starts_with(rule.prefix()) && error_of(rule) == error)
    }

    pub(in crate::s3) fn encode(&self) -> Result<String, S3Error> {
        serde_json::to_string(self).map_err(|_| S3Error::internal())
    }

    /// The document, with its root element still open.
    pub(super) fn to_xml(&self) -> Xml {
        let mut xml = Xml::root(ROOT);
        if let Some(all) = &self.redirect_all_requests_to {
            let fields = [("HostName", Some(all.host_name.as_str())), ("Protocol", all.protocol.as_deref())];
            group(&mut xml, "RedirectAllRequestsTo", &fields);
        }
        group(&mut xml, "IndexDocument", &[("Suffix", self.index_document.as_ref().map(|_| self.index()))]);
        group(&mut xml, "ErrorDocument", &[("Key", self.error_key())]);
        if !self.rules().is_empty() {
            xml.open("RoutingRules");
            self.rules().iter().for_each(|rule| rule.write(&mut xml));
            xml.close("RoutingRules");
        }
        xml
    }
}

impl RoutingRule {
    fn prefix(&self) -> &str {
        self.condition.as_ref().and_then(|condition| condition.key_prefix_equals.as_deref()).unwrap_or("")
    }

    /// The path to redirect to. `encode` is applied to the part that comes from `key`.
    pub(super) fn rewrite(&self, key: &str, encode: impl Fn(&str) -> String) -> String {
        match (&self.redirect.replace_key_with, &self.redirect.replace_key_prefix_with) {
            (Some(whole), _) => whole.clone(),
            (None, Some(prefix)) => {
                format!("{prefix}{}", encode(key.strip_prefix(self.prefix()).unwrap_or(key)))
            }
            (None, None) => encode(key),
        }
    }

    fn validate(&self) -> Result<(), S3Error> {
        let redirect = &self.redirect;
        if self.condition == Some(Condition::default()) {
            return Err(S3Error::invalid_request(
                "A Condition cannot be empty. Omit it to match every request.",
            ));
        }
        if *redirect == Redirect::default() {
            return Err(S3Error::invalid_request("A Redirect cannot be empty."));
        }
        if redirect.replace_key_with.is_some() && redirect.replace_key_prefix_with.is_some() {
            return Err(S3Error::invalid_request(
                "Use either ReplaceKeyWith or ReplaceKeyPrefixWith, not both.",
            ));
        }
        let error = self.condition.as_ref().and_then(|condition| condition.http_error_code_returned_equals);
        check_status("HttpErrorCodeReturnedEquals", error, 400..=599)?;
        check_status("HttpRedirectCode", redirect.http_redirect_code, 301..=308)?;
        check_target(redirect.protocol.as_deref(), redirect.host_name.as_deref())
    }

    fn write(&self, xml: &mut Xml) {
        xml.open("RoutingRule");
        if let Some(condition) = &self.condition {
            let error = condition.http_error_code_returned_equals.map(|code| code.to_string());
            let prefix = condition.key_prefix_equals.as_deref();
            group(
                xml,
                "Condition",
                &[("KeyPrefixEquals", prefix), ("HttpErrorCodeReturnedEquals", error.as_deref())],
            );
        }
        let code = self.redirect.http_redirect_code.map(|code| code.to_string());
        let fields = [
            ("Protocol", self.redirect.protocol.as_deref()),
            ("HostName", self.redirect.host_name.as_deref()),
            ("ReplaceKeyPrefixWith", self.redirect.replace_key_prefix_with.as_deref()),
            ("ReplaceKeyWith", self.redirect.replace_key_with.as_deref()),
            ("HttpRedirectCode", code.as_deref()),
        ];
        group(xml, "Redirect", &fields);
        xml.close("RoutingRule");
    }
}

/// Writes an element with the fields that are set, or nothing if none is.
fn group(xml: &mut Xml, name: &str, fields: &[(&str, Option<&str>)]) {
    if fields.iter().any(|(_, value)| value.is_some()) {
        xml.open(name);
        for (field, value) in fields {
            value.iter().for_each(|value| xml.element(field, value));
        }
        xml.close(name);
    }
}

fn check_status(name: &str, status: Option<u16>, valid: RangeInclusive<u16>) -> Result<(), S3Error> {
    let Some(status) = status.filter(|status| !valid.contains(status)) else { return Ok(()) };
    Err(S3Error::invalid_request(format!(
        "{name} is {status}. It must be {} to {}.",
        valid.start(),
        valid.end()
    )))
}

fn check_target(protocol: Option<&str>, host: Option<&str>) -> Result<(), S3Error> {
    if let Some(protocol) = protocol.filter(|protocol| !matches!(*protocol, "http" | "https")) {
        return Err(S3Error::invalid_request(format!("Invalid protocol {protocol:?}. Use http or https.")));
    }
    // As on AWS, a path may follow the host.
    let is_valid = |host: &str| {
        let authority = host.split_once('/').map_or(host, |(authority, _)| authority);
        host.bytes().all(|byte| byte.is_ascii_graphic())
            && !authority.ends_with(':')
            && authority.parse::<Authority>().is_ok()
    };
    match host.filter(|host| !is_valid(host)) {
        Some(host) => Err(S3Error::invalid_request(format!("HostName {host:?} is not a host name."))),
        None => Ok(()),
    }
}

impl BucketSetting for Website {
    const HEADER: &'static str = "x-container-sysmeta-s3-website";

    fn decode(stored: &str) -> Result<Website, String> {
        serde_json::from_str(stored).map_err(|error| error.to_string())
    }
}
