//! Mechanism drivers, which make a back end forward traffic as the database says.

pub mod linuxbridge;
pub mod netconf;
mod openflow;
pub mod ovn;

use std::collections::HashMap;

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::db::Database;

use crate::model::{Capabilities, Feature, Key, NetworkType, PortId, Unit};
use crate::{Driver, Networks};

pub fn capabilities(driver: Driver) -> Capabilities {
    match driver {
        Driver::Ovn => Capabilities { overlay: Some(NetworkType::Geneve), features: Feature::ALL },
        Driver::Linuxbridge => linuxbridge::CAPABILITIES,
        Driver::Openflow => openflow::CAPABILITIES,
        Driver::Netconf => Capabilities { overlay: None, features: &[] },
    }
}

/// Waits until this process can reach the primary driver's back end, and connects to it.
pub async fn connect(service: &Networks) -> Result<Box<dyn Mechanism>> {
    match service.settings.primary() {
        Driver::Ovn => ovn::connect(service).await,
        Driver::Linuxbridge => linuxbridge::connect(service).await,
        Driver::Openflow => Ok(Box::new(openflow::Openflow::default())),
        Driver::Netconf => Err(kodiak_service::Error::internal("netconf is not a primary driver")),
    }
}

/// A connection to a back end. After an error it is dropped, and the next one starts with [`Mechanism::replace_all`].
#[async_trait]
pub trait Mechanism: Send {
    /// Reads the back end's state and makes it equal to `units`. Returns the number of differences.
    async fn replace_all(&mut self, units: &[Unit]) -> Result<usize>;

    /// Applies changed units and removes deleted ones, atomically. `units` is ordered by kind. Returns the units that
    /// it left out because something that they depend on has not been applied yet.
    async fn apply(&mut self, units: &[Unit], deleted: &[Key]) -> Result<Vec<Key>>;

    /// Waits until [`Mechanism::take_link_states`] has news. It is safe to cancel.
    async fn wait_for_link_states(&mut self) -> Result<()>;

    /// Whether ports are up, as reported since the last call. The first call covers all ports.
    fn take_link_states(&mut self) -> HashMap<PortId, bool>;

    /// Periodic work, such as recording agents. It is called at least once a second.
    async fn maintain(&mut self, _db: &Database) -> Result<()> {
        Ok(())
    }
}
