//! Tells the users and groups that were copied from a directory from the local ones of the same domain.
//!
//! Local users and groups keep working when their domain starts to use LDAP, and no refresh changes them.

use std::collections::HashSet;

use kodiak_service::db::{Connection, Select, execute, row, rows};
use kodiak_service::{Error, Result, values};

use super::Stored;
use crate::manager::Change;
use crate::model::{Group, User};
use crate::tokens::Event;

/// A copy's ID is a SHA-256 in hex. The IDs that the API generates are half as long.
const HASHED_ID: usize = 64;

/// The SQL condition for a copied user. Federated users have hashed IDs too. A copy that was given a password while
/// its domain had no directory has become local.
macro_rules! copied_user {
    () => {
        "LENGTH(users.id) = 64
         AND NOT EXISTS (SELECT 1 FROM federated_users WHERE federated_users.user_id = users.id)
         AND NOT EXISTS (SELECT 1 FROM logins WHERE logins.user_id = users.id AND password_hash IS NOT NULL)"
    };
}

/// The IDs and names of a domain's local users or groups. A directory entry cannot take them.
#[derive(Default)]
pub(super) struct Reserved {
    ids: HashSet<String>,
    names: HashSet<String>,
}

impl Reserved {
    pub(super) async fn by_users(db: &mut Connection, domain: &str) -> Result<Reserved> {
        let sql = concat!("SELECT id, name FROM users WHERE domain_id = $1 AND NOT (", copied_user!(), ")");
        Reserved::read(db, sql, domain).await
    }

    pub(super) async fn by_groups(db: &mut Connection, domain: &str) -> Result<Reserved> {
        Reserved::read(db, "SELECT id, name FROM groups WHERE domain_id = $1 AND LENGTH(id) <> 64", domain)
            .await
    }

    async fn read(db: &mut Connection, sql: &'static str, domain: &str) -> Result<Reserved> {
        let mut reserved = Reserved::default();
        for row in rows(db, sql, values![domain]).await? {
            reserved.ids.insert(row.get("id")?);
            reserved.names.insert(row.get("name")?);
        }
        Ok(reserved)
    }

    /// Whether an entry can be copied. Logs the entry if it cannot.
    pub(super) fn admits(&self, id: &str, name: &str) -> bool {
        let is_taken = self.ids.contains(id) || self.names.contains(name);
        if is_taken {
            tracing::warn!(
                name,
                "skipping LDAP entry: rename or delete the local user or group of that name"
            );
        }
        !is_taken
    }
}

pub(super) fn copied_users(domain: &str) -> Select<User> {
    Select::new().equal("domain_id", domain).and(copied_user!(), Vec::new())
}

pub(super) fn copied_groups(domain: &str) -> Select<Group> {
    Select::new().equal("domain_id", domain).and("LENGTH(id) = 64", Vec::new())
}

/// The pairs of user and group IDs in which both are copies.
pub(super) const COPIED_MEMBERSHIPS: &str = concat!(
    "SELECT memberships.user_id AS user_id, group_id FROM memberships
     JOIN groups ON groups.id = group_id JOIN users ON users.id = memberships.user_id
     WHERE groups.domain_id = $1 AND users.domain_id = $1 AND LENGTH(groups.id) = 64 AND ",
    copied_user!()
);

/// Frees a name that another copied user has, who has left the directory or is about to be renamed.
pub(super) const FREE_USER_NAME: &str = concat!(
    "UPDATE users SET name = id WHERE domain_id = $1 AND name = $2 AND id <> $3 AND ",
    copied_user!()
);
pub(super) const FREE_GROUP_NAME: &str =
    "UPDATE groups SET name = id WHERE domain_id = $1 AND name = $2 AND id <> $3 AND LENGTH(id) = 64";

pub(super) async fn has_local_user(db: &mut Connection, domain: &str, name: &str) -> Result<bool> {
    let sql =
        concat!("SELECT id FROM users WHERE domain_id = $1 AND name = $2 AND NOT (", copied_user!(), ")");
    Ok(row(db, sql, values![domain, name]).await?.is_some())
}

impl Change {
    /// Whether a user is a copy from this domain's directory.
    pub async fn is_copied_user(&mut self, domain: &str, id: &str) -> Result<bool> {
        let sql = concat!("SELECT id FROM users WHERE domain_id = $1 AND id = $2 AND ", copied_user!());
        Ok(row(self, sql, values![domain, id]).await?.is_some())
    }

    /// Refuses to change a user or group that is a copy from the domain's directory.
    pub async fn check_writable(&mut self, domain: &str, id: &str) -> Result<()> {
        let local_user = concat!("SELECT id FROM users WHERE id = $1 AND NOT (", copied_user!(), ")");
        if id.len() != HASHED_ID || row(self, local_user, values![id]).await?.is_some() {
            return Ok(());
        }
        self.check_no_directory(domain).await
    }

    /// Like [`Change::check_writable`], and refuses new users and groups in an LDAP domain, except federated users.
    pub async fn check_storable(&mut self, domain: &str, id: &str, is_new: bool) -> Result<()> {
        match is_new {
            true if id.len() == HASHED_ID => Ok(()),
            true => self.check_no_directory(domain).await,
            false => self.check_writable(domain, id).await,
        }
    }

    async fn check_no_directory(&mut self, domain: &str) -> Result<()> {
        let stored = Stored::read(self, domain).await?;
        if !self.directories().uses_ldap(domain, &stored) {
            return Ok(());
        }
        Err(Error::Refused(format!(
            "Users and groups in domain {domain} are read-only, because its identity driver is not sql. \
             Change them in the LDAP directory."
        )))
    }

    /// Disables the copied users of a domain that no longer has a directory: nothing would revoke their keys any more.
    /// They keep their roles, groups and credentials, and a refresh enables them again.
    pub async fn suspend_copied_users(&mut self, domain: &str) -> Result<()> {
        let end_tokens = concat!(
            "UPDATE logins SET generation = generation + 1
             WHERE user_id IN (SELECT id FROM users WHERE domain_id = $1 AND enabled = 1 AND ",
            copied_user!(),
            ")"
        );
        let disable =
            concat!("UPDATE users SET enabled = 0 WHERE domain_id = $1 AND enabled = 1 AND ", copied_user!());
        execute(self, end_tokens, values![domain]).await?;
        if execute(self, disable, values![domain]).await? > 0 {
            self.tell(Event::Everybody);
        }
        Ok(())
    }
}
