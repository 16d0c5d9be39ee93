//! Whom the store serves: the users of the configuration, and Keystone's.

mod projects;
mod roles;

use std::sync::Arc;

use async_trait::async_trait;
use kodiak_auth::{AuthError, Authenticator, Credential, Login, Member, Principal, Request, Secret};
use kodiak_service::Error;
use kodiak_service::context::{Asker, Named, Owned, Scope, Verifier};

use crate::root_key::ConfiguredUsers;
pub use roles::RoleSettings;

/// Names are unique in this domain, so access lists may have them.
const DEFAULT_DOMAIN: &str = "default";
/// What access rules call the store.
const SERVICE_TYPE: &str = "object-store";

/// An [`Authenticator`] over both. Only the users of the configuration log in here; Keystone's bring its tokens and keys.
pub struct Users {
    /// Those of the configuration.
    pub fixed: Arc<ConfiguredUsers>,
    /// Who knows Keystone's users, if there is one.
    pub keystone: Option<Arc<dyn Verifier>>,
    /// What these may do.
    pub roles: RoleSettings,
    /// The account of the administrators' project, if it is not the usual one.
    pub admin_account: Option<String>,
    /// Which of Keystone's projects are disabled or deleted.
    pub projects: projects::Projects,
}

impl Users {
    fn principal(&self, asker: &Asker) -> Result<Principal, AuthError> {
        // An account is a project's.
        let Scope::Project { project, is_admin_project } = &asker.scope else {
            return Err(AuthError::Invalid);
        };
        let has = |wanted: &[String]| {
            asker.roles.iter().any(|role| wanted.iter().any(|name| name.eq_ignore_ascii_case(&role.name)))
        };
        let is_unique = project.domain.id == DEFAULT_DOMAIN && asker.user.domain.id == DEFAULT_DOMAIN;
        let member = Member {
            names: is_unique.then(|| (project.name.clone(), asker.user.name.clone())),
            roles: asker.roles.iter().map(|role| role.name.clone()).collect(),
        };
        let administrates = *is_admin_project && asker.roles.iter().any(|role| role.name == "admin");
        let user = format!("{}:{}", project.id, asker.user.id);
        if !is_unique {
            kodiak_proxy::audit::remember_names(&user, &project.name, &asker.user.name);
        }
        Ok(Principal {
            user,
            account: self.account_of(project, *is_admin_project),
            owner: has(&self.roles.owner),
            reader: has(&self.roles.reader),
            reseller_admin: administrates || has(&self.roles.reseller_admin),
            service: has(&self.roles.service),
            member: Some(Arc::new(member)),
        })
    }

    fn account_of(&self, project: &Owned, is_admin_project: bool) -> String {
        self.admin_account.clone().filter(|_| is_admin_project).unwrap_or_else(|| account(&project.id))
    }

    /// The names that a user would have in a project, without any permission.
    fn possible_member(&self, scope: &Scope, user: &Owned) -> Option<Principal> {
        let Scope::Project { project, is_admin_project } = scope else { return None };
        let is_unique = project.domain.id == DEFAULT_DOMAIN && user.domain.id == DEFAULT_DOMAIN;
        let names = is_unique.then(|| (project.name.clone(), user.name.clone()));
        Some(Principal {
            user: format!("{}:{}", project.id, user.id),
            account: self.account_of(project, *is_admin_project),
            member: Some(Arc::new(Member { names, roles: Vec::new() })),
            ..Principal::default()
        })
    }
}

/// The account of a project.
pub fn account(project: &str) -> String {
    format!("AUTH_{project}")
}

fn refusal(error: Error) -> AuthError {
    match error {
        Error::Unauthenticated | Error::NotAdmitted(_) => AuthError::Invalid,
        Error::Internal(source) => AuthError::Unavailable(source.to_string()),
        error => AuthError::Unavailable(error.to_string()),
    }
}

#[async_trait]
impl Authenticator for Users {
    async fn login(&self, user: &str, key: &Secret) -> Result<Login, AuthError> {
        // Only an existing user is recorded, because any other name may be a password.
        if let Ok(Credential { principal, .. }) = self.fixed.credential(user).await {
            kodiak_listener::audit::set_actor(&principal.account, &principal.user);
        }
        self.fixed.login(user, key).await
    }

    async fn validate(&self, token: &str, request: Request<'_>) -> Result<Principal, AuthError> {
        match (self.fixed.validate(token, request).await, &self.keystone) {
            (Err(AuthError::Invalid), Some(keystone)) => {
                let asker = keystone.verify(token).await.map_err(refusal)?.asker;
                let leave = asker.delegation.as_ref();
                if leave.is_some_and(|leave| !leave.permits(SERVICE_TYPE, request.method, request.path)) {
                    return Err(AuthError::Invalid);
                }
                self.principal(&asker)
            }
            (answer, _) => answer,
        }
    }

    async fn credential(&self, access_key: &str) -> Result<Credential, AuthError> {
        match (self.fixed.credential(access_key).await, &self.keystone) {
            (Err(AuthError::Invalid), Some(keystone)) => {
                let key = keystone.access_key(access_key).await.map_err(refusal)?;
                // Access rules name requests of Swift.
                if key.asker.delegation.as_ref().is_some_and(|leave| !leave.access_rules().is_empty()) {
                    return Err(AuthError::Invalid);
                }
                Ok(Credential { principal: self.principal(&key.asker)?, secret: key.secret })
            }
            (answer, _) => answer,
        }
    }

    async fn old_secrets(&self, access_key: &str) -> Vec<Secret> {
        self.fixed.old_secrets(access_key).await
    }

    async fn is_suspended(&self, account: &str) -> Result<bool, AuthError> {
        if !self.fixed.is_suspended(account).await? || self.admin_account.as_deref() == Some(account) {
            return Ok(false);
        }
        match (&self.keystone, account.strip_prefix("AUTH_")) {
            (Some(keystone), Some(project)) => {
                let unknown = || {
                    AuthError::Unavailable(format!("cannot check whether the project {project} is enabled"))
                };
                self.projects.is_suspended(keystone, project).await.ok_or_else(unknown)
            }
            _ => Ok(true),
        }
    }

    async fn possible_callers(&self, user: Option<&str>) -> Result<Option<Vec<Principal>>, AuthError> {
        let Some(mut callers) = self.fixed.possible_callers(user).await? else { return Ok(None) };
        let Some(keystone) = &self.keystone else { return Ok(Some(callers)) };
        let Some(projects) = keystone.all_projects().await.map_err(refusal)? else { return Ok(None) };

        // A user without an ID or a name stands for the project itself.
        let domain = Named { id: DEFAULT_DOMAIN.into(), ..Named::default() };
        let mut users = vec![Owned { domain, ..Owned::default() }];
        if let Some(user) = user {
            let Some(found) = keystone.users_called(user).await.map_err(refusal)? else { return Ok(None) };
            users.extend(found);
        }

        for user in &users {
            callers.extend(projects.iter().filter_map(|project| self.possible_member(project, user)));
        }
        Ok(Some(callers))
    }

    async fn is_delegated(&self, access_key: &str) -> Result<bool, AuthError> {
        let (Err(_), Some(keystone)) = (self.fixed.credential(access_key).await, &self.keystone) else {
            return Ok(false);
        };
        let key = keystone.access_key(access_key).await.map_err(refusal)?;
        Ok(key.asker.delegation.as_ref().is_some_and(|delegation| delegation.is_restricted()))
    }
}
