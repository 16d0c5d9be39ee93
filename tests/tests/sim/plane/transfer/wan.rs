//! The network between two sites, on which requests are refused, lost, late and repeated.
//!
//! `SIM_TRACE=1` prints each request.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use async_trait::async_trait;
use http::{Request, Response};
use http_body_util::BodyExt;
use kodiak_auth::Secret;
use kodiak_proxy::http::{ResponseBody, full};
use kodiak_proxy::s3::{Remote, Transport};
use kodiak_tests::workload::{Api, Transport as _};
use rand::RngExt;
use tokio::time::sleep;

use super::site::{Site, text};
use crate::plane::histories::Cluster;
use crate::world::World;

/// The longest delay of a request whose sender has given up, in milliseconds.
const LATE: usize = 8_000;

pub struct Wan {
    pub to: Arc<Cluster>,
    pub is_down: AtomicBool,
    /// Makes the other site look like any S3 store. That cannot recognise a repeated request, so none is repeated.
    pub is_generic: bool,
    pub max_backlog: u64,
}

impl Wan {
    pub fn to(site: &Site) -> Wan {
        Wan {
            to: site.cluster.clone(),
            is_down: false.into(),
            is_generic: false,
            max_backlog: Remote::DEFAULT_BACKLOG,
        }
    }

    pub fn remote(self: &Arc<Wan>, world: &Arc<World>, process: usize) -> Remote {
        let connection = Arc::new(Connection { wan: self.clone(), world: world.clone(), process });
        let remote = Remote::new("other.test", "test:tester", Secret::new("testing"), connection);
        remote.for_accounts(vec!["*".into()]).with_max_backlog(self.max_backlog)
    }

    /// One outage, which begins within a few seconds.
    pub async fn interrupt(&self, site: &Site) {
        for is_down in [true, false] {
            sleep(Duration::from_millis(site.below(5_000) as u64)).await;
            self.is_down.store(is_down, Relaxed);
        }
    }
}

/// It has faults while the sender's world has.
struct Connection {
    wan: Arc<Wan>,
    world: Arc<World>,
    process: usize,
}

#[async_trait]
impl Transport for Connection {
    async fn send(&self, request: Request<ResponseBody>) -> Result<Response<ResponseBody>, String> {
        let Connection { wan, world, process } = self;
        let below = |limit| world.random(|random| random.random_range(0..limit));
        let (head, body) = request.into_parts();
        let request =
            Request::from_parts(head, body.collect().await.map_err(|error| error.to_string())?.to_bytes());
        let deliver = |within| {
            let (to, request) = (wan.to.clone(), request.clone());
            let (delay, place) = (below(within), below(to.nodes()));
            tokio::spawn(async move {
                sleep(Duration::from_millis(delay as u64)).await;
                let sent = to.send(place, Api::S3, request.clone()).await;
                if std::env::var_os("SIM_TRACE").is_some() {
                    let (method, uri, body) =
                        (request.method(), request.uri(), request.body().escape_ascii());
                    println!(
                        "after {delay} ms: {method} {uri} {body} -> {:?}",
                        sent.as_ref().map(|answer| (answer.status, text(answer)))
                    );
                }
                sent
            })
        };
        sleep(Duration::from_millis(1)).await;
        let fault = (!world.calm.load(Relaxed)).then(|| below(40));
        if wan.is_down.load(Relaxed) || world.dead.lock().contains(process) || fault == Some(0) {
            return Err("connection refused".into());
        }
        if matches!(fault, Some(1 | 2)) {
            drop(deliver(LATE));
            return Err("connection reset".into());
        }
        if matches!(fault, Some(3..7)) && !wan.is_generic {
            drop(deliver(LATE));
        }
        let sent =
            deliver(if fault == Some(7) { 3_000 } else { 30 }).await.expect("the other site does not panic");
        let mut answer = sent.ok().filter(|_| fault != Some(8)).ok_or("connection reset")?;
        // HTTP reports a document that is cut short. Content must be checked by its reader.
        if fault == Some(9) && answer.headers.contains_key("etag") {
            answer.body.truncate(answer.body.len() / 2);
        }
        if wan.is_generic {
            answer.headers.remove("x-kodiak-replica");
        }
        let mut response = Response::new(full(answer.body));
        (*response.status_mut(), *response.headers_mut()) = (answer.status, answer.headers);
        Ok(response)
    }
}
