//! What a domain-scoped token may see and change, beyond what policy rules can express.
//!
//! A domain's manager controls its users and groups, and so could take over any role that they hold. Changes are therefore
//! refused unless the manager could have granted those roles.

use kodiak_service::db::{Record, Select};
use kodiak_service::page::{Page, Query};
use kodiak_service::policy::Target;
use kodiak_service::{Context, Error, Result, values};

use super::{Identity, Resource};
use crate::model::{Actor, Assignment, DEFAULT_DOMAIN, Place, Project};
use crate::store::access::{self, Held};
use crate::store::logins;

/// What a change to a user or group does to the roles that they hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// It could give the roles to another person: a new password, name, option or member.
    Opens,
    /// It only ends access: disabling, deleting, or removing a member.
    Closes,
}

impl Identity {
    /// A page of users, groups or projects related to another record. A domain-scoped token sees only those of its domain.
    pub(crate) async fn list_related<R: Resource>(
        &self,
        context: &Context,
        query: &Query,
        mut select: Select<R>,
    ) -> Result<Page<R>> {
        if let Some(domain) = context.domain() {
            self.check_marker::<R>(query, "domain_id", domain).await?;
            // An expression keeps the planner off the domain's index, which is larger than the relation.
            select = select.and("domain_id || '' = ?", values![domain]);
        }
        self.list(query, select).await
    }

    /// A page of the records whose `column` is the token's domain, or of all records for other scopes.
    pub(crate) async fn list_in_domain<R: Resource>(
        &self,
        context: &Context,
        query: &Query,
        column: &'static str,
        mut select: Select<R>,
    ) -> Result<Page<R>> {
        if let Some(domain) = context.domain() {
            self.check_marker::<R>(query, column, domain).await?;
            select = select.equal(column, domain);
        }
        self.list(query, select).await
    }

    /// A marker from another domain would reveal that it exists, and where its name sorts.
    async fn check_marker<R: Resource>(
        &self,
        query: &Query,
        column: &'static str,
        domain: &str,
    ) -> Result<()> {
        let Some(marker) = query.get("marker") else { return Ok(()) };
        let select = Select::<R>::new().equal("id", marker).equal(column, domain);
        let found = select.first(&mut *self.db.read().await?).await?;
        found.map(drop).ok_or_else(|| Error::invalid(format!("The marker {marker} could not be found.")))
    }

    /// Refuses a domain-scoped change to a user or group that holds a role which the caller cannot grant.
    ///
    /// Access through a trust or to another domain may be ended, so that a manager can always remove a departing user.
    pub(crate) async fn check_rank(&self, context: &Context, actor: &Actor, effect: Effect) -> Result<()> {
        let Some(domain) = context.domain() else { return Ok(()) };
        if actor.id() == context.asker().user.id {
            return Ok(());
        }
        // The next login through the provider can add the user to groups with any role.
        if effect == Effect::Opens && logins::is_federated(&mut *self.db.read().await?, actor.id()).await? {
            return Err(Error::Refused(format!(
                "Cannot change the federated user {} with a domain-scoped token. Ask a cloud administrator.",
                actor.id()
            )));
        }
        let (project, with_trusts) = (&self.settings.admin_project, effect == Effect::Opens);
        let held = access::held(&mut *self.db.read().await?, actor.id(), project, with_trusts).await?;
        let outranks = |held: &Held| match &held.domain {
            None => true,
            Some(other) if other != domain => effect == Effect::Opens,
            Some(_) => {
                let is_in_admin_project = held.reaches_project && domain == DEFAULT_DOMAIN;
                is_in_admin_project || !context.passes("gives_role", &grant_within(domain, held))
            }
        };
        if !held.iter().any(outranks) {
            return Ok(());
        }
        let kind = if matches!(actor, Actor::User(_)) { "user" } else { "group" };
        Err(Error::Refused(format!(
            "Cannot change the {kind} {}: it holds a role that your token cannot grant. Ask a cloud administrator.",
            actor.id()
        )))
    }

    /// Refuses a domain-scoped change to the project of this name and domain, if it is the administrators' project.
    pub(crate) fn check_not_admin_project(&self, context: &Context, name: &str) -> Result<()> {
        if context.domain() == Some(DEFAULT_DOMAIN) && name == self.settings.admin_project {
            return Err(Error::Refused(format!(
                "A domain-scoped token cannot manage the administrators' project {name}. Ask a cloud administrator."
            )));
        }
        Ok(())
    }

    /// Refuses a domain-scoped change to an assignment that can reach the administrators' project.
    pub(crate) async fn check_outside_admin_project(
        &self,
        context: &Context,
        assignment: &Assignment,
    ) -> Result<()> {
        if context.domain() != Some(DEFAULT_DOMAIN) {
            return Ok(());
        }
        match &assignment.place {
            _ if assignment.inherited => self.check_not_admin_project(context, &self.settings.admin_project),
            Place::Project(id) => {
                let project = Project::get(&mut *self.db.read().await?, id).await?;
                project.map_or(Ok(()), |project| self.check_not_admin_project(context, &project.name))
            }
            Place::Domain(_) | Place::System => Ok(()),
        }
    }
}

/// The policy target of granting a role to a user of `domain` on one of its projects.
fn grant_within(domain: &str, held: &Held) -> Target {
    vec![
        ("target.user.domain_id", domain.to_owned()),
        ("target.project.domain_id", domain.to_owned()),
        ("target.role.id", held.role_id.clone()),
        ("target.role.name", held.role_name.clone()),
        ("target.role.domain_id", held.role_domain.clone().unwrap_or_else(|| "None".to_owned())),
    ]
}
