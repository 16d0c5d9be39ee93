//! The register of one name: its replicas, and what a coordinator asks of them.
//!
//! The argument why this is linearizable is `docs/design/replication.md`. In short: versions are ordered by their
//! ballots; what a majority has accepted at one ballot has taken effect there; a ballot that depends on what
//! came before it is promised by a majority first; and a write gets a second ballot only when it is certain
//! that the first neither has taken effect nor will.

mod available;
mod full;
mod read;
mod resolve;
mod retry;
mod rounds;
mod supersede;
mod swap;
mod turn;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kodiak_storage_api::{
    DirectoryKey, Home, Map, Mode, NodeError, ObjectKey, ObjectPath, PolicyIndex, Replica, Stamp,
    StoredVersion, Timestamp, Tree, Version,
};

pub(super) use full::RecentlyFull;
pub(super) use retry::Retries;
pub(super) use swap::Draft;
pub(super) use turn::Turns;

use super::shards::{self, Part};
use super::{Store, StoreError, Weakness, quorum};
use crate::observe::record::Timer;

/// Ballots of one operation at most. Each failure teaches the clock the newest ballot, so a second one
/// already needs a writer elsewhere in between.
const ATTEMPTS: u32 = 12;
/// First wait for another coordinator to finish; doubled up to sixteen times that, with jitter.
const PAUSE: Duration = Duration::from_millis(4);
/// How long the last replicas are waited for when their answers may tell how a write went.
const GRACE: Duration = Duration::from_millis(500);
/// How long a replica may take to respond to a note.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// One name, its replicas, and those of the directory with its row.
pub(super) struct Register<'s> {
    store: &'s Store,
    map: Arc<Map>,
    key: ObjectKey,
    path: ObjectPath,
    replicas: Vec<Replica>,
    home: Home,
    directory: DirectoryKey,
    containers: Vec<Replica>,
    /// The container replica on the node of each object replica: its row is as durable as the object.
    paired: Vec<Option<usize>>,
    /// The policy's mode is `available`; then who may hold the name, its replicas first, and likewise for its
    /// container.
    available: bool,
    seats: Vec<Replica>,
    container_seats: Vec<Replica>,
}

/// An object's key and replicas in one cluster map.
struct Placed {
    map: Arc<Map>,
    key: ObjectKey,
    replicas: Vec<Replica>,
}

/// A version at a ballot.
#[derive(Clone)]
pub(super) struct Proposal {
    version: Version,
    stamp: Stamp,
    inline: Vec<Bytes>,
    /// See [`kodiak_storage_api::ObjectWrite::expect`].
    expect: Option<Timestamp>,
}

impl Proposal {
    fn again(&self, ballot: Timestamp) -> Proposal {
        Proposal { stamp: self.stamp.again(ballot), expect: None, ..self.clone() }
    }

    /// What was read, to be written elsewhere.
    fn of(stored: &StoredVersion) -> Proposal {
        Proposal {
            version: stored.version.clone(),
            stamp: stored.stamp,
            inline: stored.inline.clone().into_iter().collect(),
            expect: None,
        }
    }
}

/// A version with its time.
fn timed(mut version: Version, at: Timestamp) -> Version {
    match &mut version {
        Version::Live(record) => record.timestamp = at,
        Version::Deleted(time) | Version::Moved(time) => *time = at,
    }
    version
}

impl<'s> Register<'s> {
    pub(super) fn of(
        store: &'s Store,
        path: &ObjectPath,
        policy: PolicyIndex,
    ) -> Result<Register<'s>, NodeError> {
        let map: Arc<Map> = store.map.load_full();
        let key = map.object(path, policy)?;
        let replicas = map.object_replicas(policy, key.place())?;
        Register::placed(store, path, Placed { map, key, replicas })
    }

    /// [`Register::read`] without the placement of the listing, which a read of a single replica does not need.
    pub(super) async fn read_newest(
        store: &'s Store,
        path: &ObjectPath,
        policy: PolicyIndex,
        data: bool,
    ) -> Result<Option<StoredVersion>, StoreError> {
        let map: Arc<Map> = store.map.load_full();
        let key = map.object(path, policy)?;
        let replicas = map.object_replicas(policy, key.place())?;
        if let [only] = replicas.as_slice()
            && map.mode(policy)? == Mode::Strict
        {
            match Timer::read(only)
                .time(only.node.read_object(only.device, key, data))
                .await
                .map_err(StoreError::from)
            {
                Err(StoreError::OldMap) => {}
                read => return read,
            }
        }
        let placed = Placed { map, key, replicas };
        Box::pin(async move { Register::placed(store, path, placed)?.read(data).await }).await
    }

    fn placed(store: &'s Store, path: &ObjectPath, placed: Placed) -> Result<Register<'s>, NodeError> {
        let Placed { map, key, replicas } = placed;
        let policy = key.policy;
        // Where its row is, as far as is known here: a replica of the directory says if that is not so.
        let shards = store.known_map(path.container_path());
        let home = shards.map_or(Home::Container, |shards| shards.range_of(path.object()).home);
        let Part { key: directory, replicas: containers, .. } =
            store.part(path.container_path(), home, Timestamp::ZERO);
        let mut free: Vec<usize> = (0..containers.len()).collect();
        let mut take = |replica: &Replica, fits: fn(&Replica, &Replica) -> bool| {
            let place = free.iter().position(|&index| fits(&containers[index], replica))?;
            Some(free.remove(place))
        };
        // The same device first: an entry in another device's log is lost when either of the two fails.
        let mut paired: Vec<_> = replicas.iter().map(|replica| take(replica, Replica::is)).collect();
        // After a crash, one dead disk then blocks the listings of its whole node, which must cost only one replica.
        for (pair, replica) in paired.iter_mut().zip(&replicas).filter(|_| !map.listings_need_own_log()) {
            *pair = pair.or_else(|| take(replica, Replica::shares_node));
        }
        // The maps of listings are registers whatever their policy says.
        let available = map.mode(policy)? == Mode::Available && !shards::is_own(path.account());
        let seats = |tree, place| match available {
            true => Ok(map.write_seats(tree, place)?.into_iter().map(|seat| seat.replica).collect()),
            false => Ok::<Vec<Replica>, NodeError>(Vec::new()),
        };
        let (own, container_seats) =
            (seats(Tree::Objects(policy), key.place())?, seats(Tree::Containers, directory.place())?);
        Ok(Register {
            store,
            map,
            key,
            path: path.clone(),
            replicas,
            home,
            directory,
            containers,
            paired,
            available,
            seats: own,
            container_seats,
        })
    }

    /// The same by the map that other nodes have already, once it is here.
    async fn renewed(&self) -> Result<Register<'s>, StoreError> {
        self.store.newer_map(&self.map).await?;
        Ok(Register::of(self.store, &self.path, self.key.policy)?)
    }

    fn majority(&self) -> usize {
        let majority = quorum::majority(self.replicas.len());
        majority - usize::from(self.is_weak(Weakness::SmallQuorum))
    }

    fn is_weak(&self, weakness: Weakness) -> bool {
        self.store.weakness == weakness
    }

    /// Sees to it that no version that only a minority has ever accepted takes effect any more, or that it has: whether
    /// that is so now.
    pub(super) async fn settle(&self) -> Result<bool, StoreError> {
        // In a policy that is `available` all devices are asked instead.
        if self.available || self.replicas.len() == 1 {
            return Ok(true);
        }
        Ok(self.help().await?.is_some())
    }

    /// Writes a version that depends on nothing before it; its time is `at`, or that of its first ballot.
    /// [`StoreError::Conflict`] if the name holds a ballot that is not older than `at`.
    pub(super) async fn write(
        &self,
        version: Version,
        inline: Vec<Bytes>,
        at: Option<Timestamp>,
    ) -> Result<Version, StoreError> {
        if self.available {
            return self.write_available(version, inline, at, None).await;
        }
        let first = at.unwrap_or_else(|| self.store.clock.now());
        let proposal =
            Proposal { version: timed(version, first), stamp: Stamp::first(first), inline, expect: None };
        self.write_proposal(proposal, at, false).await.map_err(in_doubt)
    }

    /// Writes a version, which some may have accepted already if it `is_open`.
    async fn write_proposal(
        &self,
        mut proposal: Proposal,
        at: Option<Timestamp>,
        mut is_open: bool,
    ) -> Result<Version, StoreError> {
        let overtaken = |held: Option<Stamp>| {
            let newer = held.filter(|held| at.is_some_and(|at| held.ballot >= at));
            newer.map_or(Ok(()), |newer| Err(StoreError::Conflict(newer.ballot)))
        };
        let mut turn = None;
        for attempt in 0..ATTEMPTS {
            if !std::mem::take(&mut is_open) {
                let round = self.accept(&proposal, &[]).await;
                if round.chosen() {
                    self.listed(&proposal, self.finish(&proposal, &round).await).await?;
                    return Ok(proposal.version);
                }
                self.learn(&round);
                if let Some(is_open) = round.outdated() {
                    let renewed = self.renewed().await?;
                    if !is_open && proposal.stamp.ballot == proposal.stamp.origin && at.is_none() {
                        // No replica has seen it, and a new replica refuses ballots from before its assignment.
                        return Box::pin(renewed.write(proposal.version, proposal.inline, None)).await;
                    }
                    return Box::pin(renewed.write_proposal(proposal, at, is_open)).await;
                }
                // A former replica may have accepted an earlier attempt, and queued its blocks.
                let is_retry_with_blocks =
                    proposal.stamp.ballot != proposal.stamp.origin && has_blocks(&proposal.version);
                if round.never() && !is_retry_with_blocks {
                    overtaken(round.held())?;
                    if attempt >= read::PATIENCE {
                        self.take_turn(&mut turn, attempt).await;
                    }
                    proposal.stamp = Stamp::first(self.store.clock.now());
                    if at.is_none() {
                        proposal.version = timed(proposal.version, proposal.stamp.origin);
                    }
                    continue;
                }
                if !round.contested() || round.lacks_space() {
                    return Err(round.error().into());
                }
                if self.is_weak(Weakness::NoFence) {
                    proposal = proposal.again(self.store.clock.now());
                    continue;
                }
                match round.unopposed() {
                    true => self.pause(attempt).await,
                    false => self.take_turn(&mut turn, attempt).await,
                }
            }
            match self.resolve(&proposal).await? {
                resolve::Fate::Done => return Ok(proposal.version),
                resolve::Fate::Open(fence) => {
                    // Its blocks may have been queued for deletion where it was accepted and replaced.
                    if has_blocks(&proposal.version)
                        && !Box::pin(self.may_retry(proposal.stamp.origin, &fence.promises)).await
                    {
                        return Err(undecided());
                    }
                    overtaken(fence.held())?;
                    proposal = proposal.again(fence.ballot);
                    if at.is_none() {
                        // What it comes after may be newer than its first attempt, and times follow the order of versions:
                        // whoever repeats a completion goes by them.
                        proposal.version = timed(proposal.version, fence.ballot);
                    }
                }
            }
        }
        Err(undecided())
    }

    /// Waits, for about as long as another coordinator needs.
    pub(super) async fn pause(&self, attempt: u32) {
        let longest = PAUSE * (1 << attempt.min(4));
        // Two coordinators have two clocks: that is random enough, and a simulation can repeat it.
        let [.., a, b, c, d, e, f] = self.store.clock.now().to_bytes();
        let mixed = u64::from_be_bytes([0, 0, a, b, c, d, e, f]).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40;
        tokio::time::sleep(longest / 2 + longest.mul_f64(mixed as f64 / (1u64 << 24) as f64)).await;
    }
}

fn has_blocks(version: &Version) -> bool {
    version.live().is_some_and(|record| !record.owned_extents().is_empty())
}

/// The error of a write that may have been accepted: that a node has a newer map does not say that nothing was done.
fn in_doubt(error: StoreError) -> StoreError {
    if error == StoreError::OldMap { undecided() } else { error }
}

/// It may have taken effect, or may still.
fn undecided() -> StoreError {
    StoreError::Unavailable("the write may or may not have taken effect".into())
}
