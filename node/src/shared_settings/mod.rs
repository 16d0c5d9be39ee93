//! Keeps the nodes' copies of the shared settings equal, and applies them. See docs/design/administration.md.

pub(crate) mod change;
mod members;
mod review;
pub(crate) mod start;
mod values;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use kodiak_cluster::{Membership, TlsPeers};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::config::layers::listing::Row;
use crate::config::layers::shared::file::SharedFile;
use crate::config::layers::shared::history::History;
use crate::finding::{Code, Finding};
use crate::mirror::Mirror;
use crate::object_plane::devices::blocking;
use crate::output::with_causes;
use crate::reload::Reloader;
use members::Members;
pub(crate) use members::Response;
use review::Proposal;

/// A node whose copy is not empty compares it with all others this often.
const INTERVAL: Duration = Duration::from_secs(60);
/// The same, for the members that have not responded.
const RETRY: Duration = Duration::from_secs(1);

#[derive(Clone, Serialize, Deserialize)]
enum Question {
    /// Carries a digest. The response is the member's copy, unless it has that digest.
    Compare(String),
    /// The response is an [`Applied`].
    Merge(History),
    /// The response is a [`review::Review`].
    Review(Proposal),
    /// The response is the member's [`Effective`] settings.
    Show,
}

/// What a node has done with a copy that it received.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Applied {
    pub save_error: Option<String>,
    pub reload_error: Option<String>,
    /// The keys that need a restart.
    pub restart: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Effective {
    pub rows: Vec<Row>,
    /// The keys that need a restart.
    pub restart: Vec<String>,
}

/// A running node's copy. The [`Reloader`] holds it, so that a damaged file changes nothing.
pub struct SharedSettings {
    node: String,
    file: SharedFile,
    reloader: Arc<Reloader>,
    mirror: Arc<Mirror>,
    cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>,
    /// The digest of the copy that the node has applied. Locked during a merge.
    applied: tokio::sync::Mutex<String>,
    save_error: Mutex<Option<String>>,
    changed: Notify,
    /// Locked during a change that this node makes.
    turn: tokio::sync::Mutex<()>,
}

impl SharedSettings {
    pub(crate) fn new(
        reloader: Arc<Reloader>,
        mirror: Arc<Mirror>,
        cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>,
    ) -> Arc<SharedSettings> {
        let settings = reloader.settings();
        Arc::new(SharedSettings {
            node: settings.cluster.node.clone(),
            file: SharedFile::of(&settings),
            applied: reloader.history().digest().into(),
            reloader,
            mirror,
            cluster,
            save_error: Mutex::default(),
            changed: Notify::new(),
            turn: Default::default(),
        })
    }

    pub(crate) fn history(&self) -> History {
        self.reloader.history()
    }

    fn members(&self) -> Option<Members> {
        let (membership, peers) = self.cluster.as_ref()?;
        Some(Members { node: self.node.clone(), map: membership.map(), peers: peers.clone() })
    }

    /// Responds to another member's [`crate::query::Query::SharedSettings`].
    pub(crate) async fn respond(&self, question: Value) -> Result<Value, String> {
        let question = serde_json::from_value(question).map_err(|_| "this node runs an older release")?;
        self.answer(question).await.map_err(|error| with_causes(&error))
    }

    async fn answer(&self, question: Question) -> Result<Value> {
        Ok(match question {
            Question::Compare(digest) => json!(Some(self.history()).filter(|own| own.digest() != digest)),
            Question::Merge(theirs) => json!(self.merge(theirs).await),
            Question::Review(proposal) => {
                let config = self.reloader.settings().layers.file().to_owned();
                json!(blocking(move || Ok(proposal.review(&config))).await?)
            }
            Question::Show => {
                let reloader = self.reloader.clone();
                let rows = blocking(move || reloader.load()?.layers.rows()).await?;
                json!(Effective { rows, restart: self.reloader.pending_restart() })
            }
        })
    }

    /// The response of every node, this one's first.
    async fn ask_all<T: DeserializeOwned>(&self, question: Question) -> Vec<(String, Response<T>)> {
        let own = async {
            let response = self.answer(question.clone()).await;
            let parsed = response.and_then(|it| serde_json::from_value(it).context("unexpected response"));
            parsed.map_or_else(|error| Response::Failed(with_causes(&error)), Response::Given)
        };
        let others = async {
            let Some(members) = self.members() else { return Vec::new() };
            members.ask_all(&question).await
        };
        let (own, others) = tokio::join!(own, others);
        [(self.node.clone(), own)].into_iter().chain(others).collect()
    }

    pub(crate) async fn effective_everywhere(&self) -> Vec<(String, Response<Effective>)> {
        self.ask_all(Question::Show).await
    }

    /// Also repairs the file, and repeats a save that has failed.
    async fn merge(&self, theirs: History) -> Applied {
        let mut applied = self.applied.lock().await;
        let (file, mut history) = (self.file.clone(), self.history());
        history.merge(theirs);
        let (reloader, mirror, known) = (self.reloader.clone(), self.mirror.clone(), applied.clone());
        let save = move || {
            history.merge(file.read().unwrap_or_default());
            reloader.set_history(history.clone());
            file.write(&history)?;
            if history.digest() != known {
                mirror.save();
            }
            Ok(())
        };
        let save_error = blocking(save).await.err().as_ref().map(with_causes);
        self.save_error.lock().clone_from(&save_error);

        let digest = self.history().digest();
        if digest != *applied && self.reloader.front.get().is_some() {
            // The reloader logs and keeps an error.
            let _ = self.reloader.reload(None).await;
            *applied = digest;
            self.changed.notify_one();
        }
        Applied { save_error, reload_error: self.reloader.error(), restart: self.reloader.pending_restart() }
    }

    /// Fetches the changes that this node has missed. Returns whether a majority has responded.
    pub(crate) async fn catch_up(&self) -> bool {
        let (history, has_majority) = match self.members() {
            Some(members) => members.fetch(self.history()).await,
            None => (self.history(), true),
        };
        self.merge(history).await;
        has_majority
    }

    /// Exchanges copies with the other members, or only those named. Returns those that have not responded.
    async fn exchange(&self, only: Option<&[String]>) -> Vec<String> {
        let Some(members) = self.members() else { return Vec::new() };
        let members = &members;
        let others = members.others().filter(|member| only.is_none_or(|names| names.contains(&member.name)));
        let exchanges = others.map(async |member| {
            match members.ask(member, &Question::Compare(self.history().digest())).await {
                Response::Given(None) | Response::OlderRelease => return None,
                Response::Given(Some(theirs)) => self.merge(theirs).await,
                Response::Failed(_) | Response::Silent => return Some(member.name.clone()),
            };
            let pushed = members.ask::<Applied>(member, &Question::Merge(self.history())).await;
            (!matches!(pushed, Response::Given(_))).then(|| member.name.clone())
        });
        futures_util::future::join_all(exchanges).await.into_iter().flatten().collect()
    }

    /// Passes each change on, and retries the members that have missed one. An empty copy causes no traffic.
    pub(crate) async fn run(&self) -> Infallible {
        loop {
            let mut unreached = Vec::new();
            if !self.history().is_empty() {
                self.merge(History::default()).await;
                unreached = self.exchange(None).await;
            }

            let begun = tokio::time::Instant::now();
            while let Some(left) = INTERVAL.checked_sub(begun.elapsed()) {
                let pause = if unreached.is_empty() { left } else { RETRY };
                if timeout(pause, self.changed.notified()).await.is_ok() {
                    break;
                }
                unreached = self.exchange(Some(&unreached)).await;
            }
        }
    }

    pub(crate) fn finding(&self) -> Option<Finding> {
        let error = self.save_error.lock().clone()?;
        Some(Code::SETTINGS_NOT_APPLIED.finding(format!(
            "it cannot save the shared settings ({error}). Make that directory writable, or free space in it"
        )))
    }
}
