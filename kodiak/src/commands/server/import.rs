//! `kodiak server import`: creates a server from an OVA file or a Proxmox guest.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use clap::builder::PossibleValuesParser;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use kodiak_launch::ova::{DISK_BUSES, Data, NIC_MODELS, Options, Ova, Plan, Upload};
use kodiak_launch::{Error, POLL_INTERVAL};
use kodiak_node::operator;
use kodiak_node::output::{complain, say};
use kodiak_node::progress::Progress;
use reqwest::StatusCode;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};

use super::proxmox::{self, DiskFile};
use crate::cloud_client::{CloudOptions, Session};
use crate::prompt::Confirmation;

const PIECE: usize = 1 << 20;
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

const EXAMPLES: &str = "Examples:
  kodiak server import web.ova --dry-run
  kodiak server import firewall.ova gateway --network outside --network inside
  kodiak server import 100.conf --disk scsi0=wiki.qcow2 --map-network vmbr0=lan --keep-mac";

/// See `kodiak server import --help`.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Import {
    /// The OVA file or a pipe, or a Proxmox guest's `.conf` file.
    file: PathBuf,
    /// The server's name. Default: the exported machine's.
    name: Option<String>,
    /// The file or block device of a Proxmox guest's disk. Default: a file beside the `.conf` file.
    #[arg(long, value_name = "SLOT=FILE")]
    disk: Vec<DiskFile>,
    /// Show the server and what is not carried over, check that the archive is complete, and import nothing.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    /// Name or id of the flavor. Default: the closest to the machine's CPUs and memory.
    #[arg(long)]
    flavor: Option<String>,
    /// Name or id of a network. Repeat it for each NIC. Default: one NIC on the project's network.
    #[arg(long)]
    network: Vec<String>,
    /// Connect the NICs of an exported network or bridge to a network here. Repeat it for each one. A Proxmox VLAN is
    /// `BRIDGE.TAG`.
    #[arg(long, value_name = "OLD=NEW", value_parser = parse_mapping, conflicts_with_all = ["network", "no_network"])]
    map_network: Vec<(String, String)>,
    /// Keep the MAC address of each NIC. The original machine must be off.
    #[arg(long, conflicts_with = "no_network")]
    keep_mac: bool,
    /// The MAC address of a NIC, if the file has none. Repeat it for each NIC.
    #[arg(long, conflicts_with_all = ["keep_mac", "no_network"])]
    mac: Vec<String>,
    /// Give the server no network interface.
    #[arg(long, conflicts_with = "network")]
    no_network: bool,
    /// The bus of the disks. Default: the machine's if servers have it, or else sata.
    #[arg(long, value_name = "BUS", value_parser = PossibleValuesParser::new(DISK_BUSES.iter().copied()))]
    disk_bus: Option<String>,
    /// The model of the NICs. Default: one that the guest's operating system has a driver for.
    #[arg(long, value_name = "MODEL", value_parser = PossibleValuesParser::new(NIC_MODELS.iter().copied()))]
    nic_model: Option<String>,
    /// Name or id of the disks' volume type. Default: the project's default type.
    #[arg(long, value_name = "TYPE")]
    volume_type: Option<String>,
    /// Make the server highly available.
    #[arg(long)]
    ha: bool,
    /// Print the plan and the server's id as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    cloud: CloudOptions,
}

fn parse_mapping(text: &str) -> Result<(String, String), &'static str> {
    let (old, new) = text.rsplit_once('=').ok_or("write two networks, such as vmbr0=lan")?;
    Ok((old.into(), new.into()))
}

/// Returns when the server is running.
pub fn run(arguments: Import) -> Result<()> {
    operator::runtime()?.block_on(arguments.import())
}

impl Import {
    async fn import(&self) -> Result<()> {
        let (reader, mut ova) = self.open().await?;
        let session = Session::open(&self.cloud).await?;
        let cloud = session.cloud();
        let plan = cloud.plan_import(&mut ova, self.options()).await?;
        let mut result = json!(plan);
        if !self.json {
            say!("{}", describe(&plan));
        } else if !self.dry_run {
            complain(format_args!("{}", describe(&plan)));
        }

        if self.dry_run {
            reader.watch("Checking MiB", ova.verify()).await?;
        } else {
            self.confirmation.ask("The disks will be uploaded, and the server started.")?;
            let imported =
                reader.watch("Uploading MiB", cloud.import_ova(&mut ova, &plan, &*session)).await?;
            complain(format_args!("Creating the volumes and starting {}", plan.name));
            tokio::select! {
                finished = cloud.finish_import(&imported) => finished?,
                _ = tokio::signal::ctrl_c() => {
                    anyhow::bail!("interrupted: once the server runs, delete the images {}-disk*", plan.name)
                }
            }
            result["id"] = imported.server.into();
        }
        if self.json {
            say!("{result:#}");
        } else if self.dry_run && proxmox::is_config(&self.file) {
            say!("Every disk can be read. Nothing was imported.");
        } else if self.dry_run {
            say!("The archive is complete. Nothing was imported.");
        } else {
            say!("{} is running. Open its console in the dashboard to check that it has booted.", plan.name);
        }
        Ok(())
    }

    async fn open(&self) -> Result<(Arc<Reader>, Ova)> {
        proxmox::refuse_backup(&self.file)?;
        if proxmox::is_config(&self.file) {
            let (guest, files) = proxmox::open(&self.file, &self.disk)?;
            let size = files.iter().map(|(length, _)| length).sum();
            let reader = Arc::new(Reader { size, ..Reader::default() });
            let disks =
                files.into_iter().map(|(length, file)| (length, reader.clone().stream(file))).collect();
            return Ok((reader, guest.with_disks(disks)?));
        }

        anyhow::ensure!(
            self.disk.is_empty(),
            "--disk is only for a Proxmox guest, whose file name must end in .conf"
        );
        anyhow::ensure!(
            !self.file.is_dir(),
            "{} is a directory. Name an OVA file, or a Proxmox guest's .conf file",
            self.file.display()
        );
        let file = File::open(&self.file).with_context(|| format!("cannot read {}", self.file.display()))?;
        let reader = Arc::new(Reader { size: file.metadata()?.len(), ..Reader::default() });
        let ova = Ova::open(reader.clone().stream(file)).await?;
        Ok((reader, ova))
    }

    fn options(&self) -> Options {
        let mut options = Options::default();
        options.name = self.name.clone();
        options.flavor = self.flavor.clone();
        options.networks = (self.no_network || !self.network.is_empty()).then(|| self.network.clone());
        options.network_map = self.map_network.clone();
        options.keeps_macs = self.keep_mac;
        options.macs = self.mac.clone();
        options.disk_bus = self.disk_bus.clone();
        options.nic_model = self.nic_model.clone();
        options.volume_type = self.volume_type.clone();
        options.highly_available = self.ha;
        options
    }
}

fn describe(plan: &Plan) -> String {
    let disks: Vec<String> = plan.disks_gib.iter().map(|size| format!("{size} GiB")).collect();
    let mut lines = vec![
        format!("Server    {}", plan.name),
        format!("Flavor    {} ({} vCPU, {} MiB)", plan.flavor, plan.vcpus, plan.memory_mib),
        format!("Firmware  {}", plan.firmware),
        format!("Disks     {} ({})", disks.join(", "), plan.disk_bus),
        format!("NICs      {} ({})", plan.nics, plan.nic_model),
    ];
    lines.extend(plan.changes.first().map(|_| "\nWhat changes:".to_owned()));
    lines.extend(plan.changes.iter().map(|change| format!("  - {change}")));
    lines.join("\n")
}

/// Reads the file on a thread, because a pipe can block.
#[derive(Default)]
struct Reader {
    size: u64,
    position: AtomicU64,
    interrupt: Notify,
}

impl Reader {
    fn stream(self: Arc<Reader>, file: File) -> Data {
        let (pieces, queue) = mpsc::channel(1);
        std::thread::spawn(move || {
            loop {
                let mut piece = Vec::with_capacity(PIECE);
                let read = (&file).take(PIECE as u64).read_to_end(&mut piece);
                if matches!(read, Ok(0)) || pieces.blocking_send(read.map(|_| piece)).is_err() {
                    return;
                }
            }
        });
        let data = stream::unfold((self, queue), |(reader, mut queue)| async move {
            let piece = reader.next_piece(&mut queue).await?;
            Some((piece.map(hyper::body::Bytes::from), (reader, queue)))
        });
        data.boxed()
    }

    async fn next_piece(
        &self,
        queue: &mut mpsc::Receiver<std::io::Result<Vec<u8>>>,
    ) -> Option<Result<Vec<u8>, Error>> {
        let piece = tokio::select! {
            piece = queue.recv() => piece?.map_err(|error| format!("cannot read the file: {error}")),
            () = self.interrupt.notified() => Err("the import was interrupted".to_owned()),
        };
        self.position.fetch_add(piece.as_ref().map_or(0, Vec::len) as u64, Ordering::Relaxed);
        Some(piece.map_err(|message| Error::new(StatusCode::BAD_REQUEST, message)))
    }

    /// Shows the progress. Ctrl-C fails the stream, so that the import deletes its images. A second one stops at once.
    async fn watch<T>(&self, label: &str, import: impl Future<Output = Result<T, Error>>) -> Result<T> {
        let progress = Progress::new(label, 0);
        let show = || progress.set(self.position.load(Ordering::Relaxed) >> 20, self.size >> 20);
        let mut import = Box::pin(import);
        let mut interrupted_twice = Box::pin(async {
            tokio::signal::ctrl_c().await?;
            self.interrupt.notify_one();
            tokio::signal::ctrl_c().await
        });
        loop {
            tokio::select! {
                result = &mut import => {
                    show();
                    progress.finish();
                    return Ok(result?);
                }
                _ = &mut interrupted_twice => anyhow::bail!("interrupted: delete the images of this import"),
                () = tokio::time::sleep(POLL_INTERVAL) => show(),
            }
        }
    }
}

impl Upload for Session {
    fn upload<'a>(&'a self, image: &'a str, size: u64, data: Data) -> BoxFuture<'a, Result<(), Error>> {
        fn failed(error: impl std::fmt::Display) -> Error {
            Error::new(StatusCode::BAD_GATEWAY, format!("the upload failed: {error:#}"))
        }
        Box::pin(async move {
            let client = self.trust().client().map_err(failed)?;
            let request = client
                .put(format!("{}/images/{image}/file", self.endpoint("image")?))
                .header("x-auth-token", self.token())
                .header("content-type", "application/octet-stream")
                .header("x-kodiak-early-refusal", "true")
                .header("content-length", size)
                .body(reqwest::Body::wrap_stream(data))
                .timeout(UPLOAD_TIMEOUT);
            let response = request.send().await.map_err(|error| failed(anyhow::Error::from(error)))?;
            let status = response.status();
            if status.is_success() {
                return Ok(());
            }
            let body: Value = response.json().await.unwrap_or_default();
            Err(body["message"]
                .as_str()
                .map_or_else(|| failed(status), |message| Error::new(status, message)))
        })
    }
}
