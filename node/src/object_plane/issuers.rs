//! The OpenID Connect issuers whose tokens STS accepts.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Result, anyhow, ensure};
use async_trait::async_trait;
use kodiak_identity::{Issuer, TokenError};
use kodiak_proxy::s3::{Issuers, WebTokenError};
use parking_lot::RwLock;
use serde_json::{Map, Value};

use crate::config::settings::IssuerSettings;

/// The configured issuers, by their URLs without a trailing slash.
pub struct AllowedIssuers(RwLock<BTreeMap<String, Arc<Allowed>>>);

struct Allowed {
    issuer: Issuer,
    accounts: Vec<String>,
}

/// Checks the sections and their files. Nothing is contacted yet.
pub fn build(sections: &BTreeMap<String, IssuerSettings>) -> Result<AllowedIssuers> {
    let mut allowed = BTreeMap::new();
    for (name, IssuerSettings { url, ca_file, jwks_file, accounts }) in sections {
        let issuer = match (jwks_file, ca_file) {
            (Some(_), Some(_)) => Err("remove ca_file: with jwks_file, the issuer is not contacted".into()),
            (Some(file), None) => Issuer::with_key_file(url, file),
            (None, _) => Issuer::new(url, ca_file.as_deref()),
        };
        let issuer = issuer.map_err(|error| anyhow!("proxy.issuer.{name}: {error}"))?;
        for account in accounts {
            ensure!(
                account.starts_with("AUTH_"),
                "proxy.issuer.{name}.accounts: write {account} as AUTH_{account}"
            );
        }
        let entry = Allowed { issuer, accounts: accounts.clone() };
        let is_new = allowed.insert(url.trim_end_matches('/').to_owned(), Arc::new(entry)).is_none();
        ensure!(is_new, "proxy.issuer.{name}: another section has the URL {url}. Merge them");
    }
    Ok(AllowedIssuers(RwLock::new(allowed)))
}

impl AllowedIssuers {
    pub(crate) fn replace(&self, new: AllowedIssuers) {
        *self.0.write() = new.0.into_inner();
    }

    fn get(&self, url: &str) -> Option<Arc<Allowed>> {
        self.0.read().get(url.trim_end_matches('/')).cloned()
    }
}

#[async_trait]
impl Issuers for AllowedIssuers {
    fn allows(&self, url: &str, account: &str) -> bool {
        self.get(url)
            .is_some_and(|it| it.accounts.is_empty() || it.accounts.iter().any(|name| name == account))
    }

    async fn verify(&self, token: &str) -> Result<Map<String, Value>, WebTokenError> {
        let unknown =
            || WebTokenError::Invalid("No [proxy.issuer] section allows the token's issuer.".into());
        let allowed = self.get(&Issuer::claimed_by(token).map_err(refusal)?).ok_or_else(unknown)?;
        allowed.issuer.verify(token, None).await.map_err(refusal)
    }
}

fn refusal(error: TokenError) -> WebTokenError {
    match error {
        TokenError::Expired => WebTokenError::Expired,
        TokenError::Unreachable => WebTokenError::Unreachable,
        error => WebTokenError::Invalid(error.to_string()),
    }
}
