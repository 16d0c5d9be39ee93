//! Standbys for the built-in OVN.
//!
//! The network service's lease decides which control node is active. A standby follows it like a joined host, and
//! replicates its southbound database. Tunnel keys and port bindings therefore keep their meaning after a failover.
//! The northbound database is rebuilt from SQL instead.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::Host;
use crate::error::Result;
use crate::lan::Standing;

/// Not empty on a standby. Commands in other processes read it.
const STANDBY_FILE: &str = "live/ovn-standby";
/// The network service reads the lease every three seconds, and a gateway announces itself every five.
const RECENTLY: Duration = Duration::from_secs(12);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    #[default]
    Standby,
    /// ovn-northd must not run yet, or it would apply an outdated northbound database.
    Promoted,
    Active,
}

#[derive(Debug)]
pub(crate) struct Failover {
    pub chassis: String,
    pub state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    wanted: Stage,
    /// What the daemons are configured for. It changes only under the folder's lock.
    applied: Stage,
    lease_ends: Option<Instant>,
    /// When the network service last read or renewed the lease.
    last_contact: Option<Instant>,
    /// When another node last used the routers' address on the LAN.
    other_gateway: Option<Instant>,
    /// When the active node last found that its tunnels reach no other node.
    isolation: Option<Instant>,
    /// When a migrated guest last arrived.
    arrival: Option<Instant>,
}

impl Host {
    /// Whether the host was created by [`Host::with_ovn_failover`].
    pub fn has_ovn_failover(&self) -> bool {
        self.failover().is_some()
    }

    fn failover_state<T>(&self, access: impl FnOnce(&mut State) -> T) -> Option<T> {
        self.failover().map(|failover| access(&mut failover.state.lock()))
    }

    /// Makes this node the active one. When the lease runs out, it still routes but serves no other hosts.
    pub fn promote_ovn(&self, lease: Duration) {
        self.failover_state(|state| {
            state.lease_ends = Some(Instant::now() + lease);
            state.last_contact = Some(Instant::now());
            if state.wanted == Stage::Standby {
                tracing::info!("this node now runs the built-in OVN");
                state.wanted = Stage::Promoted;
            }
        });
    }

    /// Makes this node a standby.
    pub fn demote_ovn(&self) {
        self.failover_state(|state| {
            (state.wanted, state.lease_ends) = (Stage::Standby, None);
            state.last_contact = Some(Instant::now());
        });
    }

    /// Lets ovn-northd start on a promoted node.
    pub fn mark_northbound_current(&self) {
        self.failover_state(|state| {
            if state.wanted == Stage::Promoted {
                state.wanted = Stage::Active;
            }
        });
    }

    /// Whether no other node can be the active one. Always true without failover.
    pub fn holds_ovn_lease(&self) -> bool {
        self.failover_state(|state| state.lease_ends.is_some_and(|end| Instant::now() < end)).unwrap_or(true)
    }

    /// Whether this node has the lease, and its OVN has been rebuilt and drives the routers.
    pub fn drives_routers(&self) -> bool {
        self.holds_ovn_lease() && self.stage() == Stage::Active
    }

    pub(crate) fn stage(&self) -> Stage {
        self.failover_state(|state| state.applied).unwrap_or(Stage::Active)
    }

    pub(crate) fn is_standby(&self) -> bool {
        self.stage() == Stage::Standby
    }

    pub(crate) fn is_recorded_as_standby(&self) -> Result<bool> {
        Ok(self.folder().read(STANDBY_FILE)?.is_some_and(|text| !text.is_empty()))
    }

    pub(crate) fn has_new_stage(&self) -> bool {
        self.failover_state(|state| state.applied != state.wanted).unwrap_or(false)
    }

    /// Needs the lock.
    pub(crate) fn enter_stage(&self) -> Result<()> {
        match self.failover_state(|state| state.applied = state.wanted) {
            Some(()) => self.folder().replace(STANDBY_FILE, if self.is_standby() { "yes" } else { "" }),
            None => Ok(()),
        }
    }

    /// Whether the node has failover, and so serves only a part of the LAN's range. Any process can call it.
    pub(crate) fn shares_lan(&self) -> bool {
        self.has_ovn_failover() || self.folder().join(STANDBY_FILE).exists()
    }

    pub(crate) fn standing(&self) -> Standing {
        Standing {
            has_lease: self.holds_ovn_lease(),
            is_in_contact: is_recent(self.failover_state(|state| state.last_contact).flatten()),
            expects_address: is_recent(self.failover_state(|state| state.arrival).flatten()),
            is_muted: false,
        }
    }

    /// Tells the host that a migrated guest has begun to run here, so that it takes the guest's floating IPs over sooner.
    pub fn expect_floating_ips(&self) {
        self.failover_state(|state| state.arrival = Some(Instant::now()));
    }

    pub(crate) fn note_isolation(&self) {
        self.failover_state(|state| state.isolation = Some(Instant::now()));
    }

    /// Whether this active node must be the only gateway, because no tunnel to another node works.
    pub fn is_isolated(&self) -> bool {
        is_recent(self.failover_state(|state| state.isolation).flatten())
    }

    pub(crate) fn note_other_gateway(&self) {
        self.failover_state(|state| state.other_gateway = Some(Instant::now()));
    }

    /// Whether another node has recently carried the routers' traffic on the LAN.
    pub fn hears_other_gateway(&self) -> bool {
        is_recent(self.failover_state(|state| state.other_gateway).flatten())
    }
}

fn is_recent(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time.elapsed() < RECENTLY)
}
