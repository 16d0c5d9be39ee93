//! AWS's STS and IAM APIs, on the S3 port.
//!
//! This module verifies a request's signature and passes it to [`kodiak_iam::Iam`]. `routes` has Kodiak's own routes, and
//! `declared` the IAM part of `kodiak apply`.

pub(super) mod declared;
mod routes;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use http::request::Parts;
use http::{Method, StatusCode};
use kodiak_auth::Secret;
use kodiak_iam::wire::{self, Params, Service};
use kodiak_iam::{Issuers, MAX_BODY, Signer, api, sts};

pub use routes::{CHECK_ACCESS_ROUTE, CREDENTIALS_ROUTE, IMPORT_USERS_ROUTE};

use super::S3Front;
use super::auth::session_token;
use super::auth::sigv4::Claim;
use super::call::bucket_of_host;
use super::error::{Answer, S3Error};
use super::xml::Xml;
use crate::http::{RequestBody, header};
use crate::observe::record;
use crate::policy::Identity;
use crate::rate_limits;

type Result<T = ()> = std::result::Result<T, S3Error>;

impl S3Front {
    /// Lets accounts trust these issuers. Only the first call has an effect.
    pub fn trust_issuers(&self, issuers: Arc<dyn Issuers>) {
        self.iam.trust_issuers(issuers);
    }

    /// Names the access keys of the configured users, which no imported key can then hide. Only the first call has an effect.
    pub fn reserve_access_keys(&self, access_keys: BTreeSet<String>) {
        self.iam.reserve_access_keys(access_keys);
    }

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
                self.iam.assume_with_web_identity(&parts, &params).await?
            } else {
                let signer = self.signer(service, &parts, &query, &body).await?;
                rate_limits::admit(&signer.holder.principal.account, &signer.access_key, "").await?;
                match operation {
                    Some(operation) => self.iam.run_iam(operation, &signer, &params).await?,
                    None => self.iam.run_sts(&parts, &signer, &params).await?,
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
        let (secret, _) = self.iam.verify_with(&claim.access_key, secret, verify).await.map_err(|error| {
            S3Error::new(StatusCode::FORBIDDEN, "SignatureDoesNotMatch", error.message().to_owned())
        })?;
        let name = holder.identity.as_deref().and_then(Identity::arn).unwrap_or(&holder.principal.user);
        kodiak_listener::access::set_user(name);
        record::describe(|names| names.user.set(name));
        crate::audit::set_caller(&holder.principal, name);
        let session = self.iam.session(&claim.access_key, token).await?;
        Ok(Signer { access_key: claim.access_key, secret, holder, session })
    }
}
