//! The netconf mechanism driver: it provisions the VLANs of provider networks on a switch, beside the primary driver.
//!
//! Each update is one session that locks the configuration, reads it, and sends the differences. What the driver is about
//! to create goes into the database first, so after a crash it still knows what it may remove.

mod openconfig;
mod plan;
mod session;
mod settings;

use std::collections::{BTreeSet, HashMap};

use async_trait::async_trait;
use kodiak_service::db::Database;
use kodiak_service::{Error, Result};

use self::plan::Plan;
use self::session::Session;
pub use self::settings::Switch;
use super::Mechanism;
use crate::model::{Key, PortId, Unit};
use crate::store::switches::{self, Entry};

/// Records in one transaction, so that a large update does not hold up the API.
const BATCH: usize = 200;

pub struct Netconf {
    db: Database,
    name: String,
    switch: Switch,
    /// The VLAN of each network.
    vlans: HashMap<Key, i64>,
}

impl Netconf {
    pub fn new(db: Database, name: &str, switch: &Switch) -> Netconf {
        Netconf { db, name: name.to_owned(), switch: switch.clone(), vlans: HashMap::new() }
    }

    fn add(&mut self, units: &[Unit]) {
        for unit in units {
            if let Unit::Network(segment, _) = unit
                && segment.network.physical_network.as_ref() == Some(&self.switch.physical_network)
            {
                self.vlans.extend(segment.network.segmentation_id.map(|vlan| (unit.key(), vlan)));
            }
        }
    }

    /// Returns the number of differences. After an error, the end of the session releases the lock and discards the edit.
    async fn update(&self) -> Result<usize> {
        let instance = &self.switch.network_instance;
        let mut session = Session::open(&self.switch).await?;
        session.lock().await?;
        let config = openconfig::parse(&session.get_config(&openconfig::filter(instance)).await?, instance)?;
        let recorded = switches::entries(&mut *self.db.read().await?, &self.name).await?;
        let wanted: BTreeSet<i64> = self.vlans.values().copied().collect();
        let plan = Plan::new(&wanted, &self.switch.trunks, &config, &recorded);
        let differences = plan.create.len() + plan.remove.len();
        if differences > 0 {
            self.record(&plan.create, true).await?;
            session.edit_config(&openconfig::edit(instance, &config, &plan)).await?;
            let (created, removed) = (plan.create.len(), plan.remove.len());
            tracing::info!(switch = self.name, created, removed, "updated VLANs and trunks");
        }
        self.record(&plan.forget, false).await?;
        session.close().await?;
        match self.switch.trunks.iter().find(|name| !config.trunks.contains_key(*name)) {
            Some(name) => Err(Error::Unavailable(format!(
                "The switch has no interface {name} in TRUNK mode. Configure it, or remove it from trunks."
            ))),
            None => Ok(differences),
        }
    }

    async fn record(&self, entries: &[Entry], is_recorded: bool) -> Result<()> {
        for batch in entries.chunks(BATCH) {
            let mut db = self.db.write().await?;
            for entry in batch {
                switches::set_recorded(&mut db, &self.name, entry, is_recorded).await?;
            }
            db.commit().await?;
        }
        Ok(())
    }
}

#[async_trait]
impl Mechanism for Netconf {
    async fn replace_all(&mut self, units: &[Unit]) -> Result<usize> {
        self.vlans.clear();
        self.add(units);
        self.update().await
    }

    async fn apply(&mut self, units: &[Unit], deleted: &[Key]) -> Result<Vec<Key>> {
        self.vlans.retain(|key, _| !deleted.contains(key));
        self.add(units);
        self.update().await.map(|_| Vec::new())
    }

    async fn wait_for_link_states(&mut self) -> Result<()> {
        std::future::pending().await
    }

    fn take_link_states(&mut self) -> HashMap<PortId, bool> {
        HashMap::new()
    }
}
