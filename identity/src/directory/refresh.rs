//! Makes a domain's users and groups like those of its directory.
//!
//! A successful search can omit entries and values, because of access controls or a lagging replica. A refresh therefore
//! suspends access but deletes nothing that the directory cannot bring back:
//!
//! - A missing user is disabled.
//! - A missing group loses its members. It is deleted only if it has no role assignments.
//! - Application credentials stay. They are refused while their user lacks one of their roles.
//! - A search that finds no users, or no groups, is ignored.
//! - Local users and groups of the domain are never changed.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use kodiak_service::body::Attributes;
use kodiak_service::db::{Record, execute, rows};
use kodiak_service::{Error, Result, values};

use super::local::{self, Reserved};
use super::{Directory, Entry, Stored};
use crate::Identity;
use crate::manager::Change;
use crate::model::{Group, User};
use crate::store::{access, logins};
use crate::tokens::Event;

/// Changes of one transaction: others want to write too.
const BATCH: usize = 500;

/// A user in a group.
type Membership = (String, String);

impl Identity {
    /// Compares a domain with its directory, and changes what differs.
    pub async fn refresh(&self, domain: &str) -> Result<()> {
        let Some(directory) = self.directory(domain).await? else { return Ok(()) };
        self.refresh_if_older(domain, &directory, Duration::ZERO).await
    }

    /// Syncs unless this node has tried it within `max_age`.
    pub(super) async fn refresh_if_older(
        &self,
        domain: &str,
        directory: &Directory,
        max_age: Duration,
    ) -> Result<()> {
        let is_due = || directory.refreshed_at.lock().is_none_or(|ended| ended.elapsed() >= max_age);
        if !is_due() {
            return Ok(());
        }
        let _turn = directory.refreshing.lock().await;
        if !is_due() {
            return Ok(());
        }
        let synced = Refresh { identity: self, domain, directory }.run().await;
        *directory.refreshed_at.lock() = Some(Instant::now());
        synced
    }
}

/// One sync of a domain. Other nodes may sync it at the same time.
struct Refresh<'a> {
    identity: &'a Identity,
    domain: &'a str,
    directory: &'a Directory,
}

impl Refresh<'_> {
    async fn run(&self) -> Result<()> {
        let Refresh { identity, domain, directory } = *self;
        let users = directory.users().await?;
        let groups = directory.groups().await?;
        let local_users = Reserved::by_users(&mut *identity.db.read().await?, domain).await?;
        let local_groups = Reserved::by_groups(&mut *identity.db.read().await?, domain).await?;
        let wanted_users = users.iter().filter_map(|entry| user(domain, directory, entry)).collect();
        let mut wanted_users = unambiguous(wanted_users, |user: &User| &user.name);
        wanted_users.retain(|user| local_users.admits(&user.id, &user.name));
        let wanted_groups = groups.iter().filter_map(|entry| group(domain, directory, entry)).collect();
        let mut wanted_groups = unambiguous(wanted_groups, |group: &Group| &group.name);
        wanted_groups.retain(|group| local_groups.admits(&group.id, &group.name));
        let mut members = members(domain, directory, &users, &groups);
        let kept: HashSet<&String> = wanted_users
            .iter()
            .map(|user| &user.id)
            .chain(wanted_groups.iter().map(|group| &group.id))
            .collect();
        members.retain(|(user, group)| kept.contains(user) && kept.contains(group));
        if self.take_users(wanted_users).await? && self.take_groups(wanted_groups).await? {
            self.take_members(members).await?;
        }
        Ok(())
    }

    /// Starts a transaction, unless the configuration that this sync used was changed or removed.
    async fn change(&self) -> Result<Change> {
        let mut db = self.identity.change().await?;
        if Stored::read(&mut db, self.domain).await? != self.directory.stored {
            return Err(Error::Unavailable("The domain's configuration has just changed. Try again.".into()));
        }
        Ok(db)
    }

    /// Returns false if the search result was ignored.
    async fn take_users(&self, wanted: Vec<User>) -> Result<bool> {
        let domain = self.domain;
        let known = local::copied_users(domain);
        let known = known.all(&mut *self.identity.db.read().await?).await?;
        if wanted.is_empty() && !known.is_empty() {
            tracing::warn!(domain, "LDAP returned no users; keeping the existing users");
            return Ok(false);
        }
        let mut known: HashMap<String, User> =
            known.into_iter().map(|user| (user.id.clone(), user)).collect();
        let mut changed = Vec::new();
        for user in wanted {
            match known.remove(&user.id) {
                Some(known)
                    if known.enabled == user.enabled
                        && known.name == user.name
                        && known.extra == user.extra => {}
                Some(known) => changed.push((
                    User { enabled: user.enabled, name: user.name, extra: user.extra, ..known },
                    false,
                )),
                None => changed.push((user, true)),
            }
        }
        let gone = known.into_values().filter(|user| user.enabled);
        let gone = gone.map(|user| (User { enabled: false, ..user }, false));
        let changed: Vec<(User, bool)> = gone.chain(changed).collect();
        for batch in changed.chunks(BATCH) {
            let mut db = self.change().await?;
            for (user, new) in batch {
                execute(&mut db, local::FREE_USER_NAME, values![domain, user.name, user.id]).await?;
                if *new && User::get(&mut db, &user.id).await?.is_none() {
                    user.insert(&mut db).await?;
                    logins::begin(&mut db, &user.id).await?;
                    continue;
                }
                user.update(&mut db).await?;
                if !user.enabled {
                    logins::end_tokens(&mut db, &user.id).await?;
                }
                db.tell(Event::User(user.id.clone()));
            }
            db.commit().await?;
        }
        tracing::debug!(domain, changed = changed.len(), "synced users from LDAP");
        Ok(true)
    }

    /// Whether the directory is believed.
    async fn take_groups(&self, wanted: Vec<Group>) -> Result<bool> {
        let domain = self.domain;
        let known = local::copied_groups(domain);
        let known = known.all(&mut *self.identity.db.read().await?).await?;
        let was_searched = self.directory.settings.group_tree_dn.is_some();
        if was_searched && wanted.is_empty() && !known.is_empty() {
            tracing::warn!(domain, "LDAP returned no groups; keeping the existing groups");
            return Ok(false);
        }
        let mut known: HashMap<String, Group> =
            known.into_iter().map(|group| (group.id.clone(), group)).collect();
        let mut changed = Vec::new();
        for group in wanted {
            match known.remove(&group.id) {
                Some(known) if known.name == group.name && known.description == group.description => {}
                known => changed.push((group, known.is_none())),
            }
        }
        let missing: Vec<String> = known.into_keys().collect();
        for batch in missing.chunks(BATCH) {
            let mut db = self.change().await?;
            for group in batch {
                // Without assignments it gives no roles, so no cached token changes.
                if !access::has_assignments(&mut db, group).await? {
                    Group::delete(&mut db, group).await?;
                }
            }
            db.commit().await?;
        }
        for batch in changed.chunks(BATCH) {
            let mut db = self.change().await?;
            for (group, new) in batch {
                execute(&mut db, local::FREE_GROUP_NAME, values![domain, group.name, group.id]).await?;
                match *new && Group::get(&mut db, &group.id).await?.is_none() {
                    true => group.insert(&mut db).await?,
                    false => group.update(&mut db).await.map(drop)?,
                }
            }
            db.commit().await?;
        }
        Ok(true)
    }

    async fn take_members(&self, wanted: BTreeSet<Membership>) -> Result<()> {
        let (sql, domain) = (local::COPIED_MEMBERSHIPS, self.domain);
        let mut known = BTreeSet::new();
        for row in rows(&mut *self.identity.db.read().await?, sql, values![domain]).await? {
            known.insert((row.get("user_id")?, row.get("group_id")?));
        }
        let changed: Vec<&Membership> = known.symmetric_difference(&wanted).collect();
        for batch in changed.chunks(BATCH) {
            let mut db = self.change().await?;
            for membership in batch {
                let (user, group) = membership;
                if wanted.contains(*membership) {
                    logins::join(&mut db, user, group).await?;
                } else {
                    logins::leave(&mut db, user, group).await?;
                }
                db.tell(Event::User(user.clone()));
            }
            db.commit().await?;
        }
        Ok(())
    }
}

fn user(domain: &str, directory: &Directory, entry: &Entry) -> Option<User> {
    let settings = &directory.settings;
    let mut extra = Attributes::new();
    if let Some(mail) = entry.text(&settings.user_mail_attribute) {
        extra.insert("email".into(), mail.into());
    }
    if let Some(description) = directory.schema.description.as_ref().and_then(|name| entry.text(name)) {
        extra.insert("description".into(), description.into());
    }
    Some(User {
        id: directory.user_id(domain, entry)?,
        name: entry.text(&settings.user_name_attribute)?.to_owned(),
        domain_id: domain.to_owned(),
        enabled: directory.schema.is_enabled(entry),
        default_project_id: None,
        password_expires_at: None,
        options: Attributes::new(),
        extra,
    })
}

fn group(domain: &str, directory: &Directory, entry: &Entry) -> Option<Group> {
    let settings = &directory.settings;
    Some(Group {
        id: directory.group_id(domain, entry)?,
        name: entry.text(&settings.group_name_attribute)?.to_owned(),
        domain_id: domain.to_owned(),
        description: entry.text(&settings.group_desc_attribute).unwrap_or_default().to_owned(),
        extra: Attributes::new(),
    })
}

/// Of several with one name nobody knows who is meant: the first stays.
fn unambiguous<T>(found: Vec<T>, name: impl Fn(&T) -> &String) -> Vec<T> {
    let mut names = BTreeSet::new();
    let mut kept = Vec::with_capacity(found.len());
    for one in found {
        if names.insert(name(&one).clone()) {
            kept.push(one);
        } else {
            tracing::warn!(name = name(&one), "skipping LDAP entry with a duplicate name");
        }
    }
    kept
}

/// Who is in which group. A member is named by their DN, or by what their id is made of.
fn members(domain: &str, directory: &Directory, users: &[Entry], groups: &[Entry]) -> BTreeSet<Membership> {
    let settings = &directory.settings;
    let mut ids: BTreeMap<String, String> = BTreeMap::new();
    for entry in users {
        let attribute = &settings.user_id_attribute;
        let Some(id) = directory.user_id(domain, entry) else { continue };
        let local =
            directory.schema.local_id(entry, attribute).and_then(|local| std::str::from_utf8(local).ok());
        ids.extend(local.map(|local| (local.to_owned(), id.clone())));
        ids.insert(normal(&entry.dn), id);
    }
    let mut members = BTreeSet::new();
    for entry in groups {
        let Some(group) = directory.group_id(domain, entry) else { continue };
        for member in entry.all(&settings.group_member_attribute) {
            let member = String::from_utf8_lossy(member);
            if let Some(user) = ids.get(&*member).or_else(|| ids.get(&normal(&member))) {
                members.insert((user.clone(), group.clone()));
            }
        }
    }
    members
}

/// A DN in small letters and without blanks around its signs: servers give it back as somebody wrote it.
fn normal(dn: &str) -> String {
    let parts = dn.split(',').map(|part| part.split('=').map(str::trim).collect::<Vec<_>>().join("="));
    parts.collect::<Vec<_>>().join(",").to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dn_is_the_same_however_it_is_written() {
        assert_eq!(normal("UID=Ann, ou = People,dc=x"), normal("uid=ann,ou=people,DC=X"));
        assert_ne!(normal("uid=ann,ou=people"), normal("uid=ann,ou=others"));
    }
}
