//! Resumes guests that an I/O error has paused. QEMU then repeats the failed request, and pauses again if it fails.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::{Duration, Instant};

use kodiak_service::Result;
use tokio::time::sleep;

use super::libvirt::Connection;
use super::migration::Transit;
use super::power::{Action, DomainState};
use super::records::LastPower;
use super::{Hypervisor, Inner};
use crate::model::guest::ServerId;

const RESUME_INTERVAL: Duration = Duration::from_millis(250);
/// Space does not return quickly, and the volume service logs each refused write.
const NO_SPACE_INTERVAL: Duration = Duration::from_secs(2);
/// A guest runs for a moment after each attempt. It has found space if it runs for this long.
const RECOVERED_AFTER: Duration = Duration::from_secs(6);

/// The state that the resuming task shares with commands and reports.
#[derive(Default)]
pub struct Stalls {
    /// Held from the decision to resume a guest until it runs.
    resuming: tokio::sync::Mutex<()>,
    /// The guests that wait for space, and when each was last resumed.
    out_of_space: parking_lot::Mutex<BTreeMap<ServerId, Instant>>,
}

impl Stalls {
    /// Returns once every resume that was decided before this call has taken effect.
    pub async fn wait_for_resume(&self) {
        drop(self.resuming.lock().await);
    }
}

impl Hypervisor {
    /// The guests that keep pausing because the storage of a disk is full.
    pub fn guests_out_of_space(&self) -> BTreeSet<ServerId> {
        self.0.stalls.out_of_space.lock().keys().cloned().collect()
    }
}

impl Inner {
    pub(super) async fn keep_resuming(&self) -> Infallible {
        loop {
            if let Err(error) = self.resume_stalled().await {
                tracing::debug!(%error, "failed to look for stalled guests");
            }
            sleep(RESUME_INTERVAL).await;
        }
    }

    /// It takes no guest's lock: a command that waits for a guest depends on it.
    async fn resume_stalled(&self) -> Result<()> {
        let Some(libvirt) = self.connect_if_running().await? else { return Ok(()) };
        let mut stalled = libvirt.paused().await?;
        stalled.retain(|id, state| *state == DomainState::Stalled && self.owns(id) && !self.is_held(id));
        self.stalls
            .out_of_space
            .lock()
            .retain(|id, resumed| stalled.contains_key(id) || resumed.elapsed() < RECOVERED_AFTER);

        for id in stalled.keys() {
            if let Err(error) = self.resume_after_error(&libvirt, id).await {
                tracing::warn!(server = %id, %error, "failed to resume a guest");
            }
        }
        Ok(())
    }

    async fn resume_after_error(&self, libvirt: &Connection, id: &ServerId) -> Result<()> {
        let waiting = &self.stalls.out_of_space;
        if waiting.lock().get(id).is_some_and(|resumed| resumed.elapsed() < NO_SPACE_INTERVAL) {
            return Ok(());
        }

        // A guest is resumed even if the cause is unknown.
        if !libvirt.is_out_of_space(id).await.unwrap_or(false) {
            waiting.lock().remove(id);
        } else if waiting.lock().insert(id.clone(), Instant::now()).is_none() {
            tracing::warn!(server = %id, "a guest is paused until the storage of its disk has free space");
        }

        let _resuming = self.stalls.resuming.lock().await;
        if !self.is_held(id) {
            libvirt.act(id, Action::Resume).await?;
            self.late_clocks.add(id);
            tracing::debug!(server = %id, "resumed a guest after an I/O error");
        }
        Ok(())
    }

    /// Whether a user or a migration needs the guest to stay paused.
    fn is_held(&self, id: &ServerId) -> bool {
        let record = self.records.get(id);
        matches!(record.power, LastPower::Paused(_))
            || matches!(record.transit, Some(Transit::Incoming { .. }))
    }
}
