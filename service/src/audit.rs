//! Describes requests for the audit trail. Every route that is not a read gets an entry.

use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::Request;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::MethodRouter;
use http::Method;
use kodiak_listener::audit::{self, LOGIN};
use parking_lot::RwLock;
use serde_json::Value;

use crate::context::{Asker, Gate, Scope, Token};
use crate::error::Error;
use crate::policy::Target;
use crate::routes::Route;

/// The longest response that is searched for the ID of a new resource.
const MAX_RESPONSE: usize = 256 << 10;
/// How the paths of the routes that issue tokens end.
const LOGIN_PATHS: [&str; 4] = ["/auth", "/auth/tokens", "/token", "/ec2tokens"];
/// The Cinder API changes QoS associations with GET.
const CHANGING_READS: [&str; 3] = ["/associate", "/disassociate", "/disassociate_all"];
/// This POST only checks a signature, once for each request to an external object store.
const SIGNATURE_CHECK: &str = "/v3/s3tokens";

static ALIAS: RwLock<Option<(String, String)>> = RwLock::new(None);

/// Names the one project whose storage account is not `AUTH_` and its ID, and that account.
pub fn set_account_alias(alias: Option<(String, String)>) {
    *ALIAS.write() = alias;
}

fn account(project: &str) -> String {
    match &*ALIAS.read() {
        Some((aliased, account)) if aliased == project => account.clone(),
        _ => format!("AUTH_{project}"),
    }
}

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
    audit::amend(|entry| {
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

/// The first other project that a policy check names owns the resource.
pub(crate) fn set_target(target: &Target) {
    const OWNERS: [&str; 4] = ["project_id", "owner", "target.project.id", "target.limit.project_id"];
    target.iter().filter(|(name, _)| OWNERS.contains(name)).for_each(|(_, project)| set_owner(project));
}

fn set_owner(project: &str) {
    audit::amend(|entry| {
        if !project.is_empty() && (entry.owner.is_empty() || entry.owner == entry.account) {
            entry.owner = account(project);
        }
    });
}

/// Records the names of the attributes in an authenticated request. Of the values, only booleans cannot be secrets.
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
        let attributes = body.as_object().into_iter().flatten().map(|(name, value)| match value {
            Value::Bool(value) => format!("{name}={value}"),
            _ => name.clone(),
        });
        let patched =
            body.as_array().into_iter().flatten().filter_map(|step| Some(step["path"].as_str()?.into()));
        entry.details.insert("fields".into(), attributes.chain(patched).collect::<Vec<_>>().join(" "));
    });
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
        run(action.clone(), pattern, is_open, request, next)
    }))
}

async fn run(action: String, pattern: &'static str, is_open: bool, request: Request, next: Next) -> Response {
    let service = request.extensions().get::<Gate>().map_or("", |gate| gate.service);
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
    if !response.status().is_success() {
        return response;
    }
    audit::amend(|entry| {
        entry.resource = path;
        entry.details.remove(audit::UNVERIFIED);
    });
    if is_open { response } else { identify_resource(response).await }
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
    for name in ["id", "name", "access"] {
        let all = resource.as_array().map_or(std::slice::from_ref(resource), Vec::as_slice);
        audit::detail(name, &all.iter().filter_map(|it| it[name].as_str()).collect::<Vec<_>>().join(" "));
    }
    Response::from_parts(parts, Body::from(bytes))
}
