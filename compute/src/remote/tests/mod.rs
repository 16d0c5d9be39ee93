//! Real gateways and clients on loopback. Tunnels lead to an echo server, and sessions run no jobs.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use hyper::client::conn::http2::SendRequest;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Database;
use kodiak_service::queue::agents::{Agent, Reporter, Uplink, http2_client};
use kodiak_service::testing::{on_each_database, on_each_kind, until};
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use rcgen::KeyPair;
use rustls::ClientConfig;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tonic::body::Body;

use super::authority::{Authority, Kind, der, digest, signing_request};
use super::credentials::Folder;
use super::protocol::{self, Renew, Renewed};
use super::{Client, Gateway, GatewayDependencies, GatewaySettings, HostSession, HostSessions, HostStatus};
use super::{Hosts, NodeDial, Tunnels, connection, join, tls};
use crate::tunnel::{ByteStream, Dial, Tunnel};

mod connections;
mod enrolment;

const HOUR: Duration = Duration::from_secs(3600);

#[derive(Default)]
struct Backend {
    /// Whether `Tunnel::Southbound` ends here.
    has_southbound: bool,
    sessions: Mutex<Vec<HostSession>>,
}

#[async_trait]
impl Tunnels for Backend {
    /// Sends the host's name in a line, and then echoes.
    async fn open(&self, host: &str, tunnel: Tunnel) -> Result<ByteStream> {
        match tunnel {
            Tunnel::Images => {}
            Tunnel::Southbound if self.has_southbound => {}
            Tunnel::Southbound => return Err(Error::Unavailable("Not here.".into())),
            _ => return Err(Error::Refused("Not yours.".into())),
        }
        let (near, mut far) = tokio::io::duplex(1 << 16);
        far.write_all(format!("{host}\n").as_bytes()).await.unwrap();
        tokio::spawn(async move {
            let (mut read, mut write) = tokio::io::split(far);
            let _ = tokio::io::copy(&mut read, &mut write).await;
        });
        Ok(Box::new(near))
    }
}

#[async_trait]
impl HostSessions for Backend {
    async fn report(&self, _: &HostSession, payload: Vec<u8>) -> Result<Vec<u8>> {
        Ok(payload)
    }

    async fn work(&self, session: &HostSession) {
        self.sessions.lock().push(session.clone());
        session.stream.ended().await;
    }
}

impl Backend {
    async fn session(&self, epoch: i64) -> HostSession {
        let find = || self.sessions.lock().iter().find(|session| session.stream.epoch() == epoch).cloned();
        until(async || find().is_some(), |found: &bool| *found).await;
        find().unwrap()
    }
}

/// Notifies when it has a session.
#[derive(Default)]
struct Silent(Notify);

#[async_trait]
impl Reporter for Silent {
    async fn resync(&self, uplink: &Uplink) -> Result<()> {
        uplink.report(Vec::new()).await.map(drop)
    }

    async fn run(&self, _: &Uplink) -> Result<()> {
        self.0.notify_one();
        std::future::pending().await
    }
}

/// A gateway or an agent.
struct Running {
    stop: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Running {
    fn agent(client: &Client) -> Running {
        let ((stop, stopped), client) = (watch::channel(false), client.clone());
        let agent = Agent::new(&crate::agent::topic(client.name()), Arc::new(()));
        Running {
            stop,
            task: tokio::spawn(async move { client.run(agent, Arc::new(Silent::default()), stopped).await }),
        }
    }

    async fn stop(self) {
        self.stop.send_replace(true);
        self.task.await.unwrap();
    }
}

struct Node {
    address: String,
    backend: Arc<Backend>,
    running: Running,
}

struct Cloud {
    db: Database,
    vault: Arc<Vault>,
    hosts: Hosts,
    folder: TempDir,
}

impl Cloud {
    async fn new(db: Database) -> Cloud {
        db.migrate("compute", crate::store::MIGRATIONS).await.unwrap();
        let (vault, folder) = (Arc::new(Vault::new(&[7; 32])), tempfile::tempdir().unwrap());
        Cloud { db: db.with_own_lock("compute"), hosts: Hosts::new(db), vault, folder }
    }

    async fn gateway(&self) -> Node {
        self.gateway_with(GatewaySettings::default(), Backend::default()).await
    }

    async fn gateway_with(&self, settings: GatewaySettings, backend: Backend) -> Node {
        let (listener, backend) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(backend));
        let address = listener.local_addr().unwrap().to_string();
        let given = GatewayDependencies {
            db: self.db.clone(),
            vault: self.vault.clone(),
            host: kodiak_host::Host::new(kodiak_host::Settings {
                folder: self.path("host"),
                ..Default::default()
            }),
            tunnels: backend.clone(),
            sessions: Some(backend.clone()),
        };
        let (stop, stopped) = watch::channel(false);
        let task = tokio::spawn(Gateway::open(&settings, listener, given).await.unwrap().run(stopped));
        Node { address, backend, running: Running { stop, task } }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    async fn enrol(&self, name: &str) -> Client {
        join(&self.hosts.token(name, HOUR).await.unwrap(), &self.path(name)).await.unwrap();
        Client::open(&self.path(name)).unwrap()
    }

    async fn authority(&self) -> Authority {
        Authority::open(&self.db, &self.vault).await.unwrap()
    }
}

async fn on_each_cloud(test: impl AsyncFn(&Cloud)) {
    on_each_database(async |db| test(&Cloud::new(db).await).await).await;
}

/// The name that the gateway has authenticated.
async fn greeting(stream: &mut ByteStream) -> String {
    let mut name = String::new();
    loop {
        match stream.read_u8().await.unwrap() {
            b'\n' => return name,
            byte => name.push(byte.into()),
        }
    }
}

#[track_caller]
fn assert_fails<T>(result: Result<T>, status: u16, text: &str) {
    let Err(error) = result else { panic!("expected status {status}, but it succeeded") };
    assert!(error.status() == status && error.to_string().contains(text), "{error:?}");
}

async fn tunnel_with(node: &Node, tls: Arc<ClientConfig>) -> Result<ByteStream> {
    connection::upgrade(connection::connect(&node.address, tls).await?, &Tunnel::Images).await
}

/// Whether the gateway accepts a session for the topic of `host` on this connection.
async fn opens_session(connection: SendRequest<Body>, host: &str) -> bool {
    let (connection, retried) = (Mutex::new(Some(connection)), Notify::new());
    let connect = || {
        let connection = connection.lock().take();
        std::future::ready(connection.ok_or("no other connection").inspect_err(|_| retried.notify_one()))
    };
    let ((_stop, stopped), reporter) = (watch::channel(false), Arc::new(Silent::default()));
    let agent = Agent::new(&crate::agent::topic(host), Arc::new(()));
    tokio::select! {
        () = agent.run_sessions(reporter.clone(), connect, stopped) => unreachable!("it was not stopped"),
        () = reporter.0.notified() => true,
        () = retried.notified() => false,
    }
}
