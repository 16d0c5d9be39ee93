//! Connects the proxy's [`Observer`] to this node's devices, the other members and `/metrics`.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::join_all;
use kodiak_cluster::{Member, Membership, Peer, TlsPeers};
use kodiak_proxy::observe::{Disk, Host, Observer};
use kodiak_proxy::store::Store;
use kodiak_storage_node::Node;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};

use crate::config::settings::Settings;
use crate::object_plane::member::Enlisted;
use crate::query::Query;

const TOO_OLD: &str = "it runs a release before 0.4.0. Upgrade it";

struct ThisNode {
    name: String,
    node: Arc<Node>,
    recorder: PrometheusHandle,
    cluster: Option<(Arc<Membership>, Arc<TlsPeers>)>,
}

pub fn observer(
    settings: &Settings,
    store: &Arc<Store>,
    node: &Arc<Node>,
    member: Option<&Enlisted>,
    recorder: &PrometheusHandle,
) -> Arc<Observer> {
    let host = ThisNode {
        name: settings.cluster.node.clone(),
        node: node.clone(),
        recorder: recorder.clone(),
        cluster: member.map(|member| (member.membership(), member.peers.clone())),
    };
    Observer::new(store.clone(), Box::new(host), settings.metrics.buckets.unwrap_or(0))
}

/// The process's recorder never forgets a series, so these metrics get a new one for each scrape.
pub fn bucket_metrics(observer: &Arc<Observer>) -> String {
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || observer.export_metrics());
    recorder.handle().render()
}

#[async_trait]
impl Host for ThisNode {
    fn name(&self) -> &str {
        &self.name
    }

    fn disks(&self) -> Vec<Disk> {
        // The recorder offers its values only as Prometheus text.
        let text = self.recorder.render();
        let series = text.lines().filter_map(|line| line.strip_prefix("kodiak_device_sync_seconds_"));
        let values: HashMap<&str, &str> = series.filter_map(|line| line.rsplit_once(' ')).collect();

        let disks = self.node.status().into_iter().map(|device| {
            let value = |kind: &str| -> f64 {
                let series = format!("{kind}{{device=\"{}\"}}", device.name);
                values.get(series.as_str()).and_then(|value| value.parse().ok()).unwrap_or(0.0)
            };
            let mut disk = Disk::default();
            disk.name = format!("{}/{}", self.name, device.name);
            disk.failed = device.failed;
            disk.syncs = value("count") as u64;
            disk.sync_us = (value("sum") * 1e6) as u64;
            disk
        });
        disks.collect()
    }

    async fn ask_others(&self, question: &str) -> Vec<(String, Result<String, String>)> {
        let Some((membership, peers)) = &self.cluster else { return Vec::new() };
        let query = serde_json::json!(Query::Observe(question.to_owned())).to_string();
        let map = membership.map();

        let mut calls = Vec::new();
        for member in map.members.iter().filter(|member| member.name != self.name) {
            calls.push(async { (member.name.clone(), ask(peers, member, query.clone()).await) });
        }
        join_all(calls).await
    }
}

async fn ask(peers: &TlsPeers, member: &Member, query: String) -> Result<String, String> {
    if member.address.port() == 0 {
        return Err("it has never started".into());
    }
    let peer = Peer { name: member.name.clone(), address: member.address, key: Some(member.key) };
    match peers.query_if_known(&peer, query).await {
        Ok(Some(response)) => Ok(response),
        Ok(None) => Err(TOO_OLD.into()),
        Err(error) => Err(format!("it does not respond ({error})")),
    }
}
