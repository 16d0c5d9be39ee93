//! Logging in and out, and switching the project.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use askama::Template;
use axum::Form;
use axum::extract::{Query, State};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use futures_util::future::join_all;
use http::header::SET_COOKIE;
use http::{HeaderMap, StatusCode};
use kodiak_auth::Secret;
use serde::Deserialize;
use serde_json::json;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::api::{self, Call, Id, Named, Service};
use crate::assets::asset;
use crate::context::{Context, theme};
use crate::error::{Error, Result};
use crate::i18n::{Language, Text, t};
use crate::server::App;
use crate::session::{Endpoint, Session, cookie, random_secret};
use crate::ui::{Html, Notice, Tone, icon};

const RECEIPT: &str = "openstack-auth-receipt";
const SUBJECT_TOKEN: &str = "x-subject-token";
/// How Keystone reports an expired password. The user's id follows.
const PASSWORD_EXPIRED: &str = "needs to be changed for user: ";
/// Remembers the last project for the next login.
const PROJECT_COOKIE: &str = "kodiak_project";
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_BINDING: usize = 64;

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Credentials {
    user: String,
    domain: String,
    password: String,
    /// Keystone's proof that the password was right, while it waits for a one-time code.
    receipt: String,
    passcode: String,
    /// The id of a user who has to change their password.
    expired_user: String,
    new_password: String,
    binding: String,
    next: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Arrival {
    next: String,
    expired: String,
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage<'a> {
    theme: &'a str,
    form: &'a Credentials,
    message: Option<Html>,
}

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

fn notice(text: Text) -> Html {
    Html::of(&Notice { tone: Tone::Warning, text: text.into() })
}

pub async fn show(Query(arrival): Query<Arrival>, headers: HeaderMap) -> Html {
    let form = Credentials { next: arrival.next, ..Credentials::default() };
    let message = (!arrival.expired.is_empty()).then(|| notice(t("Your session has expired. Log in again.")));
    Html::of(&LoginPage { theme: theme(&headers), form: &form, message })
}

pub async fn submit(
    State(app): State<Arc<App>>,
    headers: HeaderMap,
    Form(mut form): Form<Credentials>,
) -> Response {
    let (status, message) = match log_in(&app, &mut form, cookie(&headers, PROJECT_COOKIE)).await {
        Ok(Some(session)) => {
            return (start(&app, session), Redirect::to(local_path(&form.next))).into_response();
        }
        Ok(None) if form.receipt.is_empty() => (
            StatusCode::OK,
            Some(notice(t("Your password has expired. Enter it again and choose a new one."))),
        ),
        Ok(None) => (StatusCode::OK, None),
        Err(error) => (error.status, Some(Html::of(&error))),
    };
    (status, Html::of(&LoginPage { theme: theme(&headers), form: &form, message })).into_response()
}

/// Only a path on this site may follow a login.
fn local_path(next: &str) -> &str {
    let is_plain = next.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    if is_plain && next.starts_with('/') && !next.starts_with("//") { next } else { "/" }
}

async fn keystone(app: &App, call: Call) -> Result<reqwest::Response> {
    call.send(&app.client, &app.upstream.identity).await
}

/// Returns `None` if Keystone needs another step. `form` then says which.
async fn log_in(app: &App, form: &mut Credentials, last_project: Option<&str>) -> Result<Option<Session>> {
    if !form.expired_user.is_empty() {
        let body = json!({ "user": { "original_password": form.password, "password": form.new_password } });
        let call =
            Service::Identity.post(format!("/users/{}/password", Id(form.expired_user.clone()))).json(body);
        api::successful(keystone(app, call).await?).await?;
        form.password = std::mem::take(&mut form.new_password);
        form.expired_user.clear();
    }
    let Some(token) = authenticate(app, form).await? else { return Ok(None) };
    let page = |marker: String| {
        let call = Service::Identity.get("/auth/projects").header("x-auth-token", token.expose());
        async move { api::successful(keystone(app, call.query("marker", marker)).await?).await }
    };
    let projects: Vec<Named> = api::every_page("projects", page).await?;
    let project = projects.iter().find(|project| Some(project.id.to_string().as_str()) == last_project);
    let no_project = t("You are not a member of any project. Ask an administrator to add you to one.");
    let project =
        project.or(projects.first()).ok_or_else(|| Error::new(StatusCode::FORBIDDEN, no_project))?;
    scope(app, token, &project.id, form.binding.chars().take(MAX_BINDING).collect()).await.map(Some)
}

/// Gets an unscoped token.
async fn authenticate(app: &App, form: &mut Credentials) -> Result<Option<Secret>> {
    let domain =
        if form.domain.is_empty() { json!({ "id": "default" }) } else { json!({ "name": form.domain }) };
    let receipt = std::mem::take(&mut form.receipt);
    let mut call = Service::Identity.post("/auth/tokens");
    let identity = if receipt.is_empty() {
        let user = json!({ "name": form.user, "domain": domain, "password": form.password });
        json!({ "methods": ["password"], "password": { "user": user } })
    } else {
        call = call.header(RECEIPT, &receipt);
        let user = json!({ "name": form.user, "domain": domain, "passcode": form.passcode.trim() });
        json!({ "methods": ["totp"], "totp": { "user": user } })
    };
    let response =
        keystone(app, call.json(json!({ "auth": { "identity": identity, "scope": "unscoped" } }))).await?;
    if response.status().is_success() {
        return Ok(Some(Secret::new(api::header(response.headers(), SUBJECT_TOKEN))));
    }
    if receipt.is_empty() && response.headers().contains_key(RECEIPT) {
        form.receipt = api::header(response.headers(), RECEIPT).to_owned();
        return Ok(None);
    }
    let error = Error::from_response(response).await;
    if let Some((_, user)) = error.message.split_once(PASSWORD_EXPIRED) {
        form.expired_user = user.trim_end_matches('.').to_owned();
        return Ok(None);
    }
    let wrong = match receipt.is_empty() {
        true => t("The user name, password or domain is wrong, or the account is locked."),
        false => t("The one-time code is wrong or has expired. Log in again."),
    };
    Err(error.explain(StatusCode::UNAUTHORIZED, wrong))
}

/// Exchanges the unscoped token for a session in a project.
async fn scope(app: &App, login_token: Secret, project: &Id, binding: String) -> Result<Session> {
    let identity = json!({ "methods": ["token"], "token": { "id": login_token.expose() } });
    let body = json!({ "auth": { "identity": identity, "scope": { "project": { "id": project } } } });
    let response =
        api::successful(keystone(app, Service::Identity.post("/auth/tokens").json(body)).await?).await?;
    let scoped = Secret::new(api::header(response.headers(), SUBJECT_TOKEN));
    let token: Token = api::body(response, "token").await?;
    let regions =
        token.catalog.iter().filter(|entry| entry.kind == "identity").flat_map(|entry| &entry.endpoints);
    let region = regions.filter_map(|endpoint| endpoint.region_id.clone()).next().unwrap_or_default();
    Ok(Session {
        id: random_secret(),
        csrf: random_secret(),
        binding,
        login_token,
        token: scoped,
        expires: OffsetDateTime::parse(&token.expires_at, &Rfc3339).map_err(Error::unexpected)?,
        is_admin: token.is_admin_project && token.roles.iter().any(|role| role.name == "admin"),
        endpoints: endpoints(app, &token.catalog, &region).await,
        region,
        user: token.user.named,
        user_domain: token.user.domain,
        project: token.project,
    })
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

/// Stores the session and returns its cookies.
fn start(app: &App, session: Session) -> AppendHeaders<[(http::HeaderName, String); 2]> {
    let project =
        format!("{PROJECT_COOKIE}={}; Path=/; HttpOnly; SameSite=Lax; Max-Age=31536000", session.project.id);
    let cookie = app.session_cookie(session.id.expose());
    app.sessions.insert(Arc::new(session));
    AppendHeaders([(SET_COOKIE, cookie), (SET_COOKIE, project)])
}

/// Replaces the session, so a form that is still open in another tab cannot act on the wrong project.
pub async fn switch_project(cx: Context) -> Result<Response> {
    let Session { login_token, binding, .. } = &*cx.session;
    let session = scope(&cx.app, login_token.clone(), &cx.id(), binding.clone()).await;
    let session = session.map_err(|error| match error.status {
        StatusCode::UNAUTHORIZED => Error::new(StatusCode::FORBIDDEN, t("You have no role in this project.")),
        _ => error,
    })?;
    cx.app.sessions.remove(&cx.session);
    Ok((start(&cx.app, session), StatusCode::NO_CONTENT).into_response())
}

pub async fn logout(cx: Context) -> Response {
    cx.app.sessions.remove(&cx.session);
    for token in [&cx.session.token, &cx.session.login_token] {
        let call = Service::Identity.delete("/auth/tokens").header("x-auth-token", token.expose());
        // The browser never had the tokens, so the user is logged out even if this fails.
        if let Err(error) = keystone(&cx.app, call.header(SUBJECT_TOKEN, token.expose())).await {
            tracing::warn!(error = error.message, "failed to revoke a token at logout");
        }
    }
    ([(SET_COOKIE, cx.app.session_cookie(""))], StatusCode::NO_CONTENT).into_response()
}

#[cfg(test)]
mod tests {
    use super::local_path;

    #[test]
    fn a_login_never_redirects_to_another_site() {
        for next in ["", "//example.org", "/\\example.org", "/\t/example.org", "https://example.org"] {
            assert_eq!(local_path(next), "/");
        }
        assert_eq!(local_path("/buckets/a?prefix=b%2F"), "/buckets/a?prefix=b%2F");
    }
}
