//! What the fronts and the authorization add to the current request's draft.

use super::CURRENT;
use super::draft::{Draft, Names, Phase};
use crate::access::{Reason, Resource, Verdict};
use crate::policy::Action;

fn edit(change: impl FnOnce(&mut Draft)) {
    let _ = CURRENT.try_with(|handle| handle.edit(change));
}

/// `change` must not call this module.
pub fn describe(change: impl FnOnce(&mut Names)) {
    edit(|draft| change(&mut draft.names));
}

/// Ends the authentication.
pub fn admitted() {
    edit(Draft::admit);
}

/// Starts a wait, or ends it with `None`.
pub fn wait(phase: Option<Phase>) {
    edit(|draft| draft.wait(phase));
}

/// Leaves the request out, so that a reader does not see its own polls.
pub fn hide() {
    edit(|draft| draft.is_hidden = true);
}

/// `message` must not quote the request's headers, query or body.
pub fn error(code: &'static str, message: &str) {
    edit(|draft| {
        draft.error = code;
        draft.message.set(message);
    });
}

/// Explains a denial that no `decision` has explained.
pub fn refusal(why: impl std::fmt::Display) {
    edit(|draft| {
        if draft.rule.is_empty() {
            draft.rule.format(why);
        }
    });
}

/// Notes the rule that has decided one action.
pub(crate) fn decision(action: Action, resource: &Resource<'_>, reason: Reason<'_>) {
    edit(|draft| {
        let Resource { account, bucket, key, record, .. } = *resource;
        let is_own_bucket = *bucket == *draft.names.bucket && *account == *draft.names.account;
        let is_own = || is_own_bucket && key.is_none_or(|key| *key == *draft.names.key);

        if reason.verdict() == Verdict::Allowed {
            draft.is_authorized |= is_own_bucket && record.is_some();
            // Swift decides again once it has read the account's ACL.
            if draft.refused == Some(action) && is_own() {
                draft.refused = None;
                draft.rule.set("");
            }
            return;
        }

        let name = action.name();
        draft.refused = Some(action);
        if is_own() {
            draft.rule.format(format_args!("s3:{name}: {reason}"));
        } else {
            draft.rule.format(format_args!("s3:{name} on {bucket}/{:.200}: {reason}", key.unwrap_or("")));
        }
    });
}
