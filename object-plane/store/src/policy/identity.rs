//! The policies that come with a caller: those of its IAM user or role, and those of its session.

use std::collections::BTreeMap;
use std::sync::Arc;

use kodiak_auth::Principal;
use serde::{Deserialize, Serialize};

use super::{Action, Decision, Fact, Policy, Request};

/// With the value `true`, this tag of an IAM user or role selects the rules in `s3/access/minio.rs`.
pub const MINIO_TAG: &str = "minio-compatible";

/// Tags by their lowercase keys.
pub type Tags = BTreeMap<String, String>;

#[derive(Clone, Debug)]
pub struct NamedPolicy {
    /// A phrase such as `the session policy`.
    pub name: String,
    pub policy: Arc<Policy>,
}

/// An IAM user or role.
#[derive(Debug)]
pub struct Entity {
    /// It neither owns nor reads its account. Its user is the unique ID, so a grant to a name never reaches it.
    pub principal: Principal,
    pub is_role: bool,
    pub id: String,
    pub name: String,
    pub arn: String,
    /// The ID and name of the account's project. They may be outdated, so only a Deny matches them.
    pub account_aliases: Vec<String>,
    pub tags: Tags,
    /// Including those of a user's groups.
    pub policies: Vec<NamedPolicy>,
}

/// What conditions can test of a session. A session that narrows itself keeps these unchanged.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SessionFacts {
    /// Seconds since 1970.
    pub issued: u64,
    /// The `assumed-role` ARN and the `aws:userid` of a role's session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assumed: Option<(String, String)>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tags: Tags,
    /// Further condition keys by their lowercase names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub values: BTreeMap<String, Vec<String>>,
}

/// The session policies of one STS call. One of them must allow a request.
#[derive(Clone, Debug)]
pub struct Limit {
    pub policies: Vec<NamedPolicy>,
    /// Tags that no trust policy has approved. Only these policies see them.
    pub tags: Tags,
}

/// An IAM user, or a session of any user or of a role.
#[derive(Debug, Default)]
pub struct Identity {
    pub entity: Option<Arc<Entity>>,
    pub session: Option<Arc<SessionFacts>>,
    pub limits: Arc<[Limit]>,
}

/// The part of a [`Request`] that depends on the caller's [`Identity`].
#[derive(Clone, Copy, Default)]
pub struct Caller<'a> {
    pub identity: Option<&'a Identity>,
    /// Whether a policy of the IAM user or role allows the request.
    pub(crate) permitted: bool,
    limit: Option<&'a Limit>,
}

/// A statement that applies to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Match<'a> {
    pub policy: &'a str,
    pub(crate) statement: &'a str,
}

/// What a caller's own policies say of a request that none of them denies.
#[derive(Clone, Copy, Default)]
pub(crate) struct Permissions<'a> {
    pub(crate) grant: Option<Match<'a>>,
    pub(crate) exceeds_session: bool,
}

impl<'a> Caller<'a> {
    pub fn of(identity: Option<&'a Identity>) -> Caller<'a> {
        Caller { identity, ..Caller::default() }
    }

    pub fn entity(self) -> Option<&'a Entity> {
        self.identity?.entity.as_deref()
    }

    pub(super) fn session(self) -> Option<&'a SessionFacts> {
        self.identity?.session.as_deref()
    }

    pub(super) fn tag(self, key: &str) -> Option<&'a str> {
        let of_limit = self.limit.and_then(|limit| limit.tags.get(key));
        let tag = of_limit.or_else(|| self.session()?.tags.get(key)).or_else(|| self.entity()?.tags.get(key));
        tag.map(String::as_str)
    }

    /// Evaluates the caller's own policies. The error is a statement that denies the request.
    pub(crate) fn permissions(self, request: &Request<'_>) -> Result<Permissions<'a>, Match<'a>> {
        let Some(identity) = self.identity else { return Ok(Permissions::default()) };

        let grant = first_grant(identity.own_policies(), request)?;
        let mut exceeds_session = false;
        for limit in identity.limits.iter() {
            let caller = Caller { limit: Some(limit), ..self };
            exceeds_session |= first_grant(&limit.policies, &Request { caller, ..*request })?.is_none();
        }
        Ok(Permissions { grant, exceeds_session })
    }
}

fn first_grant<'a>(
    policies: &'a [NamedPolicy],
    request: &Request<'_>,
) -> Result<Option<Match<'a>>, Match<'a>> {
    let mut grant = None;
    for NamedPolicy { name, policy } in policies {
        match policy.decide(request) {
            (Decision::Deny, statement) => return Err(Match { policy: name, statement }),
            (Decision::Allow, statement) => grant = grant.or(Some(Match { policy: name, statement })),
            (Decision::Neither, _) => {}
        }
    }
    Ok(grant)
}

impl Identity {
    /// `None` for the session of a configured or Keystone user.
    pub fn arn(&self) -> Option<&str> {
        Some(self.assumed().map_or(&self.entity.as_ref()?.arn, |(arn, _)| arn))
    }

    pub fn user_id(&self) -> Option<&str> {
        Some(self.assumed().map_or(&self.entity.as_ref()?.id, |(_, id)| id))
    }

    fn assumed(&self) -> Option<&(String, String)> {
        self.session.as_ref()?.assumed.as_ref()
    }

    fn own_policies(&self) -> &[NamedPolicy] {
        self.entity.as_ref().map_or(&[], |entity| &entity.policies)
    }

    /// Whether the decision on `action` can depend on `fact`.
    pub fn uses(&self, fact: Fact, action: Action) -> bool {
        let of_session = self.limits.iter().flat_map(|limit| &limit.policies);
        self.own_policies().iter().chain(of_session).any(|named| named.policy.uses(fact, action))
    }
}
