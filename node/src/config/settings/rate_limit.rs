//! The `[proxy.rate_limit.NAME]` sections.

use std::collections::HashMap;
use std::num::NonZeroU64;

use anyhow::{Result, bail, ensure};
use kodiak_proxy::rate_limits::{Rule, Subject};
use serde::{Deserialize, Serialize};

use super::ProxySettings;

const MAX_NAME: usize = 64;
/// A lower rate is most likely a number whose unit was forgotten.
const MIN_BYTES_PER_SECOND: u64 = 1000;

/// One `[proxy.rate_limit.NAME]` section.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RateLimitSettings {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    account: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    access_key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    requests_per_second: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    bytes_per_second: Option<u64>,
}

impl RateLimitSettings {
    fn subject(&self, name: &str) -> Result<Subject> {
        match (&self.account, &self.access_key) {
            (Some(account), None) => {
                let project = account.strip_prefix("AUTH_").or_else(|| account.strip_prefix("SERVICE_"));
                ensure!(
                    project.is_some_and(|project| !project.is_empty() && !project.contains(['/', '*'])),
                    "proxy.rate_limit.{name}.account is {account:?}: name one storage account, such as \"AUTH_test\""
                );
                ensure!(
                    account.trim() == account.as_str(),
                    "proxy.rate_limit.{name}.account is {account:?}: remove the spaces at its end"
                );
                Ok(Subject::Account(account.clone()))
            }
            (None, Some(key)) => {
                ensure!(
                    !key.is_empty() && key != "*" && key.trim() == key.as_str(),
                    "proxy.rate_limit.{name}.access_key must be one access key, without surrounding spaces"
                );
                Ok(Subject::AccessKey(key.clone()))
            }
            _ => bail!("proxy.rate_limit.{name} needs exactly one of account and access_key"),
        }
    }

    fn rule(&self, name: &str) -> Result<Rule> {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
        ensure!(
            is_plain && (1..=MAX_NAME).contains(&name.len()),
            "the rate limit name {name:?} must be 1 to {MAX_NAME} letters, digits, '-' or '_'"
        );
        ensure!(
            self.requests_per_second.is_some() || self.bytes_per_second.is_some(),
            "proxy.rate_limit.{name} needs requests_per_second, bytes_per_second or both"
        );
        ensure!(
            self.requests_per_second != Some(0),
            "proxy.rate_limit.{name}.requests_per_second is 0: use at least 1, or remove the key for no limit"
        );
        if let Some(bytes) = self.bytes_per_second {
            ensure!(
                bytes >= MIN_BYTES_PER_SECOND,
                "proxy.rate_limit.{name}.bytes_per_second is {bytes}: use at least {MIN_BYTES_PER_SECOND}, or remove \
                 the key for no limit"
            );
        }

        let mut rule = Rule::named(name);
        rule.requests_per_second = self.requests_per_second.and_then(NonZeroU64::new);
        rule.bytes_per_second = self.bytes_per_second.and_then(NonZeroU64::new);
        Ok(rule)
    }
}

impl ProxySettings {
    /// Validates the rate limits, and converts them for the proxy.
    pub(crate) fn rate_limit_rules(&self) -> Result<HashMap<Subject, Rule>> {
        let mut rules = HashMap::new();
        for (name, section) in &self.rate_limits {
            if let Some(Rule { name: other, .. }) = rules.insert(section.subject(name)?, section.rule(name)?)
            {
                bail!(
                    "proxy.rate_limit.{other} and proxy.rate_limit.{name} limit the same account or key. Merge them"
                );
            }
        }
        Ok(rules)
    }
}
