//! The `[[user]]` entries and the `[admin_key]` section.

use anyhow::{Result, bail, ensure};
use kodiak_auth::{FixedUser, MAX_USER};
use serde::{Deserialize, Serialize};

const MAX_OVERLAP: u64 = 365 * 86_400;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AdminKeySettings {
    /// Seconds for which the old key pair of `kodiak:admin` works after a change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overlap: Option<u64>,
}

impl AdminKeySettings {
    pub fn is_default(&self) -> bool {
        self.overlap.is_none()
    }

    pub(super) fn check(&self) -> Result<()> {
        ensure!(self.overlap <= Some(MAX_OVERLAP), "admin_key.overlap must be at most 365 days");
        Ok(())
    }
}

pub(super) fn check(users: &[FixedUser]) -> Result<()> {
    for user in users {
        let whole = |name: &str| !name.is_empty() && !name.contains([':', '/', ',']);
        if !whole(&user.account) || !whole(&user.name) {
            bail!(
                "user {}:{}: account and name must not be empty or contain ':', '/' or ','",
                user.account,
                user.name
            );
        }
        ensure!(!user.key.expose().is_empty(), "user {}:{} has no key", user.account, user.name);
        ensure!(
            user.account.len() + 1 + user.name.len() <= MAX_USER,
            "user {}:{}: the combined name is longer than {MAX_USER} bytes",
            user.account,
            user.name
        );
    }
    Ok(())
}
