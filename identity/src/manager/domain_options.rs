//! What is set for a domain and not for the whole cloud: Keystone's domain-specific configuration.

use kodiak_service::body::Attributes;
use kodiak_service::db::{Connection, execute, rows};
use kodiak_service::{Error, Result, values};
use serde_json::{Value, json};

use super::Identity;

/// Sections with their options and what they are if nobody sets them. The names are Keystone's.
fn defaults() -> Value {
    json!({
        "identity": { "driver": "sql", "list_limit": null },
        "ldap": {
            "url": "ldap://localhost", "user": null, "page_size": 0, "tls_cacertfile": null,
            "user_tree_dn": null, "user_filter": null, "user_id_attribute": "cn", "user_name_attribute": "sn",
            "user_mail_attribute": "mail", "group_tree_dn": null, "group_filter": null,
            "group_id_attribute": "cn", "group_name_attribute": "ou", "group_desc_attribute": "description",
            "group_member_attribute": "member",
        },
    })
}

/// They can be set, and are never shown.
const SECRETS: [(&str, &str); 1] = [("ldap", "password")];

/// Everything, a section, or an option of it.
#[derive(Clone, Copy, Debug)]
pub struct Part<'a> {
    /// As `ldap`.
    pub section: Option<&'a str>,
    /// As `url`.
    pub option: Option<&'a str>,
}

impl Part<'_> {
    /// What is asked for, out of all of it.
    fn of(self, mut all: Value) -> Option<Value> {
        let Some(section) = self.section else { return Some(all) };
        let mut found = all.get_mut(section).map(Value::take)?;
        match self.option {
            None => Some(json!({ section: found })),
            Some(option) => found.get_mut(option).map(Value::take).map(|value| json!({ option: value })),
        }
    }

    /// What was sent for this part, as if it had been sent for everything.
    fn complete(self, sent: Attributes) -> Result<Attributes> {
        let Some(section) = self.section else { return Ok(sent) };
        let expected = self.option.unwrap_or(section);
        if sent.len() != 1 || !sent.contains_key(expected) {
            return Err(refused(&format!("the request must contain only {expected}")));
        }
        Ok(match self.option {
            None => sent,
            Some(_) => Attributes::from_iter([(section.to_owned(), Value::Object(sent))]),
        })
    }

    fn unknown(self) -> Error {
        let part = [self.section, self.option].into_iter().flatten().collect::<Vec<_>>().join(" ");
        Error::not_found("domain configuration", if part.is_empty() { "none is set" } else { part.as_str() })
    }
}

fn refused(reason: &str) -> Error {
    Error::Refused(format!("Invalid domain specific configuration: {reason}."))
}

/// What holds where a domain sets nothing.
pub fn default_options(part: Part<'_>) -> Result<Value> {
    part.of(defaults()).ok_or_else(|| refused("unknown group or option"))
}

impl Identity {
    /// What is set for a domain, but for secrets.
    pub async fn domain_options(&self, domain: &str, part: Part<'_>) -> Result<Value> {
        let options = options(&mut *self.db.read().await?, domain).await?;
        let is_empty = options.as_object().is_none_or(|options| options.is_empty());
        part.of(options).filter(|_| !is_empty).ok_or_else(|| part.unknown())
    }

    /// Sets what was sent, in place of everything if `anew`. Returns what is set now, and whether anything was before.
    pub async fn set_domain_options(
        &self,
        domain: &str,
        part: Part<'_>,
        sent: Attributes,
        anew: bool,
    ) -> Result<(Value, bool)> {
        let sent = checked(part.complete(sent)?)?;
        let mut db = self.change().await?;
        let before = options(&mut db, domain).await?;
        let had_any = before.as_object().is_some_and(|before| !before.is_empty());
        if anew {
            execute(&mut db, "DELETE FROM domain_options WHERE domain_id = $1", values![domain]).await?;
        } else if part.of(before).is_none() {
            return Err(part.unknown());
        }
        for (section, name, value) in sent {
            let mut value = value.to_string();
            if SECRETS.contains(&(section.as_str(), name.as_str())) {
                value = self.vault.seal(&purpose(domain, &section, &name), value.as_bytes())?;
            }
            let sql = "INSERT INTO domain_options (domain_id, section, name, value) VALUES ($1, $2, $3, $4)
                ON CONFLICT (domain_id, section, name) DO UPDATE SET value = excluded.value";
            execute(&mut db, sql, values![domain, section, name, value]).await?;
        }
        let now = options(&mut db, domain).await?;
        db.commit().await?;
        Ok((now, had_any))
    }

    /// Takes settings away, so that the defaults hold.
    pub async fn delete_domain_options(&self, domain: &str, part: Part<'_>) -> Result<()> {
        let mut db = self.change().await?;
        let sql = "DELETE FROM domain_options WHERE domain_id = $1
            AND ($2 = '' OR section = $2) AND ($3 = '' OR name = $3)";
        let values = values![domain, part.section.unwrap_or(""), part.option.unwrap_or("")];
        if execute(&mut db, sql, values).await? == 0 {
            return Err(part.unknown());
        }
        db.commit().await
    }
}

fn purpose(domain: &str, section: &str, name: &str) -> String {
    format!("option {section} {name} of domain {domain}")
}

/// All that can be shown.
async fn options(db: &mut Connection, domain: &str) -> Result<Value> {
    let mut all = json!({});
    let sql = "SELECT section, name, value FROM domain_options WHERE domain_id = $1";
    for row in rows(db, sql, values![domain]).await? {
        let (section, name): (String, String) = (row.get("section")?, row.get("name")?);
        if SECRETS.contains(&(section.as_str(), name.as_str())) {
            continue;
        }
        let value: String = row.get("value")?;
        all[section][name] = serde_json::from_str(&value).map_err(Error::internal)?;
    }
    Ok(all)
}

/// Section, option and value of all that was sent, if it is known.
fn checked(sent: Attributes) -> Result<Vec<(String, String, Value)>> {
    let defaults = defaults();
    let mut options = Vec::new();
    for (section, given) in sent {
        let Value::Object(given) = given else {
            return Err(refused(&format!("the group {section} must be an object")));
        };
        for (name, value) in given {
            let known = defaults[&section].get(&name).is_some()
                || SECRETS.contains(&(section.as_str(), name.as_str()));
            if !known {
                return Err(refused(&format!("the option {name} in group {section} is not supported")));
            }
            if value.is_object() || value.is_array() {
                return Err(refused(&format!("the option {name} in group {section} must be a scalar")));
            }
            options.push((section.clone(), name, value));
        }
    }
    if options.is_empty() { Err(refused("no options specified")) } else { Ok(options) }
}
