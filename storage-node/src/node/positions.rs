//! Compares the devices with the positions that their witnesses remember, and handles those that were rolled back.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::future::join_all;
use kodiak_storage_api::NodeError;
use parking_lot::Mutex;

use super::Node;
use crate::engine::device::Device;
use crate::engine::devices::Slot;
use crate::engine::fault;
use crate::engine::health::Failure;
use crate::replica::position::{Position, Positions};

/// What the node knows of its devices' past.
#[derive(Default)]
pub(super) struct Evidence {
    /// The highest position by device name and run. A disk that is attached later is compared with it too.
    highest: Mutex<HashMap<(String, u64), Position>>,
    is_awaited: AtomicBool,
    last_acceptance: AtomicU64,
}

impl Evidence {
    fn add(&self, positions: &Positions) {
        let mut highest = self.highest.lock();
        for (name, position) in positions {
            let known = highest.entry((name.clone(), position.run)).or_insert(*position);
            *known = (*known).max(*position);
        }
    }

    fn of(&self, device: &str) -> Vec<Position> {
        self.highest.lock().iter().filter(|((name, _), _)| name == device).map(|(_, it)| *it).collect()
    }
}

impl Node {
    /// The positions to announce. A device that lacks an earlier one is left out, so that its witnesses keep that.
    pub fn positions(&self) -> Positions {
        let position = |slot: &Slot| Some((slot.settings.name.clone(), slot.lasting()?.history.position()?));
        self.devices.slots().filter(|slot| self.lost_position(slot).is_none()).filter_map(position).collect()
    }

    /// Saves a new position on each device that has taken a write or made a promise since the last call.
    pub async fn advance_positions(&self) {
        let devices: Vec<Arc<Device>> = self.devices.slots().filter_map(Slot::writable).collect();
        let positions = self.positions();
        let mut updates = Vec::new();
        for device in &devices {
            let siblings = positions.clone();
            updates.push(device.blocking(move |device| advance(device, siblings)));
        }
        // A full or failing disk keeps its position, and is reported elsewhere.
        join_all(updates).await;
        self.evidence.add(&self.positions());
    }

    /// Takes the vote from each device that lacks one of these positions, or one that another device remembers. Blocks.
    pub fn check_positions(&self, remembered: &Positions) {
        self.evidence.add(remembered);
        for lasting in self.devices.slots().filter_map(Slot::lasting) {
            self.evidence.add(&lasting.history.siblings());
        }
        for slot in self.devices.slots() {
            if let Some(lost) = self.lost_position(slot) {
                self.mark_rolled_back(slot, lost);
            }
        }
    }

    /// Checks positions that a witness remembers, although this process has not sent them to it. If one is from a
    /// device's current run, the process was resumed from a snapshot together with its disks. Blocks.
    pub fn check_unsent_positions(&self, unsent: &Positions) {
        for (name, position) in unsent {
            if let Some(slot) = self.devices.named(name)
                && slot.lasting().is_some_and(|lasting| lasting.history.is_of_this_run(*position))
            {
                self.mark_rolled_back(slot, *position);
            }
        }
    }

    /// Checks the disks that were just opened. A new one must save a position before it gets any partition, or it would
    /// later look like a snapshot from before its first position. Blocks.
    pub fn begin_positions(&self) {
        self.check_positions(&Positions::new());
        for device in
            self.devices.slots().filter_map(Slot::responsive).filter(|it| it.history.position().is_none())
        {
            // The next update tries again.
            let _ = device.detached(|device| advance(device, Positions::new()));
        }
    }

    /// While this is set, the devices refuse every call.
    pub fn set_awaits_witnesses(&self, awaits: bool) {
        self.evidence.is_awaited.store(awaits, Ordering::Release);
    }

    /// See [`Node::set_awaits_witnesses`].
    pub fn awaits_witnesses(&self) -> bool {
        self.evidence.is_awaited.load(Ordering::Acquire)
    }

    /// The devices that were rolled back, and are neither backfilled nor accepted yet.
    pub fn rolled_back_devices(&self) -> BTreeSet<String> {
        self.devices.slots().filter_map(|slot| slot.lasting()?.rollback.cause()).collect()
    }

    /// When a rolled-back device of any node was last accepted, in microseconds. That device counts as complete
    /// although it lacks writes, so the absence of an older item proves nothing.
    pub fn last_acceptance(&self) -> u64 {
        self.evidence.last_acceptance.load(Ordering::Acquire)
    }

    /// Raises [`Node::last_acceptance`].
    pub fn note_acceptance(&self, micros: u64) {
        self.evidence.last_acceptance.fetch_max(micros, Ordering::AcqRel);
    }

    fn lost_position(&self, slot: &Slot) -> Option<Position> {
        let history = slot.lasting()?.history;
        self.evidence.of(&slot.settings.name).into_iter().filter(|position| history.lacks(*position)).max()
    }

    fn mark_rolled_back(&self, slot: &Slot, lost: Position) {
        let name = &slot.settings.name;
        tracing::error!(device = name, "the disk was rolled back: it has no vote until it is backfilled");
        // These have replayed its outdated log, so their listings can lack entries or show deleted ones.
        let depends = |it: Arc<Device>| it.shared.sources.depends_on(name);
        let dependents = self.devices.slots().filter(|other| other.responsive().is_some_and(depends));

        for affected in dependents.chain([slot]) {
            let cause = name.clone();
            let device = affected.responsive().ok_or_else(|| affected.health.refusal());
            if let Err(error) = device.and_then(|it| it.detached(move |it| withdraw_vote(it, &cause, lost))) {
                let reason = format!("cannot record that {name} was rolled back ({error}). Check the disk");
                affected.health.fail(Failure::Out, reason);
            }
        }
    }
}

fn advance(device: &Device, siblings: Positions) -> Result<(), NodeError> {
    let activity = (*device.shared.applied.lock(), device.ceiling.ballots());
    let now = device.shared.clock.wall_micros();
    device.history.advance(activity, siblings, now).map_err(|error| fault::response(&error))
}

/// The history changes last, so that the rollback is found again after a crash.
fn withdraw_vote(device: &Device, cause: &str, lost: Position) -> Result<(), NodeError> {
    let clock = &device.shared.clock;
    device.rollback.begin(cause).map_err(|error| fault::response(&error))?;
    // Repair skips the passes of a device that looks idle.
    device.inquiries.fetch_add(1, Ordering::Relaxed);
    if device.shared.name != cause {
        return Ok(());
    }

    // It has forgotten its promises too.
    device.ceiling.bar(clock.now())?;
    device.history.skip_past(lost, clock.wall_micros()).map_err(|error| fault::response(&error))
}
