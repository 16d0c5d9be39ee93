//! Single sign-on: sends the browser to a provider, and logs the user in when it returns.

use std::sync::Arc;

use axum::Form;
use axum::extract::{Path, Query, State};
use axum::response::{AppendHeaders, IntoResponse, Response};
use http::HeaderMap;
use http::header::{REFRESH, SET_COOKIE};
use kodiak_auth::Secret;
use serde::Deserialize;

use super::{Credentials, MAX_BINDING, PROJECT_COOKIE, admit, open_project, page};
use crate::api::{self, Service, encode};
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::server::App;
use crate::session::{Attempt, Login, SUBJECT_TOKEN, SsoProvider, cookie, keystone, refused};
use crate::ui::{Html, Notice, Tone};

/// How the identity service reports a user whom the mapping does not admit.
const NO_MAPPING: &str = "No mapping rule matches";

/// The query of the provider's redirect.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Callback {
    state: String,
    code: String,
    iss: Option<String>,
    error: Option<String>,
    error_description: String,
}

fn provider<'a>(app: &'a App, id: &str) -> Result<&'a SsoProvider> {
    app.node.sso.iter().find(|provider| provider.id == id).ok_or_else(Error::not_found)
}

fn failure(app: &App, headers: &HeaderMap, next: &str, error: &Error) -> Response {
    let form = Credentials { next: next.to_owned(), ..Credentials::default() };
    (error.status, page(app, headers, &form, Some(Html::of(error)))).into_response()
}

pub async fn start(
    State(app): State<Arc<App>>,
    Path(id): Path<String>,
    headers: HeaderMap,
    Form(form): Form<Credentials>,
) -> Result<Response> {
    let provider = provider(&app, &id)?;
    let binding = form.binding.chars().take(MAX_BINDING).collect();
    // A POST gets here only with the dashboard's own origin, which is the one that will send the cookie back.
    let attempt = Attempt::new(&id, api::header(&headers, "origin"), binding, form.next.clone());
    let url = match provider.authorization_url(&attempt).await {
        Ok(url) => url,
        Err(error) => return Ok(failure(&app, &headers, &form.next, &error)),
    };
    let cookies = AppendHeaders(attempt.save(&app, &headers).into_iter().map(|value| (SET_COOKIE, value)));
    let notice =
        Html::of(&Notice { tone: Tone::Neutral, text: t("Redirecting to {}…").with(provider.label()) });
    // `form-action 'self'` would block a 303, and any further redirect of the provider.
    let refresh = [(REFRESH, format!("0; url={url}"))];
    Ok((cookies, refresh, page(&app, &headers, &form, Some(notice))).into_response())
}

pub async fn finish(
    State(app): State<Arc<App>>,
    Path(id): Path<String>,
    Query(callback): Query<Callback>,
    headers: HeaderMap,
) -> Result<Response> {
    let provider = provider(&app, &id)?;
    let Some(attempt) = Attempt::find(&app, &headers, &id, &callback.state) else {
        let error = Error::invalid(t("This login has expired or began in another browser. Try again."));
        return Ok(failure(&app, &headers, "", &error));
    };
    let response = match log_in(&app, provider, &attempt, &callback, &headers).await {
        Ok(login) => admit(&app, login, &attempt.next),
        Err(error) => failure(&app, &headers, &attempt.next, &error),
    };
    Ok((AppendHeaders([(SET_COOKIE, attempt.remove(&app))]), response).into_response())
}

async fn log_in(
    app: &App,
    provider: &SsoProvider,
    attempt: &Attempt,
    callback: &Callback,
    headers: &HeaderMap,
) -> Result<Login> {
    if let Some(error) = &callback.error {
        return Err(refused(error, &callback.error_description));
    }
    let id_token = provider.redeem(attempt, &callback.code, callback.iss.as_deref()).await?;
    let (id, protocol) = (&provider.id, encode(&provider.settings.protocol));
    let call =
        Service::Identity.post(format!("/OS-FEDERATION/identity_providers/{id}/protocols/{protocol}/auth"));
    let response =
        keystone(app, call.header("authorization", format!("Bearer {}", id_token.expose()))).await?;
    let response = api::successful(response).await.map_err(|error| {
        let message = match error.message.starts_with(NO_MAPPING) {
            true => t(
                "Your account has no access to this cloud: no mapping rule matches it. Ask an administrator.",
            )
            .into(),
            false => t("Single sign-on failed: {}").with(&error.message),
        };
        Error { message, ..error }
    })?;
    let token = Secret::new(api::header(response.headers(), SUBJECT_TOKEN));
    let mut login = open_project(app, token, cookie(headers, PROJECT_COOKIE), &attempt.binding).await?;
    login.is_sso = true;
    Ok(login)
}
