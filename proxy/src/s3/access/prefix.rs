//! Authorizes a read of every object under a prefix, present and future, as a replication rule performs it.

use super::Check;
use super::facts::Facts;
use crate::access::Verdict;
use crate::policy::{Action, Caller, Request};
use crate::s3::S3Front;
use crate::s3::call::{Call, MAX_KEY};
use crate::s3::error::S3Error;

impl S3Front {
    pub(in crate::s3) fn permit_reading_all(&self, call: &Call, prefix: &str) -> Result<(), S3Error> {
        // Only a pattern that ends in `*` matches this key.
        let any_key = format!("{prefix}{}", "\0".repeat(MAX_KEY));
        // An owner could remove the bucket's policy.
        let of_bucket =
            call.policy.as_deref().filter(|_| call.is_restricted() || !call.principal.owns(call.account()));
        for action in [Action::GetObject, Action::GetObjectVersion] {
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
            if check.decide(&self.store, call) != Verdict::Allowed || request.may_exclude_objects(of_bucket) {
                let (caller, action) = (call.caller_name(), action.name());
                return Err(S3Error::denied(format!(
                    "{caller} needs s3:{action} on every object under {prefix:?} to replicate them."
                )));
            }
        }
        Ok(())
    }
}
