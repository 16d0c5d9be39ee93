//! `/v3/OS-OAUTH2/token`: an application credential as a client of OAuth 2.0.
//!
//! Source: RFC 6749, sections 4.4 and 5.2, whose errors these are.

use axum::extract::State;
use axum::extract::rejection::FormRejection;
use axum::response::{IntoResponse, Response};
use axum::{Form, Json};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, CACHE_CONTROL, WWW_AUTHENTICATE};
use http::{HeaderMap, Method, StatusCode};
use kodiak_auth::Secret;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::json;

use crate::Identity;
use crate::manager::Login;

pub fn routes() -> Routes<Identity> {
    Routes::new().open(Method::POST, "/v3/OS-OAUTH2/token", token)
}

#[derive(Deserialize)]
struct Asked {
    grant_type: Option<String>,
    client_id: Option<String>,
    client_secret: Option<Secret>,
}

async fn token(
    State(identity): State<Identity>,
    headers: HeaderMap,
    asked: Result<Form<Asked>, FormRejection>,
) -> Result<Response> {
    let Ok(Form(asked)) = asked else {
        return Ok(refusal("invalid_request", "The request body must be a valid URL-encoded form."));
    };
    match asked.grant_type.as_deref() {
        Some("client_credentials") => {}
        Some(_) => {
            return Ok(refusal("unsupported_grant_type", "grant_type must be client_credentials."));
        }
        None => return Ok(refusal("invalid_request", "The parameter grant_type is required.")),
    }
    let client = basic(&headers).or(asked.client_id.zip(asked.client_secret));
    let Some((id, secret)) = client else { return Ok(unknown()) };
    let proof = json!({ "id": id, "secret": secret.expose() });
    let proofs = json!({ "methods": ["application_credential"], "application_credential": proof });
    let request = serde_json::from_value(json!({ "identity": proofs })).map_err(Error::internal)?;
    let (token, says) = match identity.login(request, None).await {
        Ok(Login::Token(token, says)) => (token, says),
        Ok(Login::Receipt(_)) | Err(Error::Unauthenticated) => return Ok(unknown()),
        Err(error) => return Err(error),
    };
    let life = (says.expires_at.0 - Timestamp::now().0) / 1_000_000;
    let body = json!({ "access_token": token, "token_type": "Bearer", "expires_in": life });
    Ok(([(CACHE_CONTROL, "no-store")], Json(body)).into_response())
}

/// The client that the header names.
fn basic(headers: &HeaderMap) -> Option<(String, Secret)> {
    let (scheme, pair) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let pair = STANDARD.decode(pair.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let pair = String::from_utf8(pair).ok()?;
    let (id, secret) = pair.split_once(':')?;
    Some((id.to_owned(), Secret::new(secret)))
}

fn refusal(error: &str, why: &str) -> Response {
    let body = Json(json!({ "error": error, "error_description": why }));
    (StatusCode::BAD_REQUEST, body).into_response()
}

fn unknown() -> Response {
    let body =
        Json(json!({ "error": "invalid_client", "error_description": "Client authentication failed." }));
    (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Basic realm=\"Keystone\"")], body).into_response()
}
