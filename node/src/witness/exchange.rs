//! Members send each other the positions of their devices. One exchange checks the devices of both.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kodiak_cluster::{Member, Membership, TlsPeers};
use kodiak_storage_node::Positions;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{INTERVAL, Witness};
use crate::query::{Announcement, Query, Receipt};
use crate::report::Report;

/// How long a start waits for witnesses that do not respond.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// Between two attempts with a member of an earlier release. Each costs a new connection.
const OLD_RELEASE_PAUSE: Duration = Duration::from_secs(30);

pub(super) struct Cluster {
    membership: Arc<Membership>,
    peers: Arc<TlsPeers>,
    is_starting: AtomicBool,
    /// Each is locked during an exchange.
    links: Mutex<HashMap<String, Arc<tokio::sync::Mutex<Link>>>>,
    /// Members of an earlier release, and when they were last asked.
    outdated: Mutex<HashMap<String, Instant>>,
}

impl Cluster {
    async fn runs_earlier_release(&self, member: &Member) -> bool {
        // A member that has long been silent would only cost another timeout.
        self.peers.has_responded(&member.name, OLD_RELEASE_PAUSE)
            && matches!(Query::Report.send::<Report>(&self.peers, member).await, Ok(Some(report)) if !report.can_survey)
    }
}

/// What this process has told one witness.
#[derive(Default)]
struct Link {
    /// The witness's last response.
    checked: Positions,
    /// The highest positions in the offers that it has responded to.
    sent: Positions,
    /// An offer is repeated until the witness responds, so that `sent` cannot grow past its record unnoticed.
    pending: Option<Positions>,
}

impl Link {
    fn offer(&mut self, current: Positions) -> Positions {
        // The record of a device that is out must stay.
        self.pending.get_or_insert_with(|| self.checked.clone().into_iter().chain(current).collect()).clone()
    }

    /// Takes the witness's response, and returns the positions in it that this process has never sent.
    fn receive(&mut self, record: Positions) -> Positions {
        let offered = self.pending.take().unwrap_or_default();
        let mut unsent = record.clone();
        unsent.retain(|name, it| offered.get(name) != Some(&*it) && self.sent.get(name) < Some(&*it));

        for (name, position) in offered {
            let highest = self.sent.entry(name).or_insert(position);
            *highest = position.max(*highest);
        }
        self.checked = record;
        unsent
    }
}

impl Witness {
    /// Asks the other members about this node's devices. `listen` starts the cluster listener: the node responds as a
    /// witness meanwhile, so members that start together do not wait for each other. Its devices serve only afterwards.
    pub async fn join<T>(
        self: &Arc<Self>,
        membership: &Arc<Membership>,
        peers: Arc<TlsPeers>,
        listen: impl FnOnce() -> T,
    ) -> T {
        let node = self.node.clone();
        membership.abstain_while(move || node.awaits_witnesses() || !node.rolled_back_devices().is_empty());
        let membership = membership.clone();
        let _ = self.cluster.set(Cluster {
            membership,
            peers,
            is_starting: AtomicBool::new(true),
            links: Mutex::default(),
            outdated: Mutex::default(),
        });

        self.node.set_awaits_witnesses(true);
        let listening = listen();
        self.exchange_with_all(START_TIMEOUT).await;
        self.node.set_awaits_witnesses(false);
        listening
    }

    /// Lets witnesses record this process's positions. Call it once no member has refused the process as a copy.
    pub(crate) fn confirm_start(&self) {
        if let Some(cluster) = self.cluster.get() {
            cluster.is_starting.store(false, Ordering::Relaxed);
        }
    }

    /// Handles another member's announcement.
    pub async fn respond(&self, caller: &str, announcement: Announcement) -> Receipt {
        let Announcement { boot, is_starting, checked, offered, yours, last_acceptance } = announcement;
        self.node.note_acceptance(last_acceptance);
        self.check(yours).await;

        // The positions of a copy of a running node would make the original look rolled back.
        let mut may_be_copy = is_starting;
        if let Some(cluster) = self.cluster.get() {
            cluster.outdated.lock().remove(caller);
            cluster.membership.forget_reached(caller);
            may_be_copy |= cluster.membership.boot_of(caller).is_some_and(|known| known != boot);
        }

        let mut records = self.records.lock();
        let record = records.entry(caller.to_owned()).or_default();
        if *record == checked && !may_be_copy {
            *record = offered;
        }
        Receipt { record: record.clone(), last_acceptance: self.node.last_acceptance() }
    }

    /// Voters exchange with every member that has devices. An exchange that outlasts `wait` continues in the background.
    pub(super) async fn exchange_with_all(self: &Arc<Self>, wait: Duration) {
        let Some(cluster) = self.cluster.get() else { return };
        let map = cluster.membership.map();
        let is_voter = |name: &str| map.voters().any(|voter| voter.name == name);

        let mut exchanges = Vec::new();
        for member in map.members.iter().filter(|it| it.name != self.name && !it.devices.is_empty()) {
            let is_paused =
                cluster.outdated.lock().get(&member.name).is_some_and(|at| at.elapsed() < OLD_RELEASE_PAUSE);
            if !is_paused && (is_voter(&self.name) || is_voter(&member.name)) {
                exchanges.push(tokio::spawn(self.clone().exchange(member.clone())));
            }
        }
        let _ = timeout(wait, join_all(exchanges)).await;
    }

    async fn exchange(self: Arc<Self>, member: Member) {
        let Some(cluster) = self.cluster.get() else { return };
        let link = cluster.links.lock().entry(member.name.clone()).or_default().clone();
        let Ok(mut link) = timeout(INTERVAL, link.lock()).await else { return };

        // The first round may only fetch the record, repeat an old offer, or find that the connection has closed.
        for _ in 0..2 {
            let current = self.node.positions();
            let offered = link.offer(current.clone());
            let announcement = Announcement {
                boot: cluster.membership.boot(),
                is_starting: cluster.is_starting.load(Ordering::Relaxed),
                checked: link.checked.clone(),
                offered,
                yours: self.record_of(&member.name),
                last_acceptance: self.node.last_acceptance(),
            };
            let response = Query::Positions(announcement).send::<Receipt>(&cluster.peers, &member).await;
            let Receipt { record, last_acceptance } = match response {
                Ok(Some(receipt)) => receipt,
                Err(_) if !cluster.runs_earlier_release(&member).await => continue,
                Ok(None) | Err(_) => {
                    cluster.outdated.lock().insert(member.name.clone(), Instant::now());
                    return;
                }
            };

            self.node.note_acceptance(last_acceptance);
            let is_recorded = current.iter().all(|(name, position)| record.get(name) == Some(position));
            let unsent = link.receive(record.clone());
            let node = self.node.clone();
            let check = move || {
                node.check_positions(&record);
                node.check_unsent_positions(&unsent);
            };
            if spawn_blocking(check).await.is_err() || is_recorded {
                return;
            }
        }
    }
}
