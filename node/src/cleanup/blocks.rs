//! Connects the garbage collector's brake to this node's devices, the other members and `kodiak status`.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::join_all;
use kodiak_cluster::{Member, Membership, TlsPeers};
use kodiak_proxy::store::{CleanupHold, CleanupHost, Orphans, PeerState, Store};
use kodiak_storage_api::{BlockKey, ObjectPath};
use kodiak_storage_node::Node;

use crate::finding::{Code, Finding};
use crate::query::Query;
use crate::report::Report;

struct ThisNode {
    name: String,
    node: Arc<Node>,
    cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>,
}

/// Call it before the collectors start.
pub(crate) fn connect(
    store: &Store,
    name: String,
    node: Arc<Node>,
    cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>,
) {
    store.set_cleanup_host(Box::new(ThisNode { name, node, cluster }));
}

#[async_trait]
impl CleanupHost for ThisNode {
    fn name(&self) -> &str {
        &self.name
    }

    fn is_full(&self, device: &str) -> bool {
        self.node.full_devices().iter().any(|name| name == device)
    }

    async fn peers(&self) -> Vec<(String, PeerState)> {
        let Some((membership, peers)) = &self.cluster else { return Vec::new() };
        let map = membership.map();
        let others = map.members.iter().filter(|it| it.has_started() && it.name != self.name);
        let asked: Vec<_> = others.map(|member| peer_state(peers, member)).collect();
        join_all(asked).await
    }

    async fn is_orphan(&self, peer: &str, block: BlockKey, owner: &ObjectPath) -> Option<bool> {
        let (membership, peers) = self.cluster.as_ref()?;
        let map = membership.map();
        let member = map.members.iter().find(|it| it.name == peer)?;
        Query::IsOrphan(block, owner.clone()).send::<Option<bool>>(peers, member).await.ok()??
    }
}

async fn peer_state(peers: &TlsPeers, member: &Member) -> (String, PeerState) {
    let report = Query::Report.send::<Report>(peers, member).await;
    let state = match report.map(|report| report?.holds_blocks) {
        Ok(Some(false)) => PeerState::Ready,
        Ok(Some(true)) => PeerState::Holding,
        Ok(None) => PeerState::Older,
        Err(_) => PeerState::Down,
    };
    (member.name.clone(), state)
}

pub(crate) fn findings(store: &Store) -> Vec<Finding> {
    let finding = |(device, hold): (String, CleanupHold)| {
        match hold {
        CleanupHold::Implausible(orphans) => Some(super::held(&describe(&device, orphans))),
        CleanupHold::Unreliable(fault) => Some(Code::CLEANUP_HELD.finding(format!(
            "the cleanup of device {device} has stopped, because {fault}. Restore the node's placement.key, rings and \
             policies"
        ))),
        _ => None,
    }
    };
    store.cleanup_holds().into_iter().filter_map(finding).collect()
}

pub(crate) async fn confirm(store: &Store) -> Vec<String> {
    store.confirm_cleanup().await.into_iter().map(|(device, orphans)| describe(&device, orphans)).collect()
}

fn describe(device: &str, Orphans { blocks, uploads, bytes, .. }: Orphans) -> String {
    let mebibytes = bytes.div_ceil(1 << 20);
    let uploads = if uploads == 1 { "1 upload".to_owned() } else { format!("{uploads} uploads") };
    format!("{blocks} blocks of {uploads} ({mebibytes} MiB) on device {device} belong to no object")
}
