//! Groups, and who is in them.

use kodiak_service::db::Record;
use kodiak_service::page::Filter;
use kodiak_service::policy::Target;
use kodiak_service::{Error, Result};
use serde_json::{Value, json};

use super::application_credentials::end_with_roles;
use super::resource::check_name;
use super::users::check_domain;
use super::{Change, Identity, Resource};
use crate::model::{Group, User};
use crate::store::{access, logins};
use crate::tokens::Event;

impl Resource for Group {
    const KIND: &'static str = "group";
    const PLURAL: &'static str = "groups";
    const FILTERS: &'static [Filter] = &[Filter::text("name"), Filter::text("domain_id")];

    fn target(&self) -> Target {
        vec![("target.group.id", self.id.clone()), ("target.group.domain_id", self.domain_id.clone())]
    }

    fn fresh(domain: &str) -> Value {
        json!({ "domain_id": domain })
    }

    async fn check(&mut self, before: Option<&Group>, db: &mut Change) -> Result<()> {
        check_name("Group", &self.name, 64)?;
        db.check_storable(&self.domain_id, &self.id, before.is_none()).await?;
        check_domain(&self.domain_id, before.map(|before| &before.domain_id), db).await
    }

    async fn clear(&self, db: &mut Change) -> Result<()> {
        db.check_writable(&self.domain_id, &self.id).await?;
        access::forget(db, &self.id).await
    }

    /// Its name gives nobody anything, but its end takes roles from all who were in it.
    fn touches(&self, new: bool) -> Option<Event> {
        (!new).then_some(Event::Everybody)
    }
}

impl Identity {
    /// Puts a user into a group.
    pub async fn join(&self, user: &str, group: &str) -> Result<()> {
        let mut db = self.change().await?;
        User::get(&mut db, user).await?.ok_or_else(|| Error::not_found("user", user))?;
        let found = Group::get(&mut db, group).await?.ok_or_else(|| Error::not_found("group", group))?;
        db.check_writable(&found.domain_id, &found.id).await?;
        logins::join(&mut db, user, group).await?;
        db.tell(Event::User(user.to_owned()));
        db.commit().await
    }

    /// Takes a user out of a group.
    pub async fn leave(&self, user: &str, group: &str) -> Result<()> {
        let mut db = self.change().await?;
        // The sync manages only the memberships of copied users. Others date from when the domain had no directory.
        if let Some(found) = Group::get(&mut db, group).await?
            && db.is_copied_user(&found.domain_id, user).await?
        {
            db.check_writable(&found.domain_id, &found.id).await?;
        }
        if !logins::leave(&mut db, user, group).await? {
            return Err(not_in(user, group));
        }
        end_with_roles(&mut db, user).await?;
        db.tell(Event::User(user.to_owned()));
        db.commit().await
    }

    /// Whether a user is in a group.
    pub async fn check_member(&self, user: &str, group: &str) -> Result<()> {
        let is_member = logins::is_member(&mut *self.db.read().await?, user, group).await?;
        if is_member { Ok(()) } else { Err(not_in(user, group)) }
    }
}

fn not_in(user: &str, group: &str) -> Error {
    Error::not_found("user", format!("{user} in group {group}"))
}
