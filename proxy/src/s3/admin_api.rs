//! The admin API on the S3 port: `POST /_admin/v1/COMMAND`. This module authenticates its callers, and the node runs the
//! commands.
//!
//! It also serves the admin keys that are no credential for ordinary requests. Their requests never reach a handler of
//! objects.

use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use http::request::Parts;
use http::{Method, Response};
use kodiak_auth::Principal;
pub use kodiak_aws::S3Error;
pub use kodiak_iam::Iam;
use kodiak_iam::admin_keys::is_admin_key;
pub use kodiak_iam::admin_keys::{AdminKey, AdminKeys, Invitation, Scope};
pub use kodiak_iam::api::shortcuts::UserSummary;

use super::admin::AdminRoute;
use super::auth::sigv4::{Claim, Payload};
use super::auth::{Holder, Sender};
use super::call::Call;
use super::error::Answer;
use super::operation::Operation;
use super::{S3Front, audit, observe};
use crate::http::{RequestBody, ResponseBody};
use crate::policy::{Signature, SignaturePlace};

/// The first segment of the API's paths. It is not a valid bucket name.
pub const ROOT: &str = "_admin";
/// The path below [`ROOT`] of the API's description.
pub const DOCUMENT: &str = "openapi.json";
/// How the path of a command continues below [`ROOT`].
pub const VERSION: &str = "v1/";
const MAX_BODY: usize = 512 << 10;

/// An authenticated request of an administrator.
#[non_exhaustive]
pub struct AdminRequest {
    /// The part after [`ROOT`].
    pub path: String,
    /// The command's parameters.
    pub body: Bytes,
    /// The signer.
    pub principal: Principal,
    /// The signer's record, if it is an admin key.
    pub key: Option<AdminKey>,
    /// The store is unavailable, so `key` may have been revoked.
    pub is_unconfirmed: bool,
    /// The client's address.
    pub address: IpAddr,
    /// The connection is encrypted, or comes from this machine.
    pub is_private: bool,
}

/// Authorizes and runs the API's requests.
#[async_trait]
pub trait AdminApi: Send + Sync {
    /// Responds to one request.
    async fn respond(&self, request: AdminRequest) -> Result<Response<ResponseBody>, S3Error>;
}

/// What is known of a signer that is an admin key.
struct Signer {
    key: AdminKey,
    is_unconfirmed: bool,
}

/// No operation of S3 is a `POST` to a key without a query.
pub(super) fn is_request(call: &Call) -> bool {
    call.bucket() == ROOT
        && call.query.is_empty()
        && match call.method {
            Method::POST => true,
            Method::GET => call.key() == DOCUMENT,
            _ => false,
        }
}

/// Whether one of Kodiak's own routes shows neither secrets nor contents, and changes nothing.
fn is_harmless(route: AdminRoute, parameter: &str, call: &Call) -> bool {
    match route {
        AdminRoute::Trace | AdminRoute::Top | AdminRoute::Usage | AdminRoute::Explain => true,
        AdminRoute::Audit
        | AdminRoute::Keys
        | AdminRoute::Credentials
        | AdminRoute::CheckAccess
        | AdminRoute::Apply => call.method == Method::GET,
        AdminRoute::Transfers | AdminRoute::Moves => call.query(parameter) == Some("status"),
        AdminRoute::Keyring | AdminRoute::Rewind | AdminRoute::ImportUsers => false,
    }
}

impl S3Front {
    /// Serves the admin API. Only the first call has an effect.
    #[doc(hidden)]
    pub fn serve_admin_api(&self, api: Arc<dyn AdminApi>) {
        self.admin_api.get_or_init(|| api);
    }

    /// The users and keys of this front, for the commands that manage admin keys.
    #[doc(hidden)]
    pub fn iam(&self) -> &Iam {
        &self.iam
    }

    /// For a signer that has passed the ordinary authentication.
    pub(super) async fn answer_admin_api(
        &self,
        call: &Call,
        access_key: &str,
        body: &mut RequestBody,
    ) -> Answer {
        let mut signer = None;
        if is_admin_key(access_key) {
            signer = Some(Signer { key: self.iam.admin_key(access_key).await?, is_unconfirmed: false });
        } else if call.is_restricted() || !call.principal.reseller_admin {
            if !call.is_anonymous() {
                audit::describe(call, "RunCommand", call.key());
            }
            return Err(S3Error::denied("The admin API needs an admin key, or the root key."));
        }
        self.pass_to_admin_api(call, signer, body).await
    }

    async fn pass_to_admin_api(&self, call: &Call, signer: Option<Signer>, body: &mut RequestBody) -> Answer {
        let api = self.admin_api.get().ok_or_else(S3Error::not_implemented)?;
        observe::admin_route(ROOT);
        let is_private = call.client.secure || call.client.address.is_loopback();
        let is_signed = call.signature.is_some_and(|it| it.v4 && it.place == SignaturePlace::Header);
        if !is_signed || !(is_private || matches!(call.payload, Payload::Sha256(_))) {
            return Err(S3Error::denied("Sign the request and its body in an AWS4-HMAC-SHA256 header."));
        }

        let body = self.receive_xml(call, body).await?;
        if body.len() > MAX_BODY {
            return Err(S3Error::too_long("request", MAX_BODY));
        }
        let request = AdminRequest {
            path: call.key().to_owned(),
            body,
            principal: call.principal.clone(),
            is_unconfirmed: signer.as_ref().is_some_and(|signer| signer.is_unconfirmed),
            key: signer.map(|signer| signer.key),
            address: call.client.address,
            is_private,
        };
        // The node records the commands that it runs.
        api.respond(request).await.inspect_err(|error| {
            if error.status == http::StatusCode::FORBIDDEN {
                audit::describe(call, "RunCommand", call.key());
            }
        })
    }

    /// Serves a request whose ordinary authentication has failed with `error`, if an admin key may still make it.
    pub(super) async fn answer_limited_admin(
        &self,
        parts: Parts,
        query: Vec<(String, String)>,
        body: &mut RequestBody,
        error: S3Error,
    ) -> Answer {
        let in_header = parts.headers.contains_key(http::header::AUTHORIZATION);
        let claim = Claim::parse(&parts, &query).ok().flatten();
        let Some(claim) = claim.filter(|claim| in_header && is_admin_key(&claim.access_key)) else {
            return Err(error);
        };
        let is_unconfirmed = error.status.is_server_error();
        let key = match is_unconfirmed {
            true => self.iam.last_known_admin_key(&claim.access_key),
            false => self.iam.admin_key(&claim.access_key).await.ok(),
        };
        let Some(key) = key else { return Err(error) };

        let secret = self.iam.admin_secret(&key).await?;
        let verified =
            claim.verify(&parts, &secret, &self.keys, (self.required_region(), self.store.now()))?;
        self.iam.note_admin_key_use(&claim.access_key);
        let signature = Signature { v4: true, place: SignaturePlace::Header, signed_at: claim.signed_at() };
        let sender = Sender::of(Holder::of(key.principal()), Some(signature));
        sender.name_in_access_log();
        let call =
            Call::new(parts, query, &self.settings, Sender { payload: claim.payload, verified, ..sender })?;
        observe::call(&call, &claim.access_key);

        if is_request(&call) {
            return self.pass_to_admin_api(&call, Some(Signer { key, is_unconfirmed }), body).await;
        }
        if is_unconfirmed || key.invited_until.is_some() {
            return Err(error);
        }
        self.answer_within_scope(key.scope, &call, body).await
    }

    async fn answer_within_scope(&self, scope: Scope, call: &Call, body: &mut RequestBody) -> Answer {
        match (scope, AdminRoute::of(call)) {
            (Scope::Apply, Some((AdminRoute::Apply, parameter))) => {
                observe::admin_route(parameter);
                return Box::pin(self.answer_apply_key(call, body)).await;
            }
            (Scope::ReadOnly, Some((route, parameter))) if is_harmless(route, parameter, call) => {
                return self.answer_admin(route, parameter, call, body).await;
            }
            (Scope::ReadOnly, None) if matches!(Operation::parse(call), Ok(Operation::ListBuckets)) => {
                super::options::check(call, Operation::ListBuckets)?;
                return self.list_buckets(call).await;
            }
            _ => {}
        }

        if !call.is_read() {
            let route = AdminRoute::of(call).map(|(_, parameter)| parameter);
            audit::describe(call, "ExceedKeyScope", route.unwrap_or(call.bucket()));
        }
        Err(S3Error::denied(match scope {
            Scope::Apply => "This admin key may only run `kodiak apply` and `kodiak export`.",
            _ if call.is_read() => "This admin key is read-only, and cannot see objects or secrets.",
            _ => "This admin key is read-only, and cannot change anything.",
        }))
    }
}
