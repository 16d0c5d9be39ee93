//! Finds statements that withhold an action from only some of the objects under a prefix.

use super::condition::Condition;
use super::pattern::Pattern;
use super::{Action, Fact, Policy, Request, Statement};

impl Request<'_> {
    /// Takes the key as a prefix, and looks at the caller's own policies too. In doubt the result is true.
    pub fn may_exclude_objects(&self, of_bucket: Option<&Policy>) -> bool {
        self.any_statement(of_bucket, |statement| statement.may_exclude_objects(self))
    }

    /// Like [`Request::may_exclude_objects`], but only a Deny counts.
    pub fn may_deny_objects(&self, of_bucket: Option<&Policy>) -> bool {
        self.any_statement(of_bucket, |statement| !statement.allows && statement.may_exclude_objects(self))
    }

    fn any_statement(&self, of_bucket: Option<&Policy>, matches: impl Fn(&Statement) -> bool) -> bool {
        let of_entity = self.caller.entity().into_iter().flat_map(|entity| &entity.policies);
        let limits = self.caller.identity.into_iter().flat_map(|identity| identity.limits.iter());
        let own = of_entity.chain(limits.flat_map(|limit| &limit.policies));
        let statements = own.flat_map(|named| &named.policy.statements);
        statements.chain(of_bucket.into_iter().flat_map(|policy| &policy.statements)).any(matches)
    }
}

impl Policy {
    /// Whether a bucket policy could deny an unsigned read of the key, under any conditions. In doubt it is true.
    pub fn may_deny_anonymous_read(&self, key: &str) -> bool {
        let may_match = |pattern: &Pattern| match pattern.literal_start().split_once('/') {
            Some((_, start)) => key.starts_with(start),
            None => !pattern.is_fixed(),
        };
        self.denials_of_anonymous_reads()
            .any(|statement| statement.other_resources || statement.resources.patterns().any(may_match))
    }

    /// False only if [`Policy::may_deny_anonymous_read`] is false for every key.
    pub fn may_deny_any_anonymous_read(&self) -> bool {
        self.denials_of_anonymous_reads().next().is_some()
    }

    fn denials_of_anonymous_reads(&self) -> impl Iterator<Item = &super::Statement> {
        self.statements.iter().filter(|statement| {
            !statement.allows
                && (statement.actions.contains(Action::GetObject)
                    || statement.actions.contains(Action::GetObjectVersion))
                && statement.principals.include_anonymous()
        })
    }
}

impl Statement {
    fn may_exclude_objects(&self, request: &Request<'_>) -> bool {
        let by_tag =
            |condition: &Condition| condition.keys().any(|key| key.fact() == Some(Fact::ExistingTags));
        // A grant that does not hold for an object without tags is not the one that the caller relies on.
        let may_hold = |condition: &Condition| {
            !self.allows && by_tag(condition) || condition.holds(request, self.allows)
        };
        let overlaps = self.resources.patterns().any(|pattern| overlaps(pattern, request));
        let excludes_by_key = self.allows == self.other_resources && overlaps;
        let excludes_by_tag = self.conditions.iter().any(by_tag) && (overlaps || self.other_resources);
        self.actions.contains(request.action)
            && (excludes_by_key || excludes_by_tag)
            && (self.allows || self.principals.include(request, false))
            && self.conditions.iter().all(may_hold)
    }
}

fn overlaps(pattern: &Pattern, request: &Request<'_>) -> bool {
    let (start, path) =
        (pattern.literal_start(), format!("{}/{}", request.bucket, request.key.unwrap_or("")));
    [format!("{}__{path}", request.account), path]
        .iter()
        .any(|path| start.starts_with(path) || !pattern.is_fixed() && path.starts_with(start))
}
