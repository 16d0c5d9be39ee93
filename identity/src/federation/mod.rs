//! Users whom somebody else knows: an OpenID provider says who they are (`openid`), and a mapping what that means here
//! (`rules`).
//!
//! They become users of the provider's domain like all others, so roles, trusts and credentials are the same for them. The
//! groups that the mapping puts them into they leave when a later log-in says so, or some seconds after the end of
//! `authorization_ttl`.

mod issuer;
mod openid;
mod rules;

use std::time::Duration;

use kodiak_service::body::Attributes;
use kodiak_service::clock::Timestamp;
use kodiak_service::context::Token;
use kodiak_service::db::{Connection, Record, Row, Select, execute, rows};
use kodiak_service::{Error, Result, values};

pub use issuer::{Issuer, TokenError};
pub use openid::{OpenId, OpenIdSettings};
pub use rules::parse;
use rules::{LocalProject, Mapped};

use crate::Identity;
use crate::drivers::{self, Reference};
use crate::manager::{Change, end_with_roles, federated_user_id, insert, suffice, update};
use crate::model::{
    Actor, Assignment, Group, IdentityProvider, Mapping, Place, Project, Protocol, Role, User, new_id,
};
use crate::store::{access, logins};
use crate::tokens::Event;

impl Identity {
    /// A token for whom a provider's token is about: unscoped, as Keystone's.
    pub async fn login_federated(
        &self,
        provider: &str,
        protocol: &str,
        given: &str,
    ) -> Result<(String, Token)> {
        // Only the holder of a valid token learns which part of the set-up refuses it.
        let (issuer, said) = self.openid.check(provider, given).await?;
        let (provider, mapping) = self.registration(provider, protocol, &issuer).await?;
        let Some(mapped) = rules::apply(&parse(&mapping.rules)?, &said)? else {
            let attributes: Vec<&String> = said.keys().collect();
            tracing::info!(mapping = mapping.id, ?attributes, "no mapping rule matches a federated login");
            // Without a matching rule, only `sub` is trusted: a name or an address could be another user's.
            if let Some([subject]) = said.get(&rules::attribute("OIDC-sub")).map(Vec::as_slice) {
                let mut db = self.change().await?;
                join(&mut db, &federated_user_id(&provider.id, protocol, subject), &[], None).await?;
                db.commit().await?;
            }
            return Err(Error::NotAdmitted("No mapping rule matches this user.".into()));
        };
        let user = match mapped.user.kind.as_deref() {
            Some("local") => self.local(&mapped).await?,
            _ => self.take_in(&provider, protocol, &mapped).await?,
        };
        let login = logins::login(&mut *self.db.read().await?, &user).await?;
        let login = login
            .filter(|login| login.enabled)
            .ok_or_else(|| Error::NotAdmitted("The user is disabled.".into()))?;
        let methods = drivers::bit("mapped");
        // Of whom more is asked here, a provider's word is not enough.
        if !suffice(&login.options, methods) {
            return Err(Error::Unauthenticated);
        }
        self.issue(self.claims_for(&login, methods, None)).await
    }

    async fn registration(
        &self,
        id: &str,
        protocol: &str,
        issuer: &str,
    ) -> Result<(IdentityProvider, Mapping)> {
        let refuse = |why: &str| Error::NotAdmitted(format!("The identity provider {id} {why}."));
        let mut db = self.db.read().await?;
        let provider = IdentityProvider::get(&mut db, id).await?.filter(|provider| provider.enabled);
        let provider = provider.ok_or_else(|| refuse("is disabled or not registered"))?;
        if !provider.remote_ids.iter().any(|remote| remote == issuer) {
            return Err(refuse(&format!("lacks the remote ID {issuer}")));
        }
        let found = Protocol::get(&mut db, &format!("{id}/{protocol}")).await?;
        let mapping = found.ok_or_else(|| refuse(&format!("has no protocol {protocol}")))?.mapping_id;
        Ok((provider, Mapping::get(&mut db, &mapping).await?.ok_or(Error::Unauthenticated)?))
    }

    /// Somebody who is here already.
    async fn local(&self, mapped: &Mapped) -> Result<String> {
        let user = &mapped.user;
        let who = Reference { id: user.id.clone(), name: user.name.clone(), domain: user.domain.clone() };
        Ok(self.login_of(&who).await?.ok_or(Error::Unauthenticated)?.user_id)
    }

    /// Makes or changes the user, and puts them where the mapping says.
    async fn take_in(&self, provider: &IdentityProvider, protocol: &str, mapped: &Mapped) -> Result<String> {
        let given = &mapped.user;
        let known_as = given.id.as_ref().or(given.name.as_ref()).ok_or(Error::Unauthenticated)?;
        let name = given.name.as_ref().unwrap_or(known_as);
        let id = federated_user_id(&provider.id, protocol, known_as);
        let mut said = Attributes::from_iter([("name".to_owned(), name.as_str().into())]);
        said.extend(given.email.iter().map(|email| ("email".to_owned(), email.as_str().into())));
        let mut db = self.change().await?;
        let explain = |error: Error| match error {
            Error::Conflict(_) => Error::Conflict(format!(
                "The name {name} belongs to another user. Ask an administrator to rename or delete that user."
            )),
            error => error,
        };
        match User::get(&mut db, &id).await? {
            Some(user) if user.name == *name && user.extra.get("email") == said.get("email") => {}
            Some(_) => drop(update::<User>(&id, said, &mut db).await.map_err(explain)?),
            None => {
                said.insert("id".into(), id.as_str().into());
                said.insert("domain_id".into(), provider.domain_id.as_str().into());
                let user: User = serde_json::from_value(said.into()).map_err(Error::internal)?;
                insert(user, &mut db).await.map_err(explain)?;
                logins::begin(&mut db, &id).await?;
                let sql = "INSERT INTO federated_users (user_id, idp_id) VALUES ($1, $2)";
                execute(&mut db, sql, values![id, provider.id]).await?;
            }
        }
        for project in &mapped.projects {
            give_roles(&mut db, &id, &provider.domain_id, project).await?;
        }
        let life = provider.authorization_ttl.and_then(|minutes| u64::try_from(minutes).ok());
        let ends_at = life.map(|minutes| Timestamp::now().after(Duration::from_secs(60 * minutes)));
        let groups = groups(&mut db, mapped).await?;
        join(&mut db, &id, &groups, ends_at).await?;
        db.commit().await?;
        Ok(id)
    }

    /// Ends memberships whose provider has not confirmed them in time.
    pub(crate) async fn end_federated_memberships(&self) -> Result<()> {
        let sql = "SELECT user_id, group_id FROM federated_memberships WHERE ends_at <= $1";
        let read = |row: &Row| Ok((row.get("user_id")?, row.get("group_id")?));
        let over = rows(&mut *self.db.read().await?, sql, values![Timestamp::now()]).await?;
        let over: Vec<(String, String)> = over.iter().map(read).collect::<Result<_>>()?;
        if over.is_empty() {
            return Ok(());
        }
        let mut db = self.change().await?;
        for (user, group) in &over {
            leave(&mut db, user, group).await?;
        }
        db.commit().await
    }
}

/// The groups of a mapping that there are.
async fn groups(db: &mut Connection, mapped: &Mapped) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for group in &mapped.groups {
        let select = match group {
            Reference { id: Some(id), .. } => Select::<Group>::new().equal("id", id),
            Reference { name: Some(name), domain: Some(domain), .. } => {
                let of =
                    "domain_id IN (SELECT id FROM projects WHERE is_domain = 1 AND (id = ? OR name = ?))";
                let domain = values![domain.id.as_deref(), domain.name.as_deref()];
                Select::new().equal("name", name).and(of, domain)
            }
            _ => continue,
        };
        match select.first(db).await? {
            Some(group) => found.push(group.id),
            None => tracing::debug!(?group, "mapping refers to a group that does not exist"),
        }
    }
    Ok(found)
}

/// Puts a user into these groups, and takes them out of the others into which a mapping has put them.
async fn join(db: &mut Change, user: &str, wanted: &[String], ends_at: Option<Timestamp>) -> Result<()> {
    let sql = "SELECT group_id FROM federated_memberships WHERE user_id = $1";
    let known = rows(db, sql, values![user]).await?;
    let known: Vec<String> = known.iter().map(|row| row.get("group_id")).collect::<Result<_, _>>()?;
    for group in known.iter().filter(|group| !wanted.contains(group)) {
        leave(db, user, group).await?;
    }
    for group in wanted {
        // Into one that somebody here has put them into they came otherwise, and stay.
        if !known.contains(group) && logins::is_member(db, user, group).await? {
            continue;
        }
        let sql = "INSERT INTO federated_memberships (user_id, group_id, ends_at) VALUES ($1, $2, $3)
            ON CONFLICT (user_id, group_id) DO UPDATE SET ends_at = excluded.ends_at";
        execute(db, sql, values![user, group, ends_at]).await?;
        if !known.contains(group) {
            logins::join(db, user, group).await?;
            db.tell(Event::User(user.to_owned()));
        }
    }
    Ok(())
}

async fn leave(db: &mut Change, user: &str, group: &str) -> Result<()> {
    let sql = "DELETE FROM federated_memberships WHERE user_id = $1 AND group_id = $2";
    execute(db, sql, values![user, group]).await?;
    logins::leave(db, user, group).await?;
    end_with_roles(db, user).await?;
    db.tell(Event::User(user.to_owned()));
    Ok(())
}

async fn give_roles(db: &mut Change, user: &str, domain: &str, wanted: &LocalProject) -> Result<()> {
    let found = Select::<Project>::new().equal("domain_id", domain).equal("name", &wanted.name);
    let project = match found.first(db).await? {
        Some(project) => project,
        None => {
            let new = serde_json::json!({ "id": new_id(), "name": wanted.name, "domain_id": domain });
            insert(serde_json::from_value::<Project>(new).map_err(Error::internal)?, db).await?
        }
    };
    for role in &wanted.roles {
        let found = Select::<Role>::new().equal("name", &role.name).and("domain_id IS NULL", Vec::new());
        let role = found.first(db).await?.ok_or_else(|| Error::not_found("role", &role.name))?;
        let (actor, place) = (Actor::User(user.to_owned()), Place::Project(project.id.clone()));
        let assignment = Assignment { actor, place, role_id: role.id, inherited: false };
        if access::assign(db, &assignment).await? {
            db.tell(Event::User(user.to_owned()));
        }
    }
    Ok(())
}
