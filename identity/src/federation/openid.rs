//! The OpenID providers of the configuration, and their tokens' claims as a mapping sees them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kodiak_service::body::Attributes;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::issuer::{Issuer, TokenError};
use super::rules::{Assertion, attribute};

/// The section `[identity.openid.ID]`: how the tokens of the identity provider with that id are checked.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OpenIdSettings {
    /// The issuer, `https://HOST/…`, below which its configuration is.
    pub issuer: String,
    /// For whom its tokens have to be: those for other programs are good for nothing here.
    pub audience: String,
    /// PEM file of the authorities that its certificate may be of. Default: those that the system trusts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
}

/// The providers by their ids.
#[derive(Default)]
pub struct OpenId(BTreeMap<String, (OpenIdSettings, Issuer)>);

impl OpenId {
    /// Checks the settings, and connects to nothing.
    pub fn new(settings: &BTreeMap<String, OpenIdSettings>) -> Result<OpenId> {
        let mut providers = BTreeMap::new();
        for (id, settings) in settings {
            let issuer = Issuer::new(&settings.issuer, settings.ca_file.as_deref())
                .map_err(|error| Error::internal(format!("identity.openid.{id}: {error}")))?;
            providers.insert(id.clone(), (settings.clone(), issuer));
        }
        Ok(OpenId(providers))
    }

    /// Who issued a token, and what it says, if it is good.
    pub async fn check(&self, provider: &str, token: &str) -> Result<(String, Assertion)> {
        let (settings, issuer) = self.0.get(provider).ok_or(Error::Unauthenticated)?;
        let claims = issuer.verify(token, Some(&settings.audience)).await.map_err(|error| match error {
            TokenError::Unreachable => Error::Unavailable(error.to_string()),
            _ => Error::NotAdmitted(error.to_string()),
        })?;
        Ok((settings.issuer.clone(), assertion(&claims)))
    }
}

/// The claims, under the names that web servers give them.
fn assertion(claims: &Attributes) -> Assertion {
    let text = |value: &Value| match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let values = |value: &Value| match value {
        Value::Array(values) => values.iter().map(text).collect(),
        value => vec![text(value)],
    };
    claims.iter().map(|(name, value)| (attribute(&format!("OIDC-{name}")), values(value))).collect()
}
