//! `/v3/users/{user}/OS-OAUTH1/access_tokens`: the access that a user has given to OAuth 1.0a consumers.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, Uri};
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes};
use serde_json::{Value, json};

use super::reply;
use super::roles::named;
use crate::Identity;
use crate::manager::{AccessToken, Resource, check_unrestricted};
use crate::model::{ApplicationCredential, Role, User};

pub fn routes() -> Routes<Identity> {
    const ONE: &str = "/v3/users/{user}/OS-OAUTH1/access_tokens/{access_token}";
    const ROLES: &str = "/v3/users/{user}/OS-OAUTH1/access_tokens/{access_token}/roles";
    const ROLE: &str = "/v3/users/{user}/OS-OAUTH1/access_tokens/{access_token}/roles/{role}";
    Routes::new()
        .get("/v3/users/{user}/OS-OAUTH1/access_tokens", "identity:list_access_tokens", list)
        .get(ONE, "identity:get_access_token", show)
        .delete(ONE, "identity:delete_access_token", delete)
        .get(ROLES, "identity:list_access_token_roles", roles)
        .get(ROLE, "identity:get_access_token_role", role)
}

fn shown(base: &BaseUrl, AccessToken { credential, consumer_id }: &AccessToken) -> Value {
    let url = format!("{}/v3/users/{}/OS-OAUTH1/access_tokens/{}", base.0, credential.user_id, credential.id);
    json!({
        "id": credential.id,
        "consumer_id": consumer_id,
        "project_id": credential.project_id,
        "authorizing_user_id": credential.user_id,
        "expires_at": credential.expires_at,
        "links": { "self": url, "roles": format!("{url}/roles") },
    })
}

async fn found(identity: &Identity, context: &Context, user: &str, id: &str) -> Result<AccessToken> {
    context.permit_found(identity.get::<User>(user).await, User::target)?;
    identity.access_token(user, id).await
}

async fn list(
    State(identity): State<Identity>,
    Path(user): Path<String>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    context.permit_found(identity.get::<User>(&user).await, User::target)?;
    let page = identity.access_tokens(&user, &query).await?;
    let items = page.items.iter().map(|token| shown(&base, token)).collect();
    Ok(reply::collection(&base, uri.path(), "access_tokens", items, page.next))
}

async fn show(
    State(identity): State<Identity>,
    Path((user, id)): Path<(String, String)>,
    (context, base): (Context, BaseUrl),
) -> Result<Response> {
    let token = found(&identity, &context, &user, &id).await?;
    Ok(Json(json!({ "access_token": shown(&base, &token) })).into_response())
}

async fn delete(
    State(identity): State<Identity>,
    Path((user, id)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    found(&identity, &context, &user, &id).await?;
    check_unrestricted(context.asker())?;
    identity.delete::<ApplicationCredential>(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn roles(
    State(identity): State<Identity>,
    Path((user, id)): Path<(String, String)>,
    (uri, context, base): (Uri, Context, BaseUrl),
) -> Result<Response> {
    let token = found(&identity, &context, &user, &id).await?;
    let roles = named(&identity, &base, &token.credential.roles).await?;
    let links = json!({ "self": format!("{}{}", base.0, uri.path()), "previous": null, "next": null });
    Ok(Json(json!({ "roles": roles, "links": links })).into_response())
}

async fn role(
    State(identity): State<Identity>,
    Path((user, id, role)): Path<(String, String, String)>,
    (context, base): (Context, BaseUrl),
) -> Result<Response> {
    if !found(&identity, &context, &user, &id).await?.credential.roles.contains(&role) {
        return Err(Error::not_found("role", role));
    }
    reply::one(&base, &identity.get::<Role>(&role).await?)
}
