//! Transitions: the rules that give versions another storage class by their age, and their application.

use kodiak_storage_api::{ObjectPath, ObjectRecord, PolicyIndex, Timestamp, VersionId};
use serde::{Deserialize, Serialize};

use super::TRANSITION_MINIMUMS;
use super::rules::{Day, Lifecycle, Rule, Subject};
use crate::s3::S3Front;
use crate::s3::error::S3Error;
use crate::s3::object::metadata::modified;
use crate::s3::storage_class::policy_of;
use crate::store::{
    MoveOutcome, Noncurrent, SharedStore, StoreError, Stored, Target, Throttle, WhichVersion,
};

/// Smaller objects stay where they are, unless the rule has a size filter or the configuration lifts the minimum.
const MIN_SIZE: u64 = 128 << 10;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Transition {
    pub(super) class: String,
    pub(super) time: TransitionTime,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum TransitionTime {
    Days(u32),
    /// Seconds since 1970.
    Date(u64),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NoncurrentTransition {
    pub(super) class: String,
    pub(super) days: u32,
    /// `NewerNoncurrentVersions`.
    pub(super) retained: Option<usize>,
}

/// What a version's age counts from.
#[derive(Clone, Copy, Debug)]
pub(super) enum Age {
    Current { written: Timestamp },
    Noncurrent(Noncurrent),
}

impl Rule {
    pub(super) fn has_transitions(&self) -> bool {
        !self.transitions.is_empty() || !self.noncurrent_transitions.is_empty()
    }

    fn classes(&self) -> impl Iterator<Item = &str> {
        let current = self.transitions.iter().map(|transition| transition.class.as_str());
        current.chain(self.noncurrent_transitions.iter().map(|transition| transition.class.as_str()))
    }

    /// Each transition that applies at this age: its time in seconds since 1970, and its class.
    fn schedule(&self, age: Age, day: Day) -> Vec<(u64, &str)> {
        match age {
            Age::Current { written } => {
                let time = |transition: &Transition| match transition.time {
                    TransitionTime::Days(days) => day.midnight_after(written.seconds(), days),
                    TransitionTime::Date(date) => date,
                };
                self.transitions.iter().map(|it| (time(it), it.class.as_str())).collect()
            }
            Age::Noncurrent(Noncurrent { since, newer }) => {
                let surplus =
                    self.noncurrent_transitions.iter().filter(|it| newer >= it.retained.unwrap_or(0));
                surplus.map(|it| (day.midnight_after(since.seconds(), it.days), it.class.as_str())).collect()
            }
        }
    }
}

impl Lifecycle {
    pub(in crate::s3) fn enabled_classes(&self) -> impl Iterator<Item = &str> {
        self.rules.iter().filter(|rule| rule.enabled).flat_map(Rule::classes)
    }

    /// The class that a version should have at `now`: that of its latest transition so far. Without the subject's tags,
    /// these are all the classes that it could be.
    pub(super) fn due_classes(&self, subject: Subject<'_>, age: Age, day: Day, now: u64) -> Vec<&str> {
        let has_minimum =
            self.transition_minimum.as_deref().is_none_or(|value| value == TRANSITION_MINIMUMS[0]);
        let is_small = subject.size.is_none_or(|size| size < MIN_SIZE);
        let mut due = Vec::new();
        for rule in self.rules.iter().filter(|rule| rule.enabled && rule.has_transitions()) {
            let has_size_filter = rule.filter.larger_than.is_some() || rule.filter.smaller_than.is_some();
            if is_small && has_minimum && !has_size_filter || !rule.filter.matches(subject) {
                continue;
            }
            let is_certain = subject.tags.is_some() || rule.filter.tags.is_empty();
            let reached = rule.schedule(age, day).into_iter().filter(|(at, _)| *at <= now);
            due.extend(reached.map(|(at, class)| (at, class, is_certain)));
        }

        // Of two transitions at the same time, the one that is written later wins.
        due.sort_by_key(|(at, ..)| *at);
        let latest = due.iter().rposition(|(.., is_certain)| *is_certain).unwrap_or(0);
        due[latest..].iter().map(|(_, class, _)| *class).collect()
    }
}

impl S3Front {
    /// Fails unless a bucket of this account, with its records in the policy `own`, can use every class of the rules.
    pub(in crate::s3) async fn check_transitions(
        &self,
        account: &str,
        own: PolicyIndex,
        lifecycle: &Lifecycle,
    ) -> Result<(), S3Error> {
        let mut classes: Vec<&str> = lifecycle.rules.iter().flat_map(Rule::classes).collect();
        classes.sort_unstable();
        classes.dedup();
        for class in classes {
            self.usable_class(account, own, class).await?;
        }
        Ok(())
    }
}

/// A listed version that may be due for another class.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Due {
    pub(super) key: String,
    /// `None` for the current version.
    pub(super) noncurrent: Option<VersionId>,
}

/// Moves one version if the bucket's current rules say so of it as it is now.
pub(super) async fn transition(
    store: &SharedStore,
    bucket: &str,
    Due { key, noncurrent }: &Due,
    throttle: &Throttle,
) -> Result<MoveOutcome, StoreError> {
    let (account, name) = bucket.split_once('/').ok_or(StoreError::NoContainer)?;
    let bucket = store.container_record(account, name).await?;
    let lifecycle = store.setting::<Lifecycle>(&bucket)?.ok_or(StoreError::PreconditionFailed)?;
    let policies = store.policies();
    if let Some(class) = lifecycle.enabled_classes().find(|class| policy_of(&policies, class).is_none()) {
        return Err(StoreError::Refused(format!(
            "a rule names the storage class {class}, which no longer exists"
        )));
    }

    let path = ObjectPath::new(account, name, key);
    let standing = match noncurrent {
        Some(id) => {
            Some(store.standing(&path, bucket.policy, *id).await?.ok_or(StoreError::PreconditionFailed)?)
        }
        None => None,
    };
    let day = Day(store.lifecycle_settings().day);
    let now = store.confirmed_now();
    let choose = |record: &ObjectRecord| {
        let age = standing.map_or(Age::Current { written: modified(record) }, Age::Noncurrent);
        let class = lifecycle.due_classes(Subject::of(key, record), age, day, now).pop()?;
        let current = store.object_policy(&bucket, Stored::of_record(record));
        policy_of(&policies, class).filter(|policy| *policy != current).map(Target::Class)
    };
    let which = noncurrent.map_or(WhichVersion::Current, WhichVersion::Id);
    store.moves().move_version((&path, bucket.policy), which, choose, throttle).await
}
