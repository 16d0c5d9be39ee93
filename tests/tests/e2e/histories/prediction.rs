//! Tests `kodiak status` as a prediction: after an outage, another node is killed as soon as the status allows it.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use http::Method;
use kodiak_tests::Client;
use kodiak_tests::workload::ERASURE_POLICY;
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;
use serde_json::Value;

use super::nodes::{Nodes, TIMEOUT};
use crate::cluster::content;

/// The status covers the writes that were acknowledged this long before the question.
const GRACE: Duration = Duration::from_secs(2);
/// The workload keeps the nodes busy, so a request may need several attempts.
const ATTEMPTS: usize = 20;
const CONTAINER: &str = "/predicted";
/// Inline objects and objects with fragments.
const SIZES: [usize; 6] = [100, 4_000, 20_000, 70_000, 100_000, 300_000];

impl Nodes {
    /// Writes objects while node `absent` is away, and reads them without another node once the status allows that.
    pub fn check_prediction(&mut self, absent: usize, random: &mut StdRng) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let killed = (absent + random.random_range(1..self.count())) % self.count();
        let survivor =
            (0..self.count()).find(|node| ![absent, killed].contains(node)).context("needs three nodes")?;
        let objects = SIZES
            .map(|size| (format!("{CONTAINER}/{}", random.random::<u64>()), content(random.random(), size)));

        let client = runtime.block_on(Client::log_in_at(&self.connections.endpoints_of(survivor)))?;
        runtime.block_on(send(&client, Method::PUT, CONTAINER, Bytes::new()))?;
        self.set_absent(absent, true)?;
        let writes = objects.iter().map(|(path, body)| send(&client, Method::PUT, path, body.clone()));
        runtime.block_on(try_join_all(writes))?;
        std::thread::sleep(GRACE);
        self.set_absent(absent, false)?;

        let verdict = self.wait_until_a_node_may_fail(random.random_range(0..self.count()))?;
        self.signal(killed, Signal::KILL)?;
        for (path, body) in &objects {
            let read = runtime.block_on(send(&client, Method::GET, path, Bytes::new()));
            let read =
                read.with_context(|| format!("node {killed} was killed after the verdict {verdict}"))?;
            ensure!(read == *body, "GET {path} returned other bytes");
        }
        self.restart(killed)
    }

    /// Cuts the node off if the run has network namespaces, and otherwise kills it.
    fn set_absent(&mut self, node: usize, is_absent: bool) -> Result<()> {
        if let Some(network) = &self.network {
            let mut peers = (0..self.count()).filter(|peer| *peer != node);
            return peers.try_for_each(|peer| network.set_cut(node, peer, is_absent));
        }
        if is_absent { self.signal(node, Signal::KILL) } else { self.restart(node) }
    }

    fn wait_until_a_node_may_fail(&self, asked: usize) -> Result<Value> {
        let begun = Instant::now();
        loop {
            // The exit code is the health, so it may be non-zero.
            let output = self.kodiak(asked, &["status", "--json"])?.output()?;
            let status: Value = serde_json::from_slice(&output.stdout)
                .with_context(|| format!("status failed: {}", String::from_utf8_lossy(&output.stderr)))?;
            if status["may_fail"]["without_outage"]["nodes"].as_u64() > Some(0) {
                return Ok(status["may_fail"].clone());
            }
            ensure!(begun.elapsed() < TIMEOUT, "the tolerance did not return after an outage: {status}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

/// Repeats a request after a server error or a lost connection, and returns the body of the response.
async fn send(client: &Client, method: Method, path: &str, body: Bytes) -> Result<Bytes> {
    let headers: &[(&str, &str)] =
        if path == CONTAINER { &[("x-storage-policy", ERASURE_POLICY)] } else { &[] };
    let mut response = client.send(method.clone(), path, headers, body.clone()).await;
    for _ in 1..ATTEMPTS {
        if response.as_ref().is_ok_and(|it| !it.status.is_server_error()) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
        response = client.send(method.clone(), path, headers, body.clone()).await;
    }

    let response = response?;
    ensure!(response.status.is_success(), "{method} {path} returned {}", response.status);
    Ok(response.body)
}
