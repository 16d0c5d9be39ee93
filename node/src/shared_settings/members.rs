//! Asks the other members about the shared settings.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use kodiak_cluster::{ClusterMap, Member, Peer, TlsPeers};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::timeout;

use super::Question;
use crate::config::layers::shared::history::History;
use crate::query::Query;

/// How long members that do not respond can delay a start.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) enum Response<T> {
    Given(T),
    Failed(String),
    /// The member has no shared settings.
    OlderRelease,
    Silent,
}

pub(super) struct Members {
    /// This node.
    pub node: String,
    pub map: Arc<ClusterMap>,
    pub peers: Arc<TlsPeers>,
}

impl Members {
    pub fn others(&self) -> impl Iterator<Item = &Member> {
        self.map.members.iter().filter(|member| member.name != self.node && member.has_started())
    }

    /// Whether `names` has more than half of the members with a vote.
    pub fn is_majority(&self, names: &[String]) -> bool {
        2 * self.map.active().filter(|member| names.contains(&member.name)).count()
            > self.map.active().count()
    }

    pub async fn ask<T: DeserializeOwned>(&self, member: &Member, question: &Question) -> Response<T> {
        let peer = Peer { name: member.name.clone(), address: member.address, key: Some(member.key) };
        let query = json!(Query::SharedSettings(json!(question))).to_string();
        match self.peers.query_if_known(&peer, query).await {
            Ok(Some(text)) => match serde_json::from_str::<Result<T, String>>(&text) {
                Ok(response) => response.map_or_else(Response::Failed, Response::Given),
                Err(_) => Response::Failed("its response cannot be parsed".into()),
            },
            Ok(None) => Response::OlderRelease,
            Err(_) => Response::Silent,
        }
    }

    pub async fn ask_all<T: DeserializeOwned>(&self, question: &Question) -> Vec<(String, Response<T>)> {
        join_all(self.others().map(async |member| (member.name.clone(), self.ask(member, question).await)))
            .await
    }

    /// Merges the other members' copies into `history`, and says whether a majority has responded.
    ///
    /// It ends with a majority of the others. That has every confirmed change, even if this node has lost its copy.
    pub async fn fetch(&self, mut history: History) -> (History, bool) {
        let question = &Question::Compare(history.digest());
        let asking =
            self.others().map(async |member| (member, self.ask::<Option<History>>(member, question).await));
        let mut responses = FuturesUnordered::from_iter(asking);
        let mut heard = Vec::new();
        let collect = async {
            while let Some((member, response)) = responses.next().await {
                match response {
                    Response::Given(theirs) => history.merge(theirs.unwrap_or_default()),
                    Response::OlderRelease => {}
                    Response::Failed(_) | Response::Silent => continue,
                }
                heard.push(member.name.clone());
                if self.is_majority(&heard) {
                    break;
                }
            }
        };
        let _ = timeout(FETCH_TIMEOUT, collect).await;

        heard.push(self.node.clone());
        (history, self.is_majority(&heard))
    }
}
