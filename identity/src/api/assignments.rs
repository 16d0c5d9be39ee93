//! `/v3/role_assignments`: who has which role where.

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::Uri;
use kodiak_service::context::Owned;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::{Value, json};

use crate::Identity;
use crate::manager::{AssignmentQuery, NamedAssignment};
use crate::model::{Actor, Assignment, Place};

pub fn routes() -> Routes<Identity> {
    Routes::new().get("/v3/role_assignments", "identity:list_role_assignments", list)
}

async fn list(
    State(identity): State<Identity>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    context.permit(&Vec::new())?;
    let found = identity.assignments(&wanted(&query)?).await?;
    let items: Vec<Value> = if query.flag("include_names") {
        identity.named(found).await?.into_iter().map(|named| with_names(&base, named)).collect()
    } else {
        found.iter().map(|assignment| shown(&base, assignment)).collect()
    };
    let links = json!({ "self": format!("{}{}", base.0, uri.path()), "previous": null, "next": null });
    Ok(Json(json!({ "role_assignments": items, "links": links })).into_response())
}

fn wanted(query: &Query) -> Result<AssignmentQuery> {
    let text = |name: &str| query.get(name).map(ToOwned::to_owned);
    let effective = query.flag("effective");
    let actor = match (text("user.id"), text("group.id")) {
        (Some(_), Some(_)) => return Err(Error::invalid("Specify a user or group, not both")),
        (None, Some(_)) if effective => {
            return Err(Error::invalid(
                "Combining effective and group filter will always result in an empty list.",
            ));
        }
        (user, group) => user.map(Actor::User).or(group.map(Actor::Group)),
    };
    let places = [
        text("scope.project.id").map(Place::Project),
        text("scope.domain.id").map(Place::Domain),
        query.flag("scope.system").then_some(Place::System),
    ];
    let mut places = places.into_iter().flatten();
    let place = places.next();
    if places.next().is_some() {
        return Err(Error::invalid("Specify only one of domain, project and system."));
    }
    // Whoever asks for what is inherited asks for nothing else.
    let inherited = query.get("scope.OS-INHERIT:inherited_to").map(|_| true);
    Ok(AssignmentQuery { actor, place, role_id: text("role.id"), inherited, effective })
}

fn shown(base: &BaseUrl, assignment: &Assignment) -> Value {
    let Assignment { actor, place, role_id, inherited } = assignment;
    let (kind, actors) = match actor {
        Actor::User(_) => ("user", "users"),
        Actor::Group(_) => ("group", "groups"),
    };
    let (mut scope, at) = match place {
        Place::Project(id) => (json!({ "project": { "id": id } }), format!("projects/{id}")),
        Place::Domain(id) => (json!({ "domain": { "id": id } }), format!("domains/{id}")),
        Place::System => (json!({ "system": { "all": true } }), "system".into()),
    };
    let mut path = format!("{at}/{actors}/{}/roles/{role_id}", actor.id());
    if *inherited {
        scope["OS-INHERIT:inherited_to"] = "projects".into();
        path = format!("OS-INHERIT/{path}/inherited_to_projects");
    }
    json!({
        "role": { "id": role_id },
        kind: { "id": actor.id() },
        "scope": scope,
        "links": { "assignment": format!("{}/v3/{path}", base.0) },
    })
}

fn with_names(base: &BaseUrl, named: NamedAssignment) -> Value {
    let mut shown = shown(base, &named.assignment);
    name(&mut shown["role"], &named.role);
    let (actor, place) = match (&named.assignment.actor, &named.assignment.place) {
        (Actor::User(_), place) => ("user", place),
        (Actor::Group(_), place) => ("group", place),
    };
    name(&mut shown[actor], &named.actor);
    match place {
        Place::Project(_) => name(&mut shown["scope"]["project"], &named.place),
        Place::Domain(_) => name(&mut shown["scope"]["domain"], &named.place),
        Place::System => {}
    }
    shown
}

fn name(shown: &mut Value, named: &Owned) {
    shown["name"] = named.name.as_str().into();
    if !named.domain.id.is_empty() {
        shown["domain"] = json!(named.domain);
    }
}
