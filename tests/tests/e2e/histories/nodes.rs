//! Nodes that can be killed, paused and partitioned while clients use them.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use kodiak_storage_api::{Clock, Timestamp};
use kodiak_tests::workload::{Api, ClockRange, ERASURE_POLICY, Lost, Transport};
use kodiak_tests::{Answer, Endpoints, loopback, program};
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use super::network::{Network, output};
use crate::cluster::settled;

pub const NODES: usize = 3;
pub const TIMEOUT: Duration = Duration::from_secs(240);
/// A start can set the logical clocks ahead to the node's ballot ceiling, which leads them by up to two seconds.
const LEAD_OF_A_START_MICROS: u64 = 2_500_000;

/// The nodes that a run starts with.
#[derive(Clone, Copy)]
pub struct Layout {
    pub nodes: usize,
    pub devices: usize,
    /// The code of every bucket. Otherwise most have three replicas, and some 2+1.
    pub erasure: Option<&'static str>,
}

pub const REPLICATED: Layout = Layout { nodes: NODES, devices: 1, erasure: None };

/// The clients' connections. A node's port can change when it restarts.
pub struct Connections {
    http: Client<HttpConnector, Full<Bytes>>,
    endpoints: Mutex<Vec<Endpoints>>,
    /// The latest time to which a start can have set a logical clock, in microseconds.
    ceiling: Mutex<u64>,
}

impl Connections {
    fn note_start(&self) {
        let mut ceiling = self.ceiling.lock();
        *ceiling = wall_micros().max(*ceiling) + LEAD_OF_A_START_MICROS;
    }

    pub fn endpoints_of(&self, node: usize) -> Endpoints {
        self.endpoints.lock()[node].clone()
    }

    pub fn user_and_key(&self) -> (String, String) {
        let swift = self.endpoints.lock()[0].swift.clone();
        (swift.user, swift.key)
    }
}

#[async_trait]
impl Transport for Connections {
    fn nodes(&self) -> usize {
        self.endpoints.lock().len()
    }

    async fn send(&self, node: usize, _: Api, mut request: Request<Bytes>) -> Result<Answer, Lost> {
        let url = format!("{}{}", self.endpoints.lock()[node].s3.url, request.uri());
        *request.uri_mut() = url.parse().map_err(|_| Lost::NotSent)?;
        let response = self.http.request(request.map(Full::new)).await;
        let response =
            response.map_err(|error| if error.is_connect() { Lost::NotSent } else { Lost::NoResponse })?;
        let (parts, body) = response.into_parts();
        let body = body.collect().await.map_err(|_| Lost::NoResponse)?.to_bytes();
        Ok(Answer { status: parts.status, headers: parts.headers, body })
    }

    fn clock(&self, _: usize) -> Option<ClockRange> {
        // All nodes have this machine's wall clock.
        let now = wall_micros();
        let latest = now.max(*self.ceiling.lock()) + 1;
        Some(ClockRange::new(Timestamp::from_micros(now - 1, 0), Timestamp::from_micros(latest, 0)))
    }
}

fn wall_micros() -> u64 {
    Clock::system(0).wall_micros()
}

/// The running cluster. Dropping it kills the nodes.
pub struct Nodes {
    pub connections: Arc<Connections>,
    /// `None` if the nodes share the loopback interface.
    pub network: Option<Network>,
    pub layout: Layout,
    processes: Vec<Child>,
    pub folder: TempDir,
}

impl Nodes {
    pub fn start(layout: Layout, network: Option<Network>) -> Result<Nodes> {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        let http =
            Client::builder(TokioExecutor::new()).pool_idle_timeout(Duration::from_secs(20)).build(connector);
        let connections =
            Arc::new(Connections { http, endpoints: Mutex::default(), ceiling: Mutex::default() });
        let folder = TempDir::with_prefix("kodiak-histories-")?;
        let mut nodes = Nodes { connections, network, layout, processes: Vec::new(), folder };
        if layout.erasure.is_some() {
            let library = nodes.folder.path().join("faults.so");
            output(Command::new("cc").args(["-shared", "-fPIC", "operator/faults.c", "-o"]).arg(library))?;
        }
        (0..layout.nodes).try_for_each(|_| nodes.add_node())?;
        nodes.wait_until_settled()?;
        let code = layout.erasure.unwrap_or("2+1");
        output(&mut nodes.kodiak(0, &["cluster", "policy", "add", ERASURE_POLICY, "--erasure", code])?)?;
        nodes.wait_until_settled()?;
        Ok(nodes)
    }

    pub fn count(&self) -> usize {
        self.processes.len()
    }

    pub fn add_node(&mut self) -> Result<()> {
        let node = self.count();
        self.configure(node)?;
        self.processes.push(self.spawn(node)?);
        let endpoints = self.wait_until_up(node)?;
        self.connections.endpoints.lock().push(endpoints);
        Ok(())
    }

    pub fn data(&self, node: usize) -> PathBuf {
        self.folder.path().join(format!("n{node}"))
    }

    pub fn kodiak(&self, node: usize, arguments: &[&str]) -> Result<Command> {
        let mut command = match &self.network {
            Some(network) => network.command(node, program()?),
            None => Command::new(program()?),
        };
        command.args(arguments).arg("--data").arg(self.data(node)).stdin(Stdio::null());
        Ok(command)
    }

    fn configure(&self, node: usize) -> Result<()> {
        let mut command = if node == 0 {
            self.kodiak(node, &["cluster", "init", "--part-power", "6"])?
        } else {
            let printed = output(&mut self.kodiak(0, &["cluster", "token"])?)?;
            let token = printed.split_whitespace().last().context("no token")?;
            self.kodiak(node, &["cluster", "join", "--token", token])?
        };
        let listen = match self.network {
            Some(_) => format!("{}:0", Network::address(node)),
            None => loopback(&self.data(node)),
        };
        command.args([
            "--listen",
            &listen,
            "--cluster-listen",
            &listen,
            "--devices",
            &self.layout.devices.to_string(),
        ]);
        command.args(self.layout.erasure.filter(|_| node == 0).map(|code| format!("--erasure={code}")));
        output(command.args(["--node", &format!("n{node}"), "--zone", &(node + 1).to_string()]))?;
        let file = self.data(node).join("kodiak.toml");
        let text = fs::read_to_string(&file)?.replace("\ninterval = 30\n", "\ninterval = 5\n");
        // A joining node may have copied the section from the first.
        let day = if text.contains("[proxy.lifecycle]") { "" } else { "\n[proxy.lifecycle]\nday = 1\n" };
        Ok(fs::write(&file, text + day)?)
    }

    fn spawn(&self, node: usize) -> Result<Child> {
        let log = fs::OpenOptions::new().create(true).append(true).open(self.data(node).join("log"))?;
        self.connections.note_start();
        let mut command = self.kodiak(node, &["up"])?;
        if self.layout.erasure.is_some() {
            command.env("LD_PRELOAD", self.folder.path().join("faults.so")).env("FAULTS", self.folder.path());
        }
        Ok(command.stdout(Stdio::null()).stderr(log).spawn()?)
    }

    fn wait_until_up(&mut self, node: usize) -> Result<Endpoints> {
        let begun = Instant::now();
        loop {
            if let Ok(text) = fs::read(self.data(node).join("endpoints.json")) {
                return Ok(serde_json::from_slice(&text)?);
            }
            self.check_running()?;
            ensure!(begun.elapsed() < TIMEOUT, "node {node} did not start");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub fn wait_until_settled(&self) -> Result<()> {
        let begun = Instant::now();
        loop {
            let status = output(&mut self.kodiak(0, &["cluster", "status", "--json"])?)?;
            if settled(&serde_json::from_str(&status)?, self.count()) {
                return Ok(());
            }
            ensure!(begun.elapsed() < TIMEOUT, "the cluster did not settle: {status}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Fails if a node has exited by itself or has logged a panic.
    pub fn check_running(&mut self) -> Result<()> {
        for node in 0..self.processes.len() {
            let log = fs::read_to_string(self.data(node).join("log"))?;
            let status = self.processes[node].try_wait()?;
            let from = log.find("panicked at").unwrap_or(0);
            let excerpt = || log[from..].lines().take(40).collect::<Vec<_>>().join("\n");
            ensure!(status.is_none() && from == 0, "node {node} failed ({status:?}):\n{}", excerpt());
        }
        Ok(())
    }

    pub fn signal(&self, node: usize, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.processes[node]), signal)?)
    }

    /// Starts a node that was killed.
    pub fn restart(&mut self, node: usize) -> Result<()> {
        self.processes[node].wait()?;
        fs::remove_file(self.data(node).join("endpoints.json"))?;
        self.processes[node] = self.spawn(node)?;
        let endpoints = self.wait_until_up(node)?;
        self.connections.endpoints.lock()[node] = endpoints;
        Ok(())
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // It may be dead already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
