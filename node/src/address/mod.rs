//! The shared address of `cluster.address`, on which one node at a time serves clients.
//!
//! Every node binds its client ports on that address from the start (`listener`). The nodes elect a holder
//! (`election`). The holder's privileged [`helper`] adds the address to an interface and announces it by ARP.
//!
//! # The election
//!
//! The voters are those of the cluster map, and they vote even without the setting. Nothing is stored, and no database
//! is involved. Every node with the setting sends each voter a request four times a second.
//!
//! 1. A voter gives its vote to one node, for 3 s from the arrival of that node's last request.
//! 2. A node has the lease while a majority has granted requests that it sent in the last 2.5 s.
//! 3. A node that is ready, has a working helper and hears a majority is a candidate, and sends its rank. Each voter
//!    reports its favourite: the candidate with the highest rank, and then with the first name.
//! 4. A candidate claims votes only if a majority is free and no voter has a better favourite. Otherwise it gives its
//!    votes back.
//! 5. The holder renews its votes while it is a candidate. It yields only to a rank that has been higher for 15 s.
//!
//! **One lease at a time.** Two majorities share a voter. That voter's term starts later and is longer than the lease
//! that rests on it, and a node drops its lease before it gives a vote back. A restarted voter has forgotten its vote,
//! so for one term it grants only renewals. Only durations are compared, so the clocks need not agree.
//!
//! **A holder is found.** Each candidate hears a majority, so each hears of the best one, and leaves the votes to it.
//! A node whose requests arrive but get no responses stops being a candidate, and its next request frees the votes.
//!
//! **The address stays.** The holder's votes are never free, so a node that returns does not claim them.
//!
//! # Two holders
//!
//! The helper removes the address when the lease ends, even if the node is paused. If the helper is dead too, the
//! kernel removes it, because it has a lifetime of 3 s. A helper also does not add an address for which another machine
//! still responds to ARP.
//!
//! Two nodes can still overlap for up to one lease: when a virtual machine resumes with a clock that stood still, when
//! a request arrives after its timeout, or when the voters change. Every node serves every request correctly, so that
//! costs only connections. The holder repeats its announcement every second, which corrects the clients' ARP caches.

mod channel;
mod drain;
mod election;
pub mod helper;
pub(crate) mod listener;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kodiak_cluster::{Membership, TlsPeers};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use self::channel::{HelperClient, Order, Status};
use self::election::{Candidate, Voter};
use crate::config::settings::Settings;
use crate::lifecycle::Lifecycle;
use crate::query::Query;
use crate::query::address::{Rank, VoteRequest, VoteResponse};
use crate::report::AddressState;

/// The time between two requests to a voter, and between two orders to the helper.
const INTERVAL: Duration = Duration::from_millis(250);
/// A stopping node waits no longer for its helper and the voters. The lease then expires by itself.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(2);
const HAND_OVER_CHECK: Duration = Duration::from_millis(20);
/// Time for busy clients to get a response that ends their connection. Closing it without notice races with their next request.
const NOTICE: Duration = Duration::from_secs(1);

/// The node's rank, or why it is unable to serve clients.
pub(crate) type Fitness = Result<Rank, &'static str>;

/// This node's part in the election.
pub(crate) struct SharedAddress {
    ip: Option<Ipv4Addr>,
    name: String,
    socket_name: String,
    cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>,
    voter: Mutex<Voter>,
    candidate: Mutex<Candidate>,
    /// The helper's last response. `None` before the first attempt.
    status: Mutex<Option<Status>>,
    /// Notified when the node changes what it asks of the voters.
    intent_changed: Notify,
    /// The node is no candidate, because of maintenance or a stop.
    is_away: AtomicBool,
}

impl SharedAddress {
    pub fn new(settings: &Settings, cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>) -> SharedAddress {
        let name = settings.cluster.node.clone();
        let config = std::path::absolute(settings.layers.file()).unwrap_or_default();
        SharedAddress {
            ip: settings.cluster.address,
            socket_name: channel::socket_name(config.parent().unwrap_or(Path::new("."))),
            cluster,
            voter: Mutex::new(Voter::new(Instant::now())),
            candidate: Mutex::new(Candidate::new(name.clone())),
            name,
            status: Mutex::default(),
            intent_changed: Notify::new(),
            is_away: AtomicBool::new(false),
        }
    }

    /// Responds to a [`Query::Address`].
    pub fn vote(&self, caller: &str, request: VoteRequest) -> VoteResponse {
        self.voter.lock().respond(Instant::now(), caller, request)
    }

    /// `None` without the setting.
    pub fn state(&self, fitness: Fitness) -> Option<AddressState> {
        let ip = self.ip?;
        let now = Instant::now();
        let status = self.status.lock().clone();
        let candidate = self.candidate.lock();

        let is_holder = status == Some(Status::Holding) && candidate.lease(now).is_some();
        let obstacle = match (fitness, status) {
            (Err(reason), _) => Some(reason.to_owned()),
            (_, Some(Status::Unable(reason) | Status::Conflict(reason))) => Some(reason),
            _ if !candidate.hears_majority(now) => Some("it does not reach a majority of the nodes".into()),
            _ => None,
        };
        Some(AddressState { ip, is_holder, obstacle })
    }

    /// Takes part in the election, and holds the address when elected. Without the setting it returns at once.
    pub async fn run(&self, fitness: impl Fn() -> Fitness) {
        let Some(ip) = self.ip else { return };
        tokio::select! {
            never = self.campaign(fitness) => match never {},
            never = self.direct_helper(ip) => match never {},
        }
    }

    pub fn is_away(&self) -> bool {
        self.is_away.load(Ordering::Relaxed)
    }

    /// Keeps this node from holding the address, until [`SharedAddress::come_back`].
    pub fn stay_away(&self) {
        self.is_away.store(true, Ordering::Relaxed);
    }

    pub fn come_back(&self) {
        self.is_away.store(false, Ordering::Relaxed);
    }

    /// Gives the address up without failing a request. Requests in progress get about `limit` to finish.
    pub async fn leave(&self, lifecycle: &Lifecycle, limit: Duration) {
        struct MovingClients<'a>(&'a Lifecycle);

        impl Drop for MovingClients<'_> {
            fn drop(&mut self) {
                self.0.set_moving_clients(false);
            }
        }

        if *self.status.lock() != Some(Status::Holding) || self.voters().len() < 2 {
            return self.stay_away();
        }
        lifecycle.set_moving_clients(true);
        let _moving = MovingClients(lifecycle);
        sleep(NOTICE).await;

        let _closed = drain::DRAIN.close(limit).await;
        self.stay_away();
        self.hand_over().await;
    }

    /// Waits until another node can take the address. This node must be unfit already.
    pub async fn hand_over(&self) {
        let is_done = || {
            let is_holding = *self.status.lock() == Some(Status::Holding);
            !is_holding && self.candidate.lock().has_resigned(Instant::now())
        };
        let wait = async {
            while !is_done() {
                sleep(HAND_OVER_CHECK).await;
            }
        };
        if timeout(HAND_OVER_TIMEOUT, wait).await.is_err() {
            tracing::warn!("failed to hand the shared address over; it moves when its lease expires");
        }
    }

    async fn campaign(&self, fitness: impl Fn() -> Fitness) -> Infallible {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut calls = FuturesUnordered::new();
        // A voter that hangs gets no further request, and delays no other voter's.
        let mut busy: BTreeSet<String> = BTreeSet::new();
        let mut last_request = None;
        loop {
            let response: Option<(String, Instant, Option<VoteResponse>)> = tokio::select! {
                _ = ticks.tick() => None,
                Some(response) = calls.next() => Some(response),
            };
            let is_tick = response.is_none();
            if let Some((voter, sent, response)) = response {
                busy.remove(&voter);
                if let Some(response) = response {
                    self.candidate.lock().record(&voter, sent, response);
                }
            }

            let voters = self.voters();
            let request = self.decide(voters.clone(), fitness());
            let has_changed = last_request.replace(request) != Some(request);
            if has_changed {
                self.intent_changed.notify_one();
            }
            if is_tick || has_changed {
                let idle = voters.into_iter().filter(|voter| busy.insert(voter.clone()));
                calls.extend(idle.map(|voter| self.ask(voter, request)));
            }
        }
    }

    fn decide(&self, voters: Vec<String>, fitness: Fitness) -> VoteRequest {
        // A conflict does not count: any other node would have it too, and the last holder causes one for a moment.
        let has_helper = !matches!(*self.status.lock(), None | Some(Status::Unable(_)));
        let mut candidate = self.candidate.lock();
        candidate.set_voters(voters);
        candidate.decide(Instant::now(), fitness.ok().filter(|_| has_helper))
    }

    /// A standalone node is its own majority.
    fn voters(&self) -> Vec<String> {
        match &self.cluster {
            Some((membership, _)) => membership.map().voters().map(|member| member.name.clone()).collect(),
            None => vec![self.name.clone()],
        }
    }

    /// Returns the voter, when the request was sent, and the response.
    async fn ask(&self, voter: String, request: VoteRequest) -> (String, Instant, Option<VoteResponse>) {
        let sent = Instant::now();
        let response = match &self.cluster {
            Some((membership, peers)) if voter != self.name => match membership.map().member(&voter) {
                Some(member) => Query::Address(request).send(peers, member).await.ok().flatten(),
                None => None,
            },
            _ => Some(self.vote(&voter, request)),
        };
        (voter, sent, response)
    }

    /// Keeps telling the helper how much is left of the lease.
    async fn direct_helper(&self, ip: Ipv4Addr) -> Infallible {
        let mut helper = HelperClient::new(&self.socket_name);
        loop {
            let now = Instant::now();
            let lease = self.candidate.lock().lease(now).map(|end| end - now);
            let status = helper.send(Order { ip, lease }).await;

            let previous = self.status.lock().replace(status.clone());
            if previous.as_ref() != Some(&status) {
                log_change(ip, &status);
            }
            let _ = timeout(INTERVAL, self.intent_changed.notified()).await;
        }
    }
}

fn log_change(address: Ipv4Addr, status: &Status) {
    match status {
        Status::Holding => tracing::info!(%address, "holding the shared address"),
        Status::Standby => tracing::info!(%address, "standing by for the shared address"),
        Status::Conflict(reason) | Status::Unable(reason) => {
            tracing::warn!(%address, reason, "cannot take the shared address");
        }
    }
}
