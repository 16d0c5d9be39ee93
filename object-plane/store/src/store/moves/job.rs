//! The stored state of a bucket's move: one record in a hidden container, which changes by compare-and-set.
//!
//! The record decides the bucket's policy. The bucket's header follows it, so that writes need not read it.

use std::collections::BTreeSet;

use kodiak_storage_api::{Directory, Entry, ListQuery, ObjectPath, PolicyIndex, Protection, Timestamp};
use serde::{Deserialize, Serialize};

use super::Moves;
use super::location::{DATA_POLICY, DataLocation, Stored, data_policy};
use super::report::{Amount, MoveReport};
use super::services;
use crate::boxed;
use crate::store::transfer::is_importing;
use crate::store::{NewObject, Precondition, StoreError};

pub(super) const ACCOUNT: &str = "\0moves";
const CONTAINER: &str = "buckets";
pub(super) const POLICY: PolicyIndex = PolicyIndex(0);
/// The header with the [`State`], as JSON.
const STATE: &str = "x-object-sysmeta-move";
/// The listing field of a finished move.
const FINISHED: &str = "-finished";
const PAGE: usize = 1000;
const ATTEMPTS: usize = 32;

/// The last version that a pass has dealt with.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) key: String,
    /// `None` for an object that is stored directly under its key.
    pub(super) version: Option<String>,
}

/// One listing of all of the bucket's versions.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Pass {
    /// From 0.
    pub(super) number: u64,
    pub(super) position: Option<Position>,
    pub(super) checked_bytes: u64,
    /// Whether it has found anything to move. Only a pass that finds nothing ends the move.
    pub(super) found_work: bool,
    pub(super) failures: u64,
}

/// What the worker writes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Progress {
    pub(super) pass: Pass,
    pub(super) moved: Amount,
    /// The last failure, until a pass ends without one.
    pub(super) error: Option<String>,
    /// The policies that objects are leaving.
    pub(super) from: BTreeSet<PolicyIndex>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct State {
    /// Tells the bucket from a later one of the same name.
    pub(super) bucket_created: Timestamp,
    /// Identifies the move.
    pub(super) begun: Timestamp,
    pub(super) to: PolicyIndex,
    /// Bytes a second. `None` means the default of the node that runs the move.
    pub(super) rate: Option<u64>,
    /// Whether every node writes the bucket's new blocks to `to`. No pass begins before.
    pub(super) is_switched: bool,
    /// Whether a write has put blocks elsewhere since the pass began.
    pub(super) has_late_write: bool,
    pub(super) is_finished: bool,
    /// Release 0.4.0 ignores it.
    #[serde(default)]
    pub(super) is_paused: bool,
    pub(super) progress: Progress,
}

impl State {
    fn new(bucket: &Directory, to: PolicyIndex, begun: Timestamp) -> State {
        State {
            bucket_created: bucket.created,
            begun,
            to,
            rate: None,
            is_switched: false,
            has_late_write: false,
            is_finished: false,
            is_paused: false,
            progress: Progress::default(),
        }
    }

    /// The rollback of a deletion gives a bucket a new time of creation, but keeps its headers.
    pub(super) fn is_of(&self, bucket: &Directory) -> bool {
        self.bucket_created == bucket.created || bucket.header(DATA_POLICY).is_some()
    }

    /// Makes the move run until a pass has begun and ended after this call.
    fn reopen(&mut self) {
        self.has_late_write = true;
        self.is_finished = false;
    }
}

/// A move in the hidden container's listing.
pub struct Listed {
    /// `ACCOUNT/BUCKET`
    pub bucket: String,
    pub is_finished: bool,
    pub(super) written: Timestamp,
}

fn path(bucket: &str) -> ObjectPath {
    ObjectPath::new(ACCOUNT, CONTAINER, bucket)
}

pub(super) fn names(bucket: &str) -> (&str, &str) {
    bucket.split_once('/').unwrap_or_default()
}

impl Moves {
    /// See [`Store::start_move`].
    pub(super) async fn start_move(
        &self,
        account: &str,
        bucket: &str,
        to: PolicyIndex,
        rate: Option<u64>,
    ) -> Result<MoveReport, StoreError> {
        let bucket = self.store.container_record(account, bucket).await?;
        self.check_move(&bucket, to).await?;
        self.require_record_replicas(&bucket, to)?;
        let begun = self.store.clock.now();
        // A store with one policy has nothing to move, and its workers do not look for moves.
        if self.store.map().policies().count() == 1 && data_policy(&bucket) == to {
            let finished = State { rate, is_finished: true, ..State::new(&bucket, to, begun) };
            return self.describe_move(&bucket, &finished).await;
        }

        self.store.create_hidden(ACCOUNT, CONTAINER, POLICY).await?;
        let start = |old: Option<State>| {
            let running = old.filter(|old| old.is_of(&bucket) && !old.is_finished);
            if let Some(same) = running.clone().filter(|running| running.to == to) {
                return Some(State { rate: rate.or(same.rate), is_paused: false, ..same });
            }
            let mut state = State { rate, ..State::new(&bucket, to, begun) };
            state.progress.from = running.map(|running| running.progress.from).unwrap_or_default();
            state.progress.from.insert(data_policy(&bucket));
            state.progress.from.remove(&to);
            Some(state)
        };
        let state = self.update_move(&bucket.name, start).await?.ok_or_else(StoreError::lost_race)?;

        self.switch_policy(&bucket.name, &state).await?;
        self.store.moves.started.notify_one();
        self.describe_move(&bucket, &state).await
    }

    /// Stops or continues the copying of a bucket's unfinished move. New objects keep going to the new policy.
    pub async fn pause_move(&self, bucket: &Directory, is_paused: bool) -> Result<MoveReport, StoreError> {
        let pause = |state: Option<State>| {
            state
                .filter(|state| state.is_of(bucket) && !state.is_finished)
                .map(|state| State { is_paused, ..state })
        };
        let idle =
            || StoreError::Refused("The bucket is not moving. `kodiak bucket move` lists the moves.".into());
        let state = self.update_move(&bucket.name, pause).await?.ok_or_else(idle)?;
        self.store.moves.started.notify_one();
        self.describe_move(bucket, &state).await
    }

    /// The checks that a dry run shares with the start.
    pub(super) async fn check_move(&self, bucket: &Directory, to: PolicyIndex) -> Result<(), StoreError> {
        self.require_strict(bucket.policy, to)?;
        if is_importing(bucket) {
            return Err(StoreError::Refused("The bucket is being imported. Finish the import first.".into()));
        }
        self.store.require_moves().await
    }

    fn require_record_replicas(&self, bucket: &Directory, to: PolicyIndex) -> Result<(), StoreError> {
        let map = self.store.current_map();
        let needed = map.equivalent_replicas(to)?;
        let counts = [
            map.record_replicas(bucket.policy)?,
            map.record_replicas(POLICY)?,
            map.container_replicas(map.container(&bucket.name)).len(),
        ];
        let fewest = counts.into_iter().min().unwrap_or(0);
        if Protection::Replicated.equivalent_replicas(fewest) >= needed {
            return Ok(());
        }
        Err(StoreError::Refused(format!(
            "To survive what {} does, the bucket's metadata needs {needed} replicas, but has {fewest}. Run `kodiak bucket \
             move` on a node, which adds them.",
            map.policies().name(to)
        )))
    }

    /// Whether an object with a class of its own survives less than the policy `to` promises.
    pub fn is_weaker(&self, class: PolicyIndex, to: PolicyIndex) -> bool {
        self.store.map().equivalent_replicas(class).ok() < self.store.map().equivalent_replicas(to).ok()
    }

    /// The policy that an object must leave when its bucket moves to `to`.
    pub(super) fn policy_to_leave(
        &self,
        bucket: &Directory,
        object: Stored,
        to: PolicyIndex,
    ) -> Option<PolicyIndex> {
        if let Some(class) = object.location.class {
            return self.is_weaker(class, to).then_some(class);
        }
        let gets_blocks =
            self.store.has_blocks(bucket, object) || object.size > self.store.inline_max(to) as u64;
        let current = object.location.policy.or(gets_blocks.then_some(bucket.policy))?;
        (current != to).then_some(current)
    }

    /// Sets the bucket's header, and records that every node follows it.
    pub(super) async fn switch_policy(&self, bucket: &str, state: &State) -> Result<(), StoreError> {
        if state.is_switched {
            return Ok(());
        }
        let (account, name) = names(bucket);
        self.store
            .update_container(account, name, vec![(DATA_POLICY.into(), state.to.0.to_string())])
            .await?;
        self.store.show_container(account, name).await?;
        if services::is_movable_service_container(account, name) {
            tokio::time::sleep(services::LEASE).await;
        }

        let note = |current: Option<State>| {
            let mut current = current?;
            // If another move has begun, this may have overwritten its header.
            current.is_switched = current.to == state.to;
            if !current.is_switched {
                current.reopen();
            }
            Some(current)
        };
        self.update_move(bucket, note).await.map(drop)
    }

    #[boxed]
    pub(super) async fn recheck_location(
        &self,
        path: &ObjectPath,
        location: DataLocation,
    ) -> Result<(), StoreError> {
        let recheck = async {
            let Some(bucket) = self.store.find_bucket(path.account(), path.container()).await? else {
                return Ok(());
            };
            let from = location.blocks(bucket.policy);
            let to = data_policy(&bucket);
            if location.class.is_some() || from == to {
                return Ok(());
            }

            let begun = self.store.clock.now();
            let reopen = |old: Option<State>| {
                let old = old.filter(|old| old.is_of(&bucket));
                let mut state = old.unwrap_or_else(|| State::new(&bucket, to, begun));
                state.reopen();
                state.progress.from.extend((from != state.to).then_some(from));
                Some(state)
            };
            self.update_move(&bucket.name, reopen).await?;
            self.store.moves.started.notify_one();
            Ok(())
        };
        // The object is stored, so no error may tell the client that nothing has happened.
        recheck.await.map_err(|error: StoreError| StoreError::Unavailable(error.to_string()))
    }

    /// The state of a bucket's last move, and the time of its record.
    #[boxed]
    pub(super) async fn read_move(&self, bucket: &str) -> Result<Option<(State, Timestamp)>, StoreError> {
        let record = match self.store.head(&path(bucket), POLICY).await {
            Err(StoreError::NoObject) => return Ok(None),
            record => record?,
        };
        let state = serde_json::from_str(record.header(STATE).unwrap_or_default())
            .map_err(|error| StoreError::Corrupt(format!("the state of the move of {bucket}: {error}")))?;
        Ok(Some((state, record.timestamp)))
    }

    /// Stores what `change` makes of the state, and returns that. Nothing changes if it returns `None`.
    pub(super) async fn update_move(
        &self,
        bucket: &str,
        change: impl Fn(Option<State>) -> Option<State>,
    ) -> Result<Option<State>, StoreError> {
        for _ in 0..ATTEMPTS {
            let (old, written) = self.read_move(bucket).await?.unzip();
            let Some(state) = change(old.clone()) else { return Ok(None) };
            if old.as_ref() == Some(&state) {
                return Ok(old);
            }

            // A move may be what frees a full store.
            let mut object = NewObject::reserved();
            let json =
                serde_json::to_string(&state).map_err(|error| StoreError::Refused(error.to_string()))?;
            object.headers.push((STATE.into(), json));
            object.listing.extend(state.is_finished.then(|| (FINISHED.into(), "true".into())));
            let staged = self.store.upload(path(bucket), POLICY, false).finish().await?;
            match self
                .store
                .commit(staged, object, written.map_or(Precondition::Absent, Precondition::Is))
                .await
            {
                Err(StoreError::PreconditionFailed) => {}
                committed => return committed.map(|_| Some(state)),
            }
        }
        Err(StoreError::lost_race())
    }

    /// Removes the record of a move, unless it has changed since `written`.
    pub(super) async fn remove_move(&self, bucket: &str, written: Timestamp) -> Result<(), StoreError> {
        match self.store.delete_object(&path(bucket), POLICY, Precondition::Is(written)).await {
            Err(StoreError::PreconditionFailed | StoreError::NoObject) => Ok(()),
            removed => removed.map(drop),
        }
    }

    pub(super) async fn list_moves(&self) -> Result<Vec<Listed>, StoreError> {
        let mut moves = Vec::new();
        if self.store.map().policies().count() == 1 {
            return Ok(moves);
        }
        let mut query = ListQuery { limit: PAGE, ..ListQuery::default() };
        loop {
            let page = match self.store.list_stored(ACCOUNT, CONTAINER, query.clone()).await {
                Err(StoreError::NoContainer) => return Ok(moves),
                page => page?,
            };
            query.marker = page.entries.last().map(|entry| entry.name().to_owned());
            for entry in page.entries {
                let Entry::Row(row) = entry else { continue };
                let is_finished = row.extra(FINISHED).is_some();
                moves.push(Listed { bucket: row.name, is_finished, written: row.timestamp });
            }
            if !page.truncated {
                return Ok(moves);
            }
        }
    }
}
