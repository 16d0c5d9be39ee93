//! Which domains have a directory, according to `kodiak.toml` and to the database.
//!
//! Each use of a directory reads the domain's options, so a change applies on every node at once. A table in
//! `kodiak.toml` takes precedence over stored options.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use kodiak_service::db::{Select, rows};
use kodiak_service::page::Query;
use kodiak_service::{Error, Result, values};
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};

use super::options::Setting;
use super::stored::{SUPPLEMENTS, ca_file};
use super::{Directory, DirectorySettings, Stored};
use crate::Identity;
use crate::model::{DEFAULT_DOMAIN, User};

/// How soon a node's background sync notices a changed configuration.
const POLL: Duration = Duration::from_secs(5);

/// The directories by the IDs of their domains.
#[derive(Default)]
pub struct Directories {
    files: BTreeMap<String, DirectorySettings>,
    /// Each entry is valid while the domain's options equal its [`Directory::stored`].
    cache: Mutex<HashMap<String, Arc<Directory>>>,
}

impl Directories {
    /// Checks the tables of `kodiak.toml`.
    pub fn new(settings: &BTreeMap<String, DirectorySettings>) -> Result<Directories> {
        let mut cache = HashMap::new();
        for (domain, settings) in settings {
            let wrong = |why: String| Error::internal(format!("identity.directories.{domain}: {why}"));
            if domain == DEFAULT_DOMAIN {
                return Err(wrong(
                    "the default domain contains the administrator and cannot use LDAP".into(),
                ));
            }
            cache.insert(domain.clone(), Arc::new(Stored::default().supplement(settings).map_err(wrong)?));
        }
        Ok(Directories { files: settings.clone(), cache: Mutex::new(cache) })
    }

    /// The IDs of the domains in `kodiak.toml`.
    pub fn domains(&self) -> impl Iterator<Item = &String> {
        self.files.keys()
    }

    /// Whether a domain with these options takes its users and groups from a directory.
    pub fn uses_ldap(&self, domain: &str, stored: &Stored) -> bool {
        self.files.contains_key(domain) || (domain != DEFAULT_DOMAIN && stored.has_other_driver())
    }

    /// Whether `kodiak.toml` overrides this option.
    fn overrides(&self, domain: &str, setting: &Setting) -> bool {
        let Some(value) = setting.text().filter(|_| self.files.contains_key(domain)) else { return false };
        match setting.group.as_str() {
            "identity" => setting.name == "driver" && value != "ldap",
            _ => !SUPPLEMENTS.contains(&setting.name.as_str()),
        }
    }
}

/// The error for an option that cannot be stored.
pub fn refused(reason: &str) -> Error {
    Error::Refused(format!("Invalid domain specific configuration: {reason}."))
}

impl Identity {
    /// Refuses a valid option that could not take effect in this domain.
    pub(crate) fn check_domain_option(&self, domain: &str, setting: &Setting) -> Result<()> {
        if self.directories.overrides(domain, setting) {
            return Err(Error::Conflict(format!(
                "The option {} in group {} conflicts with [identity.directories.{domain}] in kodiak.toml. \
                 Change that table, or remove it from every node.",
                setting.name, setting.group
            )));
        }
        match setting.text() {
            Some(driver)
                if setting.is("identity", "driver") && driver != "sql" && domain == DEFAULT_DOMAIN =>
            {
                Err(refused("the default domain contains the administrator, so its driver must be sql"))
            }
            Some(name) if setting.is("ldap", "tls_cacertfile") => {
                ca_file(&name, &self.settings.master_key).map(drop).map_err(|why| refused(&why))
            }
            _ => Ok(()),
        }
    }

    /// The domain's directory under its current configuration. Connects to nothing.
    pub(super) async fn directory(&self, domain: &str) -> Result<Option<Arc<Directory>>> {
        let stored = Stored::read(&mut *self.db.read().await?, domain).await?;
        self.directory_for(domain, &stored)
    }

    fn directory_for(&self, domain: &str, stored: &Stored) -> Result<Option<Arc<Directory>>> {
        let directories = &self.directories;
        let mut cache = directories.cache.lock();
        if let Some(directory) = cache.get(domain).filter(|directory| directory.stored == *stored) {
            return Ok(Some(directory.clone()));
        }
        cache.remove(domain);
        if !directories.uses_ldap(domain, stored) {
            return Ok(None);
        }
        if stored.settings().any(|setting| directories.overrides(domain, &setting)) {
            tracing::warn!(domain, "kodiak.toml overrides LDAP options in the domain's stored configuration");
        }
        let directory = match directories.files.get(domain) {
            Some(settings) => stored.supplement(settings),
            None => stored.directory(stored.password(&self.vault, domain)?, &self.settings.master_key),
        };
        let directory = Arc::new(directory.map_err(|why| {
            Error::Unavailable(format!("The configuration of domain {domain} is invalid: {why}."))
        })?);
        cache.insert(domain.to_owned(), directory.clone());
        Ok(Some(directory))
    }

    /// Prepares a list of a domain's users or groups, and returns `query` with the domain's `list_limit` applied.
    pub(crate) async fn domain_query(&self, domain: &str, query: Query) -> Result<Query> {
        if domain.is_empty() {
            return Ok(query);
        }
        let stored = Stored::read(&mut *self.db.read().await?, domain).await?;
        if stored.has_other_driver() {
            self.refresh_for_list(domain, &stored).await?;
        }
        let Some(most) = stored.list_limit() else { return Ok(query) };
        // An invalid limit stays, and the list refuses it.
        if query.get("limit").is_some_and(|limit| !limit.parse::<usize>().is_ok_and(|limit| limit > most)) {
            return Ok(query);
        }
        let others = query.pairs().filter(|(name, _)| *name != "limit");
        let others = others.map(|(name, value)| (name.to_owned(), value.to_owned()));
        Ok(Query::new(others.chain([("limit".to_owned(), most.to_string())]).collect()))
    }

    /// The first list after a change of the configuration waits for the sync. If the sync fails, a domain with users
    /// still lists them, but a domain without any reports the failure instead of an empty list.
    async fn refresh_for_list(&self, domain: &str, stored: &Stored) -> Result<()> {
        let user =
            Select::<User>::new().equal("domain_id", domain).first(&mut *self.db.read().await?).await?;
        let max_age = if user.is_some() { Duration::MAX } else { Duration::ZERO };
        let refreshed = match self.directory_for(domain, stored) {
            Ok(Some(directory)) => self.refresh_if_older(domain, &directory, max_age).await,
            other => other.map(drop),
        };
        if user.is_some() { Ok(()) } else { refreshed }
    }

    /// Syncs a domain with its directory periodically, until it has none.
    pub(crate) async fn keep_refreshed(self, domain: String) {
        let mut logged = None;
        loop {
            let (refreshed, pause) = match self.directory(&domain).await {
                Ok(None) => return,
                Ok(Some(directory)) => {
                    let period = Duration::from_secs(directory.settings.refresh);
                    (self.refresh_if_older(&domain, &directory, period).await, period.min(POLL))
                }
                Err(error) => (Err(error), POLL),
            };
            let failure = refreshed.err().map(|error| error.to_string());
            if let Some(error) = failure.as_ref().filter(|_| failure != logged) {
                tracing::warn!(%error, domain, "failed to sync domain from LDAP; will retry");
            }
            logged = failure;
            tokio::time::sleep(pause).await;
        }
    }

    /// Runs [`Identity::keep_refreshed`] for each domain that gets a directory through the API.
    pub(crate) async fn keep_stored_refreshed(self) {
        let (mut tasks, mut running) = (JoinSet::new(), HashMap::<String, AbortHandle>::new());
        loop {
            while tasks.try_join_next().is_some() {}
            running.retain(|_, task| !task.is_finished());
            match self.stored_domains().await {
                Ok(domains) => {
                    for domain in domains {
                        let start =
                            |domain: &String| tasks.spawn(self.clone().keep_refreshed(domain.clone()));
                        running.entry(domain).or_insert_with_key(start);
                    }
                }
                Err(error) => tracing::warn!(%error, "failed to read the configurations of domains"),
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Whether any domain keeps its users in LDAP.
    pub(crate) async fn has_directories(&self) -> Result<bool> {
        Ok(self.directories.domains().next().is_some() || !self.stored_domains().await?.is_empty())
    }

    /// The domains that have stored a driver other than `sql`, and have no table in `kodiak.toml`.
    pub(super) async fn stored_domains(&self) -> Result<Vec<String>> {
        let sql = r#"SELECT domain_id FROM domain_options
            WHERE section = 'identity' AND name = 'driver' AND value NOT IN ('"sql"', '""', 'null')"#;
        let mut domains = Vec::<String>::new();
        for row in rows(&mut *self.db.read().await?, sql, values![]).await? {
            domains.push(row.get("domain_id")?);
        }
        domains.retain(|domain| domain != DEFAULT_DOMAIN && !self.directories.files.contains_key(domain));
        Ok(domains)
    }
}
