//! A domain's stored configuration, and the directory that it describes.

use std::path::{Path, PathBuf};

use kodiak_auth::Secret;
use kodiak_service::db::{Connection, execute, rows};
use kodiak_service::{Error, Result, values};
use ldap3::Scope;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};

use super::options::{Setting, flag, ldap_default, text};
use super::schema::{EnabledRule, Schema};
use super::{Directory, DirectorySettings};
use crate::tokens::Vault;

/// The options of the group `ldap` for which `[identity.directories]` has no key. They supplement such a table.
pub(super) const SUPPLEMENTS: [&str; 6] = [
    "query_scope",
    "user_description_attribute",
    "user_enabled_attribute",
    "user_enabled_default",
    "user_enabled_invert",
    "user_enabled_mask",
];
/// The folder beside the master key for the files that `tls_cacertfile` names.
const CA_FOLDER: &str = "ldap-ca";
const SYSTEM_CA_FOLDERS: [&str; 2] = ["/etc/ssl/certs", "/usr/local/share/ca-certificates"];
/// Several times the size of a distribution's bundle.
const MAX_CA_BYTES: u64 = 4 << 20;

/// The options of one domain. Earlier releases stored values without checking them, so any value can be invalid.
#[derive(Clone, PartialEq)]
pub struct Stored {
    /// Every option but the password, by group.
    pub options: Value,
    encrypted_password: Option<String>,
}

impl Default for Stored {
    fn default() -> Stored {
        Stored { options: json!({}), encrypted_password: None }
    }
}

impl Stored {
    /// Reads a domain's options.
    pub async fn read(db: &mut Connection, domain: &str) -> Result<Stored> {
        let mut stored = Stored::default();
        let sql = "SELECT section, name, value FROM domain_options WHERE domain_id = $1";
        for row in rows(db, sql, values![domain]).await? {
            let (group, name): (String, String) = (row.get("section")?, row.get("name")?);
            let value: String = row.get("value")?;
            if group == "ldap" && name == "password" {
                stored.encrypted_password = Some(value);
            } else {
                stored.options[group][name] = serde_json::from_str(&value).map_err(Error::internal)?;
            }
        }
        Ok(stored)
    }

    /// Stores one option. The password is encrypted.
    pub async fn write(db: &mut Connection, vault: &Vault, domain: &str, setting: &Setting) -> Result<()> {
        let mut value = setting.value.to_string();
        if setting.is("ldap", "password") {
            value = vault.seal(&password_purpose(domain), value.as_bytes())?;
        }
        let sql = "INSERT INTO domain_options (domain_id, section, name, value) VALUES ($1, $2, $3, $4)
            ON CONFLICT (domain_id, section, name) DO UPDATE SET value = excluded.value";
        execute(db, sql, values![domain, setting.group, setting.name, value]).await?;
        Ok(())
    }

    /// Whether there is no option that a response could show.
    pub fn is_empty(&self) -> bool {
        self.options.as_object().is_none_or(|groups| groups.is_empty())
    }

    /// Whether the driver is anything but `sql`. An unknown driver fails when it is used.
    pub(super) fn has_other_driver(&self) -> bool {
        text(&self.options["identity"]["driver"]).is_some_and(|driver| driver != "sql")
    }

    pub(super) fn list_limit(&self) -> Option<usize> {
        text(&self.options["identity"]["list_limit"])?.parse().ok().filter(|limit| *limit > 0)
    }

    pub(super) fn password(&self, vault: &Vault, domain: &str) -> Result<Option<Secret>> {
        let Some(encrypted) = &self.encrypted_password else { return Ok(None) };
        let json = vault.unseal(&password_purpose(domain), encrypted)?;
        Ok(text(&serde_json::from_slice(&json).map_err(Error::internal)?).map(Secret::new))
    }

    /// The directory of a domain that `kodiak.toml` does not mention.
    pub(super) fn directory(&self, password: Option<Secret>, master_key: &Path) -> Result<Directory, String> {
        let mut settings = self.settings().filter(|setting| !setting.is("identity", "list_limit"));
        settings.try_for_each(|setting| setting.check())?;
        let defaults = DirectorySettings::default();
        let below_suffix = |unit: &str| format!("ou={unit},{}", self.ldap("suffix"));
        let filter =
            |class: &str, filter: &str| format!("(&(objectClass={}){})", self.ldap(class), self.ldap(filter));
        let page_size = self.ldap("page_size").parse().ok().filter(|size| *size > 0);
        let settings = DirectorySettings {
            url: self.ldap("url"),
            tls_cacertfile: self
                .given("tls_cacertfile")
                .map(|name| ca_file(&name, master_key))
                .transpose()?,
            allow_plain_text: flag(&self.ldap("use_tls")) == Some(false),
            user: self.given("user"),
            password,
            page_size: page_size.unwrap_or(defaults.page_size),
            refresh: defaults.refresh,
            user_tree_dn: self.given("user_tree_dn").unwrap_or_else(|| below_suffix("Users")),
            user_filter: filter("user_objectclass", "user_filter"),
            user_id_attribute: self.ldap("user_id_attribute"),
            user_name_attribute: self.ldap("user_name_attribute"),
            user_mail_attribute: self.ldap("user_mail_attribute"),
            group_tree_dn: self
                .given("group_tree_dn")
                .or_else(|| self.given("suffix").map(|_| below_suffix("UserGroups"))),
            group_filter: filter("group_objectclass", "group_filter"),
            group_id_attribute: self.ldap("group_id_attribute"),
            group_name_attribute: self.ldap("group_name_attribute"),
            group_desc_attribute: self.ldap("group_desc_attribute"),
            group_member_attribute: self.ldap("group_member_attribute"),
        };
        let schema = Schema {
            scope: if self.ldap("query_scope") == "sub" { Scope::Subtree } else { Scope::OneLevel },
            description: Some(self.ldap("user_description_attribute")),
            enabled: Some(self.enabled_rule()),
            prefers_dn: true,
        };
        Directory::new(settings, schema, self.clone())
    }

    /// The directory of a table in `kodiak.toml`. Only the stored options in [`SUPPLEMENTS`] apply.
    pub(super) fn supplement(&self, settings: &DirectorySettings) -> Result<Directory, String> {
        let mut given = SUPPLEMENTS.into_iter().filter(|name| self.given(name).is_some());
        let schema = Schema {
            scope: match self.given("query_scope").as_deref() {
                Some("one") => Scope::OneLevel,
                _ => Scope::Subtree,
            },
            description: self.given("user_description_attribute"),
            enabled: given.any(|name| name.starts_with("user_enabled")).then(|| self.enabled_rule()),
            prefers_dn: false,
        };
        Directory::new(settings.clone(), schema, self.clone())
    }

    /// Every option but the password.
    pub(super) fn settings(&self) -> impl Iterator<Item = Setting> {
        self.options.as_object().into_iter().flatten().flat_map(|(group, options)| {
            let options = options.as_object().into_iter().flatten();
            options.map(move |(name, value)| Setting {
                group: group.clone(),
                name: name.clone(),
                value: value.clone(),
            })
        })
    }

    fn enabled_rule(&self) -> EnabledRule {
        EnabledRule {
            attribute: self.ldap("user_enabled_attribute"),
            mask: self.ldap("user_enabled_mask").parse().unwrap_or_default(),
            default: self.ldap("user_enabled_default"),
            invert: flag(&self.ldap("user_enabled_invert")) == Some(true),
        }
    }

    fn given(&self, name: &str) -> Option<String> {
        text(&self.options["ldap"][name])
    }

    /// An option's value or its default.
    fn ldap(&self, name: &str) -> String {
        self.given(name).or_else(|| ldap_default(name)).unwrap_or_default()
    }
}

fn password_purpose(domain: &str) -> String {
    format!("option ldap password of domain {domain}")
}

/// Resolves `tls_cacertfile`. An API client has no access to a node's files, so it can only choose among the
/// certificates that the operator has installed.
pub(super) fn ca_file(name: &str, master_key: &Path) -> Result<PathBuf, String> {
    let own = master_key.with_file_name(CA_FOLDER);
    let path = own.join(name);
    let is_ca_folder =
        |folder: &Path| folder == own || SYSTEM_CA_FOLDERS.iter().any(|known| folder == Path::new(known));
    let is_usable = path.parent().is_some_and(is_ca_folder)
        && path.metadata().is_ok_and(|file| file.is_file() && file.len() <= MAX_CA_BYTES)
        && CertificateDer::from_pem_file(&path).is_ok();
    if is_usable {
        return Ok(path);
    }
    Err(format!(
        "the option tls_cacertfile in group ldap must name a PEM certificate in the folder {CA_FOLDER} beside \
         identity.master_key, or in {}, but is {name:?}",
        SYSTEM_CA_FOLDERS.join(" or ")
    ))
}
