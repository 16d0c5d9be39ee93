//! What is set for a domain and not for the whole cloud: Keystone's domain-specific configuration.

use kodiak_service::body::Attributes;
use kodiak_service::db::execute;
use kodiak_service::{Error, Result, values};
use serde_json::{Value, json};

use super::{Change, Identity};
use crate::directory::{Setting, Stored, defaults, refused};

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

/// What holds where a domain sets nothing.
pub fn default_options(part: Part<'_>) -> Result<Value> {
    part.of(defaults()).ok_or_else(|| refused("unknown group or option"))
}

impl Identity {
    /// What is set for a domain, but for secrets.
    pub async fn domain_options(&self, domain: &str, part: Part<'_>) -> Result<Value> {
        let stored = Stored::read(&mut *self.db.read().await?, domain).await?;
        let is_empty = stored.is_empty();
        part.of(stored.options).filter(|_| !is_empty).ok_or_else(|| part.unknown())
    }

    /// Sets what was sent, in place of everything if `anew`. Returns what is set now, and whether anything was before.
    pub async fn set_domain_options(
        &self,
        domain: &str,
        part: Part<'_>,
        sent: Attributes,
        anew: bool,
    ) -> Result<(Value, bool)> {
        let sent = settings(part.complete(sent)?)?;
        for setting in &sent {
            match setting.check() {
                Ok(()) => {}
                Err(reason) if !anew && setting.is_unchecked_in_update() => {
                    tracing::warn!(domain, reason, "storing a domain option that cannot take effect");
                }
                Err(reason) => return Err(refused(&reason)),
            }
            self.check_domain_option(domain, setting)?;
        }
        let mut db = self.change().await?;
        let before = Stored::read(&mut db, domain).await?;
        if anew {
            execute(&mut db, "DELETE FROM domain_options WHERE domain_id = $1", values![domain]).await?;
        } else if part.of(before.options.clone()).is_none() {
            return Err(part.unknown());
        }
        for setting in &sent {
            Stored::write(&mut db, &self.vault, domain, setting).await?;
        }
        Ok((commit(db, domain, &before).await?.options, !before.is_empty()))
    }

    /// Takes settings away, so that the defaults hold.
    pub async fn delete_domain_options(&self, domain: &str, part: Part<'_>) -> Result<()> {
        let mut db = self.change().await?;
        let before = Stored::read(&mut db, domain).await?;
        let sql = "DELETE FROM domain_options WHERE domain_id = $1
            AND ($2 = '' OR section = $2) AND ($3 = '' OR name = $3)";
        let values = values![domain, part.section.unwrap_or(""), part.option.unwrap_or("")];
        if execute(&mut db, sql, values).await? == 0 {
            return Err(part.unknown());
        }
        commit(db, domain, &before).await.map(drop)
    }
}

/// Commits a change of a domain's options, and returns the new ones.
async fn commit(mut db: Change, domain: &str, before: &Stored) -> Result<Stored> {
    let after = Stored::read(&mut db, domain).await?;
    if db.directories().uses_ldap(domain, before) && !db.directories().uses_ldap(domain, &after) {
        db.suspend_copied_users(domain).await?;
    }
    db.commit().await?;
    Ok(after)
}

/// The options in a request's groups.
fn settings(sent: Attributes) -> Result<Vec<Setting>> {
    let mut settings = Vec::new();
    for (group, given) in sent {
        let Value::Object(given) = given else {
            return Err(refused(&format!("the group {group} must be an object")));
        };
        settings.extend(given.into_iter().map(|(name, value)| Setting { group: group.clone(), name, value }));
    }
    if settings.is_empty() { Err(refused("no options specified")) } else { Ok(settings) }
}
