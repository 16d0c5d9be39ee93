//! `kodiak launch`: creates a server that is reachable by ssh.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use kodiak_launch::{Cloud, Key, NetworkChoice, POLL_INTERVAL, RootDisk, Server, Source};
use kodiak_node::config::endpoints::shell_word;
use kodiak_node::operator;
use kodiak_node::output::{complain, say};
use kodiak_node::progress::Progress;
use reqwest::StatusCode;
use serde_json::json;

use super::ssh::wait_for_lease;
use crate::cloud_client::{CloudOptions, Session, read_file, read_text};

/// How long a guest on the LAN may take to boot and get its address.
const LEASE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(120);
/// The keys that ssh offers without being told, the preferred one first.
const DEFAULT_KEYS: [&str; 5] = ["id_ed25519", "id_ecdsa", "id_rsa", "id_ed25519_sk", "id_ecdsa_sk"];

const EXAMPLES: &str = "Examples:
  kodiak launch debian web
  kodiak launch ubuntu db --cpus 4 --memory 8G --disk 100G --user-data cloud-init.yaml
  kodiak launch --boot-volume old-disk mail --uefi
The built-in catalogue has debian, ubuntu, fedora, rocky and alpine. An image is downloaded on its first use.";

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Place {
    Store,
    Local,
}

/// See `kodiak launch --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Launch {
    /// An image's name or id, or a name or distribution in the catalogue.
    image: String,
    /// The server's name.
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
    /// The number of virtual CPUs. Default: that of the smallest flavor that fits the image.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    cpus: Option<u64>,
    /// The memory, such as 4G or 512M. Units are binary. Default: that of the same flavor.
    #[arg(long, value_name = "SIZE", value_parser = mebibytes)]
    memory: Option<u64>,
    /// The size of the root disk, such as 30G. Default: that of the same flavor.
    #[arg(long, value_name = "SIZE", value_parser = gibibytes, conflicts_with = "boot_volume")]
    disk: Option<u64>,
    /// Name or id of a flavor, instead of --cpus, --memory and --disk.
    #[arg(long, conflicts_with_all = ["cpus", "memory", "disk"])]
    flavor: Option<String>,
    /// The ssh public key. Default: ~/.ssh/id_ed25519.pub, or another default key of ssh.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Use this key pair instead of a file.
    #[arg(long, value_name = "NAME", conflicts_with = "key")]
    key_name: Option<String>,
    /// Name or id of the network. Default: the project's network, which is created if there is none.
    #[arg(long)]
    network: Option<String>,
    /// Give the server no network interface.
    #[arg(long, conflicts_with_all = ["network", "security_group"])]
    no_network: bool,
    /// Name or id of a security group, instead of `default`. Repeat it for several.
    #[arg(long, value_name = "GROUP")]
    security_group: Vec<String>,
    /// Do not open port 22 or assign a floating IP.
    #[arg(long)]
    no_ssh: bool,
    /// Make the server highly available: keep its disk in the object store, and restart it elsewhere if its host fails.
    #[arg(long)]
    ha: bool,
    /// Where the root disk goes. Default: the object store if new volumes go there, or else a local file.
    #[arg(long, value_name = "PLACE")]
    root_disk: Option<Place>,
    /// Make the root disk a volume of this type.
    #[arg(long, value_name = "TYPE", conflicts_with = "root_disk")]
    volume_type: Option<String>,
    /// IMAGE names an existing volume to boot from. Deleting the server keeps that volume.
    #[arg(long, conflicts_with_all = ["root_disk", "volume_type", "count"])]
    boot_volume: bool,
    /// Boot with UEFI. Default: the image's hw_firmware_type, or else BIOS.
    #[arg(long)]
    uefi: bool,
    /// A cloud-init file or a shell script.
    #[arg(long, value_name = "FILE")]
    user_data: Option<PathBuf>,
    /// The number of servers. Several are named NAME-1, NAME-2 and so on.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100))]
    count: u64,
    /// Print the servers as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cloud: CloudOptions,
}

/// `4G` and `4GB` are 4 GiB, as in other hypervisors. A bare number is refused, because those disagree on its unit.
fn mebibytes(text: &str) -> Result<u64> {
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit: u32 = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "m" | "mb" | "mib" => 1,
        "g" | "gb" | "gib" => 1 << 10,
        "t" | "tb" | "tib" => 1 << 20,
        _ => bail!("use a number and a unit, such as 512M or 4G"),
    };
    let size = digits.trim_end().parse::<f64>().context("use a number and a unit, such as 512M or 4G")?
        * f64::from(unit);
    ensure!(size >= 1.0 && size.fract() == 0.0, "use a positive, whole number of MiB");
    Ok(size as u64)
}

fn gibibytes(text: &str) -> Result<u64> {
    let size = mebibytes(text)?;
    ensure!(size.is_multiple_of(1024), "use a whole number of GiB, such as 30G");
    Ok(size / 1024)
}

/// Returns when the servers are running.
pub fn run(arguments: Launch) -> Result<()> {
    operator::runtime()?.block_on(arguments.launch())
}

impl Launch {
    async fn launch(&self) -> Result<()> {
        let (key, user_data) = (self.key()?, self.user_data.as_deref().map(read_file).transpose()?);
        let cloud = Session::open(&self.cloud).await?.cloud();
        let first = if self.count == 1 { self.name.clone() } else { format!("{}-1", self.name) };
        ensure!(
            cloud.servers_named(&first).await?.is_empty(),
            "a server named {first:?} exists: choose another name"
        );
        let mut launch = match self.boot_volume {
            true => kodiak_launch::Launch::from_volume(&self.name, &cloud.find_volume(&self.image).await?),
            false => kodiak_launch::Launch::new(&self.name, self.source(&cloud).await?),
        };
        (launch.key, launch.user_data) = (key, user_data.unwrap_or_default());
        (launch.flavor, launch.security_groups) = (self.flavor.clone(), self.security_group.clone());
        launch.ssh = self.wants_ssh() && self.is_reachable(&cloud).await?;
        launch.size.vcpus = self.cpus;
        launch.size.memory_mib = self.memory;
        launch.size.disk_gib = self.disk;
        launch.count = self.count;
        launch.highly_available = self.ha;
        launch.uefi = self.uefi;
        launch.root_disk = match self.root_disk {
            Some(Place::Store) => RootDisk::Store,
            Some(Place::Local) => RootDisk::Local,
            None => self.volume_type.clone().map_or(RootDisk::Default, RootDisk::VolumeType),
        };
        launch.network = match &self.network {
            Some(name) => NetworkChoice::Named(name.clone()),
            None if self.no_network => NetworkChoice::None,
            None => NetworkChoice::Default,
        };
        let prepared = cloud.prepare(&launch).await?;
        let mut accepts_key = launch.key.is_some();
        if !self.boot_volume {
            wait_for_image(&cloud, &prepared.image, &launch.source.name).await?;
            if cloud.is_installer(&prepared.image).await? {
                complain(format_args!(
                    "This is an ISO image. Install it on the server's console, in the dashboard."
                ));
                accepts_key = false;
            }
        }
        let mut servers = cloud.create_servers(&prepared).await?;
        servers.sort_by_key(|server| (server.name.len(), server.name.clone()));
        complain(format_args!("Starting {} from {}", self.name, launch.source.name));
        let mut started = Vec::new();
        for server in &servers {
            started.push(self.finish(&cloud, server, launch.ssh, accepts_key).await?);
        }
        if self.json {
            say!("{:#}", json!(started));
        }
        Ok(())
    }

    async fn source(&self, cloud: &Cloud) -> Result<Source> {
        let file = Path::new(&self.image);
        match cloud.find_source(&self.image).await {
            Err(error) if error.status == StatusCode::BAD_REQUEST && file.is_file() => {
                bail!("{error}\n{}", advice_for_file(file, &self.name))
            }
            found => Ok(found?),
        }
    }

    async fn finish(
        &self,
        cloud: &Cloud,
        server: &Server,
        allows_ssh: bool,
        accepts_key: bool,
    ) -> Result<serde_json::Value> {
        let name = &server.name;
        // The floating IP comes first, so that interrupting the wait leaves a complete server.
        let allowed = if allows_ssh { cloud.allow_ssh(&server.id).await } else { Ok(()) };
        while cloud.server(&server.id).await?.is_building()? {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        match allowed {
            Err(error) if error.status == StatusCode::UNPROCESSABLE_ENTITY => {
                complain(format_args!("Warning: {error}"))
            }
            other => other.with_context(|| {
                format!("{name} is running, but not reachable; `kodiak ssh --allow` tries again")
            })?,
        }
        if allows_ssh && let Err(error) = wait_for_lease(cloud, server, LEASE_TIMEOUT).await {
            complain(format_args!("Warning: {error}"));
        }
        let login = cloud.login(&cloud.server(&server.id).await?).await?;
        match &login {
            _ if self.json => {}
            Some(login) if !accepts_key => say!("{name} is running at {}.", login.address),
            Some(login) => {
                say!("{name} is running at {}. To log in:\n  {}", login.address, self.ssh_command(server))
            }
            None => say!("{name} is running."),
        }
        let (user, address) = login.map(|login| (login.user, login.address)).unzip();
        Ok(json!({ "id": server.id, "name": name, "user": user, "address": address }))
    }

    /// Warns if ssh cannot reach the chosen network.
    async fn is_reachable(&self, cloud: &Cloud) -> Result<bool> {
        let Some(wanted) = &self.network else { return Ok(true) };
        let networks = cloud.networks().await?;
        let Some(network) = networks.iter().find(|it| it.id == *wanted || it.name == *wanted) else {
            return Ok(true);
        };
        match cloud.refuse_internal(&network.id).await {
            Ok(()) => Ok(true),
            Err(error) if error.status == StatusCode::BAD_REQUEST => {
                complain(format_args!("Warning: {error}"));
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn wants_ssh(&self) -> bool {
        !self.no_ssh && !self.no_network
    }

    fn key(&self) -> Result<Option<Key>> {
        if let Some(name) = &self.key_name {
            return Ok(Some(Key::Pair(name.clone())));
        }
        let home = std::env::home_dir().unwrap_or_default();
        let mut defaults = DEFAULT_KEYS.iter().map(|name| home.join(format!(".ssh/{name}.pub")));
        let file = self.key.clone().or_else(|| defaults.find(|file| file.exists()));
        ensure!(
            file.is_some() || !self.wants_ssh(),
            "found no ssh public key in ~/.ssh: create one with `ssh-keygen -t ed25519`, or use --key or --key-name"
        );
        file.map(|file| read_text(&file).map(Key::Public)).transpose()
    }

    fn ssh_command(&self, server: &Server) -> String {
        let public = self.key.as_ref().filter(|file| file.extension().is_some_and(|it| it == "pub"));
        let private = public.map(|file| file.with_extension("")).filter(|file| file.exists());
        let options = [
            ("--os-cloud", self.cloud.os_cloud.as_ref().map(shell_word)),
            ("--profile", self.cloud.profile.as_ref().map(shell_word)),
            ("--project", self.cloud.project.as_ref().map(shell_word)),
            ("--data", self.cloud.data.as_ref().map(shell_word)),
            ("-i", private.map(shell_word)),
        ];
        let options: String =
            options.into_iter().filter_map(|(flag, it)| Some(format!("{flag} {} ", it?))).collect();
        format!("kodiak ssh {options}{}", shell_word(server.ssh_name()))
    }
}

fn advice_for_file(file: &Path, server: &str) -> String {
    let extension = file.extension().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let image = shell_word(file.file_stem().unwrap_or_default());
    let file = shell_word(file);
    let server = shell_word(server);
    let format = match extension.as_str() {
        "ova" => {
            return format!("To start a server from this file, run:\n  kodiak server import {file} {server}");
        }
        known @ ("iso" | "qcow2" | "vdi" | "vhd" | "vhdx" | "vmdk") => known,
        _ => "raw",
    };
    format!(
        "To start a server from this file, upload it first:\n  \
         openstack image create --file {file} --disk-format {format} {image}\n  \
         kodiak launch {image} {server}"
    )
}

async fn wait_for_image(cloud: &Cloud, image: &str, name: &str) -> Result<()> {
    let mut progress = None;
    while let Some(download) = cloud.import_progress(image).await? {
        let progress = progress.get_or_insert_with(|| {
            complain(format_args!("Importing {name}"));
            Progress::new("Downloading MiB", 0)
        });
        if let Some(total) = download.total {
            progress.set(download.bytes >> 20, total.div_ceil(1 << 20));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    progress.iter().for_each(Progress::finish);
    Ok(())
}
