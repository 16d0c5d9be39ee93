//! The nodes of the cluster, and the list of those that run the database.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::{Error, Result};

/// PostgreSQL cuts an application name after 63 bytes, and Patroni finds a standby by that name.
const MAX_NAME: usize = 40;

/// What the cluster map says about the nodes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Roster {
    /// This node, with the address that it has now.
    pub own: Node,
    /// The other nodes.
    pub others: Vec<Node>,
    /// The ID that the next node will get.
    pub next_id: u32,
}

/// One node of the cluster.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Node {
    /// Never reused, so a replacement under the same name is another node.
    pub id: u32,
    /// The name that the operator knows.
    pub name: String,
    /// The address for cluster traffic, from which the [`Ports`] follow.
    pub address: SocketAddr,
    /// Whether it may run the database.
    pub standing: Standing,
}

/// Whether a node may run the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Standing {
    /// It may become a member.
    Eligible,
    /// It does not become a member, but stays one.
    Ineligible,
    /// It hands the database over to the others.
    Leaving,
}

/// The addresses of a member's daemons.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Ports {
    /// PostgreSQL.
    pub postgres: SocketAddr,
    /// Patroni's REST API.
    pub patroni: SocketAddr,
    /// etcd, for its clients.
    pub etcd: SocketAddr,
    /// etcd, for its other members.
    pub etcd_peer: SocketAddr,
}

impl Ports {
    /// They follow the cluster port and the metrics port, so every node knows them from the cluster map.
    pub fn after(cluster: SocketAddr) -> Ports {
        let port = |offset| SocketAddr::new(cluster.ip(), cluster.port().saturating_add(offset));
        Ports { postgres: port(2), patroni: port(3), etcd: port(4), etcd_peer: port(5) }
    }

    /// Refuses a cluster address from which no ports follow.
    pub fn check(cluster: SocketAddr) -> Result<()> {
        if (1..=u16::MAX - 5).contains(&cluster.port()) {
            return Ok(());
        }
        Err(Error::Refused(format!(
            "the managed database uses the cluster port plus 2 to 5, so the cluster address cannot be {cluster}. \
             Choose a fixed port, such as 8081"
        )))
    }
}

impl Node {
    /// Describes a node.
    pub fn new(id: u32, name: String, address: SocketAddr, standing: Standing) -> Node {
        Node { id, name, address, standing }
    }

    pub(crate) fn member(&self) -> Member {
        Member { id: self.id, name: self.name.clone() }
    }

    pub(crate) fn ports(&self) -> Ports {
        Ports::after(self.address)
    }

    pub(crate) fn peer_url(&self) -> String {
        format!("https://{}", self.ports().etcd_peer)
    }
}

impl Roster {
    /// Describes a cluster.
    pub fn new(own: Node, others: Vec<Node>, next_id: u32) -> Roster {
        Roster { own, others, next_id }
    }

    pub(crate) fn node(&self, member: &Member) -> Option<&Node> {
        std::iter::once(&self.own).chain(&self.others).find(|node| node.id == member.id)
    }

    /// A member that joined after this roster was made is unknown, not removed.
    pub(crate) fn has_removed(&self, member: &Member) -> bool {
        member.id < self.next_id && self.node(member).is_none()
    }
}

/// A node that runs the database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub id: u32,
    pub name: String,
}

impl Member {
    /// Its name in etcd, Patroni and PostgreSQL.
    pub fn label(&self) -> String {
        format!("{}-{}", self.name.chars().take(MAX_NAME).collect::<String>(), self.id)
    }
}

/// The nodes that run the database. It is stored in etcd, and every node keeps a copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Membership {
    pub members: Vec<Member>,
    /// PostgreSQL's major version. Replication does not cross those.
    pub version: u32,
    /// The ID of a member whose data is about to replace all other copies. Those stay stopped meanwhile.
    pub source: Option<u32>,
}

impl Membership {
    pub fn contains(&self, node: &Node) -> bool {
        self.members.iter().any(|member| member.id == node.id)
    }

    pub fn labelled(&self, label: &str) -> Option<&Member> {
        self.members.iter().find(|member| member.label() == label)
    }

    pub fn with(&self, member: Member) -> Membership {
        Membership { members: [self.members.as_slice(), &[member]].concat(), ..*self }
    }

    pub fn without(&self, id: u32) -> Membership {
        let members = self.members.iter().filter(|member| member.id != id).cloned().collect();
        Membership { members, version: self.version, source: self.source.filter(|source| *source != id) }
    }
}
