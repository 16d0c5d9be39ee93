//! Authorizes a rule by which a background job later acts on every object under a prefix.

use super::Check;
use super::facts::Facts;
use crate::access::{self, Verdict};
use crate::policy::{Action, Caller, Request};
use crate::s3::S3Front;
use crate::s3::call::{Call, MAX_KEY};
use crate::s3::error::S3Error;

/// Such a caller could remove the bucket's policy.
fn is_owner(call: &Call) -> bool {
    !call.is_restricted() && call.principal.owns(call.account())
}

impl S3Front {
    pub(in crate::s3) fn permit_remote(&self, call: &Call, remote: &str) -> Result<(), S3Error> {
        let arn = format!("arn:aws:iam:::role/{remote}");
        let facts = Facts::new(&self.store, call, Check::of(call, Action::PassRole));
        if access::may_use_remote(&call.requester(), call.account(), &arn, &facts) {
            return Ok(());
        }
        Err(S3Error::denied(format!(
            "{} is not authorized to perform iam:PassRole on {arn}. The bucket's owner can grant that to the IAM \
             users and roles of its account.",
            call.caller_name()
        )))
    }

    pub(in crate::s3) fn permit_reading_all(&self, call: &Call, prefix: &str) -> Result<(), S3Error> {
        for action in [Action::GetObject, Action::GetObjectVersion] {
            if self.decide_for_prefix(call, action, prefix) != Verdict::Allowed {
                let (caller, action) = (call.caller_name(), action.name());
                return Err(S3Error::denied(format!(
                    "{caller} needs s3:{action} on every object under {prefix:?} to replicate them."
                )));
            }
        }
        Ok(())
    }

    /// As on AWS, a lifecycle rule needs no grant of `action`. But it must not get around a policy that forbids it.
    pub(in crate::s3) fn permit_expiring(
        &self,
        call: &Call,
        action: Action,
        prefix: &str,
    ) -> Result<(), S3Error> {
        if is_owner(call) || self.decide_for_prefix(call, action, prefix) != Verdict::Denied {
            return Ok(());
        }
        Err(S3Error::denied(format!(
            "A policy denies {} s3:{} on objects under {prefix:?}. Ask the bucket's owner to set this rule.",
            call.caller_name(),
            action.name()
        )))
    }

    /// The worst verdict that any present or future object may get.
    fn decide_for_prefix(&self, call: &Call, action: Action, prefix: &str) -> Verdict {
        // Only a pattern that ends in `*` matches this key.
        let any_key = format!("{prefix}{}", "\0".repeat(MAX_KEY));
        let check = Check { key: Some(&any_key), version: None, ..Check::of(call, action) };
        let request = Request {
            principal: call.requester().principal,
            caller: Caller::of(call.identity.as_deref()),
            action,
            account: call.account(),
            bucket: call.bucket(),
            key: Some(prefix),
            context: &Facts::new(&self.store, call, check),
        };
        let of_bucket = call.policy.as_deref().filter(|_| !is_owner(call));
        match check.decide(&self.store, call) {
            _ if request.may_deny_objects(of_bucket) => Verdict::Denied,
            Verdict::Allowed if request.may_exclude_objects(of_bucket) => Verdict::NotGranted,
            verdict => verdict,
        }
    }
}
