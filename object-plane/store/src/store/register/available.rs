//! Registers of policies whose mode is `available`: what is newest wins, wherever it was accepted.
//!
//! A write is acknowledged when a majority's number of devices has it on stable storage: the name's own, and
//! for each that fails the next one that stands in. A read asks the name's own devices, and for each that fails
//! the next stand-in, and answers the newest version that any of them has. There are no promises and no
//! second ballots of a version: so replicas that are brought together (the repair) agree by comparing ballots.
//! A condition is looked at before the write, and not again. See `docs/design/consistency.md`, "Modes".

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kodiak_storage_api::{
    DirectoryChange, DirectoryWrite, NodeError, ObjectWrite, Refusal, Replica, RowDurability, Stamp,
    StoredVersion, Timestamp, Version,
};
use tokio::time::timeout;

use super::rounds::unanswered;
use super::{ATTEMPTS, Draft, GRACE, Proposal, Register, has_blocks, timed, undecided};
use crate::boxed;
use crate::observe::record::Timer;
use crate::store::{StoreError, quorum};

/// A container that is `available` is never split: its rows are where they belong wherever they are stored.
fn without_bounds(written: Result<(), NodeError>) -> Result<(), NodeError> {
    if written == Err(NodeError::NoVote) { Ok(()) } else { written }
}

/// What devices answered to a version.
#[derive(Default)]
struct Spread {
    accepted: usize,
    refusals: Vec<Refusal>,
    errors: Vec<NodeError>,
}

impl Register<'_> {
    /// As [`Register::write`]; the version's time is `time`, or that of its ballot.
    #[boxed]
    pub(super) async fn write_available(
        &self,
        version: Version,
        inline: Vec<Bytes>,
        at: Option<Timestamp>,
        time: Option<Timestamp>,
    ) -> Result<Version, StoreError> {
        // With a slow clock, the write would otherwise lose to one that was acknowledged before it began.
        let is_ordered = has_blocks(&version) && self.observe_newest().await;
        for _ in 0..ATTEMPTS {
            let ballot = at.unwrap_or_else(|| self.store.clock.now());
            let version = timed(version.clone(), time.unwrap_or(ballot));
            let proposal =
                Proposal { version, stamp: Stamp::first(ballot), inline: inline.clone(), expect: None };
            let spread = self.spread(&proposal).await;
            // A version with blocks cannot be retried once it was accepted. The newer version would replace it
            // anyway, so a device that has one counts like a device that accepted both in order.
            let is_final = spread.accepted > 0 && has_blocks(&proposal.version);
            let newer =
                spread.refusals.iter().filter_map(|refusal| refusal.held).filter(|held| held.ballot > ballot);
            let superseded = if is_final && is_ordered { newer.count() } else { 0 };
            spread.refusals.iter().for_each(|refusal| self.store.clock.observe(refusal.barrier));
            if spread.accepted + superseded >= self.majority() {
                self.listed(&proposal, self.rows_available(&proposal).await).await?;
                return Ok(proposal.version);
            }
            // Its blocks may have been queued for deletion where it was accepted and replaced.
            if is_final {
                return Err(undecided());
            }
            match spread.refusals.iter().map(|refusal| refusal.barrier).max() {
                None => return Err(unanswered(spread.errors)),
                Some(newer) if at.is_some() => return Err(StoreError::Conflict(newer)),
                Some(_) => {}
            }
        }
        Err(undecided())
    }

    /// Moves the clock past the newest version that can be read. Returns whether the read succeeded.
    async fn observe_newest(&self) -> bool {
        let Ok(newest) = self.read_available(false).await else { return false };
        self.store.clock.observe(newest.map_or(Timestamp::ZERO, |stored| stored.stamp.ballot));
        true
    }

    /// Offers a version to the name's devices, and to the next one for each that fails, until a majority's
    /// number has it. What has begun is finished in the background.
    async fn spread(&self, proposal: &Proposal) -> Spread {
        let mut seats = self.seats.iter();
        let offer = |replica: &Replica| {
            let write = ObjectWrite { row: None, ..self.object_write(0, proposal) };
            let replica = replica.clone();
            tokio::spawn(
                Timer::write(&replica)
                    .time(async move { replica.node.write_object(replica.device, write).await }),
            )
        };
        let mut asked: FuturesUnordered<_> = seats.by_ref().take(self.replicas.len()).map(offer).collect();
        let mut spread = Spread::default();
        while spread.accepted < self.majority() {
            let Some(answer) = asked.next().await else { break };
            let broken = |error: tokio::task::JoinError| Err(NodeError::Unavailable(error.to_string()));
            match answer.unwrap_or_else(broken) {
                Ok(()) | Err(NodeError::Filling) => spread.accepted += 1,
                Err(NodeError::Stale(refusal)) => spread.refusals.push(refusal),
                Err(error) => {
                    spread.errors.push(error);
                    asked.extend(seats.next().map(offer));
                }
            }
        }
        spread
    }

    /// The row of a version: at one of the container's own devices at least, and at a majority's number with
    /// those that stand in. These get the container's record first.
    #[boxed]
    pub(super) async fn rows_available(&self, proposal: &Proposal) -> Result<(), NodeError> {
        let needed = quorum::majority(self.containers.len());
        let row = proposal.version.row(&self.path, self.key.policy, proposal.stamp.ballot);
        let write = |replica: Replica| {
            let (row, directory) = (row.clone(), self.directory);
            async move {
                let durability = RowDurability::Synced;
                let written = replica.node.write_rows(replica.device, directory, vec![row], durability).await;
                (replica, without_bounds(written))
            }
        };
        let mut asked: FuturesUnordered<_> =
            self.containers.iter().map(|replica| tokio::spawn(write(replica.clone()))).collect();
        let (mut done, mut gone, mut errors) = (Vec::new(), false, Vec::new());
        while done.len() < needed {
            match asked.next().await {
                Some(Ok((replica, Ok(())))) => done.push(replica),
                Some(Ok((_, Err(NodeError::NoDirectory)))) => gone = true,
                Some(Ok((_, Err(error)))) => errors.push(error),
                Some(Err(broken)) => errors.push(NodeError::Unavailable(broken.to_string())),
                None => break,
            }
        }
        let Some(holder) = done.first().cloned() else {
            return Err(if gone { NodeError::NoDirectory } else { super::super::error::worst(errors) });
        };
        let mut missing = needed.saturating_sub(done.len());
        let mut seats = self.container_seats.iter().skip(self.containers.len());
        while missing > 0 {
            let Some(seat) = seats.next() else { return Err(super::super::error::worst(errors)) };
            let given = async {
                self.give_container(&holder, seat).await?;
                write(seat.clone()).await.1
            };
            match given.await {
                Ok(()) => missing -= 1,
                Err(error) => errors.push(error),
            }
        }
        Ok(())
    }

    /// Lets a device that stands in know the container.
    async fn give_container(&self, from: &Replica, to: &Replica) -> Result<(), NodeError> {
        let info = from.node.read_directory(from.device, self.directory).await?;
        let directory = info.ok_or(NodeError::NoDirectory)?.directory;
        let write = DirectoryWrite {
            key: self.directory,
            name: directory.name.clone(),
            timestamp: directory.created.max(directory.deleted),
            change: DirectoryChange::Merge(Box::new(directory)),
        };
        to.node.write_directory(to.device, write).await.map(drop)
    }

    /// The newest version that any device has that answers. That there is none, only the name's own can say.
    #[boxed]
    pub(super) async fn read_available(&self, data: bool) -> Result<Option<StoredVersion>, StoreError> {
        let mut seats = self.seats.iter().enumerate();
        let ask = |(index, replica): (usize, &Replica)| {
            let (replica, key) = (replica.clone(), self.key);
            async move {
                (index, Timer::read(&replica).time(replica.node.read_object(replica.device, key, data)).await)
            }
        };
        let mut asked: FuturesUnordered<_> = seats.by_ref().take(self.replicas.len()).map(ask).collect();
        let (mut answered, mut own, mut errors) = (0, false, Vec::new());
        let mut newest: Option<StoredVersion> = None;
        loop {
            let enough = answered >= self.majority();
            let next = if enough { timeout(GRACE, asked.next()).await } else { Ok(asked.next().await) };
            match next {
                Ok(Some((index, Ok(stored)))) => {
                    answered += 1;
                    own |= index < self.replicas.len();
                    newest = [newest, stored].into_iter().flatten().max_by_key(|stored| stored.stamp.ballot);
                }
                Ok(Some((_, Err(error)))) => {
                    errors.push(error);
                    asked.extend(seats.next().map(ask));
                }
                Ok(None) | Err(_) => break,
            }
        }
        if newest.is_some() || own { Ok(newest) } else { Err(unanswered(errors)) }
    }

    /// Looks, lets `decide` decide, and writes: what comes in between is not noticed.
    pub(super) async fn swap_available(
        &self,
        data: bool,
        decide: &mut (impl FnMut(Option<&StoredVersion>) -> Result<Draft, StoreError> + ?Sized),
    ) -> Result<Version, StoreError> {
        let seen = self.read_available(data).await?;
        let Draft { version, inline, at } = decide(seen.as_ref())?;
        self.store.clock.observe(seen.map_or(Timestamp::ZERO, |stored| stored.stamp.ballot));
        self.write_available(version, inline, None, at).await
    }

    /// The newest version, if every device that may have one answers: what it does not name, no record names.
    pub(in crate::store) async fn read_everywhere(&self) -> Result<Option<StoredVersion>, StoreError> {
        let mut newest: Option<StoredVersion> = None;
        let tree = kodiak_storage_api::Tree::Objects(self.key.policy);
        // New devices or classes change which handoffs are seats. The primaries come last, because records move to them.
        let others = self.map.devices(tree)?.filter(|device| !self.replicas.iter().any(|it| it.is(device)));
        let holders: Vec<&Replica> = others.chain(&self.replicas).collect();
        for replica in holders {
            let stored = replica.node.read_object(replica.device, self.key, false).await?;
            newest = [newest, stored].into_iter().flatten().max_by_key(|stored| stored.stamp.ballot);
        }
        Ok(newest)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use kodiak_ring::{NewDevice, PlacementKey, RingBuilder};
    use kodiak_storage_api::memory::{Faults, MemoryNode};
    use kodiak_storage_api::{Clock, Mode, ObjectPath, Policy, Protection, StorageNode};

    use crate::store::fixture::POLICY;
    use crate::store::{NewObject, Nodes, Placement, Precondition, Store};

    fn placement(nodes: u32) -> Placement {
        let mut builder = RingBuilder::new(6, 1.0, 0, 1).unwrap();
        for node in 1..=nodes {
            builder.add_device(NewDevice::new(1, node, &format!("n{node}"), "d1")).unwrap();
        }
        builder.rebalance(1).unwrap();
        let ring = builder.ring().unwrap();
        Placement {
            key: PlacementKey::new([7; 32]),
            accounts: ring.clone(),
            containers: ring.clone(),
            objects: vec![Policy { mode: Mode::Available, ..Policy::new(ring, Protection::Replicated) }],
            default_policy: POLICY,
        }
    }

    #[tokio::test]
    async fn the_collector_finds_a_record_on_a_device_that_is_no_longer_a_near_handoff() {
        let clock = Arc::new(Clock::system(1));
        let node =
            || MemoryNode::new(Faults::default(), clock.clone(), || Duration::ZERO) as Arc<dyn StorageNode>;
        let nodes: Nodes = (1..=12).map(|number| (format!("n{number}"), node())).collect();
        let before = Store::new(placement(1), &nodes, clock.clone()).unwrap();
        let after = Store::new(placement(12), &nodes, clock).unwrap();
        before.create_account("a", Vec::new()).await.unwrap();
        before.create_container("a", "c", POLICY, Vec::new()).await.unwrap();

        for name in 0..20 {
            let path = ObjectPath::new("a", "c", &name.to_string());
            let upload = before.upload(path.clone(), POLICY, false).finish().await.unwrap();
            before.commit(upload, NewObject::default(), Precondition::None).await.unwrap();
            assert!(after.newest_of_all(&path, POLICY).await.unwrap().is_some(), "{name}");
        }
    }
}
