//! Logging in and out, and switching the project.

pub mod audit;
pub mod sso;

use std::sync::Arc;

use askama::Template;
use axum::Form;
use axum::extract::{Query, State};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use http::header::SET_COOKIE;
use http::{HeaderMap, StatusCode};
use kodiak_auth::Secret;
use serde::Deserialize;
use serde_json::json;

use crate::api::{self, Id, Service};
use crate::assets::asset;
use crate::context::{Context, theme};
use crate::error::{Error, Result};
use crate::i18n::{Language, Text, t};
use crate::key_logins::KeyLogins;
use crate::s3::sign::KeyPair;
use crate::server::App;
use crate::session::key::Claims;
use crate::session::portable::login_cookie;
use crate::session::{Login, SUBJECT_TOKEN, SsoProvider, cookie, keystone, scope_to_any};
use crate::ui::{Html, Notice, Tone, icon};

const RECEIPT: &str = "openstack-auth-receipt";
/// How Keystone reports an expired password. The user's id follows.
const PASSWORD_EXPIRED: &str = "needs to be changed for user: ";
/// Remembers the last project for the next login.
const PROJECT_COOKIE: &str = "kodiak_project";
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
    providers: &'a [SsoProvider],
    is_by_key: bool,
}

fn page(app: &App, headers: &HeaderMap, form: &Credentials, message: Option<Html>) -> Html {
    Html::of(&LoginPage {
        theme: theme(headers),
        form,
        message,
        providers: &app.node.sso,
        is_by_key: app.node.key_logins.is_some(),
    })
}

fn notice(text: Text) -> Html {
    Html::of(&Notice { tone: Tone::Warning, text: text.into() })
}

pub async fn show(State(app): State<Arc<App>>, Query(arrival): Query<Arrival>, headers: HeaderMap) -> Html {
    let form = Credentials { next: arrival.next, ..Credentials::default() };
    let message = (!arrival.expired.is_empty()).then(|| notice(t("Your session has expired. Log in again.")));
    page(&app, &headers, &form, message)
}

pub async fn submit(
    State(app): State<Arc<App>>,
    headers: HeaderMap,
    Form(mut form): Form<Credentials>,
) -> Response {
    if let Some(logins) = &app.node.key_logins {
        return match log_in_by_key(&app, logins, &form).await {
            Ok(cookie) => ([(SET_COOKIE, cookie)], Redirect::to(local_path(&form.next))).into_response(),
            Err(error) => (error.status, page(&app, &headers, &form, Some(Html::of(&error)))).into_response(),
        };
    }
    let (status, message) = match log_in(&app, &mut form, cookie(&headers, PROJECT_COOKIE)).await {
        Ok(Some(login)) => return admit(&app, login, &form.next),
        Ok(None) if form.receipt.is_empty() => (
            StatusCode::OK,
            Some(notice(t("Your password has expired. Enter it again and choose a new one."))),
        ),
        Ok(None) => (StatusCode::OK, None),
        Err(error) => (error.status, Some(Html::of(&error))),
    };
    (status, page(&app, &headers, &form, message)).into_response()
}

/// Returns the `Set-Cookie` value.
async fn log_in_by_key(app: &App, logins: &Arc<KeyLogins>, form: &Credentials) -> Result<String> {
    let pair = KeyPair { access: form.user.trim().to_owned(), secret: Secret::new(form.password.as_str()) };
    let claims = Claims::new(pair, form.binding.chars().take(MAX_BINDING).collect());
    let wrong = t("The access key or the secret key is wrong, or the key is no longer active.");
    let key =
        claims.verify(app, logins).await.map_err(|error| error.explain(StatusCode::UNAUTHORIZED, wrong))?;
    kodiak_listener::audit::set_actor(&key.holder.account, &key.holder.name);
    kodiak_listener::audit::amend(|entry| {
        drop(entry.details.insert("access_key".into(), key.pair.access.clone()))
    });
    key.cookie(app)
}

fn admit(app: &App, login: Login, next: &str) -> Response {
    let cookies = match cookies(app, &login) {
        Ok(cookies) => cookies,
        Err(error) => return error.into_response(),
    };
    app.sessions.insert(Arc::new(login));
    (cookies, Redirect::to(local_path(next))).into_response()
}

/// Only a path on this site may follow a login.
fn local_path(next: &str) -> &str {
    let is_plain = next.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    if is_plain && next.starts_with('/') && !next.starts_with("//") { next } else { "/" }
}

/// Returns `None` if Keystone needs another step. `form` then says which.
async fn log_in(app: &App, form: &mut Credentials, last_project: Option<&str>) -> Result<Option<Login>> {
    if !form.expired_user.is_empty() {
        let body = json!({ "user": { "original_password": form.password, "password": form.new_password } });
        let call =
            Service::Identity.post(format!("/users/{}/password", Id(form.expired_user.clone()))).json(body);
        api::successful(keystone(app, call).await?).await?;
        form.password = std::mem::take(&mut form.new_password);
        form.expired_user.clear();
    }
    let Some(token) = authenticate(app, form).await? else { return Ok(None) };
    open_project(app, token, last_project, &form.binding).await.map(Some)
}

/// Starts a login in the user's last project, or else in their first.
async fn open_project(app: &App, token: Secret, last_project: Option<&str>, binding: &str) -> Result<Login> {
    let session = scope_to_any(app, &token, last_project).await?;
    audit::set_user(&session);
    Ok(Login::new(token, session, binding.chars().take(MAX_BINDING).collect()))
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

fn cookies(app: &App, login: &Login) -> Result<AppendHeaders<[(http::HeaderName, String); 2]>> {
    let project = login.default_project();
    let project = format!("{PROJECT_COOKIE}={project}; Path=/; HttpOnly; SameSite=Lax; Max-Age=31536000");
    Ok(AppendHeaders([(SET_COOKIE, login_cookie(app, login)?), (SET_COOKIE, project)]))
}

/// Chooses the project for URLs that name none, and for the next login.
pub async fn switch_project(cx: Context) -> Result<Response> {
    cx.login.forget_sessions();
    cx.login.set_default_project(cx.login.session(&cx.app, &cx.id()).await?.project.id.clone());
    Ok((cookies(&cx.app, &cx.login)?, StatusCode::NO_CONTENT).into_response())
}

/// Any request renews the login. The script sends this one during activity that makes no other.
pub async fn renew(_: Context) -> StatusCode {
    StatusCode::NO_CONTENT
}

pub async fn logout(cx: Context) -> Response {
    let cookie = [(SET_COOKIE, cx.app.session_cookie(""))];
    if let Some(key) = cx.key() {
        if let Err(error) = key.claims.end(&key.logins).await {
            let message = t(
                "This browser is logged out, but the store could not record it. A copy of the cookie would still work.",
            );
            return (cookie, Error::new(error.status, message)).into_response();
        }
    } else if let Err(error) = revoke_tokens(&cx).await {
        let message = t(
            "This browser is logged out, but the identity service could not record it. A copy of the cookie would still work.",
        );
        return (cookie, Error::new(error.status, message)).into_response();
    }
    (cookie, StatusCode::NO_CONTENT).into_response()
}

/// Fails if a copy of the cookie would still work.
async fn revoke_tokens(cx: &Context) -> Result<()> {
    let mut tokens = cx.login.end();
    cx.app.sessions.remove(&cx.login);
    let is_portable = cx.app.node.login_vault.is_some();
    // Another node may have renewed the token. A revocation covers all renewals, but only until its own token expires.
    if let Some(renew) = cx.app.node.renew_token.as_ref().filter(|_| is_portable)
        && let Some(unscoped) = tokens.last_mut()
        && let Some(latest) = renew(unscoped.clone()).await
    {
        *unscoped = latest;
    }

    // The last token decides: revoking it also revokes those that other nodes have derived from it.
    let mut outcome = Ok(());
    for token in &tokens {
        outcome = revoke(&cx.app, token).await;
        if let Err(error) = &outcome {
            tracing::warn!(error = error.message, "failed to revoke a token at logout");
        }
    }
    // A cookie with only an id is worthless once the login is out of memory.
    if is_portable { outcome } else { Ok(()) }
}

async fn revoke(app: &App, token: &Secret) -> Result<()> {
    let call = Service::Identity.delete("/auth/tokens").header("x-auth-token", token.expose());
    let response = keystone(app, call.header(SUBJECT_TOKEN, token.expose())).await?;
    let is_already_invalid = matches!(response.status(), StatusCode::UNAUTHORIZED | StatusCode::NOT_FOUND);
    if is_already_invalid { Ok(()) } else { api::successful(response).await.map(drop) }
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
