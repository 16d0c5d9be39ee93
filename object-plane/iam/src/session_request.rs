//! The parameters of a request for a session, and the condition keys that they give a trust policy.

use std::collections::{BTreeMap, BTreeSet};

use http::request::Parts;
use kodiak_storage_api::Timestamp;
use kodiak_store::policy::{Context, PolicyKind, Tags, minify};
use kodiak_store::request::{Client, header};

use super::Result;
use super::records::{Kind, Record, Records};
use super::token::PackedLimit;
use super::wire::{ARN_LENGTH, MAX_TAGS, Params, bad_request, compile, invalid};

pub(crate) const MIN_DURATION: u64 = 900;
pub const HOUR: u64 = 3600;
pub(crate) const MAX_DURATION: u64 = 12 * HOUR;
const MAX_POLICY: usize = 2048;
const MAX_POLICY_ARNS: usize = 10;
pub(crate) const SOURCE_IDENTITY: &str = "aws:sourceidentity";

#[derive(Default)]
pub(crate) struct SessionRequest<'a> {
    pub(crate) role_arn: Option<&'a str>,
    pub(crate) name: Option<&'a str>,
    pub(crate) duration: u64,
    policy: Option<String>,
    policy_arns: Vec<&'a str>,
    external_id: Option<&'a str>,
    pub(crate) source_identity: Option<&'a str>,
    pub(crate) tags: Vec<(&'a str, &'a str)>,
    pub(crate) transitive: Vec<&'a str>,
}

impl<'a> SessionRequest<'a> {
    /// The parameters of AssumeRoleWithWebIdentity, apart from the token.
    pub(crate) fn parse_common(params: &'a Params) -> Result<SessionRequest<'a>> {
        let policy = params.text("Policy", 1..=MAX_POLICY)?;
        Ok(SessionRequest {
            role_arn: params.text("RoleArn", ARN_LENGTH)?,
            name: params.name("RoleSessionName", 2..=64)?,
            duration: params.number("DurationSeconds", MIN_DURATION..=MAX_DURATION)?.unwrap_or(HOUR),
            policy: policy
                .map(|text| compile(text, PolicyKind::Identity).map(|_| minify(text)))
                .transpose()?,
            policy_arns: params.list("PolicyArns", ".arn", MAX_POLICY_ARNS, ARN_LENGTH)?,
            ..SessionRequest::default()
        })
    }

    /// The parameters of AssumeRole.
    pub(crate) fn parse(params: &'a Params) -> Result<SessionRequest<'a>> {
        Ok(SessionRequest {
            external_id: params.text("ExternalId", 2..=1224)?,
            source_identity: params.name("SourceIdentity", 2..=64)?,
            tags: params.tags("InvalidParameterValue")?,
            transitive: params.list("TransitiveTagKeys", "", MAX_TAGS, 1..=128)?,
            ..SessionRequest::parse_common(params)?
        })
    }

    /// The account number in the role's ARN. `None` if the caller narrows itself.
    pub(crate) fn role_account(&self) -> Result<Option<u64>> {
        let Some(arn) = self.role_arn else { return Ok(None) };
        let wrong = || {
            invalid(format!(
                "RoleArn must be arn:aws:iam::NUMBER:role/NAME, as GetRole returns it, not {arn}."
            ))
        };
        match arn
            .strip_prefix("arn:aws:iam::")
            .and_then(|rest| rest.split_once(":role/"))
            .ok_or_else(wrong)?
        {
            (_, "self") => Ok(None),
            // No account has the number 0, so an ARN without a number is refused like any unknown role.
            (number, _) => Ok(Some(number.parse().unwrap_or(0))),
        }
    }

    pub(crate) fn tags(&self) -> Tags {
        self.tags.iter().map(|(key, value)| (key.to_lowercase(), (*value).to_owned())).collect()
    }

    pub(crate) fn transitive_keys(&self) -> Result<BTreeSet<String>> {
        let (tags, keys): (_, BTreeSet<_>) =
            (self.tags(), self.transitive.iter().map(|key| key.to_lowercase()).collect());
        match keys.iter().find(|key| !tags.contains_key(*key)) {
            Some(key) => Err(bad_request(
                "InvalidParameterValue",
                format!("The transitive tag key {key:?} is not among the tags."),
            )),
            None => Ok(keys),
        }
    }

    /// The session policies, if the request has any.
    pub(crate) fn limit(&self, records: &Records) -> Result<Option<PackedLimit>> {
        let find = |arn: &&str| {
            let missing = || {
                bad_request("MalformedPolicyDocument", format!("The session's account has no policy {arn}."))
            };
            Ok(records.with_arn(Kind::Policy, arn).ok_or_else(missing)?.id.clone())
        };
        let managed: Vec<String> = self.policy_arns.iter().map(find).collect::<Result<_>>()?;
        let is_limited = self.policy.is_some() || !managed.is_empty();
        Ok(is_limited.then(|| PackedLimit { policy: self.policy.clone(), managed, tags: Tags::new() }))
    }

    pub(crate) fn condition_keys(&self, role: &Record) -> BTreeMap<String, Vec<String>> {
        let mut keys = BTreeMap::new();
        let mut set = |key: &str, values: &[&str]| {
            keys.insert(key.to_lowercase(), values.iter().map(|&value| value.to_owned()).collect())
        };
        set("sts:ExternalId", self.external_id.as_slice());
        set("sts:RoleSessionName", self.name.as_slice());
        set("sts:SourceIdentity", self.source_identity.as_slice());
        set("sts:DurationSeconds", &[&self.duration.to_string()]);
        set("sts:TransitiveTagKeys", &self.transitive);
        set("aws:TagKeys", &self.tags.iter().map(|(key, _)| *key).collect::<Vec<_>>());
        for (key, value) in &self.tags {
            set(&format!("aws:RequestTag/{key}"), &[value]);
        }
        for (key, value) in &role.tags {
            set(&format!("aws:ResourceTag/{key}"), &[value]);
            set(&format!("iam:ResourceTag/{key}"), &[value]);
        }
        keys
    }
}

pub(crate) struct TrustContext<'a> {
    pub(crate) parts: &'a Parts,
    pub(crate) region: &'a str,
    /// Seconds since 1970.
    pub(crate) now: u64,
    pub(crate) keys: BTreeMap<String, Vec<String>>,
}

impl Context for TrustContext<'_> {
    fn client(&self) -> Client {
        Client::of(&self.parts.extensions)
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.now * 1_000_000, 0)
    }

    fn header(&self, name: &str) -> Option<&str> {
        header(&self.parts.headers, name).filter(|_| matches!(name, "referer" | "user-agent"))
    }

    fn query(&self, _: &str) -> Option<&str> {
        None
    }

    fn region(&self) -> Option<&str> {
        Some(self.region)
    }

    fn values(&self, key: &str) -> Option<&[String]> {
        self.keys.get(key).map(Vec::as_slice)
    }
}
