//! Application credentials, and the calls that they may be limited to.

use kodiak_auth::Secret;
use kodiak_service::clock::Timestamp;
use kodiak_service::context::Asker;
use kodiak_service::db::{Connection, Record, Select};
use kodiak_service::page::Filter;
use kodiak_service::policy::Target;
use kodiak_service::{Error, Result};
use rand::Rng;
use serde::Deserialize;

use super::delegation::{RoleReference, check_end, check_unrestricted, chosen, project_of};
use super::resource::{check_name, insert};
use super::{Change, Identity, Resource};
use crate::model::{AccessRule, ApplicationCredential, new_id};
use crate::store::access;
use crate::tokens::Event;

/// Application credentials of one user.
const MAX_CREDENTIALS: i64 = 1_000;
/// Access rules of one application credential.
const MAX_RULES: usize = 64;
/// Longest path of an access rule, as Keystone's.
const MAX_PATH: usize = 128;
const METHODS: [&str; 7] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"];

/// An application credential that is asked for.
#[derive(Deserialize)]
pub struct NewCredential {
    name: String,
    description: Option<String>,
    secret: Option<Secret>,
    expires_at: Option<Timestamp>,
    roles: Option<Vec<RoleReference>>,
    unrestricted: Option<bool>,
    access_rules: Option<Vec<GivenRule>>,
}

/// An access rule, or the id of one that is there.
#[derive(Deserialize)]
struct GivenRule {
    id: Option<String>,
    service: Option<String>,
    method: Option<String>,
    path: Option<String>,
}

impl Resource for ApplicationCredential {
    const KIND: &'static str = "application_credential";
    const PLURAL: &'static str = "application_credentials";
    const FILTERS: &'static [Filter] = &[Filter::text("name")];

    fn target(&self) -> Target {
        vec![("target.user.id", self.user_id.clone())]
    }

    fn path(&self) -> String {
        format!("users/{}/{}/{}", self.user_id, Self::PLURAL, self.id)
    }

    async fn check(&mut self, _before: Option<&Self>, _db: &mut Change) -> Result<()> {
        check_name("Application credential", &self.name, 255)
    }

    fn touches(&self, new: bool) -> Option<Event> {
        (!new).then(|| Event::User(self.user_id.clone()))
    }
}

impl Resource for AccessRule {
    const KIND: &'static str = "access_rule";
    const PLURAL: &'static str = "access_rules";
    const FILTERS: &'static [Filter] =
        &[Filter::text("service"), Filter::text("method"), Filter::text("path")];

    fn target(&self) -> Target {
        vec![("target.user.id", self.user_id.clone())]
    }

    fn path(&self) -> String {
        format!("users/{}/{}/{}", self.user_id, Self::PLURAL, self.id)
    }

    async fn check(&mut self, _before: Option<&Self>, _db: &mut Change) -> Result<()> {
        if self.service.is_empty() || self.service.len() > 64 {
            return Err(Error::invalid("Invalid input for field 'service': must be 1 to 64 bytes long."));
        }
        if !METHODS.contains(&self.method.as_str()) {
            return Err(Error::invalid(format!(
                "Invalid input for field 'method': must be one of {METHODS:?}."
            )));
        }
        if !self.path.starts_with('/') || self.path.len() > MAX_PATH {
            return Err(Error::invalid(format!(
                "Invalid input for field 'path': must start with '/' and be at most {MAX_PATH} bytes long."
            )));
        }
        Ok(())
    }

    /// Without it a credential would be good for less, or for everything.
    async fn clear(&self, db: &mut Change) -> Result<()> {
        let of_user = Select::<ApplicationCredential>::new().equal("user_id", &self.user_id).all(db).await?;
        if of_user.iter().any(|credential| credential.access_rules.contains(&self.id)) {
            return Err(Error::Forbidden(format!(
                "access rule {} is still in use by an application credential",
                self.id
            )));
        }
        Ok(())
    }
}

impl Identity {
    /// Makes one for whoever asks, with roles that their token has. The secret is shown this one time.
    pub async fn create_application_credential(
        &self,
        asker: &Asker,
        new: NewCredential,
    ) -> Result<(ApplicationCredential, Secret)> {
        check_unrestricted(asker)?;
        check_end(new.expires_at)?;
        let project = project_of(asker).ok_or_else(|| {
            Error::invalid("Creating an application credential requires a project-scoped token.")
        })?;
        let roles = match &new.roles {
            Some(wanted) if !wanted.is_empty() => {
                chosen(wanted, &asker.roles).map_err(|error| match error {
                    Error::NotFound { id, .. } => Error::invalid(format!(
                        "Invalid application credential: your token does not have the role {id}."
                    )),
                    error => error,
                })?
            }
            _ => asker.roles.iter().map(|role| role.id.clone()).collect(),
        };
        let secret = new.secret.unwrap_or_else(random_secret);
        let secret_hash = self.passwords.hash(&secret).await?;
        let user = &asker.user.id;
        let mut db = self.change().await?;
        let known = Select::<ApplicationCredential>::new().equal("user_id", user).count(&mut db).await?;
        if known >= MAX_CREDENTIALS {
            return Err(Error::Refused(format!(
                "A user can have at most {MAX_CREDENTIALS} application credentials."
            )));
        }
        let access_rules = rules(&mut db, user, new.access_rules.unwrap_or_default()).await?;
        let credential = ApplicationCredential {
            id: new_id(),
            name: new.name,
            user_id: user.clone(),
            project_id: project.to_owned(),
            description: new.description,
            secret_hash,
            roles,
            unrestricted: new.unrestricted.unwrap_or(false),
            access_rules,
            expires_at: new.expires_at,
        };
        let credential = insert(credential, &mut db).await?;
        db.commit().await?;
        Ok((credential, secret))
    }

    /// The calls that one is limited to.
    pub async fn access_rules(&self, credential: &ApplicationCredential) -> Result<Vec<AccessRule>> {
        let of_user = Select::<AccessRule>::new().equal("user_id", &credential.user_id);
        let mut rules = of_user.all(&mut *self.db.read().await?).await?;
        rules.retain(|rule| credential.access_rules.contains(&rule.id));
        Ok(rules)
    }
}

/// Ids of the rules: a call that the user has a rule for gets no second one.
async fn rules(db: &mut Change, user: &str, given: Vec<GivenRule>) -> Result<Vec<String>> {
    if given.len() > MAX_RULES {
        return Err(Error::invalid(format!(
            "An application credential can have at most {MAX_RULES} access rules."
        )));
    }
    let mut ids = Vec::new();
    for rule in given {
        let known = Select::<AccessRule>::new().equal("user_id", user);
        let id = match rule {
            GivenRule { id: Some(id), .. } => {
                let known = known.equal("id", &id).first(db).await?;
                known.ok_or_else(|| Error::not_found("access rule", id))?.id
            }
            GivenRule { service: Some(service), method: Some(method), path: Some(path), .. } => {
                let same = known.equal("service", &service).equal("method", &method).equal("path", &path);
                let new = AccessRule { id: new_id(), user_id: user.to_owned(), service, method, path };
                match same.first(db).await? {
                    Some(known) => known.id,
                    None => insert(new, db).await?.id,
                }
            }
            _ => return Err(Error::invalid("An access rule requires an ID, or a service, method and path.")),
        };
        if !ids.contains(&id) {
            ids.push(id);
        }
    }
    Ok(ids)
}

/// Deletes a user's application credentials that rest on a role they no longer have: getting the role again does not bring
/// them back.
pub async fn end_with_roles(db: &mut Connection, user: &str) -> Result<()> {
    for credential in Select::<ApplicationCredential>::new().equal("user_id", user).all(db).await? {
        let held = access::roles_at(db, user, &credential.project_id).await?;
        if credential.roles.iter().any(|role| !held.iter().any(|held| held.id == *role)) {
            ApplicationCredential::delete(db, &credential.id).await?;
        }
    }
    Ok(())
}

/// 256 bits, as letters and digits: people hand them to programs, to which a dash at the beginning is an option.
pub(super) fn random_secret() -> Secret {
    let mut bytes = [0; 32];
    rand::rng().fill_bytes(&mut bytes);
    Secret::new(hex::encode(bytes))
}
