//! Small numbers for ports and networks, which serve as packet marks and conntrack zones.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Port, State};
use crate::error::{Error, Result};

/// A packet's mark holds two numbers and one flag.
pub(super) const MAX: u32 = 0x7fff;

/// Tracked connections refer to the numbers, so an id keeps its number, and a free one is reused as late as possible.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Numbers {
    last: u32,
    assigned: BTreeMap<String, u32>,
}

impl Numbers {
    /// Numbers the networks and ports of `state`, and forgets all others.
    pub fn assign(&mut self, state: &State) -> Result<()> {
        let ports = state.networks.values().flat_map(|network| network.ports.keys());
        let ids: BTreeSet<&String> = ports.chain(state.networks.keys()).collect();
        if ids.len() > MAX as usize {
            let reason = format!("this host has {} ports and networks; the limit is {MAX}", ids.len());
            return Err(Error::program("linuxbridge", reason));
        }
        self.assigned.retain(|id, _| ids.contains(id));
        let mut used: BTreeSet<u32> = self.assigned.values().copied().collect();
        for id in ids {
            while !self.assigned.contains_key(id) {
                self.last = self.last % MAX + 1;
                if used.insert(self.last) {
                    self.assigned.insert(id.clone(), self.last);
                }
            }
        }
        Ok(())
    }

    pub fn get(&self, id: &str) -> Option<u32> {
        self.assigned.get(id).copied()
    }

    /// The ports of `state` that may carry traffic.
    pub fn enabled_ports<'a>(&self, state: &'a State) -> Vec<Numbered<'a>> {
        let ports = state.networks.values().flat_map(|network| &network.ports);
        ports
            .filter(|(_, port)| port.is_enabled)
            .filter_map(|(id, port)| Some(Numbered { number: self.get(id)?, tap: crate::tap_name(id), port }))
            .collect()
    }
}

pub(super) struct Numbered<'a> {
    pub number: u32,
    pub tap: String,
    pub port: &'a Port,
}

#[cfg(test)]
mod tests {
    use super::super::{Network, Uplink};
    use super::*;

    #[test]
    fn numbers_are_stable_and_skip_used_ones_when_they_wrap() {
        let uplink = Uplink::Flat("public".into());
        let network = Network { mtu: 1500, uplink, subnets: Vec::new(), ports: BTreeMap::new() };
        let state = |ids: [&str; 2]| State {
            networks: ids.map(|id| (id.to_owned(), network.clone())).into(),
            ..State::default()
        };
        let mut numbers = Numbers::default();
        numbers.assign(&state(["b", "c"])).unwrap();
        numbers.assign(&state(["a", "b"])).unwrap();
        assert_eq!(["a", "b", "c"].map(|id| numbers.get(id)), [Some(3), Some(1), None]);
        numbers.last = MAX;
        numbers.assign(&state(["b", "d"])).unwrap();
        assert_eq!(["b", "d"].map(|id| numbers.get(id)), [Some(1), Some(2)]);
    }
}
