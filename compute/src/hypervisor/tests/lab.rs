//! A hypervisor with images in memory, and for real guests a small OVN network and ssh.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use axum::routing::get;
use axum::{Extension, Router};
use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use kodiak_host::{Host, METADATA_ADDRESS, METADATA_MAC, PHYSICAL_NETWORK, Settings, metadata_port};
use kodiak_service::frame::Peer;
use kodiak_service::nbd::{Device, Exports};
use kodiak_service::{Error, Result};
use parking_lot::Mutex;
use tokio::process::Command as Process;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::super::{Driver, Hypervisor, HypervisorDependencies, HypervisorSettings, SnapshotUpload};
use super::peers::Peers;
use crate::model::guest::{Command, Guest, ImageId, NetworkId, Nic, PowerState};
use crate::tunnel::VolumeSockets;

/// Emulated guests are slow on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Default)]
pub struct Images(pub Mutex<BTreeMap<String, Bytes>>);

struct Image(Bytes);

#[async_trait]
impl Device for Image {
    fn size(&self) -> u64 {
        self.0.len() as u64
    }

    async fn read(&self, range: Range<u64>) -> Result<Vec<Bytes>> {
        Ok(vec![self.0.slice(range.start as usize..range.end as usize)])
    }
}

#[async_trait]
impl Exports for Images {
    async fn open(&self, name: &str) -> Result<Arc<dyn Device>> {
        let data = self.0.lock().get(name).cloned().ok_or_else(|| Error::not_found("image", name))?;
        Ok(Arc::new(Image(data)))
    }
}

#[async_trait]
impl SnapshotUpload for Images {
    async fn upload(&self, image: &ImageId, data: BoxStream<'static, Result<Bytes>>) -> Result<()> {
        let pieces: Vec<Bytes> = data.try_collect().await?;
        self.0.lock().insert(image.to_string(), pieces.concat().into());
        Ok(())
    }
}

pub struct Lab {
    pub hypervisor: Hypervisor,
    pub host: Host,
    pub images: Arc<Images>,
    /// Too deep for the path of a Unix socket, and with characters that need quoting.
    pub folder: PathBuf,
    pub driver: Driver,
    /// The hosts that this one can reach.
    pub peers: Arc<Peers>,
    stop: watch::Sender<bool>,
    tasks: JoinSet<()>,
    temporary: Arc<tempfile::TempDir>,
}

impl Lab {
    pub async fn new(driver: Driver) -> Lab {
        Lab::create(driver, tempfile::tempdir().unwrap()).await
    }

    /// A host on a libvirtd and an Open vSwitch that Kodiak did not start. Only one can exist at a time.
    pub async fn on_system(driver: Driver) -> Lab {
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path().join("system");
        std::fs::create_dir(&folder).unwrap();
        let script = include_str!("../../../../tests/guest/system-daemons");
        let status = Process::new("sh").args(["-c", script, "sh"]).arg(&folder).status().await.unwrap();
        assert!(status.success(), "{:?}", std::fs::read_to_string(folder.join("log")));
        Lab::create(driver, temporary).await
    }

    /// Lets two hosts reach each other as `a` and `b`, and gives them the same ssh key.
    pub fn join(a: &Lab, b: &Lab) {
        a.peers.add("b", &b.hypervisor);
        b.peers.add("a", &a.hypervisor);
        if a.driver != Driver::Test {
            std::fs::copy(a.root().join("key"), b.root().join("key")).unwrap();
            std::fs::copy(a.root().join("key.pub"), b.root().join("key.pub")).unwrap();
        }
    }

    pub fn root(&self) -> &Path {
        self.temporary.path()
    }

    async fn create(driver: Driver, temporary: tempfile::TempDir) -> Lab {
        let images = Arc::new(Images::default());
        let key = temporary.path().join("key");
        if driver != Driver::Test {
            assert!(std::env::var_os("KODIAK_ISOLATED").is_some(), "run this test with `make hypervisor`");
            let image = std::fs::read(std::env::var("KODIAK_GUEST_IMAGE").unwrap()).unwrap();
            images.0.lock().insert("guest".into(), image.into());
            succeed(Process::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(key)).await;
        }
        Lab::open(driver, Arc::new(temporary), images)
    }

    fn open(driver: Driver, temporary: Arc<tempfile::TempDir>, images: Arc<Images>) -> Lab {
        let system = temporary.path().join("system");
        let (folder, settings) = match system.exists() {
            true => (temporary.path().join("data"), system_settings(&system)),
            false => (temporary.path().join("a deep, odd & 'quoted' folder ".repeat(4)), Settings::default()),
        };
        let host = Host::new(Settings { folder: folder.join("host"), ..settings });
        let peers = Arc::new(Peers::default());
        let key = std::fs::read_to_string(temporary.path().join("key.pub")).unwrap_or_default();
        let dependencies = HypervisorDependencies {
            host: host.clone(),
            images: images.clone(),
            snapshots: images.clone(),
            metadata: Arc::new(move |network| metadata_service(network, &key)),
            dial: peers.clone(),
            volumes: VolumeSockets::direct(),
        };
        let settings =
            HypervisorSettings { driver, folder: folder.join("servers"), ..HypervisorSettings::default() };
        let hypervisor = Hypervisor::open(settings, dependencies).unwrap();
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        tasks.spawn(hypervisor.clone().run(stopped.clone()));
        let supervisor = host.clone();
        tasks.spawn(async move { supervisor.supervise(stopped).await });
        Lab { hypervisor, host, images, folder, driver, peers, stop, tasks, temporary }
    }

    /// Stops the background work, as the end of Kodiak's process does.
    pub async fn halt(&mut self) {
        self.stop.send_replace(true);
        while self.tasks.join_next().await.transpose().unwrap().is_some() {}
    }

    /// Continues as a new process would, with nothing but the folder.
    pub async fn reopen(&mut self) {
        self.halt().await;
        *self = Lab::open(self.driver, self.temporary.clone(), self.images.clone());
    }

    pub async fn end(mut self) {
        self.halt().await;
        self.host.stop().await.unwrap();
    }

    /// Executes a command twice, since repeating it must change nothing.
    pub async fn expect(&self, guest: &Guest, command: Command, state: PowerState) {
        for round in 1..=2 {
            let started = Instant::now();
            let result = self.hypervisor.execute(guest, &command).await;
            println!("{command:?}, round {round}: {:?}", started.elapsed());
            assert_eq!(result.unwrap_or_else(|error| panic!("{command:?}, round {round}: {error:?}")), state);
        }
        assert_eq!(self.state(guest).await, state, "after {command:?}");
    }

    pub async fn state(&self, guest: &Guest) -> PowerState {
        self.hypervisor.power_states().await.unwrap().get(&guest.id).copied().unwrap_or(PowerState::Unknown)
    }

    pub fn metadata(&self, name: &str) -> String {
        metadata(name, &std::fs::read_to_string(self.temporary.path().join("key.pub")).unwrap_or_default())
    }

    /// Runs `ovn-nbctl` with arguments that are separated by `|`.
    async fn nbctl(&self, line: &str) -> String {
        let mut command = Process::from(self.host.command("ovn-nbctl").unwrap());
        command.current_dir(if self.host.is_system() {
            self.root().join("system")
        } else {
            self.folder.join("host/live")
        });
        succeed(command.args(["--db=unix:/proc/self/cwd/nb.sock", "--timeout=60"]).args(line.split('|')))
            .await
    }

    /// Creates a network that is bridged to the provider network, with a metadata port.
    pub async fn network(&self) -> NetworkId {
        let id = NetworkId::random();
        self.add_network(&id).await;
        id
    }

    pub async fn add_network(&self, id: &NetworkId) {
        if self.driver != Driver::Test {
            self.host.start().await.unwrap();
            let (port, bridge) = (metadata_port(id), format!("bridge-{id}"));
            self.nbctl(&format!(
                "ls-add|{id}|--|lsp-add|{id}|{bridge}|--|lsp-set-type|{bridge}|localnet|--|\
                 lsp-set-addresses|{bridge}|unknown|--|lsp-set-options|{bridge}|network_name={PHYSICAL_NETWORK}|--|\
                 lsp-add|{id}|{port}|--|\
                 lsp-set-type|{port}|localport|--|lsp-set-addresses|{port}|{METADATA_MAC} {METADATA_ADDRESS}"
            ))
            .await;
        }
    }

    /// Creates a port whose address is 203.0.113.`number`.
    pub async fn port(&self, network: &NetworkId, number: u8) -> Nic {
        let nic = super::nic(network, number);
        self.add_port(&nic, number).await;
        nic
    }

    pub async fn add_port(&self, nic: &Nic, number: u8) {
        if self.driver != Driver::Test {
            let Nic { port, mac, network, .. } = nic;
            let options = format!(
                "server_id=203.0.113.2,server_mac=\"fa:16:3e:00:01:01\",lease_time=3600,router=203.0.113.1,\
                 classless_static_route=\"{{{METADATA_ADDRESS}/32,0.0.0.0,0.0.0.0/0,203.0.113.1}}\""
            );
            self.nbctl(&format!(
                "--|--id=@dhcp|create|dhcp_options|cidr=203.0.113.0/24|options={{{options}}}|--|\
                 lsp-add|{network}|{port}|--|lsp-set-addresses|{port}|{mac} 203.0.113.{number}|--|\
                 set|logical_switch_port|{port}|dhcpv4_options=@dhcp"
            ))
            .await;
        }
    }

    pub async fn try_ssh(&self, number: u8, script: &str) -> Output {
        let mut ssh = Process::from(self.host.command("ssh").unwrap());
        ssh.args(["-n", "-F", "/dev/null", "-i"]).arg(self.temporary.path().join("key"));
        for option in
            ["BatchMode=yes", "StrictHostKeyChecking=no", "UserKnownHostsFile=/dev/null", "ConnectTimeout=20"]
        {
            ssh.args(["-o", option]);
        }
        ssh.args([&format!("root@203.0.113.{number}"), script]).kill_on_drop(true);
        tokio::time::timeout(TIMEOUT, ssh.output()).await.unwrap().unwrap()
    }

    /// Repeats a script in the guest until it succeeds, and returns its output.
    pub async fn ssh(&self, number: u8, script: &str) -> String {
        until(script, async || {
            let output = self.try_ssh(number, script).await;
            output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
        })
        .await
    }
}

/// The settings for the daemons that `tests/guest/system-daemons` started in `folder`.
fn system_settings(folder: &Path) -> Settings {
    let database = |name| [format!("unix:{}/{name}.sock", folder.display())];
    let system = serde_json::json!({
        "libvirt_socket": folder.join("libvirt/libvirt-sock"),
        "ovs_folder": folder,
        "ovn_folder": folder.join("no-controller"),
        "datapath": "netdev",
        "bridge_mappings": {PHYSICAL_NETWORK: "br-ex"},
    });
    let ovn = serde_json::json!({"northbound": database("nb"), "southbound": database("sb")});
    serde_json::from_value(serde_json::json!({"tunnel_address": "192.0.2.1", "system": system, "ovn": ovn}))
        .unwrap()
}

pub async fn until<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = attempt().await {
            return value;
        }
        assert!(started.elapsed() < TIMEOUT, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn succeed(command: &mut Process) -> String {
    let output = command.output().await.unwrap();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn metadata(name: &str, key: &str) -> String {
    serde_json::json!({"uuid": name, "hostname": name, "public_keys": {"test": key.trim()}}).to_string()
}

fn metadata_service(network: NetworkId, key: &str) -> Router {
    let document = metadata("served", key);
    Router::new()
        .route("/openstack/latest/meta_data.json", get(async move || document))
        .route("/caller", get(async move |Extension(Peer(peer))| format!("{network} {}", peer.ip())))
}
