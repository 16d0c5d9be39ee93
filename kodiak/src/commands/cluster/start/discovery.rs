//! How a node without a cluster finds out whether its peers have one.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use kodiak_auth::Secret;
use kodiak_cluster::Change;
use kodiak_node::command::cluster::token;
use kodiak_node::operator::{self, Operator};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::channel::{Channel, Side};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// A response may wait for two changes of the cluster map.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_CONNECTIONS: usize = 64;
const TOKEN_MINUTES: u64 = 5;

#[derive(Serialize, Deserialize)]
struct Request {
    from: String,
    to: String,
    peers: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub enum Response {
    /// The peer has an empty data folder and the same list of peers.
    Empty,
    /// The peer is a member, and this is a join token.
    Token(Secret),
}

/// This node's part in the discovery.
pub struct Discovery {
    pub node: String,
    pub peers: Vec<String>,
    pub folder: PathBuf,
    pub secret: Secret,
    pub listen: SocketAddr,
    /// Cleared before the node begins to join or to create a cluster.
    pub is_empty: AtomicBool,
}

impl Discovery {
    pub async fn ask(&self, name: &str, host: &str) -> Result<Response> {
        let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect((host, self.listen.port()))).await;
        let stream = connected.ok().context("the connection timed out")??;
        let exchange = async {
            let mut channel = Channel::open(stream, Side::Client, &self.secret).await?;
            channel
                .send(&Request { from: self.node.clone(), to: name.into(), peers: self.peers.clone() })
                .await?;
            channel.receive::<Result<Response, String>>().await?.map_err(|refusal| anyhow!(refusal))
        };
        timeout(RESPONSE_TIMEOUT, exchange).await.ok().context("the response timed out")?
    }

    /// Responds to peers on a thread of its own, until the process ends.
    pub fn serve(self: Arc<Self>) -> Result<()> {
        let runtime = operator::runtime()?;
        let listener = runtime.block_on(TcpListener::bind(self.listen));
        let listener =
            listener.with_context(|| format!("cannot listen on {} (--discovery-port)", self.listen))?;
        std::thread::Builder::new()
            .name("discovery".into())
            .spawn(move || runtime.block_on(self.accept(listener)))?;
        Ok(())
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        let permits = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        while let Ok(permit) = permits.clone().acquire_owned().await {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let discovery = self.clone();
            tokio::spawn(async move {
                if let Err(error) = discovery.connection(stream).await {
                    tracing::debug!("discovery connection ended: {error:#}");
                }
                drop(permit);
            });
        }
    }

    async fn connection(self: Arc<Self>, stream: TcpStream) -> Result<()> {
        let mut channel =
            timeout(CONNECT_TIMEOUT, Channel::open(stream, Side::Server, &self.secret)).await??;
        let request = timeout(CONNECT_TIMEOUT, channel.receive()).await??;
        let response = tokio::task::spawn_blocking(move || self.respond(request)).await?;
        timeout(CONNECT_TIMEOUT, channel.send(&response.map_err(|error| format!("{error:#}")))).await?
    }

    fn respond(&self, Request { from, to, peers }: Request) -> Result<Response> {
        ensure!(to == self.node, "its address leads to node {}", self.node);
        if self.is_empty.load(Ordering::SeqCst) {
            ensure!(peers == self.peers, "it has another list of peers: {}", self.peers.join(", "));
            return Ok(Response::Empty);
        }
        ensure!(kodiak_node::config::running::endpoints(&self.folder).is_some(), "it is starting");
        let mut operator = Operator::open(&self.folder)?;
        if let Some(member) = operator.map().member(&from).filter(|member| !member.is_vacant()) {
            ensure!(
                !member.has_started(),
                "{from} is a member of the cluster, but its data directory is empty. Mount its volume. If that is \
                 lost, run `kodiak node replace {from} {from}` on another node, and {from} joins again"
            );
            // Its last attempt to join was interrupted.
            operator.change(Change::Remove { name: from, force: false })?;
        }
        Ok(Response::Token(Secret::new(token::issue(&mut operator, TOKEN_MINUTES)?.text())))
    }
}
