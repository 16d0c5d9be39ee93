//! AWS's STS and IAM APIs, on the S3 port.
//!
//! `wire` reads requests and writes responses. `api` changes an account's `records`, which `accounts` stores and caches.
//! `sts` issues the session tokens of `token`, and `credentials` turns keys and tokens into callers for [`crate::access`].

mod accounts;
mod api;
mod check;
mod credentials;
pub(super) mod declared;
pub(super) mod fuzzing;
mod import;
mod keys;
mod principals;
mod records;
mod rotation;
mod session_request;
mod sts;
#[cfg(test)]
mod tests;
mod token;
mod web;
mod wire;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use http::request::Parts;
use http::{Method, StatusCode};
use kodiak_auth::Secret;

pub use check::ROUTE as CHECK_ACCESS_ROUTE;
pub use import::ROUTE as IMPORT_USERS_ROUTE;
use keys::Keys;
pub(super) use records::KeyVersion;
use records::account_of_key;
pub(super) use rotation::OldKey;
pub use rotation::ROUTE as CREDENTIALS_ROUTE;
pub use web::{Issuers, WebTokenError};

use super::S3Front;
use super::auth::sigv4::Claim;
use super::auth::{Holder, session_token};
use super::call::bucket_of_host;
use super::error::{Answer, S3Error};
use super::xml::Xml;
use crate::http::{RequestBody, header};
use crate::observe::record;
use crate::policy::{Identity, member_arn};
use crate::rate_limits;
use wire::{Params, Service};

/// The longest policy document, percent-encoded, and the other parameters.
const MAX_BODY: usize = 512 << 10;

type Result<T = ()> = std::result::Result<T, S3Error>;

#[derive(Default)]
pub(super) struct State {
    initial_keys: OnceLock<Arc<Keys>>,
    /// By the ID of their version.
    rotated_keys: parking_lot::RwLock<HashMap<String, Arc<Keys>>>,
    /// The access keys of configured users.
    reserved_keys: OnceLock<BTreeSet<String>>,
    accounts: accounts::Cache,
    /// The last copy of the index of imported keys, if there are any.
    key_index: arc_swap::ArcSwapOption<accounts::Account>,
    sessions: credentials::SessionCache,
    issuers: OnceLock<Arc<dyn Issuers>>,
}

impl State {
    pub(super) fn enable(&self, cluster_secret: &[u8; 32]) {
        self.initial_keys.get_or_init(|| Arc::new(Keys::derive(cluster_secret)));
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.initial_keys.get().is_some()
    }
}

/// The verified signer of an STS or IAM request.
struct Signer {
    access_key: String,
    secret: Secret,
    holder: Holder,
    session: Option<Arc<credentials::Session>>,
}

impl Signer {
    fn arn(&self) -> String {
        let arn = self.holder.identity.as_deref().and_then(Identity::arn);
        arn.map_or_else(|| member_arn(&self.holder.principal), str::to_owned)
    }
}

impl S3Front {
    pub(super) fn is_iam_request(&self, parts: &Parts, query: &[(String, String)]) -> bool {
        parts.uri.path() == "/"
            && (parts.method == Method::POST && query.iter().all(|(name, _)| wire::is_signing(name))
                || matches!(parts.method, Method::GET | Method::POST)
                    && query.iter().any(|(name, _)| name == "Action"))
            && bucket_of_host(header(&parts.headers, "host").unwrap_or(""), &self.settings.domains).is_none()
    }

    pub(super) async fn answer_iam(
        &self,
        parts: Parts,
        query: Vec<(String, String)>,
        body: &mut RequestBody,
        id: &str,
    ) -> Answer {
        let mut service = Service::Sts;
        let result = async {
            let too_long = || wire::invalid(format!("The request is longer than {} KiB.", MAX_BODY >> 10));
            let body = body.collect_up_to(MAX_BODY).await?.ok_or_else(too_long)?;
            let params = Params::parse(&query, &body)?;
            let action = params.action()?;
            service = if sts::ACTIONS.contains(&action) { Service::Sts } else { Service::Iam };
            let operation = (service == Service::Iam).then(|| api::Operation::named(action)).transpose()?;
            record::describe(|names| names.operation.set(action));
            if operation.map_or(action != "GetCallerIdentity", |operation| operation.changes) {
                params.audit(service, action);
            }
            params.check_version(service)?;
            let xml: Xml = if action == "AssumeRoleWithWebIdentity" {
                rate_limits::admit("", "", "").await?;
                self.assume_with_web_identity(&parts, &params).await?
            } else {
                let signer = self.signer(service, &parts, &query, &body).await?;
                rate_limits::admit(&signer.holder.principal.account, &signer.access_key, "").await?;
                match operation {
                    Some(operation) => self.run_iam(operation, &signer, &params).await?,
                    None => self.run_sts(&parts, &signer, &params).await?,
                }
            };
            wire::success(service, action, xml, id)
        };
        result.await.inspect_err(super::audit::error).or_else(|error| wire::failure(service, &error, id))
    }

    async fn signer(
        &self,
        service: Service,
        parts: &Parts,
        query: &[(String, String)],
        body: &[u8],
    ) -> Result<Signer> {
        let incomplete =
            |error: S3Error| wire::bad_request("IncompleteSignature", error.message().to_owned());
        let unsigned = || {
            S3Error::new(StatusCode::FORBIDDEN, "MissingAuthenticationToken", "The request is not signed.")
        };
        let claim =
            Claim::parse_for(service.name(), parts, query, body).map_err(incomplete)?.ok_or_else(unsigned)?;
        let token = session_token(parts, query);
        let (secret, holder) = self.key_holder(&claim.access_key, token).await?;
        // SDKs sign for us-east-1 when they take the endpoint for a global one.
        let verify = |secret: &Secret| claim.verify(parts, secret, &self.keys, (None, self.store.now()));
        let (secret, _) = self.verify_with(&claim.access_key, secret, verify).await.map_err(|error| {
            S3Error::new(StatusCode::FORBIDDEN, "SignatureDoesNotMatch", error.message().to_owned())
        })?;
        let name = holder.identity.as_deref().and_then(Identity::arn).unwrap_or(&holder.principal.user);
        kodiak_listener::access::set_user(name);
        record::describe(|names| names.user.set(name));
        crate::audit::set_caller(&holder.principal, name);
        let session = self.session(&claim.access_key, token).await?;
        Ok(Signer { access_key: claim.access_key, secret, holder, session })
    }

    /// A node of an earlier release would refuse the new credentials.
    async fn require_iam_everywhere(&self) -> Result {
        Ok(self.store.require_current_level("IAM and STS").await?)
    }
}
