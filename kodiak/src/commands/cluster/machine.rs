//! The flags that describe a new node, shared by `cluster init` and `cluster join`.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use kodiak_cluster::disk::Slot;
use kodiak_node::classes::proposed::{self, ClassOptions};
use kodiak_node::config::data;
use kodiak_node::config::settings::{ClusterSettings, Settings, units};
use kodiak_node::layout::initial;
use kodiak_storage_node::{DeviceSettings, IndexSettings};

use super::FOLDER;

/// The flags as they were typed. Host names are resolved later, so that `join` can mark its folder first.
#[derive(Args, Debug)]
pub struct MachineArguments {
    /// Data directory to create. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Listen address (HOST:PORT) for Swift and S3. The other APIs use the same host. Port 0 picks a free port.
    #[arg(long, default_value = "127.0.0.1:8080")]
    listen: String,
    /// Listen address (HOST:PORT) for metrics. Default: 127.0.0.1 with the --cluster-listen port plus 1, or a free
    /// port if that port is 0.
    #[arg(long)]
    metrics: Option<String>,
    /// Listen address (HOST:PORT) for cluster traffic, reachable from the other nodes. Port 0 picks a free
    /// port. A host name is resolved once, and its IP address is stored.
    #[arg(long)]
    cluster_listen: String,
    /// Zone: a failure domain within a region, such as a rack or a room.
    #[arg(long, default_value_t = 1)]
    zone: u32,
    /// Region: the widest failure domain.
    #[arg(long, default_value_t = 1)]
    region: u32,
    /// Number of devices to create as subdirectories of the data directory. Default: 3.
    #[arg(long, conflicts_with = "device")]
    devices: Option<u16>,
    /// Empty directory to use as a device, normally the mount point of a dedicated file system. Repeatable.
    #[arg(long, num_args = 1..)]
    device: Vec<PathBuf>,
    /// Directory for the devices' indexes, such as on an SSD. Default: each on its device.
    #[arg(long, value_name = "PATH")]
    index: Option<PathBuf>,
    #[command(flatten)]
    classes: ClassOptions,
}

impl MachineArguments {
    /// A node with these devices, or else with one in its data folder.
    pub fn with_devices(
        data: PathBuf,
        listen: SocketAddr,
        cluster_listen: SocketAddr,
        device: Vec<PathBuf>,
        zone: u32,
    ) -> MachineArguments {
        MachineArguments {
            data: Some(data),
            listen: listen.to_string(),
            metrics: None,
            cluster_listen: cluster_listen.to_string(),
            zone,
            region: 1,
            devices: Some(1),
            device,
            index: None,
            classes: ClassOptions::default(),
        }
    }

    /// The same node, with the classes of `--class`.
    pub fn with_classes(self, classes: ClassOptions) -> MachineArguments {
        MachineArguments { classes, ..self }
    }

    pub fn folder(&self) -> PathBuf {
        self.data.clone().unwrap_or_else(data::default_folder)
    }

    /// Whether `--device` or `--devices` was given.
    pub fn has_device_flags(&self) -> bool {
        self.devices.is_some() || !self.device.is_empty()
    }

    /// Resolves host names, and checks the flags.
    pub fn resolve(self) -> Result<NewMachine> {
        let folder = self.folder();
        ensure!(
            !folder.join(data::CONFIG).exists(),
            "{} already contains a store: choose another directory with --data, or move it first",
            folder.display()
        );
        ensure!(self.devices != Some(0), "--devices must be at least 1");
        self.classes.check(&self.device)?;
        let cluster_listen = reachable("--cluster-listen", &self.cluster_listen)?;
        ensure!(
            !cluster_listen.ip().is_unspecified(),
            "--cluster-listen {cluster_listen} is a wildcard address: use an address of this node that the other \
             nodes can reach"
        );
        let next_port = if cluster_listen.port() == 0 { 0 } else { cluster_listen.port().wrapping_add(1) };
        let metrics = self.metrics.as_deref().map(|text| reachable("--metrics", text)).transpose()?;
        Ok(NewMachine {
            listen: reachable("--listen", &self.listen)?,
            metrics: metrics.unwrap_or(SocketAddr::from(([127, 0, 0, 1], next_port))),
            cluster_listen,
            zone: self.zone,
            region: self.region,
            devices: initial::devices(&folder, &self.device, self.devices.unwrap_or(3))?,
            index: initial::index(self.index.as_deref(), &self.device)?,
            classes: self.classes,
            folder,
        })
    }
}

fn reachable(flag: &str, text: &str) -> Result<SocketAddr> {
    let address = units::resolve(text).with_context(|| format!("invalid {flag}"))?;
    ensure!(
        !is_accidental_loopback(text, address),
        "{flag} {text} resolves to {}, which other machines cannot reach: correct /etc/hosts, or use the IP address",
        address.ip()
    );
    Ok(address)
}

/// Debian's /etc/hosts maps the machine's own name to 127.0.1.1.
fn is_accidental_loopback(text: &str, address: SocketAddr) -> bool {
    let host = text.rsplit_once(':').map_or(text, |(host, _)| host).to_lowercase();
    let is_meant = text.parse::<SocketAddr>().is_ok() || host == "localhost" || host.ends_with(".localhost");
    address.ip().is_loopback() && !is_meant
}

/// A node that is about to be created.
pub struct NewMachine {
    pub folder: PathBuf,
    pub listen: SocketAddr,
    pub metrics: SocketAddr,
    pub cluster_listen: SocketAddr,
    pub zone: u32,
    pub region: u32,
    /// Relative paths are relative to `folder`.
    pub devices: Vec<DeviceSettings>,
    index: Option<IndexSettings>,
    classes: ClassOptions,
}

impl NewMachine {
    pub fn slots(&self) -> Vec<Slot> {
        let slot = |device: &DeviceSettings| Slot {
            path: self.folder.join(&device.path),
            device: device.name.clone(),
        };
        self.devices.iter().map(slot).collect()
    }

    /// Keeps the classes of `--class` until the devices enter a cluster map that has classes.
    pub fn record_classes(&self) -> Result<()> {
        let key = self.folder.join(data::PLACEMENT_KEY);
        self.slots()
            .iter()
            .try_for_each(|slot| proposed::record(&key, &slot.device, self.classes.of(&slot.path)))
    }

    /// Its configuration, without users or services.
    pub fn settings(&self, node: &str) -> Settings {
        let cluster = ClusterSettings {
            node: node.to_owned(),
            placement_key: data::PLACEMENT_KEY.into(),
            account_ring: None,
            container_ring: None,
            object_rings: Vec::new(),
            protection: Vec::new(),
            mode: Vec::new(),
            default_policy: None,
            ovn_failover: false,
            peers: Default::default(),
            shutdown_delay: None,
            catch_up_timeout: None,
            folder: Some(FOLDER.into()),
            listen: Some(self.cluster_listen),
            address: None,
        };
        Settings {
            index: self.index.clone(),
            ..data::settings(cluster, self.devices.clone(), (self.listen, self.metrics), Vec::new())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_localhost_and_literal_addresses_may_be_loopback() {
        let accidental = |text: &str, address: &str| is_accidental_loopback(text, address.parse().unwrap());
        assert!(accidental("node1:8081", "127.0.1.1:8081"));
        assert!(!accidental("node1:8081", "10.0.0.1:8081"));
        assert!(!accidental("localhost:8081", "[::1]:8081"));
        assert!(!accidental("127.0.1.1:8081", "127.0.1.1:8081"));
    }
}
