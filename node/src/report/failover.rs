//! What a node reports about the parts of the cloud that one node at a time serves.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The PostgreSQL that a node uses.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DatabaseState {
    Managed(kodiak_postgres::Status),
    /// `None` while it does not respond.
    External(Option<Replication>),
}

/// What the primary of an external database says. An address is missing for a Unix socket.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Replication {
    pub primary: Option<IpAddr>,
    pub standbys: Vec<Standby>,
    /// Kodiak's role may not read the state of the standbys.
    pub is_hidden: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Standby {
    pub address: Option<IpAddr>,
    pub is_synchronous: bool,
}

/// A node's part in running the built-in OVN.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RouterState {
    /// The setting `cluster.ovn_failover`.
    pub has_failover: bool,
    pub is_active: bool,
    /// It has just become active, and its OVN does not drive the routers yet.
    pub is_rebuilding: bool,
    /// It serves the routers' address on the LAN. That need not be the active node.
    pub carries_snat: bool,
    /// The range of `kodiak lan enable`, as FIRST-LAST.
    pub lan: Option<String>,
    /// Why this node could not take over now, as a clause without a full stop.
    pub obstacle: Option<String>,
}
