//! Enters this node in the election for the shared address.

use std::sync::Arc;

use tokio::sync::watch;

use super::RunningNode;
use crate::address::Fitness;
use crate::config::roles::Role;
use crate::config::shared_address;
use crate::control_plane::state::State;

impl RunningNode {
    /// Runs the election in a task of its own, so that nothing in the node's start or stop delays a renewal.
    pub fn start_address_election(self: &Arc<Self>, mut stopped: watch::Receiver<bool>) {
        let running = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = running.address.run(|| running.address_fitness()) => {}
                _ = stopped.changed() => {}
            }
        });
    }

    /// The rank counts the node's client ports, and counts them twice if its control plane runs.
    pub(super) fn address_fitness(&self) -> Fitness {
        if !self.roles.has(Role::Proxy) {
            return Err("the node does not have the proxy role");
        }
        if let Some(reason) = self.why_no_traffic() {
            return Err(reason);
        }
        if self.address.is_away() {
            return Err("the node has given it up");
        }

        let ports = shared_address::listeners(self.health.settings()).len();
        let has_apis = self.roles.has(Role::Api) && *self.control_plane.borrow() == State::Running;
        Ok(if has_apis { 2 * ports } else { ports })
    }
}
