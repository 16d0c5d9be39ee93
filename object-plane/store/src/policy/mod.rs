//! The IAM policy language, for bucket, identity, session and trust policies. This module does no I/O.
//!
//! `parse` validates a document and compiles it into statements. Evaluation matches actions by bit set, asks the
//! [`Context`] only for the condition keys that a matching statement uses, and does not allocate.

mod action;
mod condition;
mod exclusions;
mod identity;
mod json;
mod key;
mod parse;
mod pattern;
mod principal;
mod public;
mod resource;
mod scope;
#[cfg(test)]
mod tests;

use kodiak_auth::Principal;
use kodiak_storage_api::Timestamp;

pub use action::Action;
pub(crate) use identity::Match;
pub use identity::{Caller, Entity, Identity, Limit, MINIO_TAG, NamedPolicy, SessionFacts, Tags};
pub use json::minify;
pub use parse::{MAX_BYTES, Malformed, PolicyKind};
pub use principal::{Listed, MEMBER_PATH, account_id, account_number, is_in, is_number, member_arn};
pub use scope::Scope;

use crate::request::Client;
use crate::store::BucketSetting;
use action::Actions;
use condition::Condition;

use principal::Principals;
use resource::Resources;

/// One action on one resource.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    /// `None` for an anonymous request.
    pub principal: Option<&'a Principal>,
    pub caller: Caller<'a>,
    pub action: Action,
    /// The storage account that holds the bucket, such as `AUTH_test`.
    pub account: &'a str,
    /// The unqualified bucket name. Empty for `ListAllMyBuckets`. For an STS action, the role's ARN.
    pub bucket: &'a str,
    /// The object key. `None` for an action on the bucket.
    pub key: Option<&'a str>,
    pub context: &'a dyn Context,
}

impl Request<'_> {
    /// Whether the caller is in another account than the resource.
    fn is_foreign(&self) -> bool {
        self.principal.is_some_and(|principal| principal.account != self.account)
    }
}

/// The facts that condition keys are derived from.
pub trait Context {
    fn client(&self) -> Client;

    fn now(&self) -> Timestamp;

    /// A request header by its lowercase S3 name, such as `x-amz-acl` or `referer`.
    fn header(&self, name: &str) -> Option<&str>;

    /// A query parameter by its S3 name, such as `prefix` or `versionId`.
    fn query(&self, name: &str) -> Option<&str>;

    /// `None` unless the request has an S3 signature.
    fn signature(&self) -> Option<Signature> {
        None
    }

    /// The tags of the stored object. Needed only if [`Policy::uses`] reports [`Fact::ExistingTags`].
    fn existing_tags(&self) -> &[(String, String)] {
        &[]
    }

    /// The tags that the request sets, in a header or its body. Needed only for [`Fact::RequestTags`].
    fn request_tags(&self) -> &[(String, String)] {
        &[]
    }

    /// The region that this server is configured with.
    fn region(&self) -> Option<&str> {
        None
    }

    /// Whether the request starts a multipart upload or sends a part, which creates no object yet.
    fn is_upload_step(&self) -> bool {
        false
    }

    /// Whether all accounts share one namespace of buckets.
    fn has_global_names(&self) -> bool {
        false
    }

    /// The values of a condition key of an STS or CreateBucket request, by its lowercase name.
    fn values(&self, _key: &str) -> Option<&[String]> {
        None
    }
}

/// How a request was signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Signature {
    pub v4: bool,
    pub place: SignaturePlace,
    /// The time that the signature states. Version 2 URLs state none.
    pub signed_at: Option<Timestamp>,
}

/// The part of the request that holds the signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SignaturePlace {
    Header,
    Query,
    Form,
}

/// Context that costs a read or a parse, so the caller supplies it only to policies that use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fact {
    ExistingTags,
    RequestTags,
    /// The `x-amz-object-lock-*` headers. PutObjectRetention and PutObjectLegalHold have these values in the body.
    ObjectLock,
}

/// The result of evaluating a policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    Allow,
    /// An explicit deny, which overrides every grant.
    Deny,
    /// No statement applies.
    Neither,
}

/// A compiled policy.
#[derive(Debug)]
pub struct Policy {
    /// Deny statements come first, so the first match decides.
    statements: Vec<Statement>,
    /// For each [`Fact`], the actions of the statements that use it.
    facts: [Actions; 3],
    public: bool,
}

#[derive(Debug)]
struct Statement {
    /// Its position from 1, and its `Sid`.
    label: String,
    allows: bool,
    actions: Actions,
    principals: Principals,
    resources: Resources,
    /// The statement has `NotResource`.
    other_resources: bool,
    conditions: Vec<Condition>,
}

impl Policy {
    pub(crate) fn evaluate(&self, request: &Request<'_>) -> Decision {
        self.decide(request).0
    }

    /// The decision, and the label of the statement that made it.
    pub fn decide(&self, request: &Request<'_>) -> (Decision, &str) {
        match self.statements.iter().find(|statement| statement.applies(request)) {
            Some(statement) if statement.allows => (Decision::Allow, &statement.label),
            Some(statement) => (Decision::Deny, &statement.label),
            None => (Decision::Neither, ""),
        }
    }

    /// Whether the decision on `action` can depend on `fact`.
    pub fn uses(&self, fact: Fact, action: Action) -> bool {
        self.facts[fact as usize].contains(action)
    }

    /// Each principal that a Deny statement names, with the statement's label.
    pub fn denied_principals(&self) -> Vec<(&str, &Listed)> {
        let mut denied = Vec::new();
        for statement in self.statements.iter().filter(|statement| !statement.allows) {
            denied.extend(
                statement.principals.targets().iter().map(|listed| (statement.label.as_str(), listed)),
            );
        }
        denied
    }

    /// Whether the policy is public by the definition of S3 Block Public Access.
    pub fn is_public(&self) -> bool {
        self.public
    }

    /// Whether an unsigned request could be allowed. A grant to one network is not public, but admits them.
    pub fn allows_anonymous(&self) -> bool {
        self.statements.iter().any(Statement::allows_everyone)
    }
}

impl Statement {
    fn applies(&self, request: &Request<'_>) -> bool {
        self.actions.contains(request.action)
            && self.resources.include(request, self.allows != self.other_resources) != self.other_resources
            && self.principals.include(request, self.allows)
            && self.conditions.iter().all(|condition| condition.holds(request, self.allows))
    }
}

impl BucketSetting for Policy {
    const HEADER: &'static str = "x-container-sysmeta-s3-policy";

    fn decode(stored: &str) -> Result<Policy, String> {
        Policy::parse(stored, None).map_err(|Malformed(why)| why)
    }
}
