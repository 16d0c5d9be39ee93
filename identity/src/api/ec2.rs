//! Keys with which requests are signed as Amazon's are: `/v3/users/{user}/credentials/OS-EC2`; and whose a signed request
//! is: `/v3/ec2tokens` and `/v3/s3tokens`.

use axum::Json;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use http::{StatusCode, Uri};
use kodiak_service::body::Body;
use kodiak_service::db::Select;
use kodiak_service::frame::BaseUrl;
use kodiak_service::page::Query;
use kodiak_service::{Context, Error, Result, Routes, audit};
use serde::Deserialize;
use serde_json::{Value, json};

use super::credentials::of_user;
use super::reply;
use super::tokens::{SUBJECT_TOKEN, body};
use crate::Identity;
use crate::drivers::signature::{SignedRequest, SignedText};
use crate::model::{Credential, Ec2Key};

const KEYS: &str = "/v3/users/{user}/credentials/OS-EC2";
const KEY: &str = "/v3/users/{user}/credentials/OS-EC2/{access}";

pub fn routes() -> Routes<Identity> {
    Routes::new()
        .get(KEYS, "identity:ec2_list_credentials", list)
        .post(KEYS, "identity:ec2_create_credential", create)
        .get(KEY, "identity:ec2_get_credential", show)
        .delete(KEY, "identity:ec2_delete_credential", delete)
        .post("/v3/ec2tokens", "identity:ec2tokens_validate", of_request)
        .post("/v3/s3tokens", "identity:s3tokens_validate", of_text)
}

/// A key pair in the words of its own API.
fn shown(base: &BaseUrl, credential: &Credential) -> Result<Value> {
    let Ec2Key { access, secret } = credential.key()?;
    let user = &credential.user_id;
    Ok(json!({
        "access": access,
        "secret": secret,
        "user_id": user,
        "tenant_id": credential.project_id,
        "trust_id": null,
        "links": { "self": format!("{}/v3/users/{user}/credentials/OS-EC2/{access}", base.0) },
    }))
}

async fn list(
    State(identity): State<Identity>,
    Path(user): Path<String>,
    (uri, context, base, query): (Uri, Context, BaseUrl, Query),
) -> Result<Response> {
    context.permit(&of_user(&user))?;
    let select = Select::new().equal("user_id", &user).equal("kind", Ec2Key::KIND);
    let page = identity.credentials(&query, select).await?;
    let keys = page.items.iter().map(|key| shown(&base, key)).collect::<Result<Vec<_>>>()?;
    Ok(reply::items::<Credential>(&base, uri.path(), keys, page.next))
}

#[derive(Deserialize)]
struct NewKey {
    /// The project that it is good for.
    #[serde(alias = "project_id")]
    tenant_id: String,
}

async fn create(
    State(identity): State<Identity>,
    Path(user): Path<String>,
    (context, base): (Context, BaseUrl),
    Body(NewKey { tenant_id }): Body<NewKey>,
) -> Result<Response> {
    context.permit(&of_user(&user))?;
    audit::set_owner(&tenant_id);
    let made = identity.create_key(user, tenant_id).await?;
    Ok((StatusCode::CREATED, Json(json!({ "credential": shown(&base, &made)? }))).into_response())
}

/// The key that a path names, if the asker has a right to what this user has.
async fn found(identity: &Identity, context: &Context, user: &str, access: &str) -> Result<Credential> {
    context.permit(&of_user(user))?;
    let unknown = || Error::not_found("credential", access);
    let found = match identity.credential(&Ec2Key::id(access)).await {
        Err(Error::NotFound { .. }) => return Err(unknown()),
        found => found?,
    };
    if found.user_id == user && found.kind == Ec2Key::KIND { Ok(found) } else { Err(unknown()) }
}

async fn show(
    State(identity): State<Identity>,
    Path((user, access)): Path<(String, String)>,
    (context, base): (Context, BaseUrl),
) -> Result<Response> {
    let found = found(&identity, &context, &user, &access).await?;
    Ok(Json(json!({ "credential": shown(&base, &found)? })).into_response())
}

async fn delete(
    State(identity): State<Identity>,
    Path((user, access)): Path<(String, String)>,
    context: Context,
) -> Result<StatusCode> {
    let found = found(&identity, &context, &user, &access).await?;
    audit::set_owner(found.project_id.as_deref().unwrap_or_default());
    identity.delete::<Credential>(&found.id).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
struct Asked<T> {
    #[serde(alias = "ec2Credentials")]
    credentials: T,
}

/// A token for who signed a request.
async fn of_request(
    State(identity): State<Identity>,
    base: BaseUrl,
    Body(asked): Body<Asked<SignedRequest>>,
) -> Result<Response> {
    let (token, says) = identity.login_signed(&asked.credentials).await?;
    let says = body(&identity, &says, Some(&base)).await?;
    Ok(([(SUBJECT_TOKEN, token)], Json(says)).into_response())
}

/// Who signed a text. There is no token: it would do more than the request that was signed.
async fn of_text(
    State(identity): State<Identity>,
    base: BaseUrl,
    Body(asked): Body<Asked<SignedText>>,
) -> Result<Response> {
    let (_, says) = identity.login_signed(&asked.credentials).await?;
    Ok(Json(body(&identity, &says, Some(&base)).await?).into_response())
}
