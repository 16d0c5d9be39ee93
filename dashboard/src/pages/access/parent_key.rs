//! The S3 key with which the dashboard creates a user's limited keys and calls IAM and STS.
//!
//! A limited key takes its user's current roles from the key that signed its creation, and ends with that key. Each
//! user gets a separate one in each project, so that replacing an everyday key does not disconnect applications.

use kodiak_auth::Secret;
use serde_json::json;

use super::s3_keys::{S3_KEYS, S3Key};
use crate::api::Service::Identity;
use crate::context::Context;
use crate::error::Result;
use crate::s3::sign::KeyPair;
use crate::session::random_secret;

const PREFIX: &str = "parent-";

pub fn is_parent(access_key: &str) -> bool {
    access_key.starts_with(PREFIX)
}

/// A login by key uses its own.
pub async fn find_or_create(cx: &Context) -> Result<KeyPair> {
    if let Some(key) = cx.key() {
        return Ok(key.pair.clone());
    }
    let keys: Vec<S3Key> = S3_KEYS.all(cx, &[]).await?;
    let fits = |key: &S3Key| is_parent(&key.access) && key.tenant_id.as_ref() == Some(cx.project());
    if let Some(key) = keys.into_iter().find(fits) {
        return Ok(KeyPair { access: key.access, secret: Secret::new(key.secret) });
    }
    // A fixed name would revive the limited keys of a deleted parent.
    let access = format!("{PREFIX}{}", hex::encode(rand::random::<[u8; 12]>()));
    let secret = random_secret().expose().to_owned();
    let blob = json!({ "access": access, "secret": secret }).to_string();
    let credential =
        json!({ "type": "ec2", "user_id": cx.session.user.id, "project_id": cx.project(), "blob": blob });
    cx.send(Identity.post("/credentials").json(json!({ "credential": credential }))).await?;
    Ok(KeyPair { access, secret: Secret::new(secret) })
}
