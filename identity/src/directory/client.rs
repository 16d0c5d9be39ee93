//! Asks an LDAP server.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kodiak_auth::Secret;
use kodiak_service::{Error, Result};
use ldap3::adapters::{Adapter, EntriesOnly, PagedResults};
use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, LdapError, Scope, SearchEntry, ldap_escape};
use rustls::{ClientConfig, RootCertStore};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tokio::sync::{Mutex, Semaphore};

use super::schema::Schema;
use super::{DirectorySettings, Stored, ranges};

/// How long the server has for one answer.
const PATIENCE: Duration = Duration::from_secs(10);
/// Connections at once; log-ins beyond them wait.
const CONNECTIONS: usize = 32;
/// The code of a bind with a wrong password, and of one as nobody that there is.
const INVALID_CREDENTIALS: u32 = 49;
/// The result code of a search whose base does not exist.
const NO_SUCH_OBJECT: u32 = 32;

/// A directory that is read.
pub struct Directory {
    /// Where and what it is.
    pub settings: DirectorySettings,
    /// How its entries are found and read.
    pub schema: Schema,
    /// The domain's stored options when this was built.
    pub stored: Stored,
    /// When the last sync ended, with or without success.
    pub refreshed_at: parking_lot::Mutex<Option<Instant>>,
    /// Held by whoever compares its domain with it.
    pub refreshing: Mutex<()>,
    tls: Option<Arc<ClientConfig>>,
    turns: Semaphore,
}

/// What is known of a user or a group there.
#[derive(Clone, Debug)]
pub struct Entry {
    /// Where it is.
    pub dn: String,
    /// Values by the attributes' names in small letters: servers write them as they like.
    pub(super) attributes: HashMap<String, Vec<Vec<u8>>>,
}

impl Entry {
    fn new(entry: SearchEntry) -> Entry {
        let texts = entry.attrs.into_iter();
        let texts = texts.map(|(name, values)| (name, values.into_iter().map(String::into_bytes).collect()));
        let attributes =
            texts.chain(entry.bin_attrs).map(|(name, values)| (name.to_ascii_lowercase(), values));
        Entry { dn: entry.dn, attributes: attributes.collect() }
    }

    /// All values of an attribute.
    pub fn all(&self, name: &str) -> &[Vec<u8>] {
        self.attributes.get(&name.to_ascii_lowercase()).map_or(&[], Vec::as_slice)
    }

    /// The first value, if it is a text.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.all(name).first().and_then(|value| std::str::from_utf8(value).ok())
    }
}

impl Directory {
    /// Checks the settings, and connects to nothing.
    pub fn new(settings: DirectorySettings, schema: Schema, stored: Stored) -> Result<Directory, String> {
        if !["ldap://", "ldaps://"].iter().any(|scheme| settings.url.starts_with(scheme)) {
            return Err(format!("url {:?} must start with ldaps:// or ldap://", settings.url));
        }
        if settings.user_tree_dn.is_empty() {
            return Err("user_tree_dn is missing".into());
        }
        if settings.page_size == 0 || settings.refresh == 0 {
            return Err("page_size and refresh must be greater than 0".into());
        }
        let tls = match &settings.tls_cacertfile {
            None => None,
            Some(file) => {
                let unusable = |error| format!("tls_cacertfile {}: {error}", file.display());
                let read =
                    CertificateDer::pem_file_iter(file).map_err(|error| unusable(error.to_string()))?;
                let mut roots = RootCertStore::empty();
                for certificate in read {
                    let certificate = certificate.map_err(|error| unusable(error.to_string()))?;
                    roots.add(certificate).map_err(|error| unusable(error.to_string()))?;
                }
                let provider = Arc::new(kodiak_listener::crypto_provider());
                let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
                let tls = tls.map_err(|error| unusable(error.to_string()))?;
                Some(Arc::new(tls.with_root_certificates(roots).with_no_client_auth()))
            }
        };
        let turns = Semaphore::new(CONNECTIONS);
        let refreshed_at = parking_lot::Mutex::default();
        Ok(Directory { settings, schema, stored, refreshed_at, refreshing: Mutex::default(), tls, turns })
    }

    /// All users.
    pub async fn users(&self) -> Result<Vec<Entry>> {
        let settings = &self.settings;
        let users = self.search(&settings.user_tree_dn, &settings.user_filter, &self.of_users()).await?;
        users.ok_or_else(|| {
            Error::Unavailable("The LDAP server does not have the domain's user_tree_dn.".into())
        })
    }

    /// All groups.
    pub async fn groups(&self) -> Result<Vec<Entry>> {
        let settings = &self.settings;
        let Some(tree) = &settings.group_tree_dn else { return Ok(Vec::new()) };
        let wanted = [
            &settings.group_id_attribute,
            &settings.group_name_attribute,
            &settings.group_desc_attribute,
            &settings.group_member_attribute,
        ];
        let groups = self.search(tree, &settings.group_filter, &wanted).await?;
        // The default tree below `suffix` need not exist.
        Ok(groups.unwrap_or_else(|| {
            tracing::warn!(tree, "the LDAP server does not have group_tree_dn");
            Vec::new()
        }))
    }

    /// The user of this name, if there is one, and whether that is their password.
    pub async fn login(&self, name: &str, password: &Secret) -> Result<(Option<Entry>, bool)> {
        // A bind without a password is one as nobody, and succeeds.
        if password.expose().is_empty() {
            return Ok((None, false));
        }
        let _turn = self.turns.acquire().await.map_err(Error::internal)?;
        let settings = &self.settings;
        let (filter, attribute) = (&settings.user_filter, &settings.user_name_attribute);
        let filter = format!("(&{filter}({attribute}={}))", ldap_escape(name));
        let mut ldap = self.bound().await?;
        let found = ldap.with_timeout(PATIENCE);
        let found = found.search(&settings.user_tree_dn, self.schema.scope, &filter, self.of_users()).await;
        let (found, _) = found.and_then(ldap3::SearchResult::success).map_err(unavailable)?;
        let mut found = found.into_iter().filter(|entry| !entry.is_ref() && !entry.is_intermediate());
        let (entry, another) = (found.next(), found.next());
        let entry =
            entry.filter(|_| another.is_none()).map(|entry| Entry::new(SearchEntry::construct(entry)));
        // For somebody who does not exist a bind is tried too: it takes the same time.
        let nobody = format!("cn=nobody,{}", settings.user_tree_dn);
        let dn = entry.as_ref().map_or(&nobody, |entry| &entry.dn);
        let bound = ldap.with_timeout(PATIENCE).simple_bind(dn, password.expose()).await;
        let bound = bound.map_err(unavailable)?;
        ldap.unbind().await.map_err(unavailable)?;
        if bound.rc != 0 && bound.rc != INVALID_CREDENTIALS {
            // Locked, expired, not allowed: what the server says of the account is its business.
            tracing::info!(code = bound.rc, text = bound.text, "LDAP server rejected a login");
        }
        Ok((entry, bound.rc == 0))
    }

    fn of_users(&self) -> Vec<&String> {
        let (settings, schema) = (&self.settings, &self.schema);
        let mut wanted =
            vec![&settings.user_id_attribute, &settings.user_name_attribute, &settings.user_mail_attribute];
        wanted.extend(&schema.description);
        wanted.extend(schema.enabled.as_ref().map(|rule| &rule.attribute));
        wanted
    }

    /// Returns `None` if `base` does not exist.
    async fn search(&self, base: &str, filter: &str, wanted: &[&String]) -> Result<Option<Vec<Entry>>> {
        let _turn = self.turns.acquire().await.map_err(Error::internal)?;
        let mut ldap = self.bound().await?;
        let pages = PagedResults::new(i32::from(self.settings.page_size));
        let adapters: Vec<Box<dyn Adapter<'_, String, Vec<String>>>> =
            vec![Box::new(EntriesOnly::new()), Box::new(pages)];
        let wanted: Vec<String> = wanted.iter().map(|name| (*name).clone()).collect();
        let found = ldap.with_timeout(PATIENCE);
        let found = found.streaming_search_with(adapters, base, self.schema.scope, filter, wanted).await;
        let mut found = found.map_err(unavailable)?;
        let mut entries = Vec::new();
        while let Some(entry) = found.next().await.map_err(unavailable)? {
            entries.push(Entry::new(SearchEntry::construct(entry)));
        }
        // A list that was cut off must not pass for all there is.
        let result = found.finish().await;
        if result.rc == NO_SUCH_OBJECT {
            return Ok(None);
        }
        result.success().map_err(unavailable)?;
        for entry in &mut entries {
            let dn = entry.dn.clone();
            ranges::complete(entry, &mut RangeReader { ldap: &mut ldap, dn: &dn }).await?;
        }
        ldap.unbind().await.map_err(unavailable)?;
        Ok(Some(entries))
    }

    /// A connection to the first server that accepts one.
    async fn connect(&self) -> Result<Ldap> {
        let mut connected = Err(Error::internal("the directory has no URL"));
        for url in urls(&self.settings.url) {
            connected = self.connect_to(url).await;
            if connected.is_ok() {
                break;
            }
        }
        connected
    }

    async fn connect_to(&self, url: &str) -> Result<Ldap> {
        let settings = &self.settings;
        let is_plain = url.starts_with("ldap://");
        let mut how = LdapConnSettings::new()
            .set_conn_timeout(PATIENCE)
            .set_starttls(is_plain && !settings.allow_plain_text);
        if let Some(tls) = &self.tls {
            how = how.set_config(tls.clone());
        }
        let connected = tokio::time::timeout(PATIENCE, LdapConnAsync::with_settings(how, url));
        let connected = connected.await.map_err(|error| unavailable(LdapError::from(error)))?;
        let (connection, ldap) = connected.map_err(unavailable)?;
        // Ends with the last handle.
        tokio::spawn(async move {
            if let Err(error) = connection.drive().await {
                tracing::debug!(%error, "LDAP connection closed");
            }
        });
        Ok(ldap)
    }

    /// A connection of the account that searches.
    async fn bound(&self) -> Result<Ldap> {
        let (settings, mut ldap) = (&self.settings, self.connect().await?);
        if let (Some(user), Some(password)) = (&settings.user, &settings.password) {
            let bound = ldap.with_timeout(PATIENCE).simple_bind(user, password.expose()).await;
            bound.and_then(ldap3::LdapResult::success).map_err(unavailable)?;
        }
        Ok(ldap)
    }
}

/// Reads further ranges of one entry's attributes.
pub(super) struct RangeReader<'a> {
    ldap: &'a mut Ldap,
    dn: &'a str,
}

impl RangeReader<'_> {
    /// The entry with the attribute's values from the zero-based index `first` on, as many as the server returns.
    pub(super) async fn read(&mut self, attribute: &str, first: usize) -> Result<Option<Entry>> {
        let wanted = [format!("{attribute};range={first}-*")];
        let found = self.ldap.with_timeout(PATIENCE).search(self.dn, Scope::Base, "(objectClass=*)", wanted);
        let (found, _) = found.await.and_then(ldap3::SearchResult::success).map_err(unavailable)?;
        let entry = found.into_iter().find(|entry| !entry.is_ref() && !entry.is_intermediate());
        Ok(entry.map(|entry| Entry::new(SearchEntry::construct(entry))))
    }
}

/// Splits a comma-separated list of servers. A comma in the DN of a single URL separates nothing.
pub(super) fn urls(list: &str) -> Vec<&str> {
    let urls: Vec<&str> = list.split(',').map(str::trim).collect();
    if urls.iter().all(|url| url.contains("://")) { urls } else { vec![list] }
}

fn unavailable(error: LdapError) -> Error {
    tracing::warn!(%error, "LDAP request failed");
    Error::Unavailable("The domain's LDAP server is unavailable or returned an error.".into())
}
