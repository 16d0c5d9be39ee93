//! Derives power states from libvirt's view and the guests' records, and turns guests off.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kodiak_service::Result;

use super::Inner;
use super::libvirt::Connection;
use super::migration::Transit;
use super::records::{LastPower, Record};
use crate::model::guest::{PowerState, ServerId};

pub const POLL: Duration = Duration::from_millis(100);
/// A guest ignores the power button while it boots, so the button is pressed again.
const BUTTON_INTERVAL: Duration = Duration::from_secs(2);

/// The state of a domain, as libvirt reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DomainState {
    Missing,
    Off,
    /// Off, with its memory saved.
    Saved,
    /// Off, because QEMU died.
    Crashed,
    /// Off, because a live migration completed.
    Migrated,
    Running,
    /// Paused because a disk is unreachable or full.
    Stalled,
    Paused,
}

impl DomainState {
    pub fn is_on(self) -> bool {
        matches!(self, DomainState::Running | DomainState::Stalled | DomainState::Paused)
    }
}

/// A change of a domain's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Boots the guest, or restores its saved memory.
    Start,
    Pause,
    Resume,
    PressPowerButton,
    PowerOff,
    Save,
    DiscardSaved,
    Undefine,
}

/// Updates the last known state with an observation made in the host instance `instance`.
fn observe(last: &LastPower, domain: DomainState, instance: &str) -> LastPower {
    use {DomainState as Domain, LastPower as Last};
    match (domain, last) {
        (Domain::Stalled | Domain::Paused, Last::Paused(_)) => Last::Paused(instance.into()),
        (Domain::Running | Domain::Stalled | Domain::Paused, _) => Last::Running(instance.into()),
        (Domain::Saved, _) => Last::Suspended,
        (Domain::Missing, Last::Running(_) | Last::Paused(_)) => Last::Interrupted,
        (_, Last::Running(then) | Last::Paused(then)) if then != instance => Last::Interrupted,
        (Domain::Crashed, Last::Running(_) | Last::Paused(_)) => Last::Crashed,
        (
            Domain::Off | Domain::Migrated,
            Last::Running(_) | Last::Paused(_) | Last::Suspended | Last::Undefined,
        ) => Last::Off,
        _ => last.clone(),
    }
}

pub fn reported(power: &LastPower) -> PowerState {
    match power {
        LastPower::Undefined | LastPower::Interrupted => PowerState::Unknown,
        LastPower::Off => PowerState::Shutdown,
        LastPower::Running(_) => PowerState::Running,
        LastPower::Paused(_) => PowerState::Paused,
        LastPower::Suspended => PowerState::Suspended,
        LastPower::Crashed => PowerState::Crashed,
    }
}

/// The state to report while a migration, and not the domain, decides it.
fn in_transit(record: &Record) -> Option<PowerState> {
    match record.transit.as_ref()? {
        Transit::Fetching | Transit::Incoming { .. } => Some(PowerState::Unknown),
        Transit::Outgoing { .. } => Some(reported(&record.power)),
        Transit::Left { .. } => Some(PowerState::Migrated),
        Transit::Arrived { .. } => None,
    }
}

impl Inner {
    /// Reads a guest's state and records it. The caller holds the guest's lock.
    pub(super) async fn refresh(&self, libvirt: &Connection, id: &ServerId) -> Result<PowerState> {
        let record = self.records.get(id);
        if let Some(state) = in_transit(&record) {
            return Ok(state);
        }
        let domain = libvirt.state(id).await?;
        let last = record.power;
        let power = observe(&last, domain, &self.instance().unwrap_or_default());
        if power != last {
            self.records.set_power(id, power.clone()).await?;
        }
        Ok(reported(&power))
    }

    pub(super) async fn power_states(&self) -> Result<BTreeMap<ServerId, PowerState>> {
        let instance = self.instance().unwrap_or_default();
        let libvirt = self.connect_if_running().await?;
        let mut records = self.records.all();
        let domains = match &libvirt {
            Some(libvirt) => libvirt.states().await?,
            None => BTreeMap::new(),
        };
        for id in domains.keys().filter(|id| self.owns(id)) {
            records.entry(id.clone()).or_default();
        }
        let mut states = BTreeMap::new();
        for (id, record) in records {
            let domain = domains.get(&id).copied().unwrap_or(DomainState::Missing);
            let power = observe(&record.power, domain, &instance);
            let state = if let Some(state) = in_transit(&record) {
                state
            } else if power != record.power
                && let Some(libvirt) = &libvirt
                && let Ok(_lock) = self.records.lock(&id)?.try_lock_owned()
            {
                self.refresh(libvirt, &id).await?
            } else {
                reported(&power)
            };
            states.insert(id, state);
        }
        Ok(states)
    }
}

/// Asks a guest to shut down, and waits until it has or the timeout has passed. A paused guest cannot respond.
pub async fn shut_down(libvirt: &Connection, id: &ServerId, timeout: Duration) -> Result<()> {
    let started = Instant::now();
    let mut pressed: Option<Instant> = None;
    while started.elapsed() < timeout {
        match libvirt.state(id).await? {
            DomainState::Running if pressed.is_none_or(|at| at.elapsed() > BUTTON_INTERVAL) => {
                pressed = Some(Instant::now());
                // This fails if the guest has just stopped. Any other failure ends in a power-off.
                if let Err(error) = libvirt.act(id, Action::PressPowerButton).await {
                    tracing::debug!(server = %id, %error, "failed to request a shutdown");
                }
            }
            DomainState::Running | DomainState::Stalled => tokio::time::sleep(POLL).await,
            _ => break,
        }
    }
    Ok(())
}

/// Ends the guest's process, and discards its saved memory.
pub async fn power_off(libvirt: &Connection, id: &ServerId) -> Result<()> {
    let action = match libvirt.state(id).await? {
        DomainState::Saved => return libvirt.act(id, Action::DiscardSaved).await,
        state if state.is_on() => libvirt.act(id, Action::PowerOff).await,
        _ => Ok(()),
    };
    // The guest may have stopped by itself in the meantime.
    if action.is_err() && libvirt.state(id).await?.is_on() { action } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_is_unknown_only_if_its_host_stopped_it() {
        let (here, earlier) = (LastPower::Running("now".into()), LastPower::Running("before".into()));
        for (last, domain, expected) in [
            (&here, DomainState::Off, PowerState::Shutdown),
            (&here, DomainState::Crashed, PowerState::Crashed),
            (&here, DomainState::Stalled, PowerState::Running),
            (&here, DomainState::Missing, PowerState::Unknown),
            (&earlier, DomainState::Off, PowerState::Unknown),
            (&earlier, DomainState::Saved, PowerState::Suspended),
            (&LastPower::Paused("now".into()), DomainState::Stalled, PowerState::Paused),
            (&LastPower::Interrupted, DomainState::Off, PowerState::Unknown),
            (&LastPower::Off, DomainState::Missing, PowerState::Shutdown),
            (&LastPower::Off, DomainState::Running, PowerState::Running),
            (&LastPower::Suspended, DomainState::Missing, PowerState::Suspended),
        ] {
            assert_eq!(reported(&observe(last, domain, "now")), expected, "{last:?} and {domain:?}");
        }
    }
}
