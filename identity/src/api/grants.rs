//! Giving and taking roles: `/v3/projects/{project}/users/{user}/roles/{role}` and its like for domains, for the system,
//! for groups, and for what is inherited.

use std::collections::HashMap;

use axum::extract::{FromRequestParts, Path, State};
use axum::response::Response;
use http::request::Parts;
use http::{StatusCode, Uri};
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Page;
use kodiak_service::{Context, Error, Result, Routes};

use super::reply;
use crate::Identity;
use crate::manager::AssignmentQuery;
use crate::model::{Actor, Assignment, Place, Role};

/// Rules for listing, checking, giving and taking.
type Rules = [&'static str; 4];

const GRANTS: Rules =
    ["identity:list_grants", "identity:check_grant", "identity:create_grant", "identity:revoke_grant"];
const SYSTEM_USERS: Rules = [
    "identity:list_system_grants_for_user",
    "identity:check_system_grant_for_user",
    "identity:create_system_grant_for_user",
    "identity:revoke_system_grant_for_user",
];
const SYSTEM_GROUPS: Rules = [
    "identity:list_system_grants_for_group",
    "identity:check_system_grant_for_group",
    "identity:create_system_grant_for_group",
    "identity:revoke_system_grant_for_group",
];

/// Paths of all roles and of one. The names in them say what they are: see [`Grant`].
const PATHS: [(&str, &str, Rules); 10] = [
    ("/v3/projects/{project}/users/{user}/roles", "/v3/projects/{project}/users/{user}/roles/{role}", GRANTS),
    (
        "/v3/projects/{project}/groups/{group}/roles",
        "/v3/projects/{project}/groups/{group}/roles/{role}",
        GRANTS,
    ),
    ("/v3/domains/{domain}/users/{user}/roles", "/v3/domains/{domain}/users/{user}/roles/{role}", GRANTS),
    ("/v3/domains/{domain}/groups/{group}/roles", "/v3/domains/{domain}/groups/{group}/roles/{role}", GRANTS),
    ("/v3/system/users/{user}/roles", "/v3/system/users/{user}/roles/{role}", SYSTEM_USERS),
    ("/v3/system/groups/{group}/roles", "/v3/system/groups/{group}/roles/{role}", SYSTEM_GROUPS),
    (
        "/v3/OS-INHERIT/projects/{project}/users/{user}/roles/inherited_to_projects",
        "/v3/OS-INHERIT/projects/{project}/users/{user}/roles/{role}/inherited_to_projects",
        GRANTS,
    ),
    (
        "/v3/OS-INHERIT/projects/{project}/groups/{group}/roles/inherited_to_projects",
        "/v3/OS-INHERIT/projects/{project}/groups/{group}/roles/{role}/inherited_to_projects",
        GRANTS,
    ),
    (
        "/v3/OS-INHERIT/domains/{domain}/users/{user}/roles/inherited_to_projects",
        "/v3/OS-INHERIT/domains/{domain}/users/{user}/roles/{role}/inherited_to_projects",
        GRANTS,
    ),
    (
        "/v3/OS-INHERIT/domains/{domain}/groups/{group}/roles/inherited_to_projects",
        "/v3/OS-INHERIT/domains/{domain}/groups/{group}/roles/{role}/inherited_to_projects",
        GRANTS,
    ),
];

pub fn routes() -> Routes<Identity> {
    PATHS.into_iter().fold(Routes::new(), |routes, (all, one, [may_list, may_check, may_give, may_take])| {
        routes
            .get(all, may_list, list)
            .get(one, may_check, check)
            .put(one, may_give, give)
            .delete(one, may_take, take)
    })
}

/// What a path says: who, where, and which role, if it names one.
struct Grant {
    actor: Actor,
    place: Place,
    role: Option<String>,
    inherited: bool,
}

impl<S: Send + Sync> FromRequestParts<S> for Grant {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Grant> {
        let names = Path::<HashMap<String, String>>::from_request_parts(parts, state).await;
        let mut names = names.map_err(|error| Error::invalid(error.to_string()))?.0;
        let actor = match (names.remove("user"), names.remove("group")) {
            (Some(user), _) => Actor::User(user),
            (None, Some(group)) => Actor::Group(group),
            _ => return Err(Error::internal("the route has no user or group parameter")),
        };
        let place = match (names.remove("project"), names.remove("domain")) {
            (Some(project), _) => Place::Project(project),
            (None, Some(domain)) => Place::Domain(domain),
            (None, None) => Place::System,
        };
        let inherited = parts.uri.path().starts_with("/v3/OS-INHERIT/");
        Ok(Grant { actor, place, role: names.remove("role"), inherited })
    }
}

impl Grant {
    /// Everything that the path names exists, and the asker has a right to it.
    async fn permitted(self, identity: &Identity, context: &Context) -> Result<Grant> {
        let target = identity.grant_target(&self.actor, &self.place, self.role.as_deref()).await;
        context.permit_found(target, Clone::clone)?;
        Ok(self)
    }

    async fn assignment(self, identity: &Identity, context: &Context) -> Result<Assignment> {
        let Grant { actor, place, role, inherited } = self.permitted(identity, context).await?;
        let role_id = role.ok_or_else(|| Error::internal("the route has no role parameter"))?;
        Ok(Assignment { actor, place, role_id, inherited })
    }
}

async fn list(
    State(identity): State<Identity>,
    grant: Grant,
    (uri, context, base): (Uri, Context, BaseUrl),
) -> Result<Response> {
    let Grant { actor, place, inherited, .. } = grant.permitted(&identity, &context).await?;
    let of = AssignmentQuery {
        actor: Some(actor),
        place: Some(place),
        inherited: Some(inherited),
        domain: context.domain().map(ToOwned::to_owned),
        ..Default::default()
    };
    let mut items = Vec::new();
    for assignment in identity.assignments(&of).await? {
        items.push(identity.get::<Role>(&assignment.role_id).await?);
    }
    reply::list(&base, uri.path(), Page { items, next: None })
}

async fn check(State(identity): State<Identity>, grant: Grant, context: Context) -> Result<StatusCode> {
    identity.check_assigned(&grant.assignment(&identity, &context).await?).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn give(State(identity): State<Identity>, grant: Grant, context: Context) -> Result<StatusCode> {
    let assignment = grant.assignment(&identity, &context).await?;
    identity.check_outside_admin_project(&context, &assignment).await?;
    identity.assign(&assignment).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn take(State(identity): State<Identity>, grant: Grant, context: Context) -> Result<StatusCode> {
    let assignment = grant.assignment(&identity, &context).await?;
    identity.check_outside_admin_project(&context, &assignment).await?;
    identity.unassign(&assignment).await?;
    Ok(StatusCode::NO_CONTENT)
}
