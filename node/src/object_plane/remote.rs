//! The storage nodes of a cluster: this machine's own, and the others over the network.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use kodiak_cluster::{Caller, Member, Membership, call};
use kodiak_proxy::store::{Nodes, ReadAffinity};
use kodiak_storage_api::remote::{ClusterView, Gate, Gated, PROTOCOL, Party, RemoteNode, Settings, Versions};
use kodiak_storage_api::{Clock, StorageNode};
use kodiak_storage_node::{Body, Extension};
use parking_lot::Mutex;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use tokio::net::TcpListener;

/// What the transport asks of the membership, and what the membership is asked over the transport.
pub struct View(pub Arc<Membership>);

impl ClusterView for View {
    fn epoch(&self) -> u64 {
        self.0.map().epoch.0
    }

    fn newer(&self, peer: &str, _: u64) {
        self.0.hear_of_newer(peer);
    }

    fn admit(&self, node: &str, certificate: &[u8]) -> Result<(), String> {
        match self.0.identify(Some(certificate)) {
            Ok(Caller::Member(name)) if name == node => Ok(()),
            Ok(_) => Err(format!("the certificate does not belong to {node}")),
            Err(refusal) => Err(refusal.to_string()),
        }
    }
}

#[async_trait]
impl Extension for View {
    async fn answer(
        &self,
        certificate: Option<&CertificateDer<'static>>,
        request: hyper::Request<hyper::body::Incoming>,
    ) -> hyper::Response<Body> {
        call::answer(&self.0, certificate, request).await
    }
}

/// Makes nodes of members. A member's node is kept while maps come and go, and its connections with it.
pub struct Remotes {
    party: Arc<Party>,
    local: Arc<dyn StorageNode>,
    config: Arc<ClientConfig>,
    affinity: ReadAffinity,
    /// `cluster.peers`.
    addresses: BTreeMap<String, String>,
    /// By clock, which no two members ever share.
    known: Mutex<HashMap<u32, Arc<RemoteNode>>>,
}

impl Remotes {
    /// `local` is this machine's own node.
    pub fn new(
        party: Arc<Party>,
        local: Arc<dyn StorageNode>,
        config: Arc<ClientConfig>,
        affinity: ReadAffinity,
        addresses: BTreeMap<String, String>,
    ) -> Remotes {
        Remotes { party, local, config, affinity, addresses, known: Mutex::default() }
    }

    /// Calls members again as soon as they have started. Breakers alone take seconds to find that out, and in a rolling
    /// restart the next machine is down by then.
    pub fn follow_starts(self: &Arc<Self>, membership: &Membership) {
        // The party holds the membership.
        let remotes = Arc::downgrade(self);
        membership.on_start(move |member| {
            if let Some(remotes) = remotes.upgrade()
                && let Some(node) = remotes.known.lock().get(&member.clock)
            {
                node.restarted();
            }
        });
    }

    /// Which map's rings this machine goes by.
    pub fn gate(&self) -> &Gate {
        self.party.gate()
    }

    /// The nodes of these members, and this machine's own, for calls that the map of this epoch places.
    pub fn nodes(&self, epoch: u64, members: &[Member]) -> Nodes {
        let mut known = self.known.lock();
        known.retain(|clock, _| members.iter().any(|member| member.clock == *clock));
        let mut nodes: Nodes = HashMap::new();
        nodes.insert(self.party.name().to_owned(), Gated::new(self.party.clone(), self.local.clone(), epoch));
        let place = |member: &Member| (member.region, member.zone);
        let here = members.iter().find(|member| member.name == self.party.name()).map(place);
        // Who was never up has no address, and nothing in the rings.
        let up = |member: &&Member| member.name != self.party.name() && member.address.port() != 0;
        for member in members.iter().filter(up) {
            let address =
                self.addresses.get(&member.name).cloned().unwrap_or_else(|| member.address.to_string());
            let make = || {
                RemoteNode::new(self.party.clone(), &member.name, &address, &self.config, Settings::default())
            };
            let node = known.entry(member.clock).or_insert_with(make);
            node.moved(&address);
            // DNS can keep giving the old address of a member that has restarted elsewhere.
            let is_host_name = address.parse::<SocketAddr>().is_err();
            node.set_fallback(is_host_name.then(|| member.address.to_string()));
            node.set_distance(here.map_or(0, |here| self.affinity.distance(here, place(member))));
            nodes.insert(member.name.clone(), node.placed_by(epoch));
        }
        nodes
    }
}

/// Port 0 means a free one the first time, and the same one later: the others know it.
pub async fn bind(listen: SocketAddr, known: Option<SocketAddr>) -> Result<TcpListener> {
    if let Some(known) =
        known.filter(|known| listen.port() == 0 && known.port() != 0 && known.ip() == listen.ip())
        && let Ok(listener) = TcpListener::bind(known).await
    {
        return Ok(listener);
    }
    match TcpListener::bind(listen).await {
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => bail!(
            "cannot listen on {listen} (cluster.listen): the data directory belongs to a cluster member that had this \
             address. Correct the setting, or use `kodiak cluster start` if that created the node (in the Helm chart, \
             set `nodes`). A single node needs an empty data directory"
        ),
        bound => bound.with_context(|| format!("cannot listen on {listen} (cluster.listen)")),
    }
}

/// Versions of the nodes' protocol that this process speaks.
fn versions() -> Versions {
    if *crate::process::AHEAD {
        Versions { oldest: PROTOCOL, newest: PROTOCOL + 1 }
    } else {
        Versions::CURRENT
    }
}

/// This machine as a party to calls.
pub fn party(membership: &Arc<Membership>, clock: Arc<Clock>) -> (Arc<Party>, Arc<View>) {
    let view = Arc::new(View(membership.clone()));
    let cluster = membership.map().cluster.to_string();
    (Party::speaking(versions(), cluster, membership.name(), clock, view.clone()), view)
}
