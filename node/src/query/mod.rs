//! Questions between the members of a cluster. They are JSON, so later releases can add more.

pub mod address;
mod positions;
mod reading;
pub mod root_key_history;

use std::time::Duration;

use anyhow::Result;
use kodiak_cluster::{Member, Peer, TlsPeers};
use kodiak_storage_api::{BlockKey, ObjectPath};
use kodiak_storage_node::repair::survey::Scope;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use positions::{Announcement, Receipt};
pub use reading::Reading;
use root_key_history::History;

/// A survey ends by itself well within this time.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(60);
/// A later vote would be of no use. The next request gets a new connection, which has no TCP backoff to wait for.
const VOTE_TIMEOUT: Duration = Duration::from_millis(2500);

/// A question to another member.
#[derive(Serialize, Deserialize)]
pub enum Query {
    /// Carries the caller's clock. The response is a [`Reading`] too.
    Clock(Reading),
    /// The response is a [`crate::report::Report`].
    Report,
    /// The response is a [`kodiak_storage_node::repair::survey::Survey`].
    Survey(Scope),
    /// The response is a [`kodiak_compute::MachineUsage`].
    Usage(kodiak_compute::UsagePeriod),
    /// The response is [`crate::health::Facts`].
    Facts,
    /// Asks the member to make a storage call to the caller. The response says whether that worked.
    CallBack,
    /// The response is a [`Receipt`].
    Positions(Announcement),
    /// Sets or clears the member's record of an [`crate::health::UnlistedLoss`]. The response says whether that worked.
    UnlistedLoss(Option<String>),
    /// Carries the caller's root key pairs. The response is the merged [`History`].
    RootKey(History),
    /// A question for the member's [`kodiak_proxy::observe::Observer`].
    Observe(String),
    /// The response is a [`crate::review::Stock`], or the text of an error.
    Stock,
    /// The response describes what the member has released, or is the text of an error.
    ConfirmCleanup,
    /// Carries a block and its stored owner. The response says whether it is orphaned, or is `None` in doubt.
    IsOrphan(BlockKey, ObjectPath),
    /// A question for the member's [`crate::command::Runner`].
    Command(serde_json::Value),
    /// A question for the member's [`crate::shared_settings::SharedSettings`].
    SharedSettings(serde_json::Value),
    /// The response is an [`address::VoteResponse`].
    Address(address::VoteRequest),
    /// A question for the member's [`crate::alerts::Alerter`].
    Alerts(serde_json::Value),
    /// A question for the member's [`crate::maintenance::Maintenance`].
    Maintenance(serde_json::Value),
}

impl Query {
    /// Returns `None` for a member of a release without queries. One that does not know this query returns an error.
    pub async fn send<T: DeserializeOwned>(self, peers: &TlsPeers, member: &Member) -> Result<Option<T>> {
        let peer = Peer { name: member.name.clone(), address: member.address, key: Some(member.key) };
        let text = serde_json::to_string(&self)?;
        let response = match self {
            Query::Survey(_) | Query::Stock | Query::ConfirmCleanup | Query::IsOrphan(..) => {
                peers.query_within(&peer, text, SURVEY_TIMEOUT).await?
            }
            Query::Address(_) => peers.query_within(&peer, text, VOTE_TIMEOUT).await?,
            _ => peers.query(&peer, text).await?,
        };
        Ok(response.map(|text| serde_json::from_str(&text)).transpose()?)
    }
}
