//! `/v3/role_assignments`: who has which role where.
//!
//! As in Keystone, the list has no pages. A long one is streamed.

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use http::Uri;
use http::header::CONTENT_TYPE;
use kodiak_service::context::Owned;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::{Value, json};

use crate::Identity;
use crate::manager::{AssignmentQuery, Assignments, Listed, NamedAssignment};
use crate::model::{Actor, Assignment, Place};

pub fn routes() -> Routes<Identity> {
    Routes::new().get("/v3/role_assignments", "identity:list_role_assignments", list)
}

async fn list(
    State(identity): State<Identity>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    let domain = context.domain().map(ToOwned::to_owned);
    context.permit(&domain.iter().map(|domain| ("target.domain_id", domain.clone())).collect())?;
    let assignments = identity.assignment_batches(AssignmentQuery { domain, ..wanted(&query)? }).await?;
    let links = json!({ "self": format!("{}{}", base.0, uri.path()), "previous": null, "next": null });
    let mut text = format!(r#"{{"links":{links},"role_assignments":["#);
    let mut writer =
        Writer { identity, base, assignments, with_names: query.flag("include_names"), separator: "" };
    // A failure in the first batch still gets an error status.
    text.push_str(&writer.next_chunk().await?);
    let body = if writer.assignments.is_finished() { Body::from(text) } else { writer.stream_after(text) };
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

/// Writes the entries of a list as JSON.
struct Writer {
    identity: Identity,
    base: BaseUrl,
    assignments: Assignments,
    with_names: bool,
    /// What precedes the next entry.
    separator: &'static str,
}

impl Writer {
    /// The next entries. The last chunk closes the document.
    async fn next_chunk(&mut self) -> Result<String> {
        let batch = self.assignments.next_batch().await?;
        let mut entries: Vec<Value> = batch.iter().map(|listed| shown(&self.base, listed)).collect();
        if self.with_names {
            let named =
                self.identity.named(batch.into_iter().map(|listed| listed.assignment).collect()).await?;
            entries.iter_mut().zip(&named).for_each(|(entry, named)| add_names(entry, named));
        }
        let mut text = String::new();
        for entry in entries {
            text.push_str(std::mem::replace(&mut self.separator, ","));
            text.push_str(&entry.to_string());
        }
        if self.assignments.is_finished() {
            text.push_str("]}");
        }
        Ok(text)
    }

    /// A failure aborts the response, so that a client cannot take a part of the list for the whole.
    fn stream_after(self, head: String) -> Body {
        let rest = stream::try_unfold(self, |mut writer| async move {
            if writer.assignments.is_finished() {
                return Ok(None);
            }
            writer.next_chunk().await.map(|chunk| Some((chunk, writer)))
        });
        let rest =
            rest.inspect_err(|error: &Error| tracing::warn!(%error, "aborted a list of role assignments"));
        Body::from_stream(stream::iter([Ok(head)]).chain(rest))
    }
}

fn wanted(query: &Query) -> Result<AssignmentQuery> {
    let text = |name: &str| query.one(name).map(|value| value.map(ToOwned::to_owned));
    let (effective, subtree) = (query.flag("effective"), query.flag("include_subtree"));
    let actor = match (text("user.id")?, text("group.id")?) {
        (Some(_), Some(_)) => return Err(Error::invalid("Specify a user or group, not both")),
        (None, Some(_)) if effective => {
            return Err(Error::invalid(
                "Combining effective and group filter will always result in an empty list.",
            ));
        }
        (user, group) => user.map(Actor::User).or(group.map(Actor::Group)),
    };
    let places = [
        text("scope.project.id")?.map(Place::Project),
        text("scope.domain.id")?.map(Place::Domain),
        query.flag("scope.system").then_some(Place::System),
    ];
    let mut places = places.into_iter().flatten();
    let place = places.next();
    if places.next().is_some() {
        return Err(Error::invalid("Specify only one of domain, project and system."));
    }
    if subtree && !matches!(place, Some(Place::Project(_))) {
        return Err(Error::invalid(
            "scope.project.id must be specified if include_subtree is also specified.",
        ));
    }
    let inherited = match query.one("scope.OS-INHERIT:inherited_to")? {
        None => None,
        Some("projects") => Some(true),
        Some(other) => {
            return Err(Error::invalid(format!(
                "Invalid input for 'scope.OS-INHERIT:inherited_to': {other:?}. The only valid value is 'projects'."
            )));
        }
    };
    Ok(AssignmentQuery {
        actor,
        place,
        subtree,
        role_id: text("role.id")?,
        inherited,
        effective,
        domain: None,
    })
}

fn shown(base: &BaseUrl, listed: &Listed) -> Value {
    let Assignment { actor, place, role_id, inherited } = &listed.assignment;
    let mut scope = match place {
        Place::Project(id) => json!({ "project": { "id": id } }),
        Place::Domain(id) => json!({ "domain": { "id": id } }),
        Place::System => json!({ "system": { "all": true } }),
    };
    if *inherited {
        scope["OS-INHERIT:inherited_to"] = "projects".into();
    }
    let mut links = json!({});
    if let Some(source) = &listed.source {
        links["assignment"] = format!("{}/v3/{}", base.0, grant_path(source)).into();
        if let (Actor::Group(group), Actor::User(user)) = (&source.actor, actor) {
            links["membership"] = format!("{}/v3/groups/{group}/users/{user}", base.0).into();
        }
    }
    let kind = kind(actor);
    json!({ "role": { "id": role_id }, kind: { "id": actor.id() }, "scope": scope, "links": links })
}

fn kind(actor: &Actor) -> &'static str {
    match actor {
        Actor::User(_) => "user",
        Actor::Group(_) => "group",
    }
}

fn grant_path(Assignment { actor, place, role_id, inherited }: &Assignment) -> String {
    let at = match place {
        Place::Project(id) => format!("projects/{id}"),
        Place::Domain(id) => format!("domains/{id}"),
        Place::System => "system".into(),
    };
    let path = format!("{at}/{}s/{}/roles/{role_id}", kind(actor), actor.id());
    if *inherited { format!("OS-INHERIT/{path}/inherited_to_projects") } else { path }
}

fn add_names(shown: &mut Value, named: &NamedAssignment) {
    name(&mut shown["role"], &named.role);
    name(&mut shown[kind(&named.assignment.actor)], &named.actor);
    match named.assignment.place {
        Place::Project(_) => name(&mut shown["scope"]["project"], &named.place),
        Place::Domain(_) => name(&mut shown["scope"]["domain"], &named.place),
        Place::System => {}
    }
}

fn name(shown: &mut Value, named: &Owned) {
    shown["name"] = named.name.as_str().into();
    if !named.domain.id.is_empty() {
        shown["domain"] = json!(named.domain);
    }
}
