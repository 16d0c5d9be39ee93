//! The routes that create, list and revoke the limited keys of the caller's account.

use http::{Method, Response, StatusCode};
use kodiak_iam::limited::Terms;
use kodiak_iam::limited::manage::{invalid, revoke};
use serde::Serialize;

use super::S3Front;
use super::call::Call;
use super::error::{Answer, S3Error};
use super::response::gone;
use crate::http::{RequestBody, decode_text, full};
use crate::store::StoreError;

/// The query parameter that selects the key routes: `GET`, `POST` and `DELETE /?kodiak-keys`.
pub const ROUTE: &str = "kodiak-keys";
const MAX_BODY: usize = 16 << 10;

pub(super) fn parse_terms(body: &[u8]) -> Result<Terms, S3Error> {
    let text = Some(body).filter(|body| body.len() <= MAX_BODY).and_then(decode_text);
    Terms::parse(&text.ok_or_else(|| invalid(format!("expected at most {MAX_BODY} bytes of JSON")))?)
}

impl S3Front {
    /// Turns limited keys, IAM and STS on. Every node must pass the same `cluster_secret`. Only the first call has an effect.
    pub fn enable_limited_keys(&self, cluster_secret: &[u8; 32]) {
        self.iam.enable(cluster_secret);
    }

    pub(in crate::s3) async fn manage_keys(&self, call: &Call, body: &mut RequestBody) -> Answer {
        if call.is_restricted() || !call.principal.owns(&call.principal.account) {
            return Err(S3Error::denied(
                "Only an owner of the account, with an unlimited key, can manage keys.",
            ));
        }
        match (&call.method, call.query(ROUTE).unwrap_or("")) {
            (&Method::GET, "") => json(&self.iam.list_keys(&call.principal.account).await?),
            (&Method::POST, "") => self.create_key(call, body).await,
            (&Method::DELETE, access_key) => self.revoke_key(&call.principal.account, access_key).await,
            _ => Err(S3Error::method_not_allowed()),
        }
    }

    async fn create_key(&self, call: &Call, body: &mut RequestBody) -> Answer {
        let terms = parse_terms(&self.receive_xml(call, body).await?)?;
        let parent = self.parent_key(call).await?;
        json(&self.iam.create_key(&call.principal, parent, terms).await?)
    }

    /// The access key that signed the request.
    pub(in crate::s3) async fn parent_key(&self, call: &Call) -> Result<String, S3Error> {
        let unsigned =
            || S3Error::invalid_request("Sign this request in an AWS4-HMAC-SHA256 Authorization header.");
        let credential = call.header("authorization").and_then(|value| value.split_once("Credential="));
        let (access_key, _) = credential.and_then(|(_, rest)| rest.split_once('/')).ok_or_else(unsigned)?;
        if self.iam.credential(access_key).await?.principal.user != call.principal.user {
            return Err(unsigned());
        }
        Ok(access_key.to_owned())
    }

    async fn revoke_key(&self, account: &str, access_key: &str) -> Answer {
        match revoke(&self.store, account, access_key).await {
            Err(StoreError::NoContainer) => {
                let message = format!("The account has no limited key {access_key:?}.");
                Err(S3Error::new(StatusCode::NOT_FOUND, "NoSuchEntity", message))
            }
            revoked => revoked.map_err(S3Error::from).and_then(|()| gone()),
        }
    }

    /// rclone creates the bucket before it uploads, and continues only if told that the bucket is already its own.
    pub(super) async fn refuse_existing_bucket(&self, call: &Call) -> Result<(), S3Error> {
        let (account, bucket) = (call.account(), call.bucket());
        let is_own = call.scope.as_ref().is_some_and(|scope| scope.covers_bucket(account, bucket));
        if is_own && self.store.find_bucket(account, bucket).await?.is_some() {
            return Err(S3Error::bucket_exists().with("BucketName", bucket));
        }
        Ok(())
    }
}

pub(in crate::s3) fn json(value: &impl Serialize) -> Answer {
    let body = serde_json::to_string(value).map_err(|_| S3Error::internal())?;
    let builder = Response::builder()
        .header("content-type", "application/json")
        .header("cache-control", "no-store")
        .header("content-length", body.len());
    Ok(builder.body(full(body))?)
}
