//! The steps of the actions that move a server to another host.
//!
//! Every plan removes a copy of the server only after the host that keeps the other copy has confirmed that it has it.
//! Removing is best effort: the reconciler removes what a host that was down still has.

use serde::{Deserialize, Serialize};

use super::disk_plan::shut_down_for_resize;
use super::guest::{Command, PowerState};
use super::migration::{MigrationStatus as Status, Move};
use super::plan::Step::{Apply, Conductor, Fail, Guest, OnFailure, OtherHost, Record, When};
use super::plan::{self, Change, ERROR, POWER_OFF, Step, Work};
use super::server::Server;
use super::state::VmState;

/// The time that a live migration has for each GiB of memory and local disk, as in Nova.
const SECONDS_PER_GIB: u64 = 800;
/// Below the deadline of a host's job.
const LONGEST_SECONDS: u64 = 5 * 3600;
const CHECK_SOURCE: Step = OtherHost(Command::CheckDisks { fetched: false });

/// A fact about a move that is known only when a step is reached.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The target does not have the guest, and never will.
    GuestHasNotArrived,
    /// The guest's process has ended without a shutdown.
    GuestIsLost,
    HasOtherHost,
}

impl Condition {
    pub fn holds(self, server: &Server) -> bool {
        match self {
            Condition::GuestHasNotArrived => !server.live_move().is_some_and(|moving| moving.has_arrived),
            Condition::GuestIsLost => server.power_state == PowerState::Unknown,
            Condition::HasOtherHost => server.second_host().is_some(),
        }
    }
}

impl Step {
    /// What a change that this step's job returned means for the server.
    pub fn interpret(&self, change: Change) -> Vec<Change> {
        let (Change::Power(power), Step::Guest(command) | Step::OtherHost(command)) = (&change, self.job())
        else {
            return vec![change];
        };
        let is_migrated = *power == PowerState::Migrated;
        let locates = matches!(
            command,
            Command::Migrate { .. } | Command::AbortMigration { .. } | Command::CancelIncoming
        );
        let own_power = match self.job() {
            Step::Guest(_) if !is_migrated => Some(change),
            Step::Guest(_) if !locates => Some(Change::Power(PowerState::Unknown)),
            _ => None,
        };
        own_power.into_iter().chain(locates.then_some(Change::Arrived(is_migrated))).collect()
    }
}

fn attempt(step: Step, otherwise: Vec<Step>) -> Step {
    Step::Try { step: Box::new(step), otherwise }
}

pub(super) fn best_effort(step: Step) -> Step {
    attempt(step, Vec::new())
}

/// Removes the copy on the other host and releases its claim. It does nothing for a server that is not moving.
pub fn leave_other_host() -> Vec<Step> {
    vec![best_effort(OtherHost(Command::Destroy)), Apply(Change::EndMove)]
}

/// A cold migration, or a resize to another host. The source keeps its disks until the confirmation.
pub fn cold(server: &Server, moving: &Move) -> Vec<Step> {
    let stopped = server.vm_state == VmState::Stopped;
    let cancel = [leave_other_host(), vec![Apply(Change::EndResize)]].concat();
    let prepare = vec![
        OnFailure(cancel.clone()),
        Conductor(Work::CheckVolumes),
        // The target may have the remains of an earlier placement.
        OtherHost(Command::Destroy),
        OnFailure([cancel, plan::start_unless(stopped)].concat()),
    ];
    let copy = vec![
        OtherHost(Command::FetchDisks { from: moving.source.clone() }),
        Apply(Change::SwitchHosts),
        Apply(Change::SwapFlavors),
        OnFailure([vec![CHECK_SOURCE], return_to_source(POWER_OFF, stopped)].concat()),
    ];
    [prepare, shut_down_for_resize(server), copy, plan::start_unless(stopped), vec![Record(Status::Finished)]]
        .concat()
}

/// The target need not respond: the start on the source fences the volumes first.
fn return_to_source(stop: Step, stay_stopped: bool) -> Vec<Step> {
    let switch = vec![best_effort(stop), Apply(Change::SwitchHosts), Apply(Change::SwapFlavors)];
    [switch, plan::start_unless(stay_stopped), leave_other_host(), vec![Apply(Change::EndResize)]].concat()
}

/// While the source is down, the server stays on the target and still awaits confirmation.
pub fn revert(server: &Server) -> Vec<Step> {
    let back = return_to_source(plan::shut_down(server), server.state().resized_while_stopped);
    [vec![CHECK_SOURCE, OnFailure(vec![ERROR])], back].concat()
}

/// A cold migration that confirms itself.
pub fn relocate(server: &Server, moving: &Move) -> Vec<Step> {
    let unconfirmed = OnFailure(vec![Apply(Change::State(VmState::Resized))]);
    [cold(server, moving), vec![unconfirmed], plan::confirm_resize(), vec![Record(Status::Confirmed)]]
        .concat()
}

pub fn live(server: &Server, moving: &Move) -> Vec<Step> {
    let size = server.details.resources();
    let gibibytes = (size.memory_mib / 1024 + size.disk_gib).unsigned_abs().max(2);
    let migrate = Command::Migrate {
        id: moving.id.to_string(),
        to: moving.target.clone(),
        timeout_seconds: gibibytes.saturating_mul(SECONDS_PER_GIB).min(LONGEST_SECONDS),
    };
    let steps = vec![
        OnFailure(stay(moving)),
        Conductor(Work::CheckVolumes),
        OtherHost(Command::Destroy),
        Apply(Change::SharingPorts),
        Conductor(Work::SharePorts),
        OtherHost(Command::PrepareIncoming),
        Record(Status::Running),
        // From here on, a failure does not show where the guest is. The move stays open until a host has said so.
        OnFailure(vec![ERROR]),
        attempt(Guest(migrate), vec![locate(moving)]),
    ];
    [steps, switch_if_arrived(moving)].concat()
}

/// The rest of a live migration that ended in the error state with its move still open.
pub fn resume_live(server: &Server, moving: &Move) -> Vec<Step> {
    let rest = match server.has_switched() {
        true => finish(moving),
        false => [vec![locate(moving)], switch_if_arrived(moving)].concat(),
    };
    [vec![OnFailure(vec![ERROR])], rest].concat()
}

/// Ends the transfer and finds out which host has the guest. Either host can decide that alone.
fn locate(moving: &Move) -> Step {
    let abort = Guest(Command::AbortMigration { id: moving.id.to_string() });
    attempt(abort, vec![OtherHost(Command::CancelIncoming)])
}

fn switch_if_arrived(moving: &Move) -> Vec<Step> {
    let otherwise = When(Condition::GuestHasNotArrived, vec![OnFailure(stay(moving)), Fail]);
    [vec![otherwise, Apply(Change::SwitchHosts)], finish(moving)].concat()
}

fn finish(moving: &Move) -> Vec<Step> {
    // The target lost the guest's memory before the guest ran there, so the source's disks are still current.
    let go_back = [vec![Apply(Change::SwitchHosts)], stay(moving)].concat();
    let examine = vec![
        Guest(Command::CancelIncoming),
        When(Condition::GuestHasNotArrived, vec![OnFailure(go_back), Fail]),
        Guest(Command::FinishIncoming),
    ];
    let arrive = vec![attempt(Guest(Command::FinishIncoming), examine)];
    let end = vec![Apply(Change::State(moving.state_before)), Record(Status::Completed)];
    let restart = if moving.is_fenced { start_again(moving) } else { Vec::new() };
    [arrive, hand_over(moving), leave_other_host(), end, restart].concat()
}

/// A guest that has lost its volumes gets them back only by a restart, so it is powered off and counts as lost.
fn hand_over(moving: &Move) -> Vec<Step> {
    match moving.is_fenced {
        true => vec![POWER_OFF, Apply(Change::Power(PowerState::Unknown)), Conductor(Work::HandOver)],
        false => vec![Conductor(Work::HandOver)],
    }
}

fn start_again(moving: &Move) -> Vec<Step> {
    let pause = (moving.state_before == VmState::Paused).then_some(Guest(Command::Pause));
    [plan::start(), Vec::from_iter(pause)].concat()
}

/// The rollback of a live migration whose guest is known not to be on the target.
fn stay(moving: &Move) -> Vec<Step> {
    let end = vec![
        Apply(Change::EndMove),
        Apply(Change::State(moving.state_before)),
        When(Condition::GuestIsLost, start_again(moving)),
    ];
    [vec![best_effort(OtherHost(Command::Destroy))], hand_over(moving), end].concat()
}

/// Builds the server again on the target. The source gets no command: the reconciler removes its copy.
///
/// After a failure the server is the source's again, so that its local disks survive the source's return. A move
/// that was open before the evacuation is open again.
pub fn evacuate(server: &Server, stay_stopped: bool) -> Vec<Step> {
    let mut give_up = vec![
        best_effort(Guest(Command::Destroy)),
        Apply(Change::SwitchHosts),
        Apply(Change::RestoreMove),
        ERROR,
    ];
    // The workflow records no failure while a live migration is open.
    give_up.extend(server.interrupted_move().map(|_| Record(Status::Error)));
    let clear = vec![
        Apply(Change::SwitchHosts),
        OnFailure(give_up),
        Guest(Command::Destroy),
        Apply(Change::Rescue(None)),
    ];
    let (boot, state) = match stay_stopped {
        true => (plan::start_unless(true), VmState::Stopped),
        false => (plan::power_on(server), VmState::Active),
    };
    [clear, boot, vec![Apply(Change::EndMove), Apply(Change::State(state)), Record(Status::Done)]].concat()
}
