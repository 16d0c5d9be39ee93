//! Questions between the members of a cluster. They are JSON, so later releases can add more.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use kodiak_cluster::{Member, Peer, TlsPeers};
use kodiak_storage_api::{BlockKey, ObjectPath};
use kodiak_storage_node::repair::survey::Scope;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::clock::Reading;
use crate::health::UnlistedLoss;
use crate::metrics::Sources;
use crate::object_plane::root_key::History;
use crate::object_plane::witness::Announcement;

/// A survey ends by itself well within this time.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(60);

/// A question to another member.
#[derive(Serialize, Deserialize)]
pub enum Query {
    /// Carries the caller's clock. The response is a [`Reading`] too.
    Clock(Reading),
    /// The response is a [`crate::report::Report`].
    Report,
    /// The response is a [`kodiak_storage_node::repair::survey::Survey`].
    Survey(Scope),
    /// The response is [`crate::health::Facts`].
    Facts,
    /// Asks the member to make a storage call to the caller. The response says whether that worked.
    CallBack,
    /// The response is a [`crate::object_plane::witness::Receipt`].
    Positions(Announcement),
    /// Sets or clears the member's record of an [`UnlistedLoss`]. The response says whether that worked.
    UnlistedLoss(Option<String>),
    /// Carries the caller's root key pairs. The response is the merged [`History`].
    RootKey(History),
    /// A question for the member's [`kodiak_proxy::observe::Observer`].
    Observe(String),
    /// The response is a [`crate::classes::review::Stock`], or the text of an error.
    Stock,
    /// The response describes what the member has released, or is the text of an error.
    ConfirmCleanup,
    /// Carries a block and its stored owner. The response says whether it is orphaned, or is `None` in doubt.
    IsOrphan(BlockKey, ObjectPath),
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
            _ => peers.query(&peer, text).await?,
        };
        Ok(response.map(|text| serde_json::from_str(&text)).transpose()?)
    }
}

impl Sources {
    /// Responds to the queries of other members from now on.
    pub fn serve_queries(self: &Arc<Self>) {
        let (Some(membership), sources) = (&self.membership, Arc::downgrade(self)) else { return };
        membership.on_query_async(move |caller, text| {
            let sources = sources.upgrade();
            let caller = caller.to_owned();
            let query: Option<Query> = serde_json::from_str(text).ok();
            async move { sources?.respond(&caller, query?).await.ok() }
        });
    }

    async fn respond(&self, caller: &str, query: Query) -> serde_json::Result<String> {
        match query {
            Query::Report => serde_json::to_string(&self.report()),
            Query::Survey(scope) => serde_json::to_string(&self.probe.survey(&scope).await),
            Query::Positions(sent) => serde_json::to_string(&self.witness.respond(caller, sent).await),
            Query::RootKey(theirs) => serde_json::to_string(&self.root_key.hear(theirs).await),
            Query::Observe(question) => self.observer.respond(&question),
            Query::Stock => serde_json::to_string(&self.stock().await.map_err(|error| format!("{error:#}"))),
            Query::ConfirmCleanup => {
                serde_json::to_string(&self.confirm_own_cleanup().await.map_err(|error| format!("{error:#}")))
            }
            Query::IsOrphan(block, owner) => {
                serde_json::to_string(&Box::pin(self.losses.store.is_orphan(block, owner)).await)
            }
            Query::Facts => serde_json::to_string(&self.facts().await),
            Query::CallBack => serde_json::to_string(&self.lifecycle.reaches(caller).await),
            Query::UnlistedLoss(subject) => {
                let settings = self.health.settings().clone();
                let save = move || UnlistedLoss::save(&settings, subject.as_deref());
                serde_json::to_string(&matches!(tokio::task::spawn_blocking(save).await, Ok(Ok(()))))
            }
            Query::Clock(reading) => {
                self.time.hear(caller, Some(reading));
                serde_json::to_string(&self.time.reading())
            }
        }
    }
}
