//! The linuxbridge driver: flat and VXLAN networks, DHCP and security groups, for hosts without Open vSwitch.
//!
//! There is no central database besides SQL. A host keeps a stream open to any control process. There `feed` loads the
//! units, `translate` turns them into that host's desired state, and `hosts` stores what the host reports. The
//! [`Mechanism`] runs in one process only, so all that is left to it is to turn the reports into port statuses.

mod feed;
mod hosts;
mod translate;

use std::collections::{HashMap, HashSet};

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::db::Database;

pub use self::feed::Feeds;
use super::Mechanism;
use crate::Networks;
use crate::model::{Capabilities, Feature, Key, NetworkType, PortId, Unit};

pub const CAPABILITIES: Capabilities = Capabilities {
    overlay: Some(NetworkType::Vxlan),
    features: &[
        Feature::Flat,
        Feature::Isolation,
        Feature::SecurityGroups,
        Feature::Dhcp,
        Feature::Ipv6,
        Feature::AdminState,
    ],
};

pub async fn connect(service: &Networks) -> Result<Box<dyn Mechanism>> {
    let mut driver = LinuxBridge::default();
    driver.maintain(&service.db).await?;
    Ok(Box::new(driver))
}

#[derive(Default)]
struct LinuxBridge {
    active: HashSet<PortId>,
    changed: HashMap<PortId, bool>,
}

#[async_trait]
impl Mechanism for LinuxBridge {
    /// Each host compares its own kernel with its state.
    async fn replace_all(&mut self, _units: &[Unit]) -> Result<usize> {
        Ok(0)
    }

    /// The feeds notice changes in the database themselves.
    async fn apply(&mut self, _units: &[Unit], _deleted: &[Key]) -> Result<Vec<Key>> {
        Ok(Vec::new())
    }

    async fn wait_for_link_states(&mut self) -> Result<()> {
        if self.changed.is_empty() {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    fn take_link_states(&mut self) -> HashMap<PortId, bool> {
        std::mem::take(&mut self.changed)
    }

    async fn maintain(&mut self, db: &Database) -> Result<()> {
        let active = hosts::active_ports(&mut *db.read().await?).await?;
        let differences = active.symmetric_difference(&self.active);
        self.changed.extend(differences.map(|port| (port.clone(), active.contains(port))));
        self.active = active;
        Ok(())
    }
}
