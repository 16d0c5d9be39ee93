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
/// A guest that keeps pausing for this long is reported as paused. A volume's failover is shorter.
const FROZEN_AFTER: Duration = Duration::from_secs(60);

/// The first and the latest pause of each guest that keeps pausing.
#[derive(Default)]
struct Streaks(BTreeMap<ServerId, (Instant, Instant)>);

impl Streaks {
    fn record<'a>(&mut self, stalled: impl Iterator<Item = &'a ServerId>, now: Instant) {
        for id in stalled {
            self.0.entry(id.clone()).or_insert((now, now)).1 = now;
        }
        self.0.retain(|_, (_, latest)| now - *latest < RECOVERED_AFTER);
    }

    fn frozen(&self) -> BTreeSet<ServerId> {
        let long = self.0.iter().filter(|(_, (first, latest))| *latest - *first >= FROZEN_AFTER);
        long.map(|(id, _)| id.clone()).collect()
    }
}

/// The state that the resuming task shares with commands and reports.
#[derive(Default)]
pub struct Stalls {
    /// Held from the decision to resume a guest until it runs.
    resuming: tokio::sync::Mutex<()>,
    /// The guests that wait for space, and when each was last resumed.
    out_of_space: parking_lot::Mutex<BTreeMap<ServerId, Instant>>,
    streaks: parking_lot::Mutex<Streaks>,
}

impl Stalls {
    /// Returns once every resume that was decided before this call has taken effect.
    pub async fn wait_for_resume(&self) {
        drop(self.resuming.lock().await);
    }
}

impl Hypervisor {
    /// The guests that have made no progress for a while, because a request to a disk keeps failing.
    pub(crate) fn frozen_guests(&self) -> BTreeSet<ServerId> {
        self.0.stalls.streaks.lock().frozen()
    }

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
        self.stalls.streaks.lock().record(stalled.keys(), Instant::now());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_is_frozen_while_it_keeps_pausing_for_a_minute() {
        let (steady, sporadic) = (ServerId::from("steady"), ServerId::from("sporadic"));
        let (mut streaks, start) = (Streaks::default(), Instant::now());
        for second in 0..=60 {
            assert!(streaks.frozen().is_empty());
            let stalled = [&steady].into_iter().chain((second % 10 == 0).then_some(&sporadic));
            streaks.record(stalled, start + Duration::from_secs(second));
        }
        assert_eq!(streaks.frozen(), [steady].into());

        streaks.record([].into_iter(), start + FROZEN_AFTER + RECOVERED_AFTER);
        assert!(streaks.frozen().is_empty());
    }
}
