//! What a token is worth right now.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use kodiak_service::clock::Timestamp;
use kodiak_service::context::{AccessKey, Asker, Named, Owned, Scope, Token, Verifier};
use kodiak_service::db::{Connection, Record, Select};
use kodiak_service::{Error, Result};
use quick_cache::sync::Cache;

use super::Identity;
use super::delegation::leave;
use crate::drivers;
use crate::model::{DEFAULT_DOMAIN, DelegationId, Domain, Place, Project, ScopeId, User};
use crate::store::{access, logins};
use crate::tokens::{Claims, Kind};

/// How long after its end a token is still shown to services that ask for it: a long upload ends with the token that it
/// began with.
pub const ALLOW_EXPIRED: Duration = Duration::from_secs(48 * 3600);
/// Users and scopes whose rights are remembered.
const REMEMBERED: usize = 100_000;

/// Rights as they were at an epoch of the events.
pub(super) struct Remembered {
    epoch: (u64, u64),
    generation: i64,
    pub(super) asker: Arc<Asker>,
}

/// Rights that were looked up.
pub struct Askers(Cache<Key, Arc<Remembered>>);

/// The user, what they act on, and by whose leave.
type Key = (String, ScopeId, Option<DelegationId>);

impl Askers {
    /// None yet.
    pub fn new() -> Askers {
        Askers(Cache::new(REMEMBERED))
    }
}

impl Identity {
    /// What a token says, if it is good. Costs no query unless the user's rights have changed.
    pub async fn verify(&self, token: &str) -> Result<Token> {
        let claims = self.claims(token, Duration::ZERO).await?;
        self.token(&claims).await
    }

    /// What a token says, if it was good until at most `late` ago.
    pub async fn verify_late(&self, token: &str, late: Duration) -> Result<Token> {
        let claims = self.claims(token, late).await?;
        self.token(&claims).await
    }

    /// What is written in a token that has not ended and was not revoked.
    pub(crate) async fn claims(&self, token: &str, late: Duration) -> Result<Claims> {
        self.hear().await?;
        let claims = self.keys.unseal((Kind::Token, token), &self.db, &self.vault).await?;
        let is_revoked = self.events.is_revoked(&claims.audit_id)
            || claims.parent.is_some_and(|parent| self.events.is_revoked(&parent.descendants()));
        if claims.expires_at.after(late) <= Timestamp::now() || is_revoked {
            return Err(Error::Unauthenticated);
        }
        Ok(claims)
    }

    /// Hears of what has ended elsewhere, if that is due.
    pub(super) async fn hear(&self) -> Result<()> {
        self.events.catch_up(&self.db).await?;
        self.keys.heed(self.events.epoch_of_keys(), &self.db, &self.vault).await
    }

    /// What claims are worth now.
    pub(crate) async fn token(&self, claims: &Claims) -> Result<Token> {
        let remembered = self.remembered(&claims.user, &claims.scope, claims.delegation.as_ref()).await?;
        if remembered.generation != claims.generation {
            return Err(Error::Unauthenticated);
        }
        let audit_ids = [Some(claims.audit_id), claims.parent].into_iter().flatten();
        Ok(Token {
            asker: remembered.asker.clone(),
            methods: drivers::names(claims.methods),
            issued_at: claims.issued_at,
            expires_at: claims.expires_at,
            audit_ids: audit_ids.map(|id| id.to_string()).collect(),
        })
    }

    pub(super) async fn remembered(
        &self,
        user: &str,
        scope: &ScopeId,
        delegation: Option<&DelegationId>,
    ) -> Result<Arc<Remembered>> {
        let key = (user.to_owned(), scope.clone(), delegation.cloned());
        let epoch = match key.2 {
            // It rests on the rights of several.
            Some(DelegationId::Trust(_)) => self.events.epoch_of_all(),
            _ => self.events.epoch(user),
        };
        if let Some(known) = self.askers.0.get(&key).filter(|known| known.epoch == epoch) {
            return Ok(known);
        }
        let mut db = self.db.read().await?;
        let login = logins::login(&mut db, user).await?.filter(|login| login.enabled);
        let generation = login.ok_or(Error::Unauthenticated)?.generation;
        let asker = Arc::new(self.asker(&mut db, &key).await?);
        let known = Arc::new(Remembered { epoch, generation, asker });
        self.askers.0.insert(key, known.clone());
        Ok(known)
    }

    /// Who a user is at a scope; refused if they have no role there, or it is disabled.
    async fn asker(&self, db: &mut Connection, (user, scope, delegation): &Key) -> Result<Asker> {
        let (scope, place) = match scope {
            ScopeId::Unscoped => (Scope::Unscoped, None),
            ScopeId::System => (Scope::System, Some(Place::SYSTEM)),
            ScopeId::Domain(id) => (Scope::Domain(enabled_domain(db, id).await?), Some(id.as_str())),
            ScopeId::Project(id) => (self.enabled_project(db, id).await?, Some(id.as_str())),
        };
        let (user, roles, delegation) = match (delegation, place) {
            (None, None) => (user.clone(), Vec::new(), None),
            (None, Some(place)) => (user.clone(), access::roles_at(db, user, place).await?, None),
            (Some(_), None) => return Err(Error::Unauthenticated),
            (Some(id), Some(place)) => {
                let leave = leave(db, user, place, id).await?;
                (leave.user, leave.roles, Some(leave.delegation))
            }
        };
        if roles.is_empty() && scope != Scope::Unscoped {
            return Err(Error::Unauthenticated);
        }
        let user = User::get(db, &user).await?.ok_or(Error::Unauthenticated)?;
        let domain = named_domain(db, &user.domain_id).await?;
        let password_expires_at = user.password_expires_at;
        let user = Owned { id: user.id, name: user.name, domain };
        Ok(Asker { user, scope, roles, password_expires_at, delegation })
    }

    async fn enabled_project(&self, db: &mut Connection, id: &str) -> Result<Scope> {
        let project = Project::get(db, id).await?.filter(|project| project.enabled && !project.is_domain);
        let project = project.ok_or(Error::Unauthenticated)?;
        let domain = enabled_domain(db, project.domain_id.as_deref().unwrap_or_default()).await?;
        let is_admin_project = domain.id == DEFAULT_DOMAIN && project.name == self.settings.admin_project;
        let project = Owned { id: project.id, name: project.name, domain };
        Ok(Scope::Project { project, is_admin_project })
    }
}

async fn enabled_domain(db: &mut Connection, id: &str) -> Result<Named> {
    let domain = Domain::get(db, id).await?.filter(|domain| domain.enabled).ok_or(Error::Unauthenticated)?;
    Ok(Named { id: domain.id, name: domain.name })
}

pub(super) async fn named_domain(db: &mut Connection, id: &str) -> Result<Named> {
    let domain = Domain::get(db, id).await?.ok_or_else(|| Error::not_found("domain", id))?;
    Ok(Named { id: domain.id, name: domain.name })
}

#[async_trait]
impl Verifier for Identity {
    async fn verify(&self, token: &str) -> Result<Token> {
        Identity::verify(self, token).await
    }

    async fn access_key(&self, access: &str) -> Result<AccessKey> {
        Identity::access_key(self, access).await
    }

    async fn is_project_enabled(&self, id: &str) -> Result<bool> {
        let mut db = self.db.read().await?;
        match self.enabled_project(&mut db, id).await {
            Err(Error::Unauthenticated) => Ok(false),
            found => found.map(|_| true),
        }
    }

    async fn project_name(&self, id: &str) -> Result<Option<String>> {
        let mut db = self.db.read().await?;
        Ok(Project::get(&mut db, id).await?.map(|project| project.name))
    }

    async fn all_projects(&self) -> Result<Option<Vec<Scope>>> {
        let projects = Select::<Project>::new().all(&mut *self.db.read().await?).await?;
        let scope = |project: Project| {
            let domain = Named { id: project.domain_id.unwrap_or_default(), ..Named::default() };
            let is_admin_project = domain.id == DEFAULT_DOMAIN && project.name == self.settings.admin_project;
            Scope::Project { project: Owned { id: project.id, name: project.name, domain }, is_admin_project }
        };
        Ok(Some(projects.into_iter().filter(|project| !project.is_domain).map(scope).collect()))
    }

    async fn users_called(&self, id_or_name: &str) -> Result<Option<Vec<Owned>>> {
        let mut db = self.db.read().await?;
        let by_name = Select::<User>::new().equal("domain_id", DEFAULT_DOMAIN).equal("name", id_or_name);
        let mut users = by_name.all(&mut db).await?;
        users.extend(User::get(&mut db, id_or_name).await?);
        drop(db);

        // A directory's new user is copied only at its first login or at the next refresh.
        if users.is_empty() && self.has_directories().await? {
            return Ok(None);
        }
        let owned = |user: User| Owned {
            id: user.id,
            name: user.name,
            domain: Named { id: user.domain_id, ..Named::default() },
        };
        Ok(Some(users.into_iter().map(owned).collect()))
    }
}
