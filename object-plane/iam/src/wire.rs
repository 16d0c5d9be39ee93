//! AWS's query protocol: form parameters in, XML out.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};

use http::{HeaderValue, StatusCode};
use kodiak_aws::{Answer, S3Error, Xml, query};
use kodiak_listener::audit;
use kodiak_store::policy::{Malformed, Policy, PolicyKind};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::{Result, account_of_key};

pub(crate) const MAX_TAGS: usize = 50;
pub(crate) const ARN_LENGTH: RangeInclusive<usize> = 20..=2048;
const MAX_PARAMETERS: usize = 256;
/// The parameters that the audit trail records. The first one that a request has is its resource.
const AUDITED: [&str; 16] = [
    "RoleArn",
    "UserName",
    "RoleName",
    "GroupName",
    "PolicyArn",
    "PolicyName",
    "OpenIDConnectProviderArn",
    "Url",
    "RoleSessionName",
    "SourceIdentity",
    "AccessKeyId",
    "Status",
    "VersionId",
    "NewUserName",
    "NewGroupName",
    "ClientID",
];

#[derive(Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Service {
    Sts,
    Iam,
}

impl Service {
    pub fn name(self) -> &'static str {
        if self == Service::Sts { "sts" } else { "iam" }
    }

    fn version(self) -> &'static str {
        if self == Service::Sts { "2011-06-15" } else { "2010-05-08" }
    }

    fn respond(self, root: &str, id: &str, write: impl FnOnce(&mut Xml)) -> Answer {
        let mut xml = Xml::fragment();
        xml.open_with(
            root,
            &format!("xmlns=\"https://{}.amazonaws.com/doc/{}/\"", self.name(), self.version()),
        );
        write(&mut xml);
        let mut response = xml.answer(root)?;
        let headers = response.headers_mut();
        headers.insert("content-type", HeaderValue::from_static("text/xml"));
        headers.insert("cache-control", HeaderValue::from_static("no-store"));
        headers.insert("x-amzn-requestid", HeaderValue::from_str(id).map_err(http::Error::from)?);
        Ok(response)
    }
}

pub fn success(service: Service, action: &str, result: Xml, id: &str) -> Answer {
    service.respond(&format!("{action}Response"), id, |xml| {
        xml.within(&format!("{action}Result"), |xml| xml.append(result));
        xml.within("ResponseMetadata", |xml| xml.element("RequestId", id));
    })
}

/// Renders an error, and translates the codes that only S3 has.
pub fn failure(service: Service, error: &S3Error, id: &str) -> Answer {
    let (status, code) = match error.code {
        "InvalidAccessKeyId" | "InvalidToken" => (StatusCode::FORBIDDEN, "InvalidClientTokenId"),
        "ExpiredToken" => (StatusCode::FORBIDDEN, error.code),
        "InternalError" => (error.status, "InternalFailure"),
        "SlowDown" => (StatusCode::BAD_REQUEST, "Throttling"),
        code => (error.status, code),
    };
    let mut response = service.respond("ErrorResponse", id, |xml| {
        xml.within("Error", |xml| {
            xml.element("Type", if status.is_server_error() { "Receiver" } else { "Sender" });
            xml.element("Code", code);
            // A message can quote a policy, whose escapes can produce any character.
            xml.element("Message", &error.message().replace(|c| !is_xml(c), "?"));
        });
        xml.element("RequestId", id);
    })?;
    *response.status_mut() = status;
    Ok(response)
}

pub(crate) fn is_xml(c: char) -> bool {
    matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..)
}

pub fn bad_request(code: &'static str, message: impl Into<Cow<'static, str>>) -> S3Error {
    S3Error::new(StatusCode::BAD_REQUEST, code, message)
}

pub fn invalid(message: impl Into<Cow<'static, str>>) -> S3Error {
    bad_request("ValidationError", message)
}

pub(crate) fn required<T>(name: &str, value: Option<T>) -> Result<T> {
    value.ok_or_else(|| invalid(format!("The parameter {name} is required.")))
}

pub fn compile(text: &str, kind: PolicyKind) -> Result<Policy> {
    Policy::parse_as(text, kind).map_err(|Malformed(why)| bad_request("MalformedPolicyDocument", why))
}

pub fn date(seconds: u64) -> String {
    let time = OffsetDateTime::from_unix_timestamp(seconds as i64).ok();
    time.and_then(|time| time.format(&Rfc3339).ok()).unwrap_or_default()
}

/// Whether a query parameter belongs to the signature.
pub fn is_signing(name: &str) -> bool {
    name.starts_with("X-Amz-")
}

/// A request's parameters, each with whether it has been read.
pub struct Params(BTreeMap<String, (String, AtomicBool)>);

impl Params {
    pub fn parse(in_query: &[(String, String)], body: &[u8]) -> Result<Params> {
        if in_query.len() + memchr::memchr_iter(b'&', body).count() > MAX_PARAMETERS {
            return Err(invalid(format!("The request has more than {MAX_PARAMETERS} parameters.")));
        }
        let in_body = str::from_utf8(body).ok().and_then(|text| query::parse(text).ok());
        let in_body = in_body.ok_or_else(|| invalid("The body is not a form in UTF-8."))?;
        let mut params = BTreeMap::new();
        for (name, value) in in_query.iter().filter(|(name, _)| !is_signing(name)).cloned().chain(in_body) {
            if params.insert(name.clone(), (value, AtomicBool::new(false))).is_some() {
                return Err(invalid(format!("The parameter {name:.64} appears twice.")));
            }
        }
        Ok(Params(params))
    }

    fn get(&self, name: &str) -> Option<&str> {
        let (value, is_read) = self.0.get(name)?;
        is_read.store(true, Ordering::Relaxed);
        Some(value)
    }

    /// Refuses what the action has not read, such as a permissions boundary. Call this before the action takes effect.
    pub fn finish(&self) -> Result {
        match self.0.iter().find(|(_, (_, is_read))| !is_read.load(Ordering::Relaxed)) {
            Some((name, _)) => {
                Err(invalid(format!("The parameter {name:.64} is not supported for this action.")))
            }
            None => Ok(()),
        }
    }

    pub fn action(&self) -> Result<&str> {
        self.get("Action").ok_or_else(|| bad_request("MissingAction", "The parameter Action is required."))
    }

    pub fn check_version(&self, service: Service) -> Result {
        match self.get("Version") {
            Some(version) if version != service.version() => Err(bad_request(
                "InvalidAction",
                format!("This action requires the version {}.", service.version()),
            )),
            _ => Ok(()),
        }
    }

    pub fn audit(&self, service: Service, action: &str) {
        let present = AUDITED.into_iter().filter_map(|name| Some((name, self.0.get(name)?.0.as_str())));
        // A client can send a secret in place of an access key by mistake.
        let mut present =
            present.filter(|(name, value)| *name != "AccessKeyId" || account_of_key(value).is_some());
        audit::describe(service.name(), action, present.next().map_or("", |(_, value)| value));

        present.for_each(|(name, value)| audit::detail(name, value));
    }

    pub fn text(&self, name: &str, length: RangeInclusive<usize>) -> Result<Option<&str>> {
        match self.get(name) {
            Some(text) if !length.contains(&text.chars().count()) => {
                Err(invalid(format!("{name} must have {} to {} characters.", length.start(), length.end())))
            }
            Some(text) if !text.chars().all(is_xml) => {
                Err(invalid(format!("{name} must not contain control characters.")))
            }
            text => Ok(text),
        }
    }

    pub(crate) fn required_text(&self, name: &str, length: RangeInclusive<usize>) -> Result<&str> {
        required(name, self.text(name, length)?)
    }

    pub fn name(&self, name: &str, length: RangeInclusive<usize>) -> Result<Option<&str>> {
        match self.text(name, length)? {
            Some(text) if !text.chars().all(|c| c.is_ascii_alphanumeric() || "_+=,.@-".contains(c)) => {
                Err(invalid(format!("{name} may contain only letters, digits and _+=,.@-")))
            }
            text => Ok(text),
        }
    }

    pub fn number(&self, name: &str, range: RangeInclusive<u64>) -> Result<Option<u64>> {
        let wrong = || invalid(format!("{name} must be a number from {} to {}.", range.start(), range.end()));
        self.get(name)
            .map(|text| text.parse().ok().filter(|number| range.contains(number)).ok_or_else(wrong))
            .transpose()
    }

    pub(crate) fn choice(&self, name: &str, values: &[&str]) -> Result<Option<&str>> {
        match self.get(name) {
            Some(value) if !values.contains(&value) => {
                Err(invalid(format!("{name} must be one of {}.", values.join(", "))))
            }
            value => Ok(value),
        }
    }

    pub fn flag(&self, name: &str) -> Result<bool> {
        Ok(self.choice(name, &["true", "false"])? == Some("true"))
    }

    /// A required list must be sent, but can be empty.
    pub(crate) fn require_list(&self, name: &str) -> Result {
        required(name, self.0.keys().find(|key| key.split('.').next() == Some(name))).map(drop)
    }

    /// The values of `NAME.member.1FIELD` and its successors.
    pub fn list(
        &self,
        name: &str,
        field: &str,
        max: usize,
        length: RangeInclusive<usize>,
    ) -> Result<Vec<&str>> {
        // An empty list is sent as its bare name.
        self.text(name, 0..=0)?;
        let mut values = Vec::new();
        while let Some(value) =
            self.text(&format!("{name}.member.{}{field}", values.len() + 1), length.clone())?
        {
            values.push(value);
        }
        if values.len() > max {
            return Err(invalid(format!("{name} can have at most {max} members.")));
        }
        Ok(values)
    }

    /// `code` is the service's error for a duplicate or reserved key.
    pub fn tags(&self, code: &'static str) -> Result<Vec<(&str, &str)>> {
        let keys = self.list("Tags", ".Key", MAX_TAGS, 1..=128)?;
        let values = self.list("Tags", ".Value", MAX_TAGS, 0..=256)?;
        if keys.len() != values.len() {
            return Err(invalid("Each tag needs a Key and a Value."));
        }
        let tags: Vec<_> = keys.into_iter().zip(values).collect();
        check_tags(&tags, code).map(|()| tags)
    }
}

pub(crate) fn check_tags(tags: &[(&str, &str)], code: &'static str) -> Result {
    let mut seen = Vec::new();
    for (key, value) in tags {
        if !key.chars().chain(value.chars()).all(|c| c.is_alphanumeric() || " _.:/=+-@".contains(c)) {
            return Err(invalid(format!(
                "The tag {key:?} may contain only letters, digits, spaces and _.:/=+-@"
            )));
        }
        let lowercase = key.to_lowercase();
        if lowercase.starts_with("aws:") || seen.contains(&lowercase) {
            return Err(bad_request(
                code,
                format!("The tag key {key:?} is reserved or repeated. Tag keys ignore case."),
            ));
        }
        seen.push(lowercase);
    }
    Ok(())
}
