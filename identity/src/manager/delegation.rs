//! What acting by somebody's leave is worth right now: never more than whoever gave it still has.

use std::collections::BTreeSet;

use kodiak_service::clock::Timestamp;
use kodiak_service::context::{Asker, Named, Scope};
use kodiak_service::db::{Connection, Record, Select};
use kodiak_service::delegation::{self, Delegation};
use kodiak_service::{Error, Result};
use serde::Deserialize;

use super::access::closure;
use crate::model::{AccessRule, ApplicationCredential, DelegationId, Trust};
use crate::store::{access, logins};

/// Under whose name somebody acts, and with which roles.
pub struct Leave {
    /// Whose name.
    pub user: String,
    /// Which roles, implied ones included.
    pub roles: Vec<Named>,
    /// By whose leave.
    pub delegation: Delegation,
}

/// A role as bodies name it.
#[derive(Debug, Deserialize)]
pub struct RoleReference {
    id: Option<String>,
    name: Option<String>,
}

/// The leave that a user has in a project.
pub async fn leave(db: &mut Connection, user: &str, project: &str, id: &DelegationId) -> Result<Leave> {
    match id {
        DelegationId::ApplicationCredential(id) => by_credential(db, user, project, id).await,
        DelegationId::Trust(id) => by_trust(db, user, project, id).await,
    }
}

async fn by_credential(db: &mut Connection, user: &str, project: &str, id: &str) -> Result<Leave> {
    let credential = ApplicationCredential::get(db, id).await?;
    let credential = credential.filter(|found| found.user_id == user && found.project_id == project);
    let credential = credential.ok_or(Error::Unauthenticated)?;
    let roles = still_held(db, user, project, &credential.roles).await?;
    let rules = Select::<AccessRule>::new().equal("user_id", user).all(db).await?;
    let rules = rules.into_iter().filter(|rule| credential.access_rules.contains(&rule.id));
    let access_rules: Vec<_> = rules.map(AccessRule::checked).collect();
    // One that is missing must not make the credential good for everything.
    if access_rules.len() != credential.access_rules.len() {
        return Err(Error::Unauthenticated);
    }
    let ApplicationCredential { id, name, unrestricted, .. } = credential;
    let delegation = Delegation::ApplicationCredential { id, name, unrestricted, access_rules };
    Ok(Leave { user: user.to_owned(), roles, delegation })
}

/// A trust that was passed on is worth what the first one in the chain can give, while nobody in the chain is disabled.
async fn by_trust(db: &mut Connection, user: &str, project: &str, id: &str) -> Result<Leave> {
    let trust = Trust::get(db, id).await?;
    let trust = trust.filter(|found| found.trustee_user_id == user && found.project_id == project);
    let trust = trust.ok_or(Error::Unauthenticated)?;
    let mut first = trust.clone();
    loop {
        for user in [&first.trustor_user_id, &first.trustee_user_id] {
            let login = logins::login(db, user).await?;
            login.filter(|login| login.enabled).ok_or(Error::Unauthenticated)?;
        }
        let Some(before) = &first.redelegated_trust_id else { break };
        first = Trust::get(db, before).await?.ok_or(Error::Unauthenticated)?;
    }
    let roles = still_held(db, &first.trustor_user_id, project, &trust.roles).await?;
    let Trust { id, impersonation, trustor_user_id: trustor, trustee_user_id: trustee, .. } = trust;
    let user = if impersonation { &trustor } else { &trustee }.clone();
    Ok(Leave { user, roles, delegation: Delegation::Trust { id, impersonation, trustor, trustee } })
}

impl AccessRule {
    /// As tokens show it, and the gate checks it.
    pub fn checked(self) -> delegation::AccessRule {
        let AccessRule { id, service, method, path, .. } = self;
        delegation::AccessRule { id, service, method, path }
    }
}

/// The roles that somebody has given away, with those that they imply. If one of them is lost, so is the leave.
pub async fn still_held(
    db: &mut Connection,
    user: &str,
    project: &str,
    given: &[String],
) -> Result<Vec<Named>> {
    let mut held = access::roles_at(db, user, project).await?;
    if given.iter().any(|role| !held.iter().any(|held| held.id == *role)) {
        return Err(Error::Unauthenticated);
    }
    let implied = access::implications(db).await?;
    let given: BTreeSet<String> = given.iter().flat_map(|role| closure(role, &implied)).collect();
    held.retain(|role| given.contains(&role.id));
    Ok(held)
}

/// Whether a token is good for making and ending what outlives it: passwords, credentials of any kind, and trusts. One that was
/// got by a trust is not, nor one of an application credential that is restricted.
pub fn check_unrestricted(asker: &Asker) -> Result<()> {
    let method = match asker.delegation.as_ref().filter(|leave| leave.is_restricted()) {
        None => return Ok(()),
        Some(Delegation::ApplicationCredential { .. }) => "application_credential",
        Some(Delegation::Trust { .. }) => "trust",
    };
    Err(Error::Forbidden(format!(
        "Using method '{method}' is not allowed for managing credentials and trusts"
    )))
}

/// The project that a token is good for.
pub fn project_of(asker: &Asker) -> Option<&str> {
    match &asker.scope {
        Scope::Project { project, .. } => Some(&project.id),
        _ => None,
    }
}

/// Ids of the roles that are wanted, all of which are among those that are offered.
pub fn chosen(wanted: &[RoleReference], offered: &[Named]) -> Result<Vec<String>> {
    let mut chosen = BTreeSet::new();
    for wanted in wanted {
        let is_wanted = |role: &&Named| match wanted {
            RoleReference { id: Some(id), .. } => role.id == *id,
            RoleReference { name, .. } => name.as_ref().is_some_and(|name| role.name == *name),
        };
        let name = wanted.id.as_ref().or(wanted.name.as_ref());
        let name = name.ok_or_else(|| Error::invalid("Specify the role by ID or name."))?;
        let role = offered.iter().find(is_wanted).ok_or_else(|| Error::not_found("role", name))?;
        chosen.insert(role.id.clone());
    }
    Ok(chosen.into_iter().collect())
}

/// Nothing is made that has ended already.
pub fn check_end(expires_at: Option<Timestamp>) -> Result<()> {
    match expires_at {
        Some(end) if end <= Timestamp::now() => {
            Err(Error::invalid("Invalid input for field 'expires_at': must be in the future."))
        }
        _ => Ok(()),
    }
}
