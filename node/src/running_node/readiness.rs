//! Whether load balancers should send clients to this node.

use std::sync::atomic::Ordering;
use std::time::Duration;

use async_trait::async_trait;
use kodiak_proxy::s3::HealthCheck;

use super::RunningNode;
use crate::config::roles::Role;
use crate::control_plane::state::State;
use crate::lifecycle::is_cut_off;

impl RunningNode {
    /// Why another node would serve clients better. It calls nothing, so a few dead nodes cannot fail all others.
    pub fn why_no_traffic(&self) -> Option<&'static str> {
        if self.lifecycle.is_stopping() {
            return Some(crate::lifecycle::STOPPING);
        }
        if !self.is_serving.load(Ordering::Relaxed) {
            return Some("the node is starting");
        }
        let serves_objects = self.roles.has(Role::Proxy) || self.roles.has(Role::Storage);
        if !serves_objects && *self.control_plane.borrow() != State::Running {
            return Some("the control plane is not running");
        }
        let (Some(membership), Some(peers)) = (&self.membership, &self.peers) else {
            return self
                .node
                .status()
                .iter()
                .all(|device| device.failed)
                .then_some("every device has failed");
        };
        if crate::lifecycle::is_leaving(membership) {
            return Some("the node is leaving the cluster");
        }
        if is_cut_off(membership, peers) {
            return Some("the node is cut off from most storage nodes");
        }
        if self.root_key.is_waiting() {
            return Some("the node is waiting for the other nodes to confirm the root key pair");
        }
        self.lifecycle.waiting_for()
    }
}

#[async_trait]
impl HealthCheck for RunningNode {
    fn node_problem(&self) -> Option<&'static str> {
        self.lifecycle.note_readiness_check();
        self.why_no_traffic()
    }

    async fn has_quorum(&self) -> bool {
        self.probe.check().await.ready
    }

    async fn may_stop(&self) -> bool {
        self.stop_check.verdict(Duration::ZERO).await.may_stop
    }

    fn is_stopping(&self) -> bool {
        self.lifecycle.closes_connections()
            || self.membership.as_deref().is_some_and(crate::lifecycle::is_leaving)
    }
}
