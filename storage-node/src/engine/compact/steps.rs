//! Compaction of a segment whose live records do not fit into the free space.
//!
//! Each step copies the live records at the segment's end, takes a checkpoint and truncates the segment. A truncated
//! segment is an ordinary shorter one, so a crash at any point needs no special recovery. A step frees at least what
//! it has copied, and starts only what the free space can hold.

use std::ops::{ControlFlow, Range};

use kodiak_storage_api::NodeError;

use super::pass::{Outcome, Pass};
use super::policy::Policy;
use super::{Cut, Scope, damage, evacuate, is_live};
use crate::engine::apply::VolumeUse;
use crate::engine::group::Move;
use crate::engine::needle::{Header, Kind};
use crate::engine::recover::{bad_sectors, unreadable};
use crate::engine::scan::{self, Found};
use crate::engine::volume::{FIRST_NEEDLE, Volume};

/// A step copies at most the free space divided by this, unless a single record is larger.
pub(super) const BUDGET_DIVISOR: u64 = 4;
/// Limits of the length of a [`Stretch`], which is otherwise a sixteenth of the free space.
const MIN_STRETCH: u64 = 128 << 10;
const MAX_STRETCH: u64 = 8 << 20;
/// A shorter rest of a segment is compacted even without garbage, so that no tiny segments pile up.
const MIN_REST: u64 = 1 << 20;

/// Consecutive records that are evacuated together.
struct Stretch {
    offsets: Range<u64>,
    /// Bytes to copy.
    live: u64,
    /// Bytes of the objects and blocks that are not needed.
    dead: u64,
    /// What the segment's counters hold for it once it has been evacuated.
    usage: VolumeUse,
}

impl Stretch {
    fn starting_at(offset: u64) -> Stretch {
        Stretch { offsets: offset..offset, live: 0, dead: 0, usage: VolumeUse::default() }
    }

    /// Ends it. Bytes that belong to no record are garbage, as a replay counts them.
    fn close(&mut self, end: u64) {
        self.offsets.end = end;
        let unidentified = end - self.offsets.start - self.usage.dead - self.usage.metadata;
        self.dead += unidentified;
        self.usage.dead += unidentified;
    }

    fn on_disk(&self) -> u64 {
        self.offsets.end - self.offsets.start - self.usage.punched
    }
}

/// The part of a segment that has not been evacuated.
struct Survey {
    stretches: Vec<Stretch>,
    /// See [`scan::Walked::synced`].
    synced: u64,
}

impl Survey {
    /// What the counters had more than the survey has found.
    fn excess(&self, counted: VolumeUse) -> VolumeUse {
        self.stretches.iter().fold(counted, |rest, stretch| VolumeUse {
            dead: rest.dead.saturating_sub(stretch.dead),
            punched: rest.punched.saturating_sub(stretch.usage.punched),
            metadata: rest.metadata.saturating_sub(stretch.usage.metadata),
        })
    }

    /// The last stretch, while the rest of the segment is worth compacting.
    fn next(&self, policy: Policy, has_begun: bool) -> Option<&Stretch> {
        let on_disk: u64 = self.stretches.iter().map(Stretch::on_disk).sum();
        let live: u64 = self.stretches.iter().map(|stretch| stretch.live).sum();
        assert!(live <= on_disk, "live records have no holes");

        let is_due = policy.is_worthwhile(on_disk - live, on_disk) || has_begun && on_disk < MIN_REST;
        self.stretches.last().filter(|_| is_due)
    }
}

/// Compacts a segment from its end, for as long as the rest is worth it. `fits`: one step can take all of it.
pub(super) fn compact(
    pass: &Pass<'_>,
    volume: &Volume,
    policy: Policy,
    fits: bool,
) -> Result<Outcome, NodeError> {
    let device = pass.device;
    let counted = device.shared.applier.usage(volume.number);
    let Some(mut survey) = survey(pass, volume, fits)? else { return Ok(Outcome::Kept) };
    // After a crash the counters can still include a truncated end. Each pass would survey the segment again.
    let excess = survey.excess(counted);
    if excess != VolumeUse::default() {
        device.shared.applier.uncount(volume.number, excess)?;
    }

    let mut has_begun = false;
    while survey.next(policy, has_begun).is_some() {
        if !has_begun {
            // The less the index has in memory, the less space has to be left for it.
            (pass.checkpoint)();
        }

        let mut cut = None;
        let outcome = step(pass, volume, &mut survey, (policy, has_begun), &mut cut);
        // Also after a failure: the copies that were made must return their space.
        if let Some(cut) = cut {
            device.evacuated(cut);
            (pass.checkpoint)();
            pass.settle_space();
        }
        if let Outcome::Kept = outcome? {
            return Ok(Outcome::Kept);
        }

        let is_freed = cut.is_some() && device.may_compact(volume.number);
        if !is_freed {
            return Err(NodeError::Full);
        }
        has_begun = true;
    }
    Ok(Outcome::Done)
}

/// Evacuates as many stretches as the free space allows, and records them in `cut`.
fn step(
    pass: &Pass<'_>,
    volume: &Volume,
    survey: &mut Survey,
    (policy, has_begun): (Policy, bool),
    cut: &mut Option<Cut>,
) -> Result<Outcome, NodeError> {
    let mut copied = 0;
    while let Some(stretch) = survey.next(policy, has_begun || cut.is_some()) {
        // Measured again each time, because other devices may share the file system.
        let left = pass.free()?.saturating_sub(stretch.live);
        let is_within_budget = copied == 0 || (copied + stretch.live) * (BUDGET_DIVISOR - 1) <= left;
        if stretch.live > 0 && !(is_within_budget && left > pass.device.space_for_index()) {
            break;
        }

        let scope = Scope { offsets: stretch.offsets.clone(), synced: survey.synced };
        if !evacuate(pass, volume, scope)? {
            return Ok(Outcome::Kept);
        }
        copied += stretch.live;

        let cut = cut.get_or_insert(Cut::whole(volume.number));
        debug_assert!([FIRST_NEEDLE, stretch.offsets.end].contains(&cut.offset), "a cut skips no record");
        cut.offset = stretch.offsets.start;
        cut.usage.dead += stretch.usage.dead;
        cut.usage.punched += stretch.usage.punched;
        cut.usage.metadata += stretch.usage.metadata;
        survey.stretches.pop();
    }
    Ok(Outcome::Done)
}

/// Reads the metadata of a segment's records. Returns `None` if a lost one has to be kept, or the device stops.
fn survey(pass: &Pass<'_>, volume: &Volume, fits: bool) -> Result<Option<Survey>, NodeError> {
    let failed = |error| unreadable(volume.number, &error);
    let len = volume.file.size().map_err(failed)?.max(FIRST_NEEDLE);
    let stretch_len = if fits { len } else { (pass.free()? / 16).clamp(MIN_STRETCH, MAX_STRETCH) };

    let mut stretches = Vec::new();
    let mut current = Stretch::starting_at(FIRST_NEEDLE);
    let mut unknown = Vec::new();
    let mut failure = None;
    let max_skipped = bad_sectors::max_skipped(&pass.device.shared);
    let walked = scan::walk_skipping(volume, FIRST_NEEDLE..u64::MAX, false, max_skipped, |header, found| {
        let location = header.location;
        if location.offset > current.offsets.start && location.end() - current.offsets.start > stretch_len {
            current.close(location.offset);
            stretches.push(std::mem::replace(&mut current, Stretch::starting_at(location.offset)));
        }
        match found {
            Ok(found) => failure = count(pass, volume, (&header, &found), &mut current).err(),
            Err(_) => unknown.push(location.offset),
        }
        if failure.is_some() || pass.device.stopping() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    failure.map_or(Ok(()), Err)?;
    let mut walked = match walked {
        Err(error) if super::is_bad_block(&error) => return Ok(None),
        walked => walked.map_err(failed)?,
    };
    walked.damaged.extend(unknown);

    current.close(len.max(walked.end));
    stretches.push(current);
    let is_complete = damage::accept_losses(&pass.device.shared, &walked)? && !pass.device.stopping();
    Ok(is_complete.then_some(Survey { stretches, synced: walked.synced }))
}

/// Adds a record to the totals of its stretch.
fn count(
    pass: &Pass<'_>,
    volume: &Volume,
    (header, found): (&Header, &Found<'_>),
    stretch: &mut Stretch,
) -> Result<(), NodeError> {
    let location = header.location;
    if header.kind.is_metadata() {
        stretch.usage.metadata += location.padded_len();
    } else {
        stretch.usage.dead += location.padded_len();
    }

    let record = Move::without_data(header, found, stretch.offsets.start > FIRST_NEEDLE);
    if is_live(&pass.device.shared, &record)? {
        stretch.live += location.padded_len();
        return Ok(());
    }

    if !header.kind.is_metadata() {
        stretch.dead += location.padded_len();
    }
    if header.kind == Kind::Block {
        let punched = pass.device.shared.applier.punched_len(volume, &location);
        stretch.usage.punched += punched.map_err(|error| unreadable(volume.number, &error))?;
    }
    Ok(())
}
