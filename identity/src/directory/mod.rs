//! Domains whose users and groups are in an LDAP directory.
//!
//! They are copied into identity's own tables and compared from time to time (`refresh`), so that everything else, from
//! lists to roles and tokens, is the same for them, and no token check waits for a directory. A log-in asks the directory
//! (`client`), which alone knows passwords. Nothing is ever written to it, and nothing of it can be changed here.
//!
//! Ids are made as Keystone makes them: a domain that moves here from there keeps its users' roles.
//!
//! A directory is configured in `kodiak.toml` (`settings`) or through the API (`options`, `stored`). `registry` combines both.

mod client;
mod local;
mod options;
mod ranges;
mod refresh;
mod registry;
mod schema;
mod settings;
mod stored;

use std::time::Duration;

use kodiak_auth::Secret;
use kodiak_service::db::Record;
use kodiak_service::{Error, Result};
use sha2::{Digest, Sha256};

pub use client::{Directory, Entry};
pub use options::{Setting, defaults};
pub use registry::{Directories, refused};
pub use settings::DirectorySettings;
pub use stored::Stored;

use crate::Identity;
use crate::drivers::Reference;
use crate::model::User;

impl Identity {
    /// The domain and name of somebody whose password a directory knows.
    pub async fn in_directory(&self, who: &Reference) -> Result<Option<(String, String)>> {
        let mut domains = self.stored_domains().await?;
        domains.extend(self.directories.domains().cloned());
        if domains.is_empty() {
            return Ok(None);
        }
        let named = match who {
            Reference { id: Some(id), .. } => {
                let user = User::get(&mut *self.db.read().await?, id).await?;
                user.map(|user| (user.domain_id, user.name))
            }
            Reference { name: Some(name), domain: Some(domain), .. } => match self.domain_id(domain).await {
                Err(Error::Unauthenticated) => None,
                domain => Some((domain?, name.clone())),
            },
            _ => None,
        };
        let Some((domain, name)) = named.filter(|(domain, _)| domains.contains(domain)) else {
            return Ok(None);
        };
        let is_local = local::has_local_user(&mut *self.db.read().await?, &domain, &name).await?;
        Ok((!is_local).then_some((domain, name)))
    }

    /// The id of a user who has shown the directory their password.
    pub async fn directory_login(
        &self,
        domain: &str,
        name: &str,
        password: &Secret,
    ) -> Result<Option<String>> {
        // The caller has not authenticated, and must not see the configuration.
        let directory = self.directory(domain).await.map_err(|error| {
            tracing::warn!(%error, domain, "failed to load the domain's LDAP configuration");
            Error::Unavailable("The domain's LDAP configuration is invalid or unavailable.".into())
        })?;
        let Some(directory) = directory else { return Ok(None) };
        let (entry, is_right) = directory.login(name, password).await?;
        let Some(entry) = entry else { return Ok(None) };
        let id = directory.user_id(domain, &entry);
        // Counted by whom the directory found: it takes a name in any case, and with more spaces, for the same one.
        let Some(id) = id.filter(|id| self.policy.passes(id, is_right)) else { return Ok(None) };
        let known = User::get(&mut *self.db.read().await?, &id).await?;
        let is_enabled = directory.schema.is_enabled(&entry);
        if known.is_some_and(|user| user.enabled) != is_enabled {
            // The user was added, enabled or disabled since the last sync.
            self.refresh_if_older(domain, &directory, Duration::ZERO).await?;
        }
        Ok(is_enabled.then_some(id))
    }
}

impl Directory {
    fn user_id(&self, domain: &str, entry: &Entry) -> Option<String> {
        Some(id_of(domain, "user", self.schema.local_id(entry, &self.settings.user_id_attribute)?))
    }

    fn group_id(&self, domain: &str, entry: &Entry) -> Option<String> {
        Some(id_of(domain, "group", self.schema.local_id(entry, &self.settings.group_id_attribute)?))
    }
}

/// The id of what an entry stands for, as Keystone's `sha256` generator makes it.
fn id_of(domain: &str, kind: &str, local: &[u8]) -> String {
    hex::encode(Sha256::new().chain_update(domain).chain_update(kind).chain_update(local).finalize())
}
