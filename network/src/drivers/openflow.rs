//! The openflow mechanism driver. An external controller programs the bridge, which the host hands to it.
//!
//! Kodiak cannot verify what the controller enforces. The driver therefore declares one flat network and nothing else,
//! and only derives the status of ports.

use std::collections::HashMap;

use async_trait::async_trait;
use kodiak_service::Result;

use super::Mechanism;
use crate::model::{Capabilities, Feature, Key, PortId, Unit};

pub const CAPABILITIES: Capabilities = Capabilities { overlay: None, features: &[Feature::Flat] };

/// A port is up while it is bound to a host.
#[derive(Default)]
pub struct Openflow {
    link_states: HashMap<PortId, bool>,
}

#[async_trait]
impl Mechanism for Openflow {
    async fn replace_all(&mut self, units: &[Unit]) -> Result<usize> {
        self.apply(units, &[]).await.map(|_| 0)
    }

    async fn apply(&mut self, units: &[Unit], _deleted: &[Key]) -> Result<Vec<Key>> {
        for unit in units {
            if let Unit::Port(port, ..) = unit {
                self.link_states.insert(port.id.clone(), !port.host_id.is_empty());
            }
        }
        Ok(Vec::new())
    }

    async fn wait_for_link_states(&mut self) -> Result<()> {
        if self.link_states.is_empty() {
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    fn take_link_states(&mut self) -> HashMap<PortId, bool> {
        std::mem::take(&mut self.link_states)
    }
}
