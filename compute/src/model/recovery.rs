//! Which servers are highly available, and when a recovery is due.

use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use super::Metadata;
use super::action::Failure;
use super::flavor::Flavor;
use super::server::{Details, Fault, Server};
use super::state::{TaskState, VmState};

/// The metadata key, as in Masakari.
pub const HA_ENABLED: &str = "HA_Enabled";
const FIRST_PAUSE: Duration = Duration::from_secs(10);
const LONGEST_PAUSE: Duration = Duration::from_secs(600);
/// After this long without a recovery, the pauses start again from the first.
const RESET_AFTER: Duration = Duration::from_secs(3600);

fn is_enabled(metadata: &Metadata) -> bool {
    metadata.get(HA_ENABLED).is_some_and(|value| value.eq_ignore_ascii_case("true"))
}

/// Whether `new` turns high availability on. A value that an earlier release has stored stays valid.
pub fn turns_on(old: &Metadata, new: &Metadata) -> Result<bool> {
    match new.get(HA_ENABLED).filter(|value| old.get(HA_ENABLED) != Some(value)) {
        Some(_) if is_enabled(new) => Ok(true),
        Some(value) if !value.eq_ignore_ascii_case("false") => {
            Err(Error::invalid(format!("{HA_ENABLED} is {value:?}. Set it to True or False.")))
        }
        _ => Ok(false),
    }
}

pub fn refusal(reason: &str) -> Error {
    Error::invalid(format!("The server cannot be highly available ({HA_ENABLED}): {reason}."))
}

/// Refuses a server that would leave data behind on its host. Swap is created again.
pub fn check_no_local_data(details: &Details, flavor: &Flavor) -> Result<()> {
    if details.root.is_some() {
        Err(refusal("its root disk is local. Stop the server and run `kodiak server move-to-store`"))
    } else if flavor.ephemeral_gib > 0 {
        Err(refusal(&format!("flavor {} has an ephemeral disk. Choose another flavor", flavor.name)))
    } else if details.features().tpm.is_some() {
        Err(refusal("the keys in its TPM stay on its host. Choose an image and a flavor without a TPM"))
    } else {
        Ok(())
    }
}

impl Details {
    /// Earlier releases accepted the key on any server, and an evacuation would destroy local disks.
    pub fn is_highly_available(&self) -> bool {
        is_enabled(&self.metadata) && check_no_local_data(self, &self.flavor).is_ok()
    }
}

/// A server's latest automatic recovery.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Recovery {
    pub started_at: Timestamp,
    /// The number of recent recoveries before this one.
    repeats: u32,
    /// The number of its action.
    action: i64,
    /// Kept here because a failed attempt leaves only the error state.
    pub stays_stopped: bool,
}

impl Recovery {
    /// The recovery that left the server in the error state, unless a user has acted on the server since.
    pub fn failed(server: &Server) -> Option<&Recovery> {
        let latest = server.details.recovery.as_ref();
        latest.filter(|it| server.vm_state == VmState::Error && it.action == server.details.actions)
    }

    /// Shows a crashed server as failed until the pause has passed. The controller then restarts it.
    pub fn postpone_restart(server: &mut Server) {
        let message = "The guest's process has crashed again. Kodiak restarts it within ten minutes.".into();
        server.vm_state = VmState::Error;
        let details = &mut server.details.0;
        details.fault = Some(Fault { failure: Failure { code: 503, message }, at: Timestamp::now() });
        if let Some(latest) = &mut details.recovery {
            latest.action = details.actions;
            latest.stays_stopped = false;
        }
    }

    /// For an action that leaves the guest's state alone, such as a lock.
    pub fn outlast_next_action(server: &mut Server) {
        let is_open = server.task_state.is_some() || server.vm_state == VmState::Error;
        let details = &mut server.details.0;
        if let Some(latest) = details.recovery.as_mut().filter(|it| is_open && it.action == details.actions) {
            latest.action += 1;
        }
    }

    /// Makes the pending actions count as a recovery, because failing them may leave only the error state.
    pub fn adopt_pending_actions(server: &mut Server) {
        use TaskState::{PoweringOn, RebootingHard, Resuming, Unpausing, Unrescuing};
        let (latest, action) = (server.details.recovery.as_ref(), server.details.actions);
        if latest.is_some_and(|it| it.action == action) {
            return;
        }
        // This starts no pause.
        let (started_at, repeats) =
            latest.map_or((Timestamp::now().before(RESET_AFTER), 0), |it| (it.started_at, it.repeats));
        let starts =
            matches!(server.task_state, Some(PoweringOn | RebootingHard | Resuming | Unpausing | Unrescuing));
        let stays_stopped = !starts && stays_stopped(server);
        server.details.recovery = Some(Recovery { started_at, repeats, action, stays_stopped });
    }

    /// The recovery that the server's next action would be. `None` during the pause after the previous one.
    pub fn next(server: &Server) -> Option<Recovery> {
        let now = Timestamp::now();
        let recent = server.details.recovery.as_ref().filter(|it| now.since(it.started_at) < RESET_AFTER);
        let pause = |it: &Recovery| LONGEST_PAUSE.min(FIRST_PAUSE * 2u32.saturating_pow(it.repeats));
        if recent.is_some_and(|it| now.since(it.started_at) < pause(it)) {
            return None;
        }
        let stays_stopped = stays_stopped(server);
        let repeats = recent.map_or(0, |it| it.repeats.saturating_add(1));
        Some(Recovery { started_at: now, repeats, action: server.details.actions + 1, stays_stopped })
    }
}

pub fn stays_stopped(server: &Server) -> bool {
    match server.details.restart.as_ref().map_or(server.vm_state, |restart| restart.state) {
        // The disks of an unfinished rollback may be from different times.
        _ if server.details.volumes.iter().any(super::devices::VolumeMapping::is_held) => true,
        VmState::Active => false,
        VmState::Error => Recovery::failed(server).is_some_and(|it| it.stays_stopped),
        VmState::Resized => server.state().resized_while_stopped,
        _ => true,
    }
}
