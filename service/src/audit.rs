//! Describes requests for the audit trail. Every route that is not a read gets an entry.

use std::time::Duration;

use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::MethodRouter;
use http::Method;
use kodiak_listener::audit::{self, Entry, LOGIN};
use kodiak_sql::audit_names as names;
use serde_json::Value;

use crate::context::{Asker, Gate, Scope, Token};
use crate::error::Error;
use crate::policy::Target;
use crate::routes::Route;
use names::{NAME_FIELDS, Notes, account};
pub use names::{
    identify_related, name_created, name_related, name_resource, note_changed_project, set_account_alias,
};

/// The longest response that is searched for the ID of a new resource.
const MAX_RESPONSE: usize = 256 << 10;
/// The longest that a response waits for a name that only its audit entry needs.
const NAME_TIMEOUT: Duration = Duration::from_secs(1);
/// How the paths of the routes that issue tokens end.
const LOGIN_PATHS: [&str; 4] = ["/auth", "/auth/tokens", "/token", "/ec2tokens"];
/// The Cinder API changes QoS associations with GET.
const CHANGING_READS: [&str; 3] = ["/associate", "/disassociate", "/disassociate_all"];
/// This POST only checks a signature, once for each request to an external object store.
const SIGNATURE_CHECK: &str = "/v3/s3tokens";

/// Records the user that a login names. Call it only for an existing user: any other name may be a password.
pub fn login_attempt(id: &str, name: Option<&str>) {
    audit::amend(|entry| {
        if entry.user.is_empty() {
            (entry.user, entry.user_name) = (id.into(), name.unwrap_or_default().into());
            entry.details.insert(audit::UNVERIFIED.into(), "true".into());
        }
    });
}

/// Records the user, project and methods of a successful login.
pub fn token_issued(token: &Token) {
    set_caller(&token.asker);
    audit::amend(|entry| drop(entry.details.insert("methods".into(), token.methods.join(" "))));
}

pub(crate) fn set_caller(asker: &Asker) {
    use crate::delegation::Delegation::{ApplicationCredential, Trust};
    let is_cloud_wide = matches!(asker.scope, Scope::System | Scope::Project { is_admin_project: true, .. });
    let is_admin = is_cloud_wide && has_role(asker, "admin");
    names::note_admin(is_admin);
    audit::amend(|entry| {
        if is_admin {
            entry.details.insert(audit::AS_ADMIN.into(), "true".into());
        }
        (entry.user, entry.user_name) = (asker.user.id.clone(), asker.user.name.clone());
        if let Scope::Project { project, .. } = &asker.scope {
            (entry.account, entry.project) = (account(&project.id), project.name.clone());
        }
        entry.details.extend(asker.delegation.as_ref().map(|delegation| match delegation {
            ApplicationCredential { id, .. } => ("application_credential".into(), id.clone()),
            Trust { id, .. } => ("trust".into(), id.clone()),
        }));
    });
}

fn has_role(asker: &Asker, name: &str) -> bool {
    asker.roles.iter().any(|role| role.name == name)
}

/// Marks a call from another service. `sender` is the token's own user, even if the call is on behalf of another.
pub(crate) fn set_sender(sender: &Asker) {
    audit::amend(|entry| {
        if has_role(sender, "service") {
            entry.details.insert("service_user".into(), sender.user.name.clone());
        }
    });
}

/// Runs a lookup that only the audit entry needs. Returns `None` if it is slow, or if the request has no entry.
pub async fn look_up<T>(lookup: impl Future<Output = Option<T>>) -> Option<T> {
    let mut has_entry = false;
    audit::amend(|_| has_entry = true);
    if !has_entry {
        return None;
    }
    tokio::time::timeout(NAME_TIMEOUT, lookup).await.ok()?
}

/// The first other project that a policy check names owns the resource.
pub(crate) fn set_target(target: &Target) {
    const OWNERS: [&str; 5] = [
        "project_id",
        "owner",
        "target.project.id",
        "target.limit.project_id",
        "target.credential.project_id",
    ];
    target.iter().filter(|(name, _)| OWNERS.contains(name)).for_each(|(_, project)| set_owner(project));
}

/// Records the resource's project where no policy check names it. That project's owners see the entry.
pub fn set_owner(project: &str) {
    audit::amend(|entry| {
        if !project.is_empty() && (entry.owner.is_empty() || entry.owner == entry.account) {
            entry.owner = account(project);
            names::note_owner(project);
        }
    });
}

/// Records the resource that a request overwrites or creates, if its path names only the source.
/// The destination's project sees the entry instead of the source's.
pub fn set_destination(kind: &str, id: &str, name: &str, project: &str) {
    names::note_owner(project);
    name_related(kind, name);
    identify_related(kind, id);
    audit::amend(|entry| entry.owner = account(project));
}

/// The first other project becomes the entry's owner, and the rest are listed in its details.
fn set_owners(projects: &[String]) {
    projects.iter().for_each(|project| set_owner(project));
    let accounts: Vec<String> = projects.iter().map(|project| account(project)).collect();
    audit::amend(|entry| {
        let others = accounts.into_iter().filter(|account| *account != entry.owner);
        for (index, account) in others.enumerate() {
            entry.details.insert(format!("{}{index}", audit::OTHER_OWNER), account);
        }
    });
}

/// Records that the resource belongs to a user and not to a project, as a key pair does.
pub fn set_owner_user(id: &str) {
    audit::amend(|entry| {
        if entry.user != id {
            entry.details.insert(audit::OWNER_USER.into(), id.into());
        }
    });
}

/// Records the names of the attributes in an authenticated request. Of the values, only booleans and the name of a
/// resource cannot be secrets.
pub(crate) fn set_body(body: &[u8]) {
    audit::amend(|entry| {
        if entry.user.is_empty() {
            return;
        }
        let Ok(mut body) = serde_json::from_slice::<Value>(body) else { return };
        if let Some((name, inner)) = envelope(&body) {
            if entry.resource.ends_with("/action") {
                entry.action.clone_from(name);
            }
            if inner.is_object() {
                body = inner.clone();
            }
        }
        for (attribute, value) in body.as_object().into_iter().flatten() {
            names::note_attribute(attribute, value.as_str().unwrap_or_default());
        }
        if let Some(name) = body["name"].as_str() {
            set_requested_name(entry, name);
        }
        let attributes = body.as_object().into_iter().flatten().map(|(name, value)| match value {
            Value::Bool(value) => format!("{name}={value}"),
            _ => name.clone(),
        });
        let patched =
            body.as_array().into_iter().flatten().filter_map(|step| Some(step["path"].as_str()?.into()));
        entry.details.insert("fields".into(), attributes.chain(patched).collect::<Vec<_>>().join(" "));
    });
}

/// Records the `name` attribute of a creation or an action. In other bodies it can be a key that the user chose.
fn set_requested_name(entry: &mut Entry, name: &str) {
    let is_post = entry.details.get("method").is_some_and(|method| method == "POST");
    let is_collection = entry.resource.matches('/').count() == 2;
    if entry.resource.ends_with("/action") {
        entry.details.insert("name.argument".into(), name.into());
    } else if is_post && is_collection {
        entry.details.insert("name".into(), name.into());
    }
}

/// The only member of an object such as `{"user": {…}}`.
fn envelope(body: &Value) -> Option<(&String, &Value)> {
    body.as_object().filter(|members| members.len() == 1)?.iter().next()
}

/// The action of a route, or `None` if it is not recorded.
fn action(Route { method, path, rule }: &Route) -> Option<String> {
    if LOGIN_PATHS.iter().any(|end| path.ends_with(end)) && (rule.is_none() || method == Method::POST) {
        return Some(LOGIN.into());
    }
    let name =
        || rule.map_or_else(|| format!("{method} {}", path.rsplit('/').next().unwrap_or(path)), Into::into);
    let changes = !method.is_safe() || CHANGING_READS.iter().any(|end| path.ends_with(end));
    (changes && *path != SIGNATURE_CHECK).then(name)
}

pub(crate) fn audited<S: Clone + Send + Sync + 'static>(
    route: &Route,
    handler: MethodRouter<S>,
) -> MethodRouter<S> {
    let (Some(action), pattern) = (action(route), route.path) else { return handler };
    let is_open = route.rule.is_none();
    handler.route_layer(middleware::from_fn(move |request: Request, next: Next| {
        let notes = audit::sink().map(|_| Notes::default());
        Notes::collect(notes, run(action.clone(), pattern, is_open, request, next))
    }))
}

async fn run(action: String, pattern: &'static str, is_open: bool, request: Request, next: Next) -> Response {
    let gate = request.extensions().get::<Gate>().cloned();
    let service = gate.as_ref().map_or("", |gate| gate.service);
    let uri = request.uri().clone();
    let segments = || uri.path().split('/').zip(pattern.split('/').chain(std::iter::repeat("")));
    let path = segments().map(|(sent, name)| if name.ends_with("token}") { name } else { sent });
    let path = path.collect::<Vec<_>>().join("/");
    // On an open route the path can hold a user name, which is unverified until the request succeeds.
    audit::describe(service, &action, if is_open { pattern } else { &path });
    if !is_open {
        audit::detail("method", request.method().as_str());
    }
    segments().filter(|(_, name)| name.starts_with("{project")).for_each(|(project, _)| set_owner(project));
    let response = next.run(request).await;
    let has_succeeded = response.status().is_success();
    let Some(notes) = Notes::current() else { return response };
    if has_succeeded {
        set_owners(&notes.changed_projects());
    }
    audit::amend(|entry| {
        if has_succeeded {
            entry.resource = path;
            entry.details.remove(audit::UNVERIFIED);
        }
        notes.write(entry, has_succeeded);
    });
    let response = if is_open || !has_succeeded { response } else { identify_resource(response).await };
    audit::amend(|entry| {
        if entry.owner.is_empty() && entry.action != LOGIN && entry.details.contains_key(audit::AS_ADMIN) {
            entry.details.insert(audit::NO_PROJECT.into(), "true".into());
        }
    });
    if let Some(gate) = &gate {
        name_owner(gate, &notes).await;
    }
    response
}

/// Names the project whose resource an administrator has changed. Calls between services are spared the lookup.
async fn name_owner(gate: &Gate, notes: &Notes) {
    let mut is_needed = false;
    audit::amend(|entry| {
        is_needed = entry.owner != entry.account && !entry.details.contains_key("service_user");
    });
    let Some(project) = notes.readable_owner().filter(|_| is_needed) else { return };

    let name = look_up(async { gate.verifier.project_name(&project).await.ok()? }).await;
    audit::detail("owner_project", &name.unwrap_or_default());
}

/// The path of a creation does not name the new resource, but its response does.
async fn identify_resource(response: Response) -> Response {
    if !response.body().size_hint().exact().is_some_and(|size| (1..=MAX_RESPONSE as u64).contains(&size)) {
        return response;
    }
    let (parts, body) = response.into_parts();
    let bytes = match to_bytes(body, MAX_RESPONSE).await {
        Ok(bytes) => bytes,
        Err(error) => return Error::internal(error).into_response(),
    };
    let body: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    // Users choose the keys of these maps, and their values may be secrets.
    let is_free_form = |name: &str| name.starts_with("meta") || name.ends_with("_specs");
    let resource = envelope(&body).filter(|(name, _)| !is_free_form(name)).map_or(&body, |(_, inner)| inner);
    let all = resource.as_array().map_or(std::slice::from_ref(resource), Vec::as_slice);
    audit::detail("access", &join_values(all, &["access"]));
    audit::amend(|entry| set_subject(entry, join_values(all, &["id"]), join_values(all, &NAME_FIELDS)));
    Response::from_parts(parts, Body::from(bytes))
}

/// For each resource, the first of `fields` that has text.
fn join_values(resources: &[Value], fields: &[&str]) -> String {
    let values = resources.iter().filter_map(|resource| {
        fields.iter().find_map(|field| resource[*field].as_str().filter(|text| !text.is_empty()))
    });
    values.collect::<Vec<_>>().join(" ")
}

/// Makes `id` and `name` describe the resource in the response, if it has one.
fn set_subject(entry: &mut Entry, id: String, name: String) {
    if id.is_empty() && name.is_empty() {
        return;
    }
    let known_id = entry.details.remove("id");
    let known_name = entry.details.remove("name").unwrap_or_default();
    let is_same = known_id.is_some_and(|known| known.split(' ').any(|known| known == id));

    if is_same && !name.is_empty() && name != known_name {
        entry.details.insert("previous_name".into(), known_name.clone());
    }
    entry.details.insert("id".into(), id);
    entry.details.insert("name".into(), if is_same && name.is_empty() { known_name } else { name });
}
