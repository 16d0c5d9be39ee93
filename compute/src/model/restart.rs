//! A server whose guest stopped with its host, until the guest runs again.
//!
//! After a power cut, the volumes, the store and the network return in any order, so a start can fail for a while. The server
//! is in the error state meanwhile, and `manager::restarts` repeats the start on the same host without a limit.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use serde::{Deserialize, Serialize};

use super::action::{Action, Failure};
use super::server::Server;
use super::state::{TaskState, Verb, VmState};

/// How a host begins the error of a start that has failed because QEMU could not open a volume or an image.
pub const UNREACHABLE_DISK: &str = "A disk of the server cannot be reached.";
/// For this long the job queue retries transient errors, so that an ordinary reboot shows no error state.
const QUIET_TIME: Duration = Duration::from_secs(60);
const SHORTEST_PAUSE: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);

/// It ends when the guest runs, or when another action changes the server's state.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Restart {
    /// The state to return to.
    pub state: VmState,
    /// The number of the action that made the first attempt.
    pub first_action: i64,
    pub since: Timestamp,
}

impl Restart {
    pub fn new(state: VmState, first_action: i64) -> Restart {
        Restart { state, first_action, since: Timestamp::now() }
    }

    /// The server's restart, while one of its attempts is running.
    pub fn attempted(server: &Server) -> Option<&Restart> {
        server.details.restart.as_ref().filter(|_| server.task_state == Some(TaskState::PoweringOn))
    }

    /// The server's restart, if the pause after its last attempt has passed. The pause grows with the wait.
    pub fn due(server: &Server) -> Option<&Restart> {
        let restart = server.details.restart.as_ref()?;
        let failed_at = server.details.fault.as_ref()?.at;
        let pause = (failed_at.since(restart.since) / 8).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
        let is_idle = server.vm_state == VmState::Error && server.task_state.is_none();
        (is_idle && Timestamp::now().since(failed_at) >= pause).then_some(restart)
    }

    /// Whether `verb` cancels a running attempt. Otherwise a request would be refused or not by chance.
    pub fn yields_to(server: &Server, verb: Verb) -> bool {
        Restart::attempted(server).is_some()
            && match verb {
                Verb::Stop => true,
                Verb::HardReboot | Verb::Rebuild | Verb::Rescue | Verb::Rollback | Verb::RevertResize => {
                    server.vm_state == VmState::Error
                }
                _ => false,
            }
    }

    /// Turns an action into a restart, if it ends in the error state because a disk was missing when it started the guest.
    ///
    /// A start on a host that is down becomes a restart too.
    ///
    /// A rebuild has written its disks by then. A resize or rescue is given up, and the server returns to its earlier state.
    pub fn follow(server: &mut Server, action: &Action, failure: &Failure) {
        use TaskState::{
            Migrating, Rebooting, RebootingHard, Rebuilding, Rescuing, ResizeReverting, Resizing, Unrescuing,
        };
        if Restart::has_waited_for_host(server, action, failure) {
            server.details.restart = Some(Restart::new(VmState::Active, server.details.actions));
            return;
        }

        let is_settled = server.details.moving.is_none() && server.details.resize.is_none();
        let state = match action.task_state {
            // An evacuation is not settled. `manager::recovery` repeats that.
            Some(Rebooting | RebootingHard | Rebuilding | Unrescuing) if is_settled => VmState::Active,
            Some(Migrating | Rescuing) if is_settled => server.vm_state,
            // The first failure of a resize only starts the way back to the old flavor and host.
            Some(Resizing) if action.failure.is_some() => VmState::Active,
            Some(ResizeReverting) => VmState::Active,
            _ => return,
        };
        if state != VmState::Error && failure.message.contains(UNREACHABLE_DISK) {
            server.details.restart = Some(Restart::new(state, server.details.actions));
        }
    }

    /// Whether a stopped server's start has failed for good, because its host is down.
    fn has_waited_for_host(server: &Server, action: &Action, failure: &Failure) -> bool {
        (server.vm_state, action.task_state) == (VmState::Stopped, Some(TaskState::PoweringOn))
            && action.failure.is_some()
            && server.host.as_ref().is_some_and(|host| *failure == Failure::host_is_down(host))
    }

    /// From then on a transient error fails the attempt. The queue's own pauses grow to minutes, and show no reason.
    pub fn retries_until(&self) -> Timestamp {
        self.since.after(QUIET_TIME)
    }

    /// The fault of a server whose attempt has failed.
    pub fn explain(failure: &Failure) -> Failure {
        let message =
            format!("Kodiak tries to start the server until it runs or you stop it. {}", failure.message);
        Failure { code: failure.code, message }
    }
}
