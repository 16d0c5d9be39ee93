//! Writes the fragments of a block, and decides when it is acknowledged. See `docs/design/erasure-coding.md`.

use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kodiak_storage_api::fair::{FairSemaphore, Flow};
use kodiak_storage_api::{BlockChecksums, BlockWrite, Health, NodeError, ObjectPath, Replica, Tree};
use tokio::time::timeout;

use super::Fragments;
use crate::boxed;
use crate::observe::record::Timer;
use crate::store::StoreError;
use crate::store::error::worst;

/// A block up to this size is encoded in less time than a switch to another thread takes.
const SMALL: usize = 256 << 10;
/// Once the block is readable, a fragment that lags the others by this much also goes to a handoff.
const STRAGGLER: Duration = Duration::from_secs(3);

/// The progress of one fragment.
#[derive(Default)]
struct Slot {
    /// The devices that are writing it.
    attempts: Vec<Replica>,
    holder: Option<Replica>,
    /// Why its primary does not have it.
    failure: Option<NodeError>,
    /// The error of a device that is full or busy. It is not down, so the write must not be less safe because of it.
    refusal: Option<NodeError>,
    /// Its primary is slow, and the write does not wait for it.
    is_bypassed: bool,
}

/// What a write does about primaries that are much slower than their peers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SlowDevices {
    Bypass,
    Await,
}

impl Slot {
    fn is_waiting(&self) -> bool {
        self.holder.is_none() && !self.attempts.is_empty()
    }

    fn fail(&mut self, device: &Replica, primary: &Replica, error: NodeError) {
        self.attempts.retain(|other| !other.is(device));
        let is_busy = error == NodeError::Overloaded && !is_down(device);
        if is_busy || error == NodeError::Full && device.is(primary) {
            self.refusal.get_or_insert(error.clone());
        }
        if device.is(primary) {
            self.failure = Some(error);
        }
    }
}

fn is_down(device: &Replica) -> bool {
    device.node.health() == Health::Down
}

fn holders(slots: &[Slot]) -> impl Iterator<Item = &Replica> + Clone {
    slots.iter().flat_map(|slot| &slot.holder)
}

impl Fragments {
    /// Stores every fragment on its primary, or on a handoff if that fails.
    pub(in crate::store) async fn write(
        self,
        block: Bytes,
        encoders: &FairSemaphore,
    ) -> Result<(), StoreError> {
        self.require_devices()?;
        let writes = self.encode(self.owner.clone(), block, encoders).await?;
        let mut slots = self.place(&writes, SlowDevices::Bypass).await?;
        if !self.is_durable(&slots) && slots.iter().any(|slot| slot.is_bypassed) {
            slots = self.place(&writes, SlowDevices::Await).await?;
        }
        if !self.is_durable(&slots) {
            return Err(
                worst(slots.into_iter().filter_map(|slot| slot.refusal.or(slot.failure)).collect()).into()
            );
        }
        if let handoffs @ 1.. = holders(&slots).count() - self.on_primaries(&slots) {
            metrics::counter!("kodiak_handoffs_total").increment(handoffs as u64);
        }
        Ok(())
    }

    pub(in crate::store) fn require_devices(&self) -> Result<(), StoreError> {
        let code = self.codec.code();
        let devices = self.replicas.len();
        if devices < code.fragments() {
            let needed = code.fragments();
            return Err(StoreError::Unavailable(format!(
                "erasure code {code} needs {needed} devices, but has {devices}"
            )));
        }
        Ok(())
    }

    /// Returns when no fragment is worth waiting for.
    #[boxed]
    async fn place(&self, writes: &[BlockWrite], slow: SlowDevices) -> Result<Vec<Slot>, StoreError> {
        let slot = |primary: &Replica| Slot { attempts: vec![primary.clone()], ..Slot::default() };
        let (mut slots, mut spares): (Vec<Slot>, _) = (self.replicas.iter().map(slot).collect(), None);
        let checksums = self.checksums_of(writes);
        let send = |(fragment, device): (usize, Replica)| {
            // A task, so that a straggler still gets its fragment.
            let task = tokio::spawn(Timer::write(&device).time(store(
                device.clone(),
                writes[fragment].clone(),
                checksums.clone(),
            )));
            async move {
                (
                    fragment,
                    device,
                    task.await.unwrap_or_else(|error| Err(NodeError::Unavailable(error.to_string()))),
                )
            }
        };
        if slow == SlowDevices::Bypass && self.replicas.iter().any(Replica::is_slow) {
            self.bypass_slow(&mut slots, spares.insert(self.spares()));
        }
        let mut pending = FuturesUnordered::new();
        for (fragment, (slot, primary)) in slots.iter().zip(&self.replicas).enumerate() {
            pending.extend(slot.attempts.iter().map(|device| send((fragment, device.clone()))));
            if slot.is_bypassed && !primary.is_backlogged() {
                drop(send((fragment, primary.clone())));
            }
        }
        while slots.iter().any(Slot::is_waiting) {
            let is_readable = holders(&slots).count() >= self.codec.code().data();
            let next =
                if is_readable { timeout(STRAGGLER, pending.next()).await } else { Ok(pending.next().await) };
            let (is_late, sent) = (next.is_err(), pending.len());
            let unplaced = match next {
                Ok(None) => break,
                Ok(Some((_, _, Err(NodeError::OldMap)))) => return Err(StoreError::OldMap),
                Ok(Some((fragment, ..))) if slots[fragment].holder.is_some() => continue,
                Ok(Some((fragment, device, Ok(())))) => {
                    slots[fragment].holder = Some(device);
                    continue;
                }
                Ok(Some((fragment, device, Err(error)))) => {
                    slots[fragment].fail(&device, &self.replicas[fragment], error);
                    vec![fragment]
                }
                Err(_) => self.stragglers(&mut slots),
            };
            for fragment in unplaced {
                if let Some(spare) =
                    self.take_spare(spares.get_or_insert_with(|| self.spares()), &slots, fragment)
                {
                    slots[fragment].attempts.push(spare.clone());
                    pending.push(send((fragment, spare)));
                }
            }
            if is_late && pending.len() == sent && self.may_leave_stragglers(&slots) {
                break;
            }
        }
        Ok(slots)
    }

    /// Gives the fragments of slow primaries to handoffs, or leaves them to repair as far as the write quorum allows.
    fn bypass_slow(&self, slots: &mut [Slot], spares: &mut Vec<Replica>) {
        let code = self.codec.code();
        let working = self.replicas.iter().filter(|primary| !is_down(primary)).count();
        let mut omissions = working.saturating_sub(code.write_quorum());
        let slow =
            self.replicas.iter().enumerate().filter(|(_, primary)| primary.is_slow() && !is_down(primary));

        for (fragment, _) in slow.take(working.saturating_sub(code.data())) {
            slots[fragment].is_bypassed = true;
            match self.take_spare(spares, slots, fragment) {
                Some(spare) => slots[fragment].attempts = vec![spare],
                None if omissions > 0 => {
                    omissions -= 1;
                    slots[fragment].attempts.clear();
                }
                None => slots[fragment].is_bypassed = false,
            }
        }
    }

    /// The fragments that are still being written. Gives up the attempts on nodes that have gone down meanwhile.
    fn stragglers(&self, slots: &mut [Slot]) -> Vec<usize> {
        let late: Vec<usize> = (0..slots.len()).filter(|fragment| slots[*fragment].is_waiting()).collect();
        for &fragment in &late {
            for device in slots[fragment].attempts.clone().into_iter().filter(is_down) {
                slots[fragment].fail(
                    &device,
                    &self.replicas[fragment],
                    NodeError::Unavailable("a node is down".into()),
                );
            }
        }
        late
    }

    /// A slow device may cost some redundancy, but neither all of it nor the tolerance of a node.
    fn may_leave_stragglers(&self, slots: &[Slot]) -> bool {
        let (code, stored) = (self.codec.code(), Vec::from_iter(holders(slots).cloned()));
        let survives_a_node = |devices: &[Replica]| {
            devices
                .iter()
                .all(|lost| devices.iter().filter(|it| !it.shares_node(lost)).count() >= code.data())
        };
        stored.len() >= code.write_quorum() && (survives_a_node(&stored) || !survives_a_node(&self.replicas))
    }

    #[boxed]
    pub(in crate::store) async fn encode(
        &self,
        owner: ObjectPath,
        block: Bytes,
        encoders: &FairSemaphore,
    ) -> Result<Vec<BlockWrite>, StoreError> {
        let (codec, key) = (self.codec.clone(), self.key);
        let flow = Flow::of_bucket(owner.account(), owner.container(), ());
        let encode = move || {
            let write = |(fragment, data): (usize, Bytes)| BlockWrite {
                key: key.of_fragment(fragment),
                owner: owner.clone(),
                digest: *blake3::hash(&data).as_bytes(),
                data: vec![data],
            };
            Ok(codec.split(&block)?.into_iter().enumerate().map(write).collect())
        };
        if self.len <= SMALL {
            return encode();
        }
        let permit = encoders.acquire(flow).await;
        let encode_with_permit = move || {
            let _permit = permit;
            encode()
        };
        tokio::task::spawn_blocking(encode_with_permit)
            .await
            .map_err(|error| StoreError::Unavailable(error.to_string()))?
    }

    /// What is stored with each of the fragments that [`Fragments::encode`] has returned.
    pub(in crate::store) fn checksums_of(&self, writes: &[BlockWrite]) -> BlockChecksums {
        BlockChecksums::new(self.key, self.codec.code(), writes.iter().map(|write| write.digest))
    }

    /// The handoffs that may take a fragment.
    fn spares(&self) -> Vec<Replica> {
        let seats = self.map.write_seats(Tree::Blocks(self.key.policy), self.key.place).into_iter().flatten();
        seats.filter(|seat| !seat.primary).map(|seat| seat.replica).collect()
    }

    /// Picks the handoff whose node has the fewest fragments. Only a primary that is down or bypassed justifies a worse spread.
    fn take_spare(&self, spares: &mut Vec<Replica>, slots: &[Slot], fragment: usize) -> Option<Replica> {
        let load = |device: &Replica| {
            let others = slots[..fragment].iter().chain(&slots[fragment + 1..]);
            others.filter(|slot| slot.attempts.iter().any(|it| it.shares_node(device))).count()
        };
        let primary = &self.replicas[fragment];
        let is_up = matches!(slots[fragment].failure, None | Some(NodeError::Full | NodeError::Overloaded));
        let is_bypassed = slots[fragment].is_bypassed;
        let limit = if is_up && !is_down(primary) && !is_bypassed { load(primary) } else { usize::MAX };
        let can_succeed =
            slots.iter().filter(|slot| slot.failure.is_none()).count() >= self.codec.code().data();
        spares.retain(|spare| !is_down(spare));
        let usable = spares.iter().zip(0..).filter(|(spare, _)| !is_bypassed || !spare.is_slow());
        let (fewest, position) = usable.map(|(spare, position)| (load(spare), position)).min()?;
        (fewest <= limit && can_succeed).then(|| spares.remove(position))
    }

    fn on_primaries(&self, slots: &[Slot]) -> usize {
        holders(slots).filter(|holder| self.replicas.iter().any(|primary| primary.is(holder))).count()
    }

    fn is_durable(&self, slots: &[Slot]) -> bool {
        let (code, placed) = (self.codec.code(), || slots.iter().zip(&self.replicas));
        let absent: Vec<_> = placed().filter(|(slot, _)| slot.holder.is_none()).collect();
        let is_one_failure = match absent[..] {
            _ if absent.iter().any(|(slot, _)| slot.is_bypassed) => false,
            [] | [_] => true,
            [(_, first), ..] => {
                placed().all(|(slot, primary)| slot.failure.is_some() == primary.shares_node(first))
            }
        };
        // A ring change reorders the handoffs, so a block must be readable without them.
        self.on_primaries(slots) >= code.data()
            && absent.iter().all(|(slot, _)| slot.refusal.is_none())
            && (is_one_failure || slots.len() - absent.len() >= code.write_quorum())
    }
}

/// Tries twice, so that one broken connection does not pass for a failed device.
async fn store(
    Replica { node, device }: Replica,
    write: BlockWrite,
    checksums: BlockChecksums,
) -> Result<(), NodeError> {
    match node.write_fragment(device, write.clone(), checksums.clone()).await {
        Err(NodeError::Unavailable(_)) => node.write_fragment(device, write, checksums).await,
        written => written,
    }
}
