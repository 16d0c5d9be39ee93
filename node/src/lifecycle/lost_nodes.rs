//! The majority's verdict that a machine is lost, on which routers, volumes and guests move without further waiting.
//!
//! A missing heartbeat can also mean that Kodiak is restarting, that its CPU is busy or that the database is down, so the
//! services wait a minute for it. In all those cases the machine's kernel still answers a connection attempt, even if
//! only to refuse it. A machine that has answered none for [`SILENCE`] is *unreachable*. It is *lost* if a majority of
//! the nodes find it unreachable.
//!
//! The verdict only shortens waits. A wrong one costs a reboot of guests and no data, because fencing does not use it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use kodiak_cluster::{ClusterMap, Member, Membership, TlsPeers};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::query::Query;
use crate::report::Report;

/// A node whose last response is older than this is probed. Heartbeats are three seconds apart.
const RESPONSE_VALIDITY: Duration = Duration::from_secs(5);
const SILENCE: Duration = Duration::from_secs(15);
/// A paused process sees much time pass in one round, so the attempts are counted too.
const MIN_ATTEMPTS: u32 = 5;
const INTERVAL: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_millis(1500);

/// What this node knows about the machines of the others.
#[derive(Default)]
pub struct LostNodes {
    unanswered: Mutex<BTreeMap<String, Attempts>>,
    lost: Mutex<BTreeSet<String>>,
}

/// The connection attempts in a row that a machine has not answered.
#[derive(Clone, Copy)]
struct Attempts {
    first: Instant,
    count: u32,
}

impl LostNodes {
    /// For a service, which asks by the node's name.
    pub fn verdict(self: &Arc<Self>) -> impl Fn(&str) -> bool + Send + Sync + 'static {
        let nodes = self.clone();
        move |node| nodes.lost.lock().contains(node)
    }

    /// This node's vote.
    pub fn unreachable(&self) -> BTreeSet<String> {
        let is_silent =
            |attempts: &Attempts| attempts.count >= MIN_ATTEMPTS && attempts.first.elapsed() >= SILENCE;
        self.unanswered.lock().iter().filter(|(_, it)| is_silent(it)).map(|(name, _)| name.clone()).collect()
    }

    /// Sends nothing while all nodes respond to heartbeats.
    pub async fn run(
        self: Arc<Self>,
        membership: Arc<Membership>,
        peers: Arc<TlsPeers>,
        mut stop: watch::Receiver<bool>,
    ) {
        let watch = async {
            loop {
                sleep(INTERVAL).await;
                let map = membership.map();
                let others = map.members.iter().filter(|it| it.name != membership.name() && it.has_started());
                let (responsive, silent): (Vec<&Member>, Vec<&Member>) =
                    others.partition(|member| peers.has_responded(&member.name, RESPONSE_VALIDITY));
                self.probe(&silent).await;

                let own = self.unreachable();
                let mut votes =
                    if own.is_empty() { Vec::new() } else { votes_of(&map, &peers, &responsive).await };
                if map.voters().any(|voter| voter.name == membership.name()) {
                    votes.push(own.clone());
                }
                self.conclude(lost_by(own, &votes, map.majority()));
            }
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = watch => {}
        }
    }

    async fn probe(&self, silent: &[&Member]) {
        let first = Instant::now();
        let answers = join_all(silent.iter().map(|member| answers(member.address))).await;

        let mut unanswered = self.unanswered.lock();
        let earlier = std::mem::take(&mut *unanswered);
        for (member, _) in silent.iter().zip(answers).filter(|(_, has_answered)| !has_answered) {
            let attempts = earlier.get(&member.name).copied().unwrap_or(Attempts { first, count: 0 });
            unanswered.insert(
                member.name.clone(),
                Attempts { count: attempts.count.saturating_add(1), ..attempts },
            );
        }
    }

    fn conclude(&self, lost: BTreeSet<String>) {
        let mut known = self.lost.lock();
        for node in lost.difference(&known) {
            tracing::warn!(
                node,
                "a majority cannot reach this machine; its routers, volumes and guests move"
            );
        }
        *known = lost;
    }
}

/// A local error, such as a lack of descriptors, says nothing against the other machine.
async fn answers(address: SocketAddr) -> bool {
    match timeout(TIMEOUT, TcpStream::connect(address)).await {
        Ok(Err(error)) => !matches!(error.kind(), ErrorKind::HostUnreachable | ErrorKind::TimedOut),
        Ok(Ok(_)) => true,
        Err(_) => false,
    }
}

async fn votes_of(map: &ClusterMap, peers: &TlsPeers, responsive: &[&Member]) -> Vec<BTreeSet<String>> {
    let voters = responsive.iter().filter(|member| map.voters().any(|voter| voter.name == member.name));
    let reports =
        join_all(voters.map(|member| timeout(TIMEOUT, Query::Report.send::<Report>(peers, member)))).await;
    reports.into_iter().filter_map(|report| Some(report.ok()?.ok()??.unreachable)).collect()
}

fn lost_by(mut suspects: BTreeSet<String>, votes: &[BTreeSet<String>], majority: usize) -> BTreeSet<String> {
    suspects.retain(|node| votes.iter().filter(|vote| vote.contains(node)).count() >= majority);
    suspects
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> BTreeSet<String> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_node_that_is_cut_off_finds_no_other_lost() {
        let both = names(&["n2", "n3"]);
        assert_eq!(lost_by(both.clone(), &[both], 2), names(&[]));

        let third = names(&["n3"]);
        assert_eq!(lost_by(third.clone(), &[third.clone(), names(&[])], 2), names(&[]));
        assert_eq!(lost_by(third.clone(), &[third.clone(), third.clone()], 2), third);
    }

    #[tokio::test]
    async fn a_machine_whose_kodiak_is_stopped_answers() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        assert!(answers(socket.local_addr().unwrap()).await);
    }
}
