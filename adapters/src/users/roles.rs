//! The `[proxy.roles]` section.

use serde::{Deserialize, Serialize};

/// What roles in a project let its members do with the project's account. Names of roles, in any case.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RoleSettings {
    /// Own it: do everything but create and delete the account. Default `admin`, `manager`, `member`.
    pub owner: Vec<String>,
    /// See everything in it. Default `reader`.
    pub reader: Vec<String>,
    /// Own every account. Default `ResellerAdmin`; who administrates the cloud does too.
    pub reseller_admin: Vec<String>,
    /// Are services: with their token beside that of an owner, the project's `SERVICE_` account can be changed.
    /// Default `service`.
    pub service: Vec<String>,
}

impl Default for RoleSettings {
    fn default() -> RoleSettings {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        RoleSettings {
            owner: names(&["admin", "manager", "member"]),
            reader: names(&["reader"]),
            reseller_admin: names(&["ResellerAdmin"]),
            service: names(&["service"]),
        }
    }
}
