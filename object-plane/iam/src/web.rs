//! AssumeRoleWithWebIdentity.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use http::request::Parts;
use kodiak_aws::{S3Error, Xml};
use kodiak_listener::audit;
use kodiak_store::access::Requester;
use kodiak_store::policy::Action;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::Result;
use super::records::{Kind, Provider};
use super::session_request::SessionRequest;
use super::sts::Applicant;
use super::token::Origin;
use super::wire::{MAX_TAGS, Params, bad_request, check_tags, invalid, is_xml};
use crate::Iam;

const MAX_WEB_TOKEN: usize = 20_000;
const MAX_SUBJECT: usize = 255;
const TAGS_CLAIM: &str = "https://aws.amazon.com/tags";
const SOURCE_CLAIM: &str = "https://aws.amazon.com/source_identity";

/// The OpenID Connect issuers that the operator allows.
#[async_trait]
pub trait Issuers: Send + Sync + 'static {
    /// Whether a storage account may trust the issuer. Every request of a web identity's session calls this.
    fn allows(&self, url: &str, account: &str) -> bool;

    /// Checks a token's issuer, signature and times, and returns its claims.
    async fn verify(&self, token: &str) -> std::result::Result<Map<String, Value>, WebTokenError>;
}

/// Why a web identity token was not accepted.
#[derive(Debug)]
#[non_exhaustive]
pub enum WebTokenError {
    /// Holds the message for the client.
    Invalid(String),
    /// Its `exp` claim has passed.
    Expired,
    /// The issuer's keys could not be fetched.
    Unreachable,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TagsClaim {
    principal_tags: BTreeMap<String, [String; 1]>,
    transitive_tag_keys: Vec<String>,
}

fn invalid_token(why: impl Into<String>) -> S3Error {
    bad_request("InvalidIdentityToken", why.into())
}

/// A claim's value, or the values in its list.
fn texts(claim: &Value) -> Vec<String> {
    match claim {
        Value::String(text) => vec![text.clone()],
        Value::Array(values) => values.iter().flat_map(texts).collect(),
        Value::Bool(_) | Value::Number(_) => vec![claim.to_string()],
        Value::Null | Value::Object(_) => Vec::new(),
    }
}

/// The client ID that the token is for. Keycloak's access tokens have it only as their authorized party.
fn client_of(token: &Map<String, Value>, provider: &Provider) -> Result<String> {
    let mut named = ["aud", "azp"].into_iter().filter_map(|claim| token.get(claim)).flat_map(texts);
    named
        .find(|client| provider.client_ids.contains(client))
        .ok_or_else(|| invalid_token("Neither the token's aud nor its azp is a client ID of the provider."))
}

impl TagsClaim {
    fn of(token: &Map<String, Value>) -> Result<TagsClaim> {
        let claim =
            token.get(TAGS_CLAIM).map_or_else(|| Ok(TagsClaim::default()), TagsClaim::deserialize).ok();
        let is_flattened = token.keys().any(|name| name.starts_with(TAGS_CLAIM) && name != TAGS_CLAIM);
        claim.filter(|claim| claim.principal_tags.len() <= MAX_TAGS && !is_flattened).ok_or_else(|| {
            invalid_token(format!("The claim {TAGS_CLAIM} must be an object with at most {MAX_TAGS} tags, each a list of one value."))
        })
    }
}

impl Iam {
    pub fn trust_issuers(&self, issuers: Arc<dyn Issuers>) {
        self.issuers.get_or_init(|| issuers);
    }

    pub(crate) fn allows_issuer(&self, url: &str, account: &str) -> bool {
        self.issuers.get().is_some_and(|issuers| issuers.allows(url, account))
    }

    async fn verify_web_token(&self, token: &str) -> Result<Map<String, Value>> {
        let issuers =
            self.issuers.get().ok_or_else(|| invalid_token("The operator has allowed no issuer."))?;
        // SDKs send a token file as it is, with its final newline.
        issuers.verify(token.trim_start_matches('\u{feff}').trim()).await.map_err(|error| match error {
            WebTokenError::Invalid(why) => invalid_token(why),
            WebTokenError::Expired => {
                bad_request("ExpiredTokenException", "The web identity token has expired.")
            }
            WebTokenError::Unreachable => {
                bad_request("IDPCommunicationError", "The issuer's keys could not be fetched. Try again.")
            }
        })
    }

    pub async fn assume_with_web_identity(&self, parts: &Parts, params: &Params) -> Result<Xml> {
        let mut request = SessionRequest::parse_common(params)?;
        let token = params.required_text("WebIdentityToken", 4..=MAX_WEB_TOKEN)?;
        params.finish()?;
        let number = request
            .role_account()?
            .ok_or_else(|| invalid("RoleArn must name a role that trusts the issuer."))?;
        let token = self.verify_web_token(token).await?;
        let text = |name: &str| {
            let is_valid = |text: &&str| (1..=MAX_SUBJECT).contains(&text.len()) && text.chars().all(is_xml);
            let wrong =
                || invalid_token(format!("The claim {name} must be a string of 1 to {MAX_SUBJECT} bytes."));
            token.get(name).and_then(Value::as_str).filter(is_valid).ok_or_else(wrong)
        };
        let (issuer, subject) = (text("iss")?, text("sub")?);
        let records = &self.iam_account(number).await?.records;
        let provider = records
            .all(Kind::Provider)
            .find(|record| record.provider.url.trim_end_matches('/') == issuer.trim_end_matches('/'));
        let provider =
            provider.filter(|_| self.allows_issuer(issuer, &records.account)).ok_or_else(|| {
                invalid_token(format!("The role's account has no OpenID Connect provider for {issuer}."))
            })?;
        let audience = client_of(&token, &provider.provider)?;
        let name = format!("{}:{subject}", provider.name);
        audit::set_actor(&records.account, &name);

        let tags = TagsClaim::of(&token)?;
        request.tags =
            tags.principal_tags.iter().map(|(key, [value])| (key.as_str(), value.as_str())).collect();
        request.transitive = tags.transitive_tag_keys.iter().map(String::as_str).collect();
        request.source_identity = token.get(SOURCE_CLAIM).map(|_| text(SOURCE_CLAIM)).transpose()?;
        check_tags(&request.tags, "InvalidIdentityToken")?;

        let key = |claim: &str| format!("{}:{claim}", provider.name).to_lowercase();
        let mut claims = self.new_claims(
            Origin::Web(number, provider.id.clone(), audience.clone()),
            &*self.current_keys().await?,
        );
        claims.facts.values = BTreeMap::from([
            (key("sub"), vec![subject.to_owned()]),
            (key("aud"), vec![audience.clone()]),
            ("aws:federatedprovider".to_owned(), vec![records.arn(provider)]),
        ]);
        let keys = token
            .iter()
            .map(|(name, claim)| (key(name), texts(claim)))
            .chain([(key("oaud"), token.get("aud").map(texts).unwrap_or_default())])
            .chain(claims.facts.values.clone())
            .collect();
        let applicant = Applicant {
            name,
            requester: Requester::default(),
            action: Action::AssumeRoleWithWebIdentity,
            claims,
            keys,
        };
        let mut xml = self.assume_role(parts, number, request, applicant).await?;
        xml.element("SubjectFromWebIdentityToken", subject);
        xml.element("Audience", &audience);
        xml.element("Provider", issuer);
        Ok(xml)
    }
}
