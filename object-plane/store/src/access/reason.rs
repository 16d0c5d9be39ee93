//! The rule that decided a request.

use std::fmt;

use super::Verdict;
use crate::policy::Match;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason<'a> {
    Deny(Match<'a>),
    OutsideScope,
    ExceedsSession,
    NoIdentityPolicy,
    ForeignObject,
    PublicAccessBlock,
    NoGrant,
    Allow(Match<'a>),
    AccountRole,
    ObjectOwner,
    Acl,
}

impl Reason<'_> {
    pub fn verdict(self) -> Verdict {
        use Reason::*;
        match self {
            Deny(_) => Verdict::Denied,
            OutsideScope | ExceedsSession | NoIdentityPolicy | ForeignObject | PublicAccessBlock
            | NoGrant => Verdict::NotGranted,
            Allow(_) | AccountRole | ObjectOwner | Acl => Verdict::Allowed,
        }
    }
}

impl fmt::Display for Reason<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = match self {
            Reason::Deny(Match { policy, statement }) => {
                &format!("Statement {statement} of {policy} denies it.")
            }
            Reason::Allow(Match { policy, statement }) => {
                &format!("Statement {statement} of {policy} allows it.")
            }
            Reason::OutsideScope => "It is outside the bucket, prefix or actions of the limited key.",
            Reason::ExceedsSession => "No session policy allows it.",
            Reason::NoIdentityPolicy => "No policy of the IAM user or role allows it.",
            Reason::ForeignObject => "Another account owns the object, and its ACL does not allow it.",
            Reason::PublicAccessBlock => {
                "The bucket policy is public, and the bucket has RestrictPublicBuckets."
            }
            Reason::NoGrant => "No role in the bucket's account, bucket policy or ACL allows it.",
            Reason::AccountRole => "The user's role in the bucket's account allows it.",
            Reason::ObjectOwner => "The caller's account owns the object.",
            Reason::Acl => "An ACL allows it.",
        };
        formatter.write_str(text)
    }
}
