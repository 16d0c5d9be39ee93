//! Proposes to take back the step of a raise, and forgets a step that has finished.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::{Membership, peer};
use crate::message::NodeStatus;
use crate::{ClusterMap, Refusal, Request, Response};

/// The beginnings of the versions whose devices would keep their votes after a cut.
const WITHOUT_CUTS: [&str; 4] = ["0.1.", "0.2.", "0.3.", "0.4."];
const NOTHING: &str = "there is no unfinished raise of replicas to take back";
/// Between two checks of whether the step has finished. Until then, a later backfill would pass for the step's own.
const FINISH_INTERVAL: Duration = Duration::from_secs(600);

impl Membership {
    /// Takes back the unfinished step, with the guarantees of [`Membership::change`]. Only a voter can do that.
    pub(crate) async fn undo_raise(self: &Arc<Self>) -> Result<Arc<ClusterMap>, Refusal> {
        if !self.map().voters().any(|member| member.name == self.name) {
            return Err(Refusal::Failed(format!("{} is no longer a voter: try again", self.name)));
        }
        self.propose(|base| async move {
            if !base.has_raise_step() {
                return Err(Refusal::Failed(NOTHING.into()));
            }
            let statuses = self.storage_statuses(&base).await;
            let checked = statuses.and_then(|statuses| check_undo(&base, &statuses));
            checked.map_err(Refusal::Failed)?;
            Ok(Some(base.undo_step()?))
        })
        .await
    }

    /// A finished step is protection that the data has, so it can no longer be taken back. Never returns.
    pub(super) async fn forget_finished_steps(self: &Arc<Self>) -> Refusal {
        loop {
            tokio::time::sleep(FINISH_INTERVAL).await;
            let map = self.map();
            if !self.leads(&map) || !map.has_raise_step() {
                continue;
            }
            let proposal = self.propose(|base| async move {
                let is_finished = self.standings(&base, None).await.are_whole();
                Ok(if is_finished { base.finish_step()? } else { None })
            });
            if let Err(refusal) = proposal.await {
                tracing::debug!(%refusal, "failed to record the end of a raise; will retry");
            }
        }
    }

    /// The status of every member with devices. The backfill after a cut needs all of them.
    async fn storage_statuses(&self, map: &ClusterMap) -> Result<Vec<NodeStatus>, String> {
        let mut calls = JoinSet::new();
        for peer in map.active().filter(|member| member.name != self.name).map(peer) {
            let peers = self.peers.clone();
            calls.spawn(async move {
                match peers.call(&peer, Request::Status).await {
                    Ok(Response::Status(status)) => Ok(status),
                    _ => Err(format!(
                        "node {} is down, and a raise can be taken back only with every node. Start or remove it",
                        peer.name
                    )),
                }
            });
        }
        calls.join_all().await.into_iter().chain([Ok(self.status())]).collect()
    }
}

fn check_undo(map: &ClusterMap, statuses: &[NodeStatus]) -> Result<(), String> {
    let mut is_unfinished = false;
    for NodeStatus { name, version, placed, devices, .. } in statuses {
        if WITHOUT_CUTS.iter().any(|old| version.starts_with(old)) {
            return Err(format!(
                "node {name} runs version {version}, which cannot take back a raise. Upgrade it"
            ));
        }
        if *placed < map.epoch {
            return Err(format!("node {name} still uses map {placed}: try again"));
        }

        let in_map = map.member(name).map_or(&[][..], |member| &member.devices);
        for device in in_map.iter().map(|device| &device.name) {
            let Some(working) = devices.iter().find(|it| it.name == *device && !it.failed) else {
                return Err(format!(
                    "device {device} of node {name} has failed, and a raise can be taken back only with every \
                     device. Repair or remove it"
                ));
            };
            is_unfinished |= working.missing > 0;
        }
    }
    if is_unfinished { Ok(()) } else { Err(NOTHING.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::DeviceRoom;
    use crate::{BootId, Epoch, testing};

    #[test]
    fn only_an_unfinished_step_is_taken_back_and_only_with_every_device_working_and_upgraded() {
        let map = testing::map(1, 0, 1, 2);
        let check = |change: fn(&mut NodeStatus)| {
            let device = DeviceRoom { name: "d1".into(), available: 0, total: 9, failed: false, missing: 1 };
            let mut status = NodeStatus {
                name: "n1".into(),
                boot: BootId([0; 16]),
                epoch: map.epoch,
                certificate_expires: 0,
                version: "0.5.0".into(),
                devices: vec![device],
                placed: map.epoch,
            };
            change(&mut status);
            check_undo(&map, &[status])
        };

        assert_eq!(check(|_| {}), Ok(()));
        assert_eq!(check(|it| it.devices[0].missing = 0), Err(NOTHING.into()));
        assert!(check(|it| it.version = "0.4.0".into()).unwrap_err().contains("Upgrade"));
        assert!(check(|it| it.placed = Epoch(0)).unwrap_err().contains("try again"));
        assert!(check(|it| it.devices[0].failed = true).unwrap_err().contains("has failed"));
        assert!(check(|it| it.devices.clear()).unwrap_err().contains("has failed"));
    }
}
