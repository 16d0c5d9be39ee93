//! Proposes device classes, once every member can read them.

use std::sync::Arc;

use tokio::task::JoinSet;

use super::propose::seconds;
use super::{Membership, peer};
use crate::change::{ClassChange, join_class};
use crate::{Change, ClusterMap, Refusal, Request, Response};

/// The beginnings of the versions that cannot decode a map with classes or record rings.
const WITHOUT_CLASSES: [&str; 3] = ["0.1.", "0.2.", "0.3."];

impl Membership {
    /// Sets the class with which one of this node's devices enters the map, if the cluster uses classes by then.
    pub fn propose_class(&self, device: &str, class: Option<String>) {
        let mut proposed = self.proposed_classes.lock();
        match class {
            Some(class) => proposed.insert(device.to_owned(), class),
            None => proposed.remove(device),
        };
    }

    /// A device must arrive together with its class, or it could not take over from a node that it replaces.
    pub(super) fn with_classes(&self, map: &ClusterMap, change: &Change) -> Change {
        let mut change = change.clone();
        if let Change::Present { name, devices, .. } = &mut change
            && *name == self.name
            && let Some(member) = map.member(name).filter(|_| map.has_classes())
        {
            for device in
                devices.iter_mut().filter(|it| member.devices.iter().all(|known| known.name != it.name))
            {
                if let Some(class) = self.proposed_classes.lock().get(&device.name) {
                    device.name = join_class(&device.name, class);
                }
            }
        }
        change
    }

    /// Changes classes, with the guarantees of [`Membership::change`]. Only a voter can do that.
    pub(crate) async fn set_classes(
        self: &Arc<Self>,
        change: &ClassChange,
    ) -> Result<Arc<ClusterMap>, Refusal> {
        if !self.map().voters().any(|member| member.name == self.name) {
            return Err(Refusal::Failed(format!("{} is no longer a voter: try again", self.name)));
        }
        self.propose(|base| async move {
            if !base.has_classes() {
                self.require_support(&base, "device classes").await?;
            }
            let standings = self.standings(&base, None).await;
            let change = change.clone();
            let next = tokio::task::spawn_blocking(move || {
                let next = change.apply(&base, seconds(), &standings);
                next.map(|next| next.map(|next| base.successor_with_step(next, &standings)))
            });
            Ok(next.await.map_err(|error| Refusal::Failed(error.to_string()))??)
        })
        .await
    }

    /// Asks the running processes. A record of their releases would not show a downgrade.
    pub(super) async fn require_support(&self, map: &ClusterMap, feature: &str) -> Result<(), Refusal> {
        let mut calls = JoinSet::new();
        for peer in map.members.iter().filter(|it| it.has_started() && it.name != self.name).map(peer) {
            let peers = self.peers.clone();
            calls.spawn(async move {
                let is_upgraded = match peers.call(&peer, Request::Status).await {
                    Ok(Response::Status(status)) => {
                        !WITHOUT_CLASSES.iter().any(|old| status.version.starts_with(old))
                    }
                    _ => false,
                };
                (!is_upgraded).then_some(peer.name)
            });
        }

        let mut behind: Vec<String> = calls.join_all().await.into_iter().flatten().collect();
        if behind.is_empty() {
            return Ok(());
        }
        behind.sort();
        Err(Refusal::Failed(format!(
            "not every node supports {feature} yet. Upgrade and start these nodes, or remove them: {}",
            behind.join(", ")
        )))
    }
}
