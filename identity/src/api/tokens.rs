//! `/v3/auth/tokens`: logging in, and asking what a token is worth.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderName, Method, StatusCode, Uri};
use kodiak_service::body::Body;
use kodiak_service::context::{Scope, Token};
use kodiak_service::delegation::Delegation;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::oauth1::arrived;
use crate::Identity;
use crate::manager::{ALLOW_EXPIRED, Login, LoginRequest, Receipt};

const PATH: &str = "/v3/auth/tokens";
/// The header with a token that is given, or asked about.
pub const SUBJECT_TOKEN: HeaderName = HeaderName::from_static("x-subject-token");
/// Says what somebody has proved who has to prove more.
const AUTH_RECEIPT: HeaderName = HeaderName::from_static("openstack-auth-receipt");
/// With it a service says that it heeds access rules.
const HEEDS_RULES: HeaderName = HeaderName::from_static("openstack-identity-access-rules");

pub fn routes() -> Routes<Identity> {
    Routes::new()
        .open(Method::POST, PATH, login)
        .get(PATH, "identity:validate_token", validate)
        .head(PATH, "identity:check_token", validate)
        .delete(PATH, "identity:revoke_token", revoke)
}

#[derive(Deserialize)]
struct LoginBody {
    auth: LoginRequest,
}

async fn login(
    State(identity): State<Identity>,
    (uri, base): (Uri, BaseUrl),
    (query, headers): (Query, HeaderMap),
    Body(LoginBody { mut auth }): Body<LoginBody>,
) -> Result<Response> {
    auth.arrived(&arrived(&base, &uri, &headers))?;
    let receipt = headers.get(AUTH_RECEIPT).and_then(|receipt| receipt.to_str().ok());
    let (token, says) = match identity.login(auth, receipt).await? {
        Login::Token(token, says) => (token, says),
        Login::Receipt(receipt) => return Ok(missing(receipt)),
    };
    let body = body(&identity, &says, (!query.flag("nocatalog")).then_some(&base)).await?;
    Ok((StatusCode::CREATED, [(SUBJECT_TOKEN, token)], Json(body)).into_response())
}

/// What was proved so far, and what else is wanted.
fn missing(receipt: Receipt) -> Response {
    let Receipt { sealed, user, methods, issued_at, expires_at, wanted } = receipt;
    let body = json!({
        "receipt": { "methods": methods, "user": user, "issued_at": issued_at, "expires_at": expires_at },
        "required_auth_methods": wanted,
    });
    (StatusCode::UNAUTHORIZED, [(AUTH_RECEIPT, sealed)], Json(body)).into_response()
}

/// What a token says, in Keystone's words; with the catalog for who came to an address.
pub async fn body(identity: &Identity, token: &Token, catalog_at: Option<&BaseUrl>) -> Result<Value> {
    let asker = &token.asker;
    let mut says = json!({
        "methods": token.methods,
        "user": {
            "id": asker.user.id,
            "name": asker.user.name,
            "domain": asker.user.domain,
            "password_expires_at": asker.password_expires_at,
        },
        "audit_ids": token.audit_ids,
        "issued_at": token.issued_at,
        "expires_at": token.expires_at,
    });
    match &asker.scope {
        Scope::Unscoped => return Ok(json!({ "token": says })),
        Scope::Project { project, is_admin_project } => {
            says["project"] = json!(project);
            says["is_domain"] = false.into();
            says["is_admin_project"] = (*is_admin_project).into();
        }
        Scope::Domain(domain) => says["domain"] = json!(domain),
        Scope::System => says["system"] = json!({ "all": true }),
    }
    says["roles"] = json!(asker.roles);
    match &asker.delegation {
        None => {}
        Some(Delegation::ApplicationCredential { id, name, unrestricted, access_rules }) => {
            says["application_credential"] = json!({ "id": id, "name": name, "restricted": !unrestricted });
            if !access_rules.is_empty() {
                says["application_credential"]["access_rules"] = json!(access_rules);
            }
        }
        Some(Delegation::Trust { id, impersonation, trustor, trustee }) => {
            says["OS-TRUST:trust"] = json!({
                "id": id, "impersonation": impersonation,
                "trustor_user": { "id": trustor }, "trustee_user": { "id": trustee },
            });
        }
    }
    if let Some(base) = catalog_at {
        says["catalog"] = json!(identity.catalog(asker, base.host()).await?);
    }
    Ok(json!({ "token": says }))
}

/// The token that is asked about, if the asker has a right to know.
async fn subject(
    identity: &Identity,
    context: &Context,
    headers: &HeaderMap,
    late: Duration,
) -> Result<(String, Token)> {
    let token = headers.get(SUBJECT_TOKEN).and_then(|token| token.to_str().ok());
    let token = token.ok_or_else(|| Error::invalid("The header X-Subject-Token is missing."))?;
    let says = match identity.verify_late(token, late).await {
        // Anybody may know: whoever has a token can find out by using it.
        Err(Error::Unauthenticated) => return Err(Error::not_found("token", "invalid or expired")),
        says => says?,
    };
    context.permit(&vec![("target.token.user_id", says.asker.user.id.clone())])?;
    Ok((token.to_owned(), says))
}

async fn validate(
    State(identity): State<Identity>,
    (context, base, query, headers): (Context, BaseUrl, Query, HeaderMap),
) -> Result<Response> {
    let late = if query.flag("allow_expired") { ALLOW_EXPIRED } else { Duration::ZERO };
    let (token, says) = subject(&identity, &context, &headers, late).await?;
    let leave = says.asker.delegation.as_ref();
    let is_limited = leave.is_some_and(|leave| !leave.access_rules().is_empty());
    if is_limited && !headers.contains_key(HEEDS_RULES) {
        return Err(Error::not_found(
            "token",
            "access rules require the OpenStack-Identity-Access-Rules header",
        ));
    }
    let body = body(&identity, &says, (!query.flag("nocatalog")).then_some(&base)).await?;
    Ok(([(SUBJECT_TOKEN, token)], Json(body)).into_response())
}

async fn revoke(
    State(identity): State<Identity>,
    (context, query, headers): (Context, Query, HeaderMap),
) -> Result<StatusCode> {
    let cascade = query.boolean("cascade")?.unwrap_or(true);
    let (token, _) = subject(&identity, &context, &headers, Duration::ZERO).await?;
    identity.revoke_token(&token, cascade).await?;
    Ok(StatusCode::NO_CONTENT)
}
