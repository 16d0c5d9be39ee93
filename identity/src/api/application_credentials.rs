//! `/v3/users/{user}/application_credentials`, and the `access_rules` that limit them.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, Uri};
use kodiak_service::body::Body;
use kodiak_service::db::Select;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::reply;
use super::roles::named;
use crate::Identity;
use crate::manager::{NewCredential, Resource, check_unrestricted};
use crate::model::{AccessRule, ApplicationCredential, User};

pub fn routes() -> Routes<Identity> {
    const ALL: &str = "/v3/users/{user}/application_credentials";
    const ONE: &str = "/v3/users/{user}/application_credentials/{credential}";
    const RULE: &str = "/v3/users/{user}/access_rules/{access_rule}";
    Routes::new()
        .get(ALL, "identity:list_application_credentials", list)
        .post(ALL, "identity:create_application_credential", create)
        .get(ONE, "identity:get_application_credential", show)
        .delete(ONE, "identity:delete_application_credential", delete_credential)
        .get("/v3/users/{user}/access_rules", "identity:list_access_rules", rules)
        .get(RULE, "identity:get_access_rule", rule)
        .delete(RULE, "identity:delete_access_rule", delete::<AccessRule>)
}

#[derive(Deserialize)]
struct New {
    application_credential: NewCredential,
}

async fn create(
    State(identity): State<Identity>,
    Path(user): Path<String>,
    (context, base): (Context, BaseUrl),
    Body(New { application_credential }): Body<New>,
) -> Result<Response> {
    context.permit_found(identity.get::<User>(&user).await, User::target)?;
    // Whatever the policy says: its roles are the asker's.
    if context.asker().user.id != user {
        return Err(Error::Forbidden("identity:create_application_credential".into()));
    }
    let (credential, secret) =
        identity.create_application_credential(context.asker(), application_credential).await?;
    let mut shown = shown(&identity, &base, &credential).await?;
    shown["secret"] = secret.expose().into();
    Ok((StatusCode::CREATED, Json(json!({ "application_credential": shown }))).into_response())
}

async fn list(
    State(identity): State<Identity>,
    Path(user): Path<String>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    context.permit_found(identity.get::<User>(&user).await, User::target)?;
    let page = identity.list(&query, Select::new().equal("user_id", user)).await?;
    let mut items = Vec::new();
    for credential in &page.items {
        items.push(shown(&identity, &base, credential).await?);
    }
    Ok(reply::items::<ApplicationCredential>(&base, uri.path(), items, page.next))
}

async fn show(
    State(identity): State<Identity>,
    Path((user, id)): Path<(String, String)>,
    (context, base): (Context, BaseUrl),
) -> Result<Response> {
    let credential = owned::<ApplicationCredential>(&identity, &context, (&user, &id)).await?;
    let shown = shown(&identity, &base, &credential).await?;
    Ok(Json(json!({ "application_credential": shown })).into_response())
}

async fn rules(
    State(identity): State<Identity>,
    Path(user): Path<String>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    context.permit_found(identity.get::<User>(&user).await, User::target)?;
    let select = Select::<AccessRule>::new().equal("user_id", user);
    reply::list(&base, uri.path(), identity.list(&query, select).await?)
}

async fn rule(
    State(identity): State<Identity>,
    Path((user, id)): Path<(String, String)>,
    (context, base): (Context, BaseUrl),
) -> Result<Response> {
    reply::one(&base, &owned::<AccessRule>(&identity, &context, (&user, &id)).await?)
}

async fn delete_credential(
    State(identity): State<Identity>,
    Path((user, id)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    let credential: ApplicationCredential = owned(&identity, &context, (&user, &id)).await?;
    kodiak_service::audit::set_owner(&credential.project_id);
    delete::<ApplicationCredential>(State(identity), Path((user, id)), context).await
}

async fn delete<R: Resource>(
    State(identity): State<Identity>,
    Path((user, id)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    owned::<R>(&identity, &context, (&user, &id)).await?;
    check_unrestricted(context.asker())?;
    identity.delete::<R>(&id).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// One that is below the user whom the path names, if the asker has a right to that user's.
async fn owned<R: Resource>(identity: &Identity, context: &Context, (user, id): (&str, &str)) -> Result<R> {
    context.permit_found(identity.get::<User>(user).await, User::target)?;
    let found = identity.get::<R>(id).await?;
    let is_theirs = found.target().iter().any(|(name, of)| *name == "target.user.id" && of == user);
    if is_theirs { Ok(found) } else { Err(Error::not_found(R::KIND, id)) }
}

/// With its roles and rules in place of their ids.
async fn shown(identity: &Identity, base: &BaseUrl, credential: &ApplicationCredential) -> Result<Value> {
    let mut shown = reply::shown(base, credential)?;
    // Keystone's other times end with a Z, and this one does not.
    let end = credential.expires_at.map(|end| end.to_string().trim_end_matches('Z').to_owned());
    shown["expires_at"] = json!(end);
    shown["roles"] = named(identity, base, &credential.roles).await?;
    let rules = identity.access_rules(credential).await?;
    shown["access_rules"] = if rules.is_empty() { Value::Null } else { json!(rules) };
    Ok(shown)
}
