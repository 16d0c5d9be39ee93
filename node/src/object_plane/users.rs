//! The accounts of Keystone's projects.

pub use kodiak_adapters::users::account;

use crate::config::settings::Settings;

/// The account of the administrators' project, if `identity.admin_account` replaces the usual one.
pub fn admin_account(settings: &Settings) -> Option<String> {
    let identity = settings.identity.as_ref().filter(|_| settings.proxy.keystone.is_none())?;
    identity.admin_account.as_deref().map(account)
}
