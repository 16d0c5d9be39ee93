//! Puts one question to every node. The messages are JSON, so that later releases can add fields to the responses.

use async_trait::async_trait;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::Observer;
use super::top::{Disk, TopQuery};
use super::trace::TraceQuery;

/// The node that an [`Observer`] runs in.
#[async_trait]
pub trait Host: Send + Sync {
    /// Its name.
    fn name(&self) -> &str;

    /// Its devices, with their syncs since it started.
    fn disks(&self) -> Vec<Disk>;

    /// Calls [`Observer::respond`] on every other member. Returns each one's name, and its response or why there is none.
    async fn ask_others(&self, question: &str) -> Vec<(String, Result<String, String>)>;
}

/// One node's part in a result.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NodeState {
    /// The node's name.
    pub name: String,
    /// Why the result has nothing from this node.
    pub problem: Option<String>,
    /// Rises by one with each poll of a live trace. Any other step means that requests may be missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// Requests that a live trace has dropped since the previous poll.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Question {
    Ping,
    Trace(TraceQuery),
    Top(TopQuery),
}

impl Observer {
    /// Responds to another member's question.
    pub fn respond(&self, question: &str) -> serde_json::Result<String> {
        match serde_json::from_str(question)? {
            Question::Ping => serde_json::to_string(&Ok::<(), String>(())),
            Question::Trace(query) => serde_json::to_string(&self.own_trace(&query)),
            Question::Top(query) => serde_json::to_string(&self.own_top(&query)),
        }
    }

    /// Returns every member in the order of their names, with its response if it gave one.
    pub(super) async fn gather<T: DeserializeOwned>(
        &self,
        question: &Question,
        own: Result<T, String>,
    ) -> Vec<(NodeState, Option<T>)> {
        let parse = |text: String| -> Result<T, String> {
            serde_json::from_str(&text).map_err(|error| format!("its response is not valid: {error}"))?
        };
        let question = serde_json::json!(question).to_string();
        let others = self.host.ask_others(&question).await;
        let others = others.into_iter().map(|(name, response)| (name, response.and_then(parse)));

        let mut nodes = Vec::new();
        for (name, response) in others.chain([(self.host.name().to_owned(), own)]) {
            let problem = response.as_ref().err().cloned();
            nodes.push((NodeState { name, problem, ..NodeState::default() }, response.ok()));
        }
        nodes.sort_by(|(one, _), (other, _)| one.name.cmp(&other.name));
        nodes
    }
}
