//! How commands reach the cluster: over the cluster port, with this machine's certificate.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use kodiak_cluster::change::{ClassChange, RecordCount};
use kodiak_cluster::message::{CallError, NodeStatus};
use kodiak_cluster::{
    Change, ClusterMap, Epoch, Fingerprint, Home, Peer, Peers, Refusal, Request, Response, TlsPeers,
};
use kodiak_storage_api::Holding;
use kodiak_storage_api::jobs::JobStatus;
use tokio::runtime::Runtime;

use crate::config::settings::{ClusterSettings, Settings};
use crate::config::{data, running};
use crate::query::Query;
use crate::report::Report;

/// A person at a member's machine.
#[derive(Clone)]
pub struct Operator {
    runtime: Arc<Runtime>,
    peers: Arc<TlsPeers>,
    map: Arc<ClusterMap>,
    authority: Fingerprint,
    skipped: Vec<String>,
    /// This machine's member.
    pub node: String,
}

/// One runtime for the calls of a command.
pub fn runtime() -> Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build().context("cannot start a runtime")
}

impl Operator {
    /// Uses the certificate and the map in a data folder.
    pub fn open(folder: &Path) -> Result<Operator> {
        let settings = Settings::load(&folder.join(data::CONFIG))?;
        let Some(home) = &settings.cluster.folder else {
            bail!(
                "the store in {} is a single node, not a cluster: make it one with `kodiak cluster convert`, \
                 or create a cluster in another directory with `kodiak cluster init`",
                folder.display()
            );
        };
        let address = running::endpoints(folder).and_then(|e| e.cluster);
        Operator::at(home, &settings.cluster, address)
    }

    /// Uses the certificate and the map in a node's `cluster.folder`. `address` is where the node listens now, if known.
    pub fn at(
        home: &Path,
        cluster: &ClusterSettings,
        address: Option<std::net::SocketAddr>,
    ) -> Result<Operator> {
        let node = cluster.node.as_str();
        let opened = Home::new(home).open(node)?;
        let mut map = opened.stored.register().map().clone();
        if let Some(address) = address {
            // The map learns of a new address a moment later.
            let own = |member: &&mut kodiak_cluster::Member| member.name == node;
            Arc::make_mut(&mut map)
                .members
                .iter_mut()
                .filter(own)
                .for_each(|member| member.address = address);
        }
        Ok(Operator {
            runtime: Arc::new(runtime()?),
            peers: TlsPeers::with_addresses(map.cluster, opened.credentials.client()?, cluster.peers.clone()),
            map,
            authority: opened.authority.fingerprint(),
            skipped: Vec::new(),
            node: node.to_owned(),
        })
    }

    /// The newest map that was seen.
    pub fn map(&self) -> &Arc<ClusterMap> {
        &self.map
    }

    /// Fingerprint of the cluster's authority.
    pub fn authority(&self) -> Fingerprint {
        self.authority
    }

    /// All members that have been up, this machine's first.
    fn members(&self) -> Vec<Peer> {
        let up = self.map.members.iter().filter(|member| member.address.port() != 0);
        let peer =
            |m: &kodiak_cluster::Member| Peer { name: m.name.clone(), address: m.address, key: Some(m.key) };
        let mut members: Vec<Peer> = up.map(peer).collect();
        members.sort_by_key(|peer| peer.name != self.node);
        members
    }

    /// Asks this machine's member, or another one if it is down.
    fn ask(&self, request: &Request) -> Result<Response> {
        let mut failures = Vec::new();
        for peer in self.members() {
            match self.runtime.block_on(self.peers.call(&peer, request.clone())) {
                Ok(Response::Refused(refusal)) => return Err(refusal.into()),
                Ok(response) => return Ok(response),
                Err(CallError(error)) => failures.push(format!("{}: {error}", peer.name)),
            }
        }
        bail!("no cluster node responded ({}). Start this node with `kodiak up`", failures.join("; "))
    }

    /// Changes the map.
    pub fn change(&mut self, change: Change) -> Result<()> {
        let epoch = self.commit(change)?;
        self.fetch_map(epoch)
    }

    /// Returns the epoch of the map that has the change. [`Operator::map`] does not show it yet.
    pub(crate) fn commit(&mut self, change: Change) -> Result<Epoch> {
        let Response::Done(epoch) = self.ask(&Request::Change(change))? else {
            bail!("unexpected response from a cluster node")
        };
        Ok(epoch)
    }

    /// Fetches the map of a committed change, or a later one.
    pub(crate) fn fetch_map(&mut self, epoch: Epoch) -> Result<()> {
        self.refresh()?;
        if self.map.epoch < epoch {
            bail!(
                "the change was committed (map {epoch}) but is not visible yet: check `kodiak cluster \
                 status`"
            );
        }
        Ok(())
    }

    /// Has the first voter that responds change the classes, starting with this node.
    pub fn set_classes(&mut self, change: &ClassChange) -> Result<()> {
        self.ask_voters("the classes", async |peers, peer| peers.set_classes(peer, change.clone()).await)
    }

    /// Has the first voter that responds raise the replicas of records, starting with this node.
    pub fn raise_records(&mut self, count: &RecordCount) -> Result<()> {
        self.ask_voters("the replica count", async |peers, peer| {
            peers.raise_records(peer, count.clone()).await
        })
    }

    /// Has the first voter that responds take back the unfinished step of a raise, starting with this node.
    pub fn undo_raise(&mut self) -> Result<()> {
        self.ask_voters("the request", async |peers, peer| peers.undo_raise(peer).await)
    }

    fn ask_voters(
        &mut self,
        subject: &str,
        call: impl AsyncFn(&TlsPeers, &Peer) -> Result<Response, CallError>,
    ) -> Result<()> {
        let mut voters = self.members();
        voters.retain(|peer| self.map.voters().any(|voter| voter.name == peer.name));
        let mut failures = Vec::new();
        for peer in voters {
            match self.runtime.block_on(call(&self.peers, &peer)) {
                Ok(Response::Done(_)) => return self.refresh(),
                Ok(Response::Refused(refusal)) => return Err(refusal.into()),
                Ok(_) => failures.push(format!("{}: unexpected response", peer.name)),
                Err(CallError(error)) => failures.push(format!("{}: {error}", peer.name)),
            }
        }
        bail!("no voting node accepted {subject} ({})", failures.join("; "))
    }

    /// Gets the newest map that a member has.
    pub fn refresh(&mut self) -> Result<()> {
        match self.ask(&Request::GetMap { have: Epoch(0) })? {
            Response::Map(Some(map)) => self.map = Arc::new(ClusterMap::decode(&map.0)?),
            _ => bail!("unexpected response from a cluster node"),
        }
        Ok(())
    }

    /// How each member is, in the order of the map.
    pub fn statuses(&self) -> Vec<Result<NodeStatus, String>> {
        self.ask_each(&Request::Status, |response| match response {
            Response::Status(status) => Some(status),
            _ => None,
        })
    }

    /// A copy that does not call the members whose [`Operator::statuses`] have failed. Each call would wait for a timeout.
    pub fn skipping_failed(&self, statuses: &[Result<NodeStatus, String>]) -> Operator {
        let failed = self.map.members.iter().zip(statuses).filter(|(_, status)| status.is_err());
        Operator { skipped: failed.map(|(member, _)| member.name.clone()).collect(), ..self.clone() }
    }

    /// What each member does in the background, in the order of the map.
    pub fn jobs(&self) -> Vec<Result<Vec<JobStatus>, String>> {
        self.ask_each(&Request::Jobs, |response| match response {
            Response::Jobs(jobs) => Some(jobs),
            _ => None,
        })
    }

    /// What each member's devices have, and by which map, in the order of the map.
    pub fn holdings(&self) -> Vec<Result<(Epoch, Vec<Holding>), String>> {
        self.ask_each(&Request::Holdings, |response| match response {
            Response::Holdings(placed, holdings) => Some((placed, holdings)),
            _ => None,
        })
    }

    /// Each member's report, in the order of the map. It is empty if the member is down or runs an older release.
    pub fn reports(&self) -> Vec<Report> {
        let ask = async |member: &kodiak_cluster::Member| {
            if self.skipped.contains(&member.name) {
                return Report::default();
            }
            Query::Report.send::<Report>(&self.peers, member).await.ok().flatten().unwrap_or_default()
        };
        self.runtime.block_on(futures_util::future::join_all(self.map.members.iter().map(ask)))
    }

    /// Sends a query to one member. Returns `None` if the member is down or does not know the query.
    pub fn query<T: serde::de::DeserializeOwned>(
        &self,
        member: &kodiak_cluster::Member,
        query: Query,
    ) -> Option<T> {
        self.runtime.block_on(query.send(&self.peers, member)).ok().flatten()
    }

    /// Each member's response to [`Query::Facts`], in the order of the map. A member of release 0.3.0 has none.
    pub fn facts<T: serde::de::DeserializeOwned>(&self) -> Vec<Result<Option<T>>> {
        let asked = self.map.members.iter().map(|member| Query::Facts.send(&self.peers, member));
        self.runtime.block_on(futures_util::future::join_all(asked))
    }

    /// What tells members' users from each other, in the order of the map.
    pub fn settings(&self) -> Vec<Result<[u8; 32], String>> {
        self.ask_each(&Request::Settings, |response| match response {
            Response::Settings(digest) => Some(digest),
            _ => None,
        })
    }

    /// Sends a request to one member. Unlike the other methods, this tells a refusal from an unreachable member.
    pub fn call(&self, member: &kodiak_cluster::Member, request: Request) -> Result<Response, CallError> {
        let peer = Peer { name: member.name.clone(), address: member.address, key: Some(member.key) };
        self.runtime.block_on(self.peers.call(&peer, request))
    }

    /// Asks all members at once; the answers are in the order of the map.
    fn ask_each<T>(&self, request: &Request, read: impl Fn(Response) -> Option<T>) -> Vec<Result<T, String>> {
        let ask = async |member: &kodiak_cluster::Member| {
            if self.skipped.contains(&member.name) {
                return Err("it is down".to_owned());
            }
            if member.address.port() == 0 {
                return Err("it has not been up yet".to_owned());
            }
            let peer = Peer { name: member.name.clone(), address: member.address, key: Some(member.key) };
            match self.peers.call(&peer, request.clone()).await {
                Ok(Response::Refused(refusal)) => Err(Refusal::to_string(&refusal)),
                Ok(response) => read(response).ok_or_else(|| "it gives no sense".to_owned()),
                Err(error) => Err(error.to_string()),
            }
        };
        let asked = futures_util::future::join_all(self.map.members.iter().map(ask));
        self.runtime.block_on(asked)
    }
}
