//! Spreads the history of the root key pair among the members.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kodiak_cluster::{Member, Membership, TlsPeers};
use tokio::time::timeout;

use super::{RootKey, State, Summary, USER, old_pairs};
use crate::local::Order;
use crate::query::Query;
use crate::query::root_key_history::History;
use crate::report::Report;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(500);
const INTERVAL: Duration = Duration::from_secs(60);

/// This node's copy of the history, and the way to the other copies.
#[derive(Clone, Copy)]
pub struct Exchange<'a> {
    pub root_key: &'a Arc<RootKey>,
    /// `None` on a standalone node.
    pub cluster: Option<(&'a Membership, &'a TlsPeers)>,
}

impl RootKey {
    /// Merges a peer's copy, and returns the result.
    pub(crate) async fn hear(self: &Arc<Self>, theirs: History) -> History {
        if theirs != self.history() {
            self.apply(move |_, state| state.history.merge(theirs)).await;
        }
        self.history()
    }

    async fn apply(self: &Arc<Self>, change: impl FnOnce(&RootKey, &mut State) + Send + 'static) {
        if let Err(error) = self.update(change).await
            && self.has_history()
        {
            tracing::warn!("failed to save the root key pairs: {error:#}");
        }
    }

    async fn become_informed(self: &Arc<Self>) {
        if *self.authenticator.is_informed.borrow() {
            return;
        }
        self.apply(RootKey::adopt_configured).await;
        self.authenticator.is_informed.send_replace(true);
        if let Some(finding) = self.finding() {
            tracing::warn!("this node uses the current root key pair, but {}", finding.message);
        }
    }
}

/// Returns the member's copy, or `None` without a response.
async fn ask(peers: &TlsPeers, member: &Member, own: History) -> Option<History> {
    if let Ok(theirs) =
        timeout(QUERY_TIMEOUT, Query::RootKey(own).send::<History>(peers, member)).await.ok()?
    {
        return Some(theirs.unwrap_or_default());
    }
    // Release 0.3.0 refuses the query, and has no copy.
    let report = timeout(QUERY_TIMEOUT, Query::Report.send::<Report>(peers, member)).await.ok()?.ok()??;
    (!report.can_survey).then(History::default)
}

/// Exchanges copies with the other members, or only those named. Returns those that have not responded.
async fn exchange(node: Exchange<'_>, only: Option<&[String]>) -> Vec<String> {
    let root_key = node.root_key;
    let Some((membership, peers)) = node.cluster else {
        root_key.become_informed().await;
        return Vec::new();
    };
    let map = membership.map();
    let others = map.members.iter().filter(|it| it.name != membership.name() && it.has_started());
    let mut unreached = Vec::new();
    let mut responses = FuturesUnordered::new();
    for member in others.filter(|it| only.is_none_or(|names| names.contains(&it.name))) {
        unreached.push(member.name.clone());
        let response = ask(peers, member, root_key.history());
        responses.push(async move { (member, response.await) });
    }

    let active = map.active().count();
    let silent = |unreached: &[String]| map.active().filter(|it| unreached.contains(&it.name)).count();
    while let Some((member, response)) = responses.next().await {
        let Some(theirs) = response else { continue };
        root_key.hear(theirs).await;
        unreached.retain(|name| *name != member.name);
        if 2 * silent(&unreached) < active {
            root_key.become_informed().await;
        }
    }
    // As for readiness, half of the storage nodes are enough once the rest have failed to respond.
    if 2 * silent(&unreached) <= active || !root_key.has_history() {
        root_key.become_informed().await;
    }
    unreached
}

/// Repeats the exchange until it changes nothing here.
async fn synchronize(node: Exchange<'_>, mut only: Option<&[String]>) -> Vec<String> {
    loop {
        let sent = node.root_key.history();
        let unreached = exchange(node, only.take()).await;
        if sent == node.root_key.history() {
            return unreached;
        }
    }
}

/// Runs before the node reports ready, so that a new pair works on every reachable node by then.
pub async fn start(node: Exchange<'_>) {
    if node.root_key.has_history() || node.cluster.is_none() {
        synchronize(node, None).await;
    }
}

/// Passes each change on, and retries the members that have missed one.
pub async fn run(node: Exchange<'_>) -> Infallible {
    let root_key = node.root_key;
    let mut changes = root_key.changes();
    let mut unreached = synchronize(node, None).await;
    loop {
        let must_retry = !unreached.is_empty() && root_key.has_history();
        let has_changed = timeout(if must_retry { RETRY } else { INTERVAL }, changes.changed()).await.is_ok();
        if must_retry && !has_changed {
            unreached = synchronize(node, Some(&unreached)).await;
        } else if root_key.has_history() {
            // Erases ended secrets, and repeats a failed save.
            root_key.apply(|_, _| {}).await;
            unreached = synchronize(node, None).await;
        }
    }
}

/// Serves `kodiak key root`.
pub async fn command(node: Exchange<'_>, order: Order) -> Result<Summary> {
    let root_key = node.root_key;
    let mut unreached = synchronize(node, None).await;
    ensure!(
        *root_key.authenticator.is_informed.borrow(),
        "too few nodes respond. Start {}",
        unreached.join(", ")
    );
    if order.use_configured || order.end_old.is_some() {
        root_key.obey(order).await?;
        unreached = synchronize(node, None).await;
    }
    let user = root_key.current().with_context(|| format!("the configuration has no user {USER}"))?;
    Ok(Summary {
        access_key: user.access_key.unwrap_or_else(|| USER.into()),
        old: old_pairs(&root_key.history()),
        is_configured: root_key.is_configured(),
        unreached,
    })
}
