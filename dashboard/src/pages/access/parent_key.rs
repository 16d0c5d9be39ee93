//! The S3 key with which the dashboard creates a user's limited keys and calls IAM and STS.
//!
//! A limited key takes its user's current roles from the key that signed its creation, and ends with that key. Each
//! user gets a separate one in each project, so that replacing an everyday key does not disconnect applications.

use hmac::{Hmac, KeyInit, Mac};
use serde_json::json;
use sha2::{Digest, Sha256};
use time::OffsetDateTime;
use time::macros::format_description;

use super::s3_keys::{S3_KEYS, S3Key};
use crate::api::Service::{Identity, S3};
use crate::api::{Call, successful};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::session::random_secret;

const PREFIX: &str = "parent-";
const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const SIGNED_HEADERS: &str = "host;x-amz-content-sha256;x-amz-date";

pub fn is_parent(access_key: &str) -> bool {
    access_key.starts_with(PREFIX)
}

pub async fn find_or_create(cx: &Context) -> Result<S3Key> {
    let keys: Vec<S3Key> = S3_KEYS.all(cx, &[]).await?;
    let fits = |key: &S3Key| is_parent(&key.access) && key.tenant_id.as_ref() == Some(cx.project());
    if let Some(key) = keys.into_iter().find(fits) {
        return Ok(key);
    }
    // A fixed name would revive the limited keys of a deleted parent.
    let access = format!("{PREFIX}{}", hex::encode(rand::random::<[u8; 12]>()));
    let secret = random_secret().expose().to_owned();
    let blob = json!({ "access": access, "secret": secret }).to_string();
    let credential =
        json!({ "type": "ec2", "user_id": cx.session.user.id, "project_id": cx.project(), "blob": blob });
    cx.send(Identity.post("/credentials").json(json!({ "credential": credential }))).await?;
    Ok(S3Key { access, secret, tenant_id: Some(cx.project().clone()) })
}

fn hmac(key: Vec<u8>, text: &str) -> Result<Vec<u8>> {
    let mac = Hmac::<Sha256>::new_from_slice(&key).map_err(Error::unexpected)?;
    Ok(mac.chain_update(text).finalize().into_bytes().to_vec())
}

/// Posts to the S3 listener with a version 4 signature for `service`. `route` is a query parameter without a value.
pub async fn post(
    cx: &Context,
    S3Key { access, secret, .. }: &S3Key,
    service: &str,
    route: Option<&'static str>,
    body: String,
) -> Result<reqwest::Response> {
    let endpoint = &cx.session.endpoints.get(&S3).ok_or_else(Error::not_found)?.internal;
    let url = reqwest::Url::parse(endpoint).map_err(Error::unexpected)?;
    let query = route.map(|route| format!("{route}=")).unwrap_or_default();
    let time =
        OffsetDateTime::now_utc().format(format_description!("[year][month][day]T[hour][minute][second]Z"));
    let time = time.map_err(Error::unexpected)?;
    let payload = hex::encode(Sha256::digest(&body));
    let headers = format!("host:{}\nx-amz-content-sha256:{payload}\nx-amz-date:{time}\n", url.authority());
    let canonical = format!("POST\n{}\n{query}\n{headers}\n{SIGNED_HEADERS}\n{payload}", url.path());
    let scope = format!("{}/{}/{service}/aws4_request", &time[..8], cx.app.upstream.s3_region);
    let signing_key = scope.split('/').try_fold(format!("AWS4{secret}").into_bytes(), hmac)?;
    let to_sign = format!("{ALGORITHM}\n{time}\n{scope}\n{}", hex::encode(Sha256::digest(canonical)));
    let signature = hex::encode(hmac(signing_key, &to_sign)?);
    let authorization = format!(
        "{ALGORITHM} Credential={access}/{scope}, SignedHeaders={SIGNED_HEADERS}, Signature={signature}"
    );
    let call = route
        .into_iter()
        .fold(S3.post(""), Call::flag)
        .header("x-amz-content-sha256", payload)
        .header("x-amz-date", time);
    successful(call.header("authorization", authorization).text(body).send(&cx.app.client, endpoint).await?)
        .await
}
