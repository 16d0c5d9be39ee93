//! A request as S3 sees it: whose, of which bucket and key, with which parameters.

use std::sync::Arc;

use http::request::Parts;
use http::{HeaderMap, Method};
use kodiak_auth::Principal;
use kodiak_storage_api::{Directory, ObjectPath};
use percent_encoding::percent_decode_str;

use super::S3Settings;
use super::access::Supplied;
use super::auth::Sender;
use super::auth::sigv4::{Payload, Verified};
use super::error::S3Error;
use crate::access::{Delegated, Requester, account_of, bucket_owner_id};
use crate::http::{Client, header};
use crate::policy::{Action, Fact, Identity, Policy, Scope, Signature};
pub(super) use crate::store::valid_bucket_name;

/// Longest key, bytes.
pub(super) const MAX_KEY: usize = 1024;

/// An authenticated or anonymous request.
#[derive(Debug, Clone)]
pub(super) struct Call {
    pub(super) method: Method,
    /// The bucket's bare name, once the request is resolved.
    pub(super) bucket: Option<String>,
    pub(super) key: Option<String>,
    pub(super) query: Vec<(String, String)>,
    pub(super) headers: HeaderMap,
    /// The request id and client address, for event notifications.
    pub(super) context: Option<Arc<crate::http::RequestContext>>,
    pub(super) client: Client,
    pub(super) region: String,
    /// The default value, with an empty user, for an anonymous request.
    pub(super) principal: Principal,
    /// The limits of the access key.
    pub(super) scope: Option<Arc<Scope>>,
    pub(super) identity: Option<Arc<Identity>>,
    pub(super) signature: Option<Signature>,
    pub(super) payload: Payload,
    pub(super) verified: Verified,
    /// The name that the client sent, if it includes the account.
    pub(super) qualified: Option<String>,
    /// The bucket's record, which is read once. `None` if the bucket does not exist.
    pub(super) record: Option<Arc<Directory>>,
    pub(super) policy: Option<Arc<Policy>>,
    /// The action that an opened object is checked against. No object can be opened while it is `None`.
    pub(super) action: Option<Action>,
    pub(super) supplied: Supplied,
    /// The headers that record the owner and ACL of an uploaded object.
    pub(super) stamp: Vec<(String, String)>,
}

impl Call {
    pub(super) fn new(
        parts: Parts,
        query: Vec<(String, String)>,
        settings: &S3Settings,
        sender: Sender,
    ) -> Result<Call, S3Error> {
        let Sender { principal, scope, identity, signature, payload, verified, .. } = sender;
        let path = percent_decode_str(parts.uri.path()).decode_utf8();
        let path = path.map_err(|_| S3Error::invalid_uri())?;
        if path.contains('\0') {
            return Err(S3Error::invalid_uri());
        }
        let path = path.strip_prefix('/').unwrap_or(&path);
        let whole = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        let host = header(&parts.headers, "host").unwrap_or("");
        let (bucket, key) = match bucket_of_host(host, &settings.domains) {
            Some(bucket) => (Some(bucket), whole(path)),
            None => match path.split_once('/') {
                Some((bucket, key)) => (whole(bucket), whole(key)),
                None => (whole(path), None),
            },
        };
        if key.as_ref().is_some_and(|key| key.len() > MAX_KEY) {
            return Err(S3Error::key_too_long());
        }
        Ok(Call {
            method: parts.method,
            bucket,
            key,
            query,
            client: Client::of(&parts.extensions),
            headers: parts.headers,
            region: settings.region.clone(),
            context: parts.extensions.get().cloned(),
            principal,
            scope,
            identity,
            signature,
            payload,
            verified,
            qualified: None,
            record: None,
            policy: None,
            action: None,
            supplied: Supplied::default(),
            stamp: Vec::new(),
        })
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        header(&self.headers, name)
    }

    /// A query parameter.
    pub(super) fn query(&self, name: &str) -> Option<&str> {
        self.query.iter().find(|(n, _)| n == name).map(|(_, v)| v.as_str())
    }

    /// All query parameters, as name and value.
    pub(super) fn parameters(&self) -> impl Iterator<Item = (&str, &str)> {
        self.query.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.query(name).is_some()
    }

    pub(super) fn is_anonymous(&self) -> bool {
        self.principal.user.is_empty()
    }

    pub(super) fn requester(&self) -> Requester<'_> {
        let principal = (!self.is_anonymous()).then_some(&self.principal);
        Requester {
            principal,
            scope: self.scope.as_deref(),
            identity: self.identity.as_deref(),
            delegated: Delegated::Nothing,
        }
    }

    /// Whether a limited key, an IAM user or a session signed the request.
    pub(super) fn is_restricted(&self) -> bool {
        self.scope.is_some() || self.identity.is_some()
    }

    /// The caller in logs and events: an ARN for IAM users and roles, and `account:user` otherwise.
    pub(super) fn caller_name(&self) -> &str {
        self.identity.as_deref().and_then(Identity::arn).unwrap_or(&self.principal.user)
    }

    /// Whether the bucket or the caller may have a policy.
    pub(super) fn has_policies(&self) -> bool {
        self.policy.is_some() || self.identity.is_some()
    }

    /// Whether the decision on `action` can depend on `fact`.
    pub(super) fn policies_use(&self, fact: Fact, action: Action) -> bool {
        self.policy.as_ref().is_some_and(|policy| policy.uses(fact, action))
            || self.identity.as_ref().is_some_and(|identity| identity.uses(fact, action))
    }

    /// The account that holds the bucket, or the signer's if there is no bucket.
    pub(super) fn account(&self) -> &str {
        self.record.as_deref().map_or(&self.principal.account, account_of)
    }

    /// The ID of the bucket's owner in responses to this client.
    pub(super) fn owner_id(&self) -> &str {
        bucket_owner_id(&self.principal, self.account(), self.record.as_deref())
    }

    /// The bucket's name for responses and URLs.
    pub(super) fn bucket_as_sent(&self) -> &str {
        self.qualified.as_deref().unwrap_or(self.bucket())
    }

    pub(super) fn missing_bucket(&self) -> S3Error {
        let valid =
            valid_bucket_name(self.bucket()) || super::access::split_qualified(self.bucket()).is_some();
        let error = if valid { S3Error::no_such_bucket() } else { S3Error::invalid_bucket_name() };
        error.with("BucketName", self.bucket())
    }

    /// The bucket's name; empty where there is none.
    pub(super) fn bucket(&self) -> &str {
        self.bucket.as_deref().unwrap_or("")
    }

    /// The key; empty where there is none.
    pub(super) fn key(&self) -> &str {
        self.key.as_deref().unwrap_or("")
    }

    pub(super) fn path(&self) -> ObjectPath {
        ObjectPath::new(self.account(), self.bucket(), self.key())
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(self.method, Method::GET | Method::HEAD)
    }

    pub(super) fn is_head(&self) -> bool {
        self.method == Method::HEAD
    }
}

/// The bucket of a virtual host, if the host is one of the domains'.
pub(super) fn bucket_of_host(host: &str, domains: &[String]) -> Option<String> {
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    let bucket = domains.iter().find_map(|domain| name.strip_suffix(domain.as_str())?.strip_suffix('.'))?;
    (!bucket.is_empty()).then(|| bucket.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_virtual_host_names_the_bucket() {
        let domains = ["s3.example.com".to_owned(), "localhost".to_owned()];
        assert_eq!(bucket_of_host("b.c.s3.example.com:80", &domains), Some("b.c".into()));
        assert_eq!(bucket_of_host("b.localhost", &domains), Some("b".into()));
        assert_eq!(bucket_of_host("s3.example.com", &domains), None);
        assert_eq!(bucket_of_host("127.0.0.1:8080", &domains), None);
    }

    #[test]
    fn bucket_names_follow_the_rules() {
        for good in ["abc", "a-b.c1", "0bucket"] {
            assert!(valid_bucket_name(good), "{good}");
        }
        for bad in ["ab", "Abc", "a_b", "a..b", ".abc", "-abc", "abc-", "127.0.0.1", &"x".repeat(64)] {
            assert!(!valid_bucket_name(bad), "{bad}");
        }
    }
}
