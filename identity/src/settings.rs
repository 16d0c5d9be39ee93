//! What the configuration says about identity.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use kodiak_auth::Secret;
use kodiak_service::serve::ServerSettings;
use serde::{Deserialize, Serialize};

use crate::directory::DirectorySettings;
use crate::federation::OpenIdSettings;

/// The section `[identity]`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// Where it is served. Default 127.0.0.1:5000.
    pub listen: SocketAddr,
    /// Where clients reach it, without `/v3`, if that is not the host that they ask for: behind a balancer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
    /// File with the key that seals all secrets in the database: 64 hex digits, the same for all instances. Made by the
    /// first start if the database has no secrets yet. Default `identity.key`.
    pub master_key: PathBuf,
    /// Seconds that a token is good for. Default 3,600.
    pub token_life: u64,
    /// Seconds after which tokens are sealed with a new key. Default 86,400.
    pub key_life: u64,
    /// Name of the project of the domain `default` whose administrators administrate the cloud. Default `admin`.
    pub admin_project: String,
    /// Gives that project the storage account `AUTH_NAME` instead of `AUTH_PROJECT-ID`, to share it with a static user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin_account: Option<String>,
    /// What a password costs.
    pub passwords: PasswordSettings,
    /// Domains whose users and groups are in LDAP directories, by their ids. A domain that does not exist is made.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub directories: BTreeMap<String, DirectorySettings>,
    /// How tokens of OpenID providers are checked, by the ids of identity providers.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub openid: BTreeMap<String, OpenIdSettings>,
    /// What is asked of passwords.
    pub password_policy: PasswordPolicy,
    /// Limits of the listener.
    pub server: ServerSettings,
    /// Rules in place of those in `identity/src/policy.toml`, by their names, in the language of oslo.policy.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub policy: BTreeMap<String, String>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            listen: SocketAddr::from(([127, 0, 0, 1], 5000)),
            public_url: None,
            master_key: "identity.key".into(),
            token_life: 3_600,
            key_life: 86_400,
            admin_project: "admin".into(),
            admin_account: None,
            passwords: PasswordSettings::default(),
            directories: BTreeMap::new(),
            openid: BTreeMap::new(),
            password_policy: PasswordPolicy::default(),
            server: ServerSettings::default(),
            policy: BTreeMap::new(),
        }
    }
}

/// What a password costs whoever checks or guesses it (argon2id).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PasswordSettings {
    /// Memory for each, KiB. Default 19,456.
    pub memory: u32,
    /// Passes over that memory. Default 2.
    pub passes: u32,
    /// Passwords that are checked at once; 0, the default, is half of the processors.
    pub at_once: usize,
}

impl Default for PasswordSettings {
    fn default() -> PasswordSettings {
        PasswordSettings { memory: 19_456, passes: 2, at_once: 0 }
    }
}

/// What new passwords have to be like, how long they last, and what happens to who guesses.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PasswordPolicy {
    /// Regular expression that a new password has to match, as `^(?=.*\d)(?=.*[a-zA-Z]).{7,}$`. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pattern: Option<String>,
    /// What it asks for, in words: who is refused reads them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// Days after which a password has to be changed; 0, the default, is never.
    pub expires_days: u32,
    /// Days for which a user has to keep a password that they have changed by themselves. Default 0.
    pub minimum_age_days: u32,
    /// So many of the last passwords, the current one included, a user may not take again. Default 0, at most 24.
    pub unique_last: u32,
    /// Whether a user has to change a password that somebody else has set before they can log in. Default false.
    pub change_on_first_use: bool,
    /// Wrong passwords in a row after which a user is locked out, from the address that they came from; ten times as many lock them out
    /// everywhere. 0 is never. Default 10.
    pub lockout_attempts: u32,
    /// Seconds that they are locked out for. Default 60.
    pub lockout_duration: u64,
    /// Days without a log-in after which a user can no longer log in; 0, the default, is never.
    pub inactive_days: u32,
}

impl Default for PasswordPolicy {
    fn default() -> PasswordPolicy {
        PasswordPolicy {
            pattern: None,
            description: None,
            expires_days: 0,
            minimum_age_days: 0,
            unique_last: 0,
            change_on_first_use: false,
            lockout_attempts: 10,
            lockout_duration: 60,
            inactive_days: 0,
        }
    }
}

/// What [`crate::Identity::bootstrap`] makes where it is missing.
#[derive(Clone, Debug, Default)]
pub struct Bootstrap {
    /// Password of the user `admin`; a random one if there is none, and only if the user is new.
    pub password: Option<Secret>,
    /// The region of the endpoints.
    pub region: String,
    /// The catalog: services with their addresses.
    pub catalog: Vec<CatalogEntry>,
}

/// A service of the catalog.
#[derive(Clone, Debug)]
pub struct CatalogEntry {
    /// As clients look for it: `identity`, `object-store`.
    pub kind: &'static str,
    /// The name of what serves it.
    pub name: &'static str,
    /// Its address, in which `$(project_id)s` is replaced.
    pub url: String,
}
