//! What etcd and Patroni say about the database.

use std::collections::HashMap;

use serde::Deserialize;
use serde_json::Value;

use crate::roster::Membership;
use crate::{Node, Roster};

pub(crate) const MEMBERSHIP_KEY: &str = "/kodiak/members";
pub(crate) const CONFIG_KEY: &str = "/service/kodiak/config";
pub(crate) const LEADER_KEY: &str = "/service/kodiak/leader";
pub(crate) const SYNC_KEY: &str = "/service/kodiak/sync";
pub(crate) const FAILOVER_KEY: &str = "/service/kodiak/failover";
const SYSTEM_ID_KEY: &str = "/service/kodiak/initialize";
/// What Patroni knows about one PostgreSQL cluster.
pub(crate) const HISTORY_KEYS: [&str; 3] =
    ["/service/kodiak/history", "/service/kodiak/status", SYSTEM_ID_KEY];

/// The shared state, as a majority of etcd's members has confirmed it.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// `None` until the first member has recorded itself.
    pub membership: Option<Membership>,
    pub etcd_members: Vec<EtcdMember>,
    /// Patroni's shared settings.
    pub config: Option<Value>,
    /// The label of the member that may be the primary.
    pub leader: Option<String>,
    /// Who may become the primary. Without it, any member may.
    pub candidates: Option<Candidates>,
    pub system_id: Option<u64>,
    /// The revision of each key, for a compare-and-set.
    pub revisions: HashMap<String, u64>,
}

/// The members that have every acknowledged commit.
#[derive(Clone, Debug, Default, Deserialize)]
pub(crate) struct Candidates {
    /// The last primary.
    pub leader: Option<String>,
    /// Labels, separated by commas.
    pub sync_standby: Option<String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct EtcdMember {
    /// A decimal number.
    #[serde(rename = "ID")]
    pub id: String,
    /// Empty until it has started.
    pub name: String,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "isLearner")]
    pub is_learner: bool,
}

/// A key or a directory of etcd's v2 API.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Entry {
    key: String,
    value: Option<String>,
    modified_index: u64,
    nodes: Vec<Entry>,
}

/// The response of a member's Patroni.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Server {
    pub state: String,
    pub role: String,
    pub xlog: Position,
    pub replication: Vec<Stream>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Position {
    pub received_location: Option<u64>,
    pub replayed_location: Option<u64>,
}

/// A row of `pg_stat_replication`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Stream {
    pub application_name: Option<String>,
    pub state: Option<String>,
    pub sync_state: Option<String>,
}

impl View {
    pub fn new(root: Entry, etcd_members: Vec<EtcdMember>) -> View {
        let mut values = HashMap::new();
        let mut revisions = HashMap::new();
        let mut entries = vec![root];
        while let Some(entry) = entries.pop() {
            revisions.insert(entry.key.clone(), entry.modified_index);
            values.extend(entry.value.map(|value| (entry.key, value)));
            entries.extend(entry.nodes);
        }

        let json = |key: &str| values.get(key).and_then(|text| serde_json::from_str::<Value>(text).ok());
        View {
            membership: json(MEMBERSHIP_KEY).and_then(|value| serde_json::from_value(value).ok()),
            etcd_members,
            config: json(CONFIG_KEY),
            leader: values.get(LEADER_KEY).cloned(),
            candidates: json(SYNC_KEY).and_then(|value| serde_json::from_value(value).ok()),
            system_id: values.get(SYSTEM_ID_KEY).and_then(|text| text.parse().ok()),
            revisions,
        }
    }

    /// The labels of the standbys that may become the primary.
    pub fn synchronous(&self) -> Vec<&str> {
        let list = self.candidates.as_ref().and_then(|it| it.sync_standby.as_deref()).unwrap_or_default();
        list.split(',').map(str::trim).filter(|label| !label.is_empty()).collect()
    }

    pub fn last_primary(&self) -> Option<&str> {
        self.candidates.as_ref()?.leader.as_deref()
    }

    pub fn is_led_by(&self, node: &Node) -> bool {
        self.leader == Some(node.member().label())
    }

    pub fn etcd_member(&self, node: &Node) -> Option<&EtcdMember> {
        self.etcd_members.iter().find(|member| member.is(node))
    }

    /// The node of the member with this label.
    pub fn node<'a>(&self, roster: &'a Roster, label: &str) -> Option<&'a Node> {
        roster.node(self.membership.as_ref()?.labelled(label)?)
    }
}

impl EtcdMember {
    pub fn is(&self, node: &Node) -> bool {
        if self.name.is_empty() {
            self.peer_urls.contains(&node.peer_url())
        } else {
            self.name == node.member().label()
        }
    }
}

impl Server {
    pub fn is_primary(&self) -> bool {
        // Patroni 4 has renamed the role.
        self.state == "running" && matches!(self.role.as_str(), "master" | "primary")
    }

    pub fn is_standby(&self) -> bool {
        self.state == "running" && self.role == "replica"
    }

    pub fn is_copying(&self) -> bool {
        self.state == "creating replica"
    }

    /// The connection of a standby that follows this server.
    pub fn stream_to(&self, label: &str) -> Option<&Stream> {
        self.replication.iter().find(|stream| {
            stream.application_name.as_deref() == Some(label) && stream.state.as_deref() == Some("streaming")
        })
    }

    pub fn waits_for(&self, label: &str) -> bool {
        self.stream_to(label).is_some_and(|stream| stream.sync_state.as_deref() == Some("sync"))
    }
}
