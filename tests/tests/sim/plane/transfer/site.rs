//! One of the two clusters, and its administrator.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use kodiak_cluster::ClusterMap;
use kodiak_tests::Answer;
use kodiak_tests::workload::{Api, Transport};
use rand::RngExt;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::wan::Wan;
use crate::plane::histories::Cluster;
use crate::plane::{Plane, begin, machine};
use crate::world::{Mutation, PROXIES};

/// How often the administrator asks, once a second, before giving up.
const ATTEMPTS: usize = 400;

pub struct Site {
    plane: Arc<Plane>,
    map: ClusterMap,
    pub cluster: Arc<Cluster>,
    token: String,
}

impl Site {
    /// With `wan`, every process runs transfers and has the remote `other`.
    pub async fn start(seed: u64, wan: Option<Arc<Wan>>) -> Site {
        let (plane, map) = begin(seed, 3, Mutation::default()).await;
        let world = plane.world.clone();
        (0..world.nodes.len()).for_each(|node| drop(tokio::spawn(plane.clone().live(node))));
        (0..PROXIES).for_each(|place| drop(tokio::spawn(machine::follow(world.clone(), place))));
        sleep(Duration::from_millis(1)).await;
        let mut cluster = Cluster::new(world.clone());
        if let Some(wan) = wan {
            cluster.remote = Some(Box::new(move |process| wan.remote(&world, process)));
        }
        let cluster = Arc::new(cluster);
        tokio::spawn(cluster.clone().restart_jobs());
        let login =
            Request::get("/auth/v1.0").header("x-auth-user", "test:admin").header("x-auth-key", "testing");
        let answer = cluster.send(0, Api::Swift, login.body(Bytes::new()).expect("a request")).await;
        let token = answer.expect("a login").headers["x-auth-token"].to_str().expect("a token").to_owned();
        Site { plane, map, cluster, token }
    }

    pub fn start_faults(&self) {
        self.plane.world.calm.store(false, Relaxed);
        tokio::spawn(self.plane.clone().storm(self.map.directory_replicas));
        tokio::spawn(self.plane.clone().operate(self.map.clone()));
    }

    pub async fn heal(&self) {
        let world = &self.plane.world;
        world.calm.store(true, Relaxed);
        sleep(Duration::from_secs(1)).await;
        world.cut.lock().clear();
        for node in &world.nodes {
            node.set_full(false).await;
        }
    }

    pub fn below(&self, limit: usize) -> usize {
        self.plane.world.random(|random| random.random_range(0..limit))
    }

    /// Repeats an S3 request on random nodes until its outcome is known.
    pub async fn send(&self, method: &str, target: &str, body: &str) -> Result<Answer, String> {
        let mut last = String::new();
        for _ in 0..ATTEMPTS {
            let request = Request::builder().method(method).uri(format!("/{target}"));
            let request = request.header("authorization", format!("Bearer {}", self.token));
            let request = request.header("content-length", body.len()).body(Bytes::from(body.to_owned()));
            let place = self.below(self.cluster.nodes());
            last = match self.cluster.send(place, Api::S3, request.expect("a request")).await {
                Ok(answer) if answer.status.is_server_error() || answer.status == 409 => text(&answer),
                Ok(answer) => return Ok(answer),
                Err(lost) => format!("{lost:?}"),
            };
            sleep(Duration::from_secs(1)).await;
        }
        Err(format!("{method} {target} keeps failing: {last}"))
    }

    /// The body of a request that has to succeed.
    pub async fn call(&self, method: &str, target: &str, body: &str) -> Result<String, String> {
        let answer = self.send(method, target, body).await?;
        if answer.status.is_success() {
            Ok(text(&answer))
        } else {
            Err(format!("{method} {target}: {}", text(&answer)))
        }
    }

    pub async fn manage(&self, action: &str, request: Value) -> Result<Value, String> {
        let response = self.call("POST", &format!("?kodiak-transfer={action}"), &request.to_string()).await?;
        serde_json::from_str(&response).map_err(|error| error.to_string())
    }

    /// Polls the report of the bucket's transfer.
    pub async fn until(&self, bucket: &str, is_done: impl Fn(&Value) -> bool) -> Result<Value, String> {
        let mut report = Value::Null;
        for _ in 0..ATTEMPTS {
            report = self.manage("status", json!({"bucket": bucket})).await?[0].clone();
            if is_done(&report) {
                return Ok(report);
            }
            sleep(Duration::from_secs(1)).await;
        }
        Err(format!("the transfer is stuck: {report}"))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.plane.over.send_replace(true);
        self.plane.world.close();
    }
}

pub fn text(answer: &Answer) -> String {
    String::from_utf8_lossy(&answer.body).into_owned()
}
