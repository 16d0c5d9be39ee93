//! Quotas of containers and accounts: uploads that would exceed them are refused with 413.
//!
//! Source: Swift's documentation of container_quotas and account_quotas. Owners limit their containers with
//! `X-Container-Meta-Quota-Bytes` and `-Count`; administrators of all accounts limit an account with
//! `X-Account-Quota-Bytes` and `-Count`, for all of it or for `-Policy-name`, and are not limited.

use http::HeaderMap;
use kodiak_storage_api::Directory;

use super::SwiftFront;
use super::call::Call;
use super::error::SwiftError;
use crate::http::header;
use crate::store::quota::{LEGACY, STORED};

const KINDS: [&str; 2] = ["bytes", "count"];
const LEGACY_REMOVE: &str = "x-remove-account-meta-quota-bytes";

impl SwiftFront {
    /// The changes that a request makes to the account's quotas: only for administrators of all accounts.
    pub(super) fn quota_changes(&self, call: &Call) -> Result<Vec<(String, String)>, SwiftError> {
        let (mut changes, policies) = (Vec::new(), self.store.policies());
        for kind in KINDS {
            let legacy = (kind == "bytes").then_some((LEGACY, LEGACY_REMOVE));
            let all = asked(&call.headers, &format!("account-quota-{kind}"));
            let all = all.or_else(|| {
                let (set, remove) = legacy?;
                asked_by(&call.headers, set, remove)
            });
            changes.extend(all.map(|quota| (format!("{STORED}{kind}"), quota)));
            for (index, policy) in policies.iter() {
                let (index, policy) = (index.0, policy.name.to_lowercase());
                let name = format!("account-quota-{kind}-policy-{policy}");
                let quota = asked(&call.headers, &name);
                changes.extend(quota.map(|quota| (format!("{STORED}{kind}-policy-{index}"), quota)));
            }
        }
        if changes.is_empty() {
            return Ok(changes);
        }
        self.require_reseller_admin(call)?;
        if changes.iter().any(|(_, quota)| !quota.bytes().all(|byte| byte.is_ascii_digit())) {
            return Err(SwiftError::bad_request("A quota must be a non-negative integer."));
        }
        Ok(changes)
    }

    /// An account's quotas as answers show them.
    pub(super) fn shown_quotas(&self, account: &Directory) -> Vec<(String, String)> {
        let (mut shown, policies) = (Vec::new(), self.store.policies());
        for kind in KINDS {
            let quota = account.header(&format!("{STORED}{kind}"));
            shown.extend(quota.map(|quota| (format!("x-account-quota-{kind}"), quota.to_owned())));
            for (index, policy) in policies.iter() {
                let (index, policy) = (index.0, &policy.name);
                let quota = account.header(&format!("{STORED}{kind}-policy-{index}"));
                let name = format!("x-account-quota-{kind}-policy-{policy}");
                shown.extend(quota.map(|quota| (name, quota.to_owned())));
            }
        }
        shown
    }
}

/// Checks the quotas that a request sets on a container.
pub(super) fn check_container(headers: &HeaderMap) -> Result<(), SwiftError> {
    for kind in KINDS {
        let quota = header(headers, &format!("x-container-meta-quota-{kind}")).unwrap_or("");
        if !quota.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(SwiftError::bad_request(format!("Invalid {kind} quota.")));
        }
    }
    Ok(())
}

/// What a request asks for one quota: empty removes it.
fn asked(headers: &HeaderMap, name: &str) -> Option<String> {
    asked_by(headers, &format!("x-{name}"), &format!("x-remove-{name}"))
}

fn asked_by(headers: &HeaderMap, set: &str, remove: &str) -> Option<String> {
    match header(headers, remove) {
        Some(value) if !value.is_empty() => Some(String::new()),
        _ => header(headers, set).map(str::to_owned),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::HeaderValue;

    #[test]
    fn a_quota_is_digits() {
        let mut headers = HeaderMap::new();
        headers.insert("x-container-meta-quota-bytes", HeaderValue::from_static("10"));
        assert!(check_container(&headers).is_ok());
        headers.insert("x-container-meta-quota-count", HeaderValue::from_static("-1"));
        assert!(check_container(&headers).is_err());
    }

    #[test]
    fn removing_wins_over_setting() {
        let mut headers = HeaderMap::new();
        assert_eq!(asked(&headers, "account-quota-bytes"), None);
        headers.insert("x-account-quota-bytes", HeaderValue::from_static("5"));
        assert_eq!(asked(&headers, "account-quota-bytes").as_deref(), Some("5"));
        headers.insert("x-remove-account-quota-bytes", HeaderValue::from_static("t"));
        assert_eq!(asked(&headers, "account-quota-bytes").as_deref(), Some(""));
    }
}
