//! `/v3/OS-TRUST/trusts`.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, Uri};
use kodiak_service::body::Body;
use kodiak_service::db::Select;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::policy::Target;
use kodiak_service::{Context, Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::reply;
use super::roles::named;
use crate::Identity;
use crate::manager::{NewTrust, Resource};
use crate::model::{Role, Trust};

pub fn routes() -> Routes<Identity> {
    const ALL: &str = "/v3/OS-TRUST/trusts";
    const ONE: &str = "/v3/OS-TRUST/trusts/{trust}";
    Routes::new()
        .get(ALL, "identity:list_trusts", list)
        .post(ALL, "identity:create_trust", create)
        .get(ONE, "identity:get_trust", show)
        .delete(ONE, "identity:delete_trust", delete)
        .get("/v3/OS-TRUST/trusts/{trust}/roles", "identity:list_roles_for_trust", roles)
        .get("/v3/OS-TRUST/trusts/{trust}/roles/{role}", "identity:get_role_for_trust", role)
}

#[derive(Deserialize)]
struct New {
    trust: NewTrust,
}

async fn create(
    State(identity): State<Identity>,
    (context, base): (Context, BaseUrl),
    Body(New { trust }): Body<New>,
) -> Result<Response> {
    context.permit(&vec![("target.trust.trustor_user_id", trust.trustor_user_id.clone())])?;
    let trust = identity.create_trust(context.asker(), trust).await?;
    let shown = shown(&identity, &base, &trust).await?;
    Ok((StatusCode::CREATED, Json(json!({ "trust": shown }))).into_response())
}

/// Everybody sees those that they have given or got, if they ask for them.
async fn list(
    State(identity): State<Identity>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    let of = |name, target| query.get(name).map(|id| (target, id.to_owned()));
    let target: Target = [
        of("trustor_user_id", "target.trust.trustor_user_id"),
        of("trustee_user_id", "target.trust.trustee_user_id"),
    ]
    .into_iter()
    .flatten()
    .collect();
    context.permit(&target)?;
    let page = identity.list(&query, Select::<Trust>::new()).await?;
    let mut items = page.items.iter().map(|trust| plain(&base, trust)).collect::<Result<Vec<_>>>()?;
    for trust in &mut items {
        trust.as_object_mut().map(|trust| trust.remove("roles"));
    }
    Ok(reply::items::<Trust>(&base, uri.path(), items, page.next))
}

/// Ids are not to be guessed, and clients expect 404 of one that has ended: so everybody learns that there is none.
async fn found(identity: &Identity, context: &Context, id: &str) -> Result<Trust> {
    let trust: Trust = identity.get(id).await?;
    context.permit(&trust.target())?;
    Ok(trust)
}

async fn show(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (context, base): (Context, BaseUrl),
) -> Result<Response> {
    let trust = found(&identity, &context, &id).await?;
    Ok(Json(json!({ "trust": shown(&identity, &base, &trust).await? })).into_response())
}

async fn delete(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    context: Context,
) -> Result<StatusCode> {
    let trust = found(&identity, &context, &id).await?;
    kodiak_service::audit::set_owner(&trust.project_id);
    identity.delete_trust(context.asker(), &id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn roles(
    State(identity): State<Identity>,
    Path(id): Path<String>,
    (uri, context, base): (Uri, Context, BaseUrl),
) -> Result<Response> {
    let trust = found(&identity, &context, &id).await?;
    let links = json!({ "self": format!("{}{}", base.0, uri.path()), "previous": null, "next": null });
    let roles = named(&identity, &base, &trust.roles).await?;
    Ok(Json(json!({ "roles": roles, "links": links })).into_response())
}

async fn role(
    State(identity): State<Identity>,
    Path((id, role)): Path<(String, String)>,
    (context, base): (Context, BaseUrl),
) -> Result<Response> {
    let trust = found(&identity, &context, &id).await?;
    if !trust.roles.contains(&role) {
        return Err(Error::not_found("role", role));
    }
    reply::one(&base, &identity.get::<Role>(&role).await?)
}

fn plain(base: &BaseUrl, trust: &Trust) -> Result<Value> {
    let mut shown = reply::shown(base, trust)?;
    shown["deleted_at"] = Value::Null;
    Ok(shown)
}

/// With its roles in place of their ids.
async fn shown(identity: &Identity, base: &BaseUrl, trust: &Trust) -> Result<Value> {
    let mut shown = plain(base, trust)?;
    shown["roles"] = named(identity, base, &trust.roles).await?;
    let roles = format!("{}/v3/{}/roles", base.0, trust.path());
    shown["roles_links"] = json!({ "self": roles, "previous": null, "next": null });
    Ok(shown)
}
