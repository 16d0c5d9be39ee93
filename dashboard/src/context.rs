//! What a handler knows about its request: the session and the parameters.

use std::sync::Arc;

use axum::extract::{FromRequestParts, Query, RawPathParams};
use axum::response::{IntoResponse, Redirect, Response};
use http::request::Parts;
use http::{Method, StatusCode};
use kodiak_auth::Secret;
use serde::de::DeserializeOwned;

use crate::api::{self, Call, Id, Service};
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::s3::sign::KeyPair;
use crate::server::App;
use crate::session::key::{Claims, KeyLogin, Renewal};
use crate::session::portable::{Ticket, is_revoked, login_cookie};
use crate::session::{Login, Session, cookie, cookies, only};
use crate::ui::{Page, viewer};

const CSRF_HEADER: &str = "x-csrf-token";
/// Marks an automatic refresh, which does not keep the login alive.
const POLL_HEADER: &str = "x-kodiak-poll";

/// An authenticated request. Extracting it also checks the CSRF token of anything but a read.
#[derive(Clone)]
pub struct Context {
    pub app: Arc<App>,
    pub login: Arc<Login>,
    pub session: Arc<Session>,
    /// Without the project.
    pub path: Arc<str>,
    pub theme: &'static str,
    /// Path parameters, then query parameters.
    params: Arc<[(String, String)]>,
}

impl Context {
    /// A parameter, or "" if it is missing.
    pub fn param(&self, name: &str) -> &str {
        self.params.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    pub fn params(&self, name: &str) -> Vec<&str> {
        self.params.iter().filter(|(key, _)| key == name).map(|(_, value)| value.as_str()).collect()
    }

    /// The id of the resource that the request is about.
    pub fn id(&self) -> Id {
        Id(self.param("id").to_owned())
    }

    pub fn project(&self) -> &Id {
        &self.session.project.id
    }

    /// Whether to offer changes to a resource of this project. The service makes the real decision.
    pub fn may_change(&self, owner: Option<&Id>) -> bool {
        self.session.is_admin || owner == Some(self.project())
    }

    /// Set if the user has logged in with an S3 key. The pages then use only the S3 API.
    pub fn key(&self) -> Option<&KeyLogin> {
        self.session.key.as_ref()
    }

    /// Whether to offer the account's keys and audit trail. The store makes the real decision.
    pub fn may_manage(&self) -> bool {
        self.key().map_or(self.session.may_write, |key| key.holder.is_owner)
    }

    pub fn has(&self, service: Service) -> bool {
        self.session.endpoints.contains_key(&service)
    }

    pub fn public_url(&self, service: Service) -> &str {
        self.session.endpoints.get(&service).map_or("", |endpoint| &endpoint.public)
    }

    fn internal_url(&self, service: Service) -> Result<&str> {
        let missing = || Error::new(StatusCode::NOT_FOUND, t("This service is not running."));
        Ok(&self.session.endpoints.get(&service).ok_or_else(missing)?.internal)
    }

    /// Makes a call with a signature for `service`, which is `s3`, `iam` or `sts`.
    pub async fn send_signed(&self, call: Call, pair: &KeyPair, service: &str) -> Result<reqwest::Response> {
        let endpoint = self.internal_url(call.service)?;
        let signer = pair.signer(&self.app.upstream.s3_region, service)?;
        api::successful(call.send_signed(&self.app.client, endpoint, Some(signer)).await?).await
    }

    /// Makes a call with the user's token or key. An error status becomes an error.
    pub async fn send(&self, call: Call) -> Result<reqwest::Response> {
        if let Some(key) = self.key() {
            return Box::pin(self.send_signed(call, &key.pair, "s3")).await;
        }
        let endpoint = self.internal_url(call.service)?;
        // A long operation can outlast the token that it started with.
        let session = self.login.session(&self.app, self.project()).await?;
        let token = session.token.expose();
        let call = match call.service {
            Service::S3 => call.header("authorization", format!("Bearer {token}")),
            _ => call.header("x-auth-token", token),
        };
        api::successful(call.send(&self.app.client, endpoint).await?).await
    }

    /// The headers of a path as a client without credentials gets them, if it may read it.
    pub async fn head_anonymously(&self, service: Service, path: &str) -> Option<http::HeaderMap> {
        let endpoint = self.session.endpoints.get(&service)?;
        let response = service.head(path).send(&self.app.client, &endpoint.internal).await.ok()?;
        response.status().is_success().then(|| response.headers().clone())
    }

    /// Makes a call and parses the member `key` of its response.
    pub async fn fetch<T: DeserializeOwned>(&self, call: Call, key: &str) -> Result<T> {
        api::body(self.send(call).await?, key).await
    }
}

/// The colour scheme that the user has chosen.
pub fn theme(headers: &http::HeaderMap) -> &'static str {
    match cookie(headers, "kodiak_theme") {
        Some("light") => "light",
        Some("dark") => "dark",
        _ => "system",
    }
}

/// Sends the browser to the login page, and from there back to `next`.
pub fn to_login(next: &str, has_expired: bool) -> Response {
    let next = if next == "/" { "" } else { next };
    let query = [("next", next), ("expired", if has_expired { "1" } else { "" })];
    Redirect::to(&api::url("/login", &query)).into_response()
}

/// Whether a request keeps its login alive.
fn is_activity(parts: &Parts) -> bool {
    // Another site's images and links carry the cookie too.
    let is_foreign = matches!(api::header(&parts.headers, "sec-fetch-site"), "same-site" | "cross-site");
    !parts.headers.contains_key(POLL_HEADER) && !is_foreign
}

/// Where to put a renewed cookie. The response to a long upload gets none, because it could replace a newer cookie.
fn renewal(parts: &Parts) -> Option<&Renewal> {
    let is_short = parts.method == Method::GET || parts.uri.path() == "/renew";
    parts.extensions.get::<Renewal>().filter(|_| is_short && is_activity(parts))
}

/// The Keystone login in an encrypted cookie, which may have begun on another node.
async fn find_portable_login(app: &App, parts: &Parts, cookies: &[&str]) -> Result<Arc<Login>> {
    let ticket = only(cookies.iter().filter_map(|cookie| Ticket::decrypt(app, cookie)));
    let ticket = ticket.ok_or_else(Error::expired)?;
    let cookie_expires = ticket.expires;
    let login = match app.sessions.get(ticket.id.expose()) {
        Some(login) if Box::pin(is_revoked(app, &login)).await => {
            app.sessions.remove(&login);
            return Err(Error::expired());
        }
        Some(login) => login,
        None => {
            let login = Arc::new(Box::pin(Login::resume(app, ticket)).await?);
            app.sessions.insert(login.clone());
            login
        }
    };

    // The cookie must get each renewed token, or the next node would find an expired one in it.
    if let Some(renewal) = renewal(parts) {
        login.touch(app).await;
        if login.expires().unix_timestamp() > cookie_expires {
            let _ = renewal.0.set(login_cookie(app, &login)?);
        }
    }
    Ok(login)
}

/// The login that the cookies name, and any reason to refuse its request. Fails with 401 if there is none.
async fn find_login(app: &App, parts: &Parts, cookies: &[&str]) -> Result<(Arc<Login>, Option<Error>)> {
    if app.node.login_vault.is_some() && app.node.key_logins.is_none() {
        return Ok((find_portable_login(app, parts, cookies).await?, None));
    }
    // A value that names no session does not count, or any page of this host could block a logout.
    let Some(logins) = &app.node.key_logins else {
        let login = only(cookies.iter().filter_map(|id| app.sessions.get(id)));
        return Ok((login.ok_or_else(Error::expired)?, None));
    };
    let claims = only(cookies.iter().filter_map(|cookie| Claims::decrypt(logins, cookie)));
    let claims = claims.ok_or_else(Error::expired)?;
    let (key, outage) = claims.resume(app, logins).await?;

    if let Some(renewal) = renewal(parts)
        && outage.is_none()
        && key.is_due_for_renewal()
    {
        let _ = renewal.0.set(key.cookie(app)?);
    }
    // The login may have ended, so the browser can only remove its cookie.
    let refusal = outage.filter(|_| parts.uri.path() != "/logout");
    Ok((Arc::new(Login::new(Secret::new(""), key.into_session(app), claims.binding)), refusal))
}

impl FromRequestParts<Arc<App>> for Context {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, app: &Arc<App>) -> Result<Context, Response> {
        let is_read = matches!(parts.method, Method::GET | Method::HEAD);
        let not_found = || Error::not_found().into_response();
        let in_path = RawPathParams::from_request_parts(parts, app).await.map_err(|_| not_found())?;
        let named = in_path.iter().find(|(name, _)| *name == "in_project").map(|(_, id)| Id(id.to_owned()));
        let ids: Vec<&str> = cookies(&parts.headers, &app.cookie_name).collect();
        // A script must get 401. It would take the login page for a successful response.
        let is_page =
            is_read && !parts.uri.path().starts_with("/forms/") && !parts.headers.contains_key(CSRF_HEADER);
        let logged_out = || {
            let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
            let next = named.as_ref().map_or(path.to_owned(), |project| format!("/p/{project}{path}"));
            if is_page { to_login(&next, !ids.is_empty()) } else { Error::expired().into_response() }
        };
        let (login, outage) = find_login(app, parts, &ids).await.map_err(|error| match error.status {
            StatusCode::UNAUTHORIZED => logged_out(),
            _ => error.into_response(),
        })?;
        let project = named.clone().unwrap_or_else(|| login.default_project());
        if !is_read && Secret::new(api::header(&parts.headers, CSRF_HEADER)) != login.csrf(&project) {
            let message = t("This page belongs to an earlier login or another project. Reload it.");
            return Err(Error::new(StatusCode::FORBIDDEN, message).into_response());
        }
        if is_activity(parts) {
            login.touch(app).await;
        }
        let (session, refusal) = match login.session(app, &project).await {
            // The error page needs a project for its navigation.
            Err(error) if error.status == StatusCode::FORBIDDEN => {
                (login.session(app, &login.default_project()).await, Some(error))
            }
            session => (session, outage),
        };
        let session = session.map_err(|error| match error.status {
            // The tabs of other projects stay logged in.
            StatusCode::FORBIDDEN => logged_out(),
            StatusCode::UNAUTHORIZED => {
                app.sessions.remove(&login);
                logged_out()
            }
            _ => error.into_response(),
        })?;
        viewer::set(&session);
        let Query(in_query) =
            Query::<Vec<(String, String)>>::try_from_uri(&parts.uri).map_err(|_| not_found())?;
        let in_path = in_path.iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
        let cx = Context {
            app: app.clone(),
            login,
            session,
            path: parts.uri.path().into(),
            theme: theme(&parts.headers),
            params: in_path.chain(in_query).collect(),
        };
        match refusal {
            None => Ok(cx),
            Some(error) if is_page => {
                Err((error.status, Page::of_error(&error).respond(&cx)).into_response())
            }
            Some(error) => Err(error.into_response()),
        }
    }
}
