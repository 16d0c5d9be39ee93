//! What a bucket's move would do, and how far it has come.

use std::collections::BTreeMap;

use kodiak_storage_api::{Directory, PolicyIndex};
use serde::{Deserialize, Serialize};

use super::Moves;
use super::job::{Position, State, names};
use super::location::{Stored, data_policy};
use super::segments::may_be_manifest;
use crate::store::{StoreError, VersionEntry, VersionMarker, VersionQuery, VersionRow, Versioning};

const PAGE: usize = 1000;
/// The pages that one request for a plan lists.
const PLAN_PAGES: usize = 50;
/// A request ends with the page that reaches so many possible manifests, because each is read.
const PLAN_MANIFESTS: usize = 1000;

/// Some objects or versions.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Amount {
    /// Each version counts.
    pub objects: u64,
    /// Their content, without replicas or parity.
    pub bytes: u64,
}

impl Amount {
    pub fn add(&mut self, other: Amount) {
        self.objects += other.objects;
        self.bytes += other.bytes;
    }
}

/// What a move would do with a part of a bucket. Policies are given by name.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MovePlan {
    /// The bucket's account.
    pub account: String,
    /// The bucket's name.
    pub bucket: String,
    /// The policy that holds the bucket's records, and keeps them.
    pub record_policy: String,
    /// The policy that gets the bucket's new objects now.
    pub current: String,
    /// The policy that would get them.
    pub to: String,
    /// What would move, by the policy that it would leave.
    pub moves: BTreeMap<String, Amount>,
    /// The part of `moves` that is stored in its records so far.
    #[serde(default)]
    pub leaves_records: Amount,
    /// The other containers with segments of its Swift large objects, if they survive less than `to`, and their policies.
    #[serde(default)]
    pub weaker_segments: BTreeMap<String, String>,
    /// Small objects that are stored in their records, and objects that are in `to` already.
    pub stays: Amount,
    /// Whether any object is in `to` already.
    #[serde(default)]
    pub uses_target: bool,
    /// Objects that keep a storage class of their own, because it is as safe as `to`.
    pub keeps_class: Amount,
    /// Where the next part begins, unless this is the last one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

impl MovePlan {
    /// Adds the next part.
    pub fn extend(&mut self, part: MovePlan) {
        for (policy, amount) in part.moves {
            self.moves.entry(policy).or_default().add(amount);
        }
        self.leaves_records.add(part.leaves_records);
        self.weaker_segments.extend(part.weaker_segments);
        self.stays.add(part.stays);
        self.uses_target |= part.uses_target;
        self.keeps_class.add(part.keeps_class);
        self.next = part.next;
    }
}

/// The state of a bucket's move. Policies are given by name.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct MoveReport {
    /// The bucket's account.
    pub account: String,
    /// The bucket's name.
    pub bucket: String,
    /// The policies that may still hold objects that have to move.
    pub from: Vec<String>,
    /// The bucket's new policy.
    pub to: String,
    /// Bytes a second.
    pub rate: u64,
    /// Whether a whole listing of the bucket has found nothing left to move.
    pub finished: bool,
    /// Whether an operator has stopped the copying.
    #[serde(default)]
    pub paused: bool,
    /// The number of the current listing of the bucket, from 1. The first one moves nearly everything.
    pub pass: u64,
    /// The size of the bucket with its old versions.
    pub total_bytes: u64,
    /// The part of that which the current pass has dealt with.
    pub checked_bytes: u64,
    /// Each version counts.
    pub moved_objects: u64,
    /// Their content, without replicas or parity.
    pub moved_bytes: u64,
    /// The last failure. The move keeps trying.
    pub error: Option<String>,
}

impl Position {
    pub(super) fn of(version: &VersionRow) -> Position {
        Position { key: version.row.name.clone(), version: version.id.map(|id| id.to_string()) }
    }

    fn marker(&self) -> (String, VersionMarker) {
        let id = self.version.as_deref().and_then(|id| id.parse().ok());
        (self.key.clone(), id.map_or(VersionMarker::Null, VersionMarker::Id))
    }
}

impl Moves {
    /// A page of a bucket's versions, and whether more follow.
    pub(super) async fn versions_to_move(
        &self,
        bucket: &Directory,
        after: Option<&Position>,
    ) -> Result<(Vec<VersionRow>, bool), StoreError> {
        // Versioning may have been enabled since the move began.
        let (account, name) = names(&bucket.name);
        let versioning = Versioning::of(&*self.store.container_record(account, name).await?);
        let query =
            VersionQuery { marker: after.map(Position::marker), limit: PAGE, ..VersionQuery::default() };
        let page = self.store.list_own_versions((account, name), versioning, &query).await?;

        let version = |entry| match entry {
            VersionEntry::Version(version) => Some(version),
            VersionEntry::Prefix(_) => None,
        };
        Ok((page.entries.into_iter().filter_map(version).collect(), page.truncated))
    }

    /// Lists a part of a bucket, and changes nothing. `after` is the `next` of the previous part.
    pub async fn plan_move(
        &self,
        bucket: &Directory,
        to: PolicyIndex,
        after: Option<&str>,
    ) -> Result<MovePlan, StoreError> {
        self.check_move(bucket, to).await?;
        let invalid = |_| StoreError::Refused("The position is not one that a plan has returned.".into());
        let mut position: Option<Position> = after.map(serde_json::from_str).transpose().map_err(invalid)?;
        let policies = self.store.policies();
        let (account, name) = names(&bucket.name);
        let mut plan = MovePlan {
            account: account.to_owned(),
            bucket: name.to_owned(),
            record_policy: policies.name(bucket.policy).to_owned(),
            current: policies.name(data_policy(bucket)).to_owned(),
            to: policies.name(to).to_owned(),
            ..MovePlan::default()
        };

        let mut manifests = Vec::new();
        for _ in 0..PLAN_PAGES {
            let (versions, has_more) = self.versions_to_move(bucket, position.as_ref()).await?;
            for version in versions.iter().filter(|version| !version.marker) {
                self.count_planned(&mut plan, bucket, Stored::of_row(&version.row), to);
            }
            position = versions.last().map(Position::of).or(position);
            plan.next = serde_json::to_string(&position).ok().filter(|_| has_more);
            manifests.extend(versions.into_iter().filter(may_be_manifest));
            if !has_more || manifests.len() >= PLAN_MANIFESTS {
                break;
            }
        }
        plan.weaker_segments = Box::pin(self.weaker_segments(bucket, &manifests, to)).await?;
        Ok(plan)
    }

    fn count_planned(&self, plan: &mut MovePlan, bucket: &Directory, stored: Stored, to: PolicyIndex) {
        let amount = Amount { objects: 1, bytes: stored.size };
        plan.uses_target |= self.store.object_policy(bucket, stored) == to;
        match self.policy_to_leave(bucket, stored, to) {
            Some(from) => {
                plan.moves.entry(self.store.policies().name(from).to_owned()).or_default().add(amount);
                if stored.location.named().is_none() && !self.store.has_blocks(bucket, stored) {
                    plan.leaves_records.add(amount);
                }
            }
            None if stored.location.class.is_some_and(|class| class != to) => plan.keeps_class.add(amount),
            None => plan.stays.add(amount),
        }
    }

    /// See [`Store::move_report`].
    pub(super) async fn move_report(
        &self,
        account: &str,
        bucket: &str,
    ) -> Result<Option<MoveReport>, StoreError> {
        let Some(bucket) = self.store.find_bucket(account, bucket).await? else { return Ok(None) };
        match self.read_move(&bucket.name).await?.filter(|(state, _)| state.is_of(&bucket)) {
            Some((state, _)) => self.describe_move(&bucket, &state).await.map(Some),
            None => Ok(None),
        }
    }

    /// See [`Store::unfinished_moves`].
    pub(super) async fn unfinished_moves(&self) -> Result<Vec<MoveReport>, StoreError> {
        let mut reports = Vec::new();
        for listed in self.list_moves().await?.into_iter().filter(|listed| !listed.is_finished) {
            let (account, bucket) = names(&listed.bucket);
            reports.extend(self.move_report(account, bucket).await?.filter(|report| !report.finished));
        }
        Ok(reports)
    }

    pub(super) async fn describe_move(
        &self,
        bucket: &Directory,
        state: &State,
    ) -> Result<MoveReport, StoreError> {
        let (account, name) = names(&bucket.name);
        let info = self.store.container(account, name).await?;
        let total_bytes = info.stats.bytes + self.store.version_bytes(&info).await?;

        let policies = self.store.policies();
        let progress = &state.progress;
        Ok(MoveReport {
            account: account.to_owned(),
            bucket: name.to_owned(),
            from: progress.from.iter().map(|policy| policies.name(*policy).to_owned()).collect(),
            to: policies.name(state.to).to_owned(),
            rate: state.rate.unwrap_or_else(|| self.default_move_rate()),
            finished: state.is_finished,
            paused: state.is_paused && !state.is_finished,
            pass: progress.pass.number + u64::from(!state.is_finished),
            total_bytes,
            checked_bytes: if state.is_finished {
                total_bytes
            } else {
                progress.pass.checked_bytes.min(total_bytes)
            },
            moved_objects: progress.moved.objects,
            moved_bytes: progress.moved.bytes,
            error: progress.error.clone().filter(|_| !state.is_paused),
        })
    }
}
