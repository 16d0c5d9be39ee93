//! Exchanges a login's unscoped token for a session in one project.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::future::join_all;
use http::StatusCode;
use kodiak_auth::Secret;
use serde::Deserialize;
use serde_json::json;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::{Endpoint, Session};
use crate::api::{self, Call, Id, Named, Service};
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::server::App;

pub const SUBJECT_TOKEN: &str = "x-subject-token";
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
struct Token {
    user: User,
    project: Named,
    roles: Vec<Named>,
    #[serde(default)]
    is_admin_project: bool,
    expires_at: String,
    #[serde(default)]
    catalog: Vec<CatalogEntry>,
}

#[derive(Deserialize)]
struct User {
    #[serde(flatten)]
    named: Named,
    domain: Named,
}

#[derive(Deserialize)]
struct CatalogEntry {
    #[serde(rename = "type")]
    kind: String,
    endpoints: Vec<CatalogEndpoint>,
}

#[derive(Deserialize)]
struct CatalogEndpoint {
    interface: String,
    region_id: Option<String>,
    url: String,
}

pub async fn keystone(app: &App, call: Call) -> Result<reqwest::Response> {
    call.send(&app.client, &app.upstream.identity).await
}

/// Fails with 401 if the token is no longer valid, and with 403 if the user cannot use the project.
pub async fn scope(app: &App, login_token: &Secret, project: &Id) -> Result<Session> {
    let identity = json!({ "methods": ["token"], "token": { "id": login_token.expose() } });
    let body = json!({ "auth": { "identity": identity, "scope": { "project": { "id": project } } } });
    let response = keystone(app, Service::Identity.post("/auth/tokens").json(body)).await?;
    if matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::NOT_FOUND) {
        let probe = Service::Identity.get("/auth/projects").header("x-auth-token", login_token.expose());
        return Err(match keystone(app, probe).await?.status() {
            StatusCode::UNAUTHORIZED => Error::expired(),
            _ => Error::new(StatusCode::FORBIDDEN, t("You have no role in this project.")),
        });
    }
    let response = api::successful(response).await?;
    let scoped = Secret::new(api::header(response.headers(), SUBJECT_TOKEN));
    let token: Token = api::body(response, "token").await?;
    let regions =
        token.catalog.iter().filter(|entry| entry.kind == "identity").flat_map(|entry| &entry.endpoints);
    let region = regions.filter_map(|endpoint| endpoint.region_id.clone()).next().unwrap_or_default();
    Ok(Session {
        token: scoped,
        expires: OffsetDateTime::parse(&token.expires_at, &Rfc3339).map_err(Error::unexpected)?,
        is_admin: token.is_admin_project && token.roles.iter().any(|role| role.name == "admin"),
        may_write: token.roles.iter().any(|role| role.name != "reader"),
        endpoints: endpoints(app, &token.catalog, &region).await,
        region,
        user: token.user.named,
        user_domain: token.user.domain,
        project: token.project,
        key: None,
    })
}

/// A session in the preferred project, or else in the user's first.
pub async fn scope_to_any(app: &App, login_token: &Secret, preferred: Option<&str>) -> Result<Session> {
    let page = |marker: String| {
        let call = Service::Identity.get("/auth/projects").header("x-auth-token", login_token.expose());
        async move { api::successful(keystone(app, call.query("marker", marker)).await?).await }
    };
    let projects: Vec<Named> = api::every_page("projects", page).await?;
    let project = projects.iter().find(|project| Some(project.id.to_string().as_str()) == preferred);
    let no_project = t("You are not a member of any project. Ask an administrator to add you to one.");
    let project =
        project.or(projects.first()).ok_or_else(|| Error::new(StatusCode::FORBIDDEN, no_project))?;
    scope(app, login_token, &project.id).await
}

/// The catalog keeps services that were switched off, so those that refuse connections are left out.
async fn endpoints(app: &App, catalog: &[CatalogEntry], region: &str) -> HashMap<Service, Endpoint> {
    let running = async |entry: &CatalogEntry| {
        let (service, version) = Service::in_catalog(&entry.kind)?;
        let url = |interface: &str| {
            let in_region =
                |found: &&CatalogEndpoint| found.region_id.as_deref().unwrap_or_default() == region;
            let found =
                entry.endpoints.iter().filter(in_region).find(|found| found.interface == interface)?;
            Some(format!("{}{version}", found.url.trim_end_matches('/').trim_end_matches(version)))
        };
        let public = app.node.published_url(&url("public")?);
        let internal = match service {
            Service::Identity => app.upstream.identity.clone(),
            _ => app.node.local_url(&url("internal").unwrap_or(public.clone())),
        };
        let probe = app.client.head(&internal).timeout(PROBE_TIMEOUT).send().await;
        (!probe.is_err_and(|error| error.is_connect())).then_some((service, Endpoint { internal, public }))
    };
    let probes: Vec<_> = catalog.iter().map(running).collect();
    let mut endpoints: HashMap<_, _> = join_all(probes).await.into_iter().flatten().collect();
    let fixed = |url: &String| Endpoint { internal: url.clone(), public: url.clone() };
    endpoints.entry(Service::Identity).or_insert(fixed(&app.upstream.identity));
    if let Some(Endpoint { internal, public }) = endpoints.get(&Service::Swift) {
        let parent = |url: &str| url.rsplit_once('/').map_or(url, |(parent, _)| parent).to_owned();
        endpoints.insert(Service::SwiftRoot, Endpoint { internal: parent(internal), public: parent(public) });
    }
    endpoints.insert(Service::Admin, fixed(&app.upstream.admin));
    endpoints
}
