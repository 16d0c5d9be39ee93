//! Keeps a restarted member unready until the next node of a rolling restart can stop.
//!
//! The order matters: a peer that does not reach this node keeps writing without it, so catching up comes last. No step
//! needs another node to be ready, so a cluster that starts all at once cannot deadlock.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kodiak_cluster::{Member, Membership, TlsPeers};
use kodiak_storage_node::repair::survey::DeviceName;
use tokio::time::{Instant, sleep};

use crate::config::roles::Role;
use crate::config::settings::ClusterSettings;
use crate::lifecycle::{RESPONSE_VALIDITY, is_cut_off};
use crate::query::Query;
use crate::report::Report;
use crate::running_node::RunningNode;

/// The default of `cluster.catch_up_timeout`.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
/// How often the node checks that a peer is ready. If none is, as after a power failure, waiting prolongs an outage.
const OUTAGE_CHECK: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(250);
/// Time for a write that has just missed this node to arrive at the other replicas, where the catch-up finds it.
const WRITES_IN_FLIGHT: Duration = Duration::from_secs(1);

const UNREACHED: &str = "the node is waiting for the other nodes to reach it";
const BEHIND: &str = "the node is catching up on the writes that it has missed";

/// Makes the node unready, and spawns the task that ends that. A node without peers or devices has nothing to wait for.
pub fn start(running: &Arc<RunningNode>, cluster: &ClusterSettings) {
    let Some((membership, peers)) = running.cluster() else { return };
    let rejoin = Rejoin { running: running.clone(), membership, peers };
    if rejoin.others().is_empty() || running.node.status().iter().all(|device| device.failed) {
        return;
    }

    rejoin.set_waiting(Some(UNREACHED));
    tokio::spawn(rejoin.run(cluster.catch_up_timeout.map_or(CATCH_UP_TIMEOUT, Duration::from_secs)));
}

struct Rejoin {
    running: Arc<RunningNode>,
    membership: Arc<Membership>,
    peers: Arc<TlsPeers>,
}

impl Rejoin {
    async fn run(self, limit: Duration) {
        // The node is unready meanwhile anyway, and has too few peers to compare itself with.
        while is_cut_off(&self.membership, &self.peers) {
            sleep(RETRY).await;
        }

        tokio::select! {
            () = self.catch_up() => tracing::info!("caught up with the other nodes"),
            () = self.until_no_peer_is_ready() => {
                tracing::warn!("reporting ready before the catch-up has ended, because no other node is ready for clients");
            }
            () = sleep(limit) => tracing::warn!(
                state = self.running.lifecycle.waiting_for(),
                "reporting ready, because cluster.catch_up_timeout has passed. Run `kodiak node may-stop` before \
                 you stop another node"
            ),
        }
        self.set_waiting(None);
    }

    async fn catch_up(&self) {
        let others = self.others();
        join_all(others.iter().map(|peer| self.until_reached_by(peer))).await;

        self.set_waiting(Some(BEHIND));
        sleep(WRITES_IN_FLIGHT).await;
        // Under load the comparison can keep finding new writes that are still on their way.
        let has_copied_everything = self.running.node.begin_catch_up();
        let until_copied = async {
            while !has_copied_everything() {
                sleep(RETRY).await;
            }
        };
        tokio::select! {
            () = until_copied => {}
            () = self.until_nothing_is_missing() => {}
        }
    }

    async fn until_nothing_is_missing(&self) {
        loop {
            let begun = Instant::now();
            if self.has_caught_up().await {
                return;
            }
            // The comparison competes with the repair.
            sleep(RETRY.max(begun.elapsed())).await;
        }
    }

    async fn has_caught_up(&self) -> bool {
        let mut reports = self.reports().await;
        reports.insert(self.membership.name().to_owned(), self.running.report());
        let is_down = |(node, device): &DeviceName| match reports.get(node) {
            Some(report) => report.failures.contains_key(device) || !report.file_systems.contains_key(device),
            None => !self.is_alive(node),
        };
        self.running.probe.has_caught_up(is_down).await
    }

    /// Does not wait for a peer that is down, or whose release does not know the query.
    async fn until_reached_by(&self, peer: &Member) {
        let mut is_logged = false;
        loop {
            let is_done = match Query::CallBack.send::<bool>(&self.peers, peer).await {
                Ok(reaches) => reaches != Some(false),
                // One timeout does not show that the peer is down.
                Err(_) => {
                    !self.is_alive(&peer.name) || self.report_of(peer).await.is_some_and(|it| !it.can_survey)
                }
            };
            if is_done {
                return;
            }
            if !std::mem::replace(&mut is_logged, true) {
                tracing::info!(peer = peer.name, "waiting for a peer that cannot reach this node");
            }
            sleep(RETRY).await;
        }
    }

    /// Only another proxy can take a proxy's clients.
    async fn until_no_peer_is_ready(&self) {
        let is_proxy = self.running.roles.has(Role::Proxy);
        loop {
            sleep(OUTAGE_CHECK).await;
            let reports = self.reports().await;
            if reports.values().all(|report| report.unready.is_some() || (is_proxy && report.lacks_proxy)) {
                return;
            }
        }
    }

    fn is_alive(&self, peer: &str) -> bool {
        self.peers.has_responded(peer, RESPONSE_VALIDITY)
    }

    /// The reports of the peers that respond, by name.
    async fn reports(&self) -> HashMap<String, Report> {
        let mut others = self.others();
        others.retain(|peer| self.is_alive(&peer.name));
        let reports = join_all(others.iter().map(|peer| self.report_of(peer))).await;
        others.into_iter().zip(reports).filter_map(|(peer, report)| Some((peer.name, report?))).collect()
    }

    async fn report_of(&self, peer: &Member) -> Option<Report> {
        Query::Report.send::<Report>(&self.peers, peer).await.ok().map(Option::unwrap_or_default)
    }

    fn others(&self) -> Vec<Member> {
        let is_peer = |member: &&Member| member.has_started() && member.name != self.membership.name();
        self.membership.map().members.iter().filter(is_peer).cloned().collect()
    }

    fn set_waiting(&self, reason: Option<&'static str>) {
        self.running.lifecycle.set_waiting_for(reason);
    }
}
