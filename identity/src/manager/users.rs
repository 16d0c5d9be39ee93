//! Users, and their passwords.

use kodiak_auth::Secret;
use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Record;
use kodiak_service::page::Filter;
use kodiak_service::policy::Target;
use kodiak_service::{Error, Result};
use serde_json::{Value, json};

use super::password_policy::check_user_options;
use super::resource::{check_name, insert, update};
use super::{Change, Identity, Resource};
use crate::drivers::Reference;
use crate::model::{Domain, User};
use crate::store::{access, logins};
use crate::tokens::Event;

impl Resource for User {
    const KIND: &'static str = "user";
    const PLURAL: &'static str = "users";
    const FILTERS: &'static [Filter] = &[
        Filter::text("name"),
        Filter::text("domain_id"),
        Filter::flag("enabled"),
        Filter::time("password_expires_at"),
    ];
    const READ_ONLY: &'static [&'static str] = &["password_expires_at"];

    fn target(&self) -> Target {
        vec![("target.user.id", self.id.clone()), ("target.user.domain_id", self.domain_id.clone())]
    }

    fn fresh(domain: &str) -> Value {
        json!({ "domain_id": domain })
    }

    async fn check(&mut self, before: Option<&User>, db: &mut Change) -> Result<()> {
        check_name("User", &self.name, 255)?;
        check_user_options(&self.options)?;
        let is_changed = before.is_none_or(|before| before.default_project_id != self.default_project_id);
        if let Some(id) = self.default_project_id.as_ref().filter(|_| is_changed)
            && Domain::get(db, id).await?.is_some()
        {
            return Err(Error::invalid(format!(
                "Invalid input for field 'default_project_id': {id} is a domain. Specify a project."
            )));
        }
        db.check_storable(&self.domain_id, &self.id, before.is_none()).await?;
        check_domain(&self.domain_id, before.map(|before| &before.domain_id), db).await
    }

    async fn clear(&self, db: &mut Change) -> Result<()> {
        // Who is disabled is no longer in it.
        if self.enabled {
            db.check_writable(&self.domain_id, &self.id).await?;
        }
        access::forget(db, &self.id).await
    }

    fn touches(&self, new: bool) -> Option<Event> {
        (!new).then(|| Event::User(self.id.clone()))
    }
}

/// The domain of a new thing exists, and that of an old one stays.
pub(super) async fn check_domain(domain: &str, before: Option<&String>, db: &mut Change) -> Result<()> {
    match before {
        Some(before) if before != domain => Err(Error::invalid("Cannot change Domain ID")),
        Some(_) => Ok(()),
        None if Domain::get(db, domain).await?.is_some() => Ok(()),
        None => Err(Error::not_found("domain", domain)),
    }
}

impl Identity {
    /// Stores a new user, who can log in only if there is a password.
    pub async fn create_user(&self, mut user: User, password: Option<Secret>) -> Result<User> {
        let hash = self.new_hash(password.as_ref()).await?;
        user.password_expires_at = hash.as_ref().and_then(|_| self.policy.end(&user.options, false));
        let mut db = self.change().await?;
        let user = insert(user, &mut db).await?;
        logins::set_password(&mut db, &user.id, hash.as_deref()).await?;
        db.commit().await?;
        Ok(user)
    }

    /// Changes a user. Another password, or being disabled, ends all their tokens.
    pub async fn update_user(&self, id: &str, given: Attributes, password: Option<Secret>) -> Result<User> {
        self.change_user(id, given, password, false).await
    }

    async fn change_user(
        &self,
        id: &str,
        given: Attributes,
        password: Option<Secret>,
        by_user: bool,
    ) -> Result<User> {
        let hash = self.new_hash(password.as_ref()).await?;
        let enables = given.get("enabled") == Some(&Value::Bool(true));
        let mut db = self.change().await?;
        let mut user: User = update(id, given, &mut db).await?;
        // Enabling is how an administrator readmits a user who was inactive for too long.
        if enables && self.policy.settings().inactive_days > 0 {
            logins::note_activity(&mut db, id, Timestamp::now()).await?;
        }
        if let Some(hash) = &hash {
            user.password_expires_at = self.policy.end(&user.options, by_user);
            user.update(&mut db).await?;
            let kept = self.policy.settings().unique_last.saturating_sub(1);
            if kept > 0 {
                logins::keep_password(&mut db, id, kept).await?;
            }
            logins::set_password(&mut db, id, Some(hash)).await?;
            logins::note_change(&mut db, id, by_user.then(Timestamp::now)).await?;
        }
        if hash.is_some() || !user.enabled {
            logins::end_tokens(&mut db, id).await?;
        }
        db.commit().await?;
        Ok(user)
    }

    /// What is stored of a new password.
    async fn new_hash(&self, password: Option<&Secret>) -> Result<Option<String>> {
        let Some(password) = password else { return Ok(None) };
        self.policy.check_strength(password)?;
        self.passwords.hash(password).await.map(Some)
    }

    /// Changes the password of somebody who knows the old one, which may have ended.
    pub async fn change_password(&self, id: &str, old: &Secret, new: &Secret) -> Result<()> {
        let who = Reference { id: Some(id.to_owned()), ..Default::default() };
        let login = self.login_of(&who).await?;
        let stored = login.as_ref().and_then(|login| login.password_hash.as_deref());
        let right = self.passwords.is_right(old, stored).await?;
        let login = login.ok_or(Error::Unauthenticated)?;
        self.check_password(&login, right)?;
        self.check_own_change(&login, new).await?;
        self.change_user(id, Attributes::new(), Some(new.clone()), true).await.map(drop)
    }
}
