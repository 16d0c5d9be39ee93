//! `kodiak lan`: makes floating IPs addresses of the machine's LAN.

use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use ipnet::Ipv4Net;
use kodiak_host::{Host, Lan};
use kodiak_network::Dependencies;
use kodiak_node::config::data;
use kodiak_node::config::endpoints::shell_word;
use kodiak_node::config::host_folder;
use kodiak_node::config::settings::{Settings, host};
use kodiak_node::control_plane::binding;
use kodiak_node::output::say;
use kodiak_node::{operator, process};
use kodiak_service::queue::{Queue, QueueSettings};

const ENABLE: &str = "Examples:
  sudo kodiak lan enable br0 192.168.1.200-192.168.1.239
  sudo kodiak lan enable eno2 10.20.0.10-10.20.0.99 --subnet 10.20.0.0/24 --gateway 10.20.0.1
No other machine or DHCP server may use the range. Its first address is the router's, and the rest are floating IPs.
Run it again to change the range.";
const SERVE: &str = "Example: sudo kodiak lan serve br0 --data /srv/kodiak
It needs CAP_NET_ADMIN. With the package, `kodiak lan enable` starts it as kodiak-lan@INTERFACE.service.";
const UNIT_FILE: &str = "/usr/lib/systemd/system/kodiak-lan@.service";
/// Tells a child that its parent takes care of the helper.
const CHILD: &str = "KODIAK_LAN_CHILD";
const ATTACH_INTERVAL: Duration = Duration::from_secs(2);
/// The subnet of the default project network.
const PRIVATE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 24);

/// See `kodiak lan --help`.
#[derive(Subcommand, Debug)]
pub enum LanCommand {
    /// Take floating IPs from a range of LAN addresses.
    #[command(after_help = ENABLE)]
    Enable {
        /// A Linux bridge or an Ethernet interface.
        interface: String,
        /// Unused addresses, as FIRST-LAST.
        #[arg(value_parser = parse_range)]
        range: (Ipv4Addr, Ipv4Addr),
        /// The LAN's subnet. Default: this machine's subnet that contains the range.
        #[arg(long)]
        subnet: Option<Ipv4Net>,
        /// The LAN's router. Default: this machine's default gateway, if it is in the subnet.
        #[arg(long)]
        gateway: Option<Ipv4Addr>,
        #[command(flatten)]
        place: Place,
    },
    /// Disconnect the LAN. Its floating IPs must have been deleted.
    #[command(after_help = "Example: sudo kodiak lan disable")]
    Disable(Place),
    /// Show the LAN's addresses, and whether it is connected.
    #[command(after_help = "Example: sudo kodiak lan show")]
    Show(Place),
    /// Run the helper that keeps Kodiak connected to the LAN.
    #[command(after_help = SERVE)]
    Serve {
        /// The only interface that the helper connects to.
        interface: String,
        #[command(flatten)]
        place: Place,
    },
}

/// Where the control node's configuration is.
#[derive(Args, Debug)]
pub struct Place {
    /// Data directory. Default: /var/lib/kodiak for root if Kodiak has run there, or else `$XDG_DATA_HOME/kodiak` or
    /// `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
}

pub(super) fn parse_range(text: &str) -> Result<(Ipv4Addr, Ipv4Addr), &'static str> {
    let parse = |(first, last): (&str, &str)| first.trim().parse().ok().zip(last.trim().parse().ok());
    text.split_once('-')
        .and_then(parse)
        .ok_or("write two IPv4 addresses, such as 192.168.1.200-192.168.1.239")
}

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

struct Node {
    folder: PathBuf,
    settings: Settings,
    host: Host,
}

impl Place {
    fn open(&self) -> Result<Node> {
        let packaged = || data::packaged_folder().filter(|_| is_root());
        let folder = data::resolve(&self.data.clone().or_else(packaged).unwrap_or_else(data::default_folder));
        ensure!(
            !host_folder::is_host(&folder),
            "this is a hypervisor host: run `kodiak lan` on its control node"
        );
        let is_new = matches!(folder.join(data::CONFIG).try_exists(), Ok(false));
        ensure!(!is_new, "{} has no node: start Kodiak first, or pass --data", folder.display());
        let settings = Settings::load(&folder.join(data::CONFIG))?;
        let host = Host::with_role(settings.host.clone(), host::host_role(&settings));
        Ok(Node { folder, settings, host })
    }
}

/// Runs the command.
pub fn run(command: LanCommand) -> Result<()> {
    operator::runtime()?.block_on(async {
        match command {
            LanCommand::Enable { interface, range, subnet, gateway, place } => {
                let node = place.open()?;
                let lan = node.host.plan_lan(&interface, range, subnet, gateway).await?;
                node.change(Some(&lan), place.data.is_some()).await
            }
            LanCommand::Disable(place) => {
                let node = place.open()?;
                ensure!(
                    node.host.needs_builtin_ovn() || !matches!(node.host.lan(), Ok(None)),
                    "this node has no LAN: run the command on the control node that runs the built-in OVN"
                );
                node.change(None, place.data.is_some()).await
            }
            LanCommand::Show(place) => place.open()?.show().await,
            LanCommand::Serve { interface, place } => place.open()?.serve(&interface).await,
        }
    })
}

impl Node {
    async fn change(&self, lan: Option<&Lan>, names_folder: bool) -> Result<()> {
        let (before, owner) = (self.host.lan().ok().flatten(), self.folder.metadata()?);
        if is_root() && owner.uid() != 0 {
            // Files that root creates in the data directory would be unreadable for the service.
            let mut child = Command::new("/proc/self/exe");
            child.args(std::env::args_os().skip(1)).env(CHILD, "1").uid(owner.uid()).gid(owner.gid());
            if !names_folder {
                child.arg("--data").arg(&self.folder);
            }
            if !child.status().context("cannot run as the owner of the data directory")?.success() {
                std::process::exit(1);
            }
        } else {
            let (action, interface) =
                lan.map_or(("DisableLan", String::new()), |lan| ("EnableLan", lan.interface.to_owned()));
            kodiak_node::audit::report(&self.settings, action, &interface, self.store(lan).await)?;
        }
        if std::env::var_os(CHILD).is_some() {
            return Ok(());
        }
        let has_unit = is_root() && self.is_packaged();
        if let Some(before) =
            before.filter(|before| has_unit && lan.is_none_or(|lan| lan.interface != before.interface))
        {
            systemctl("disable", &before.interface)?;
        }
        let Some(lan) = lan else {
            say!("The LAN is disconnected. New floating IPs are in {}.", kodiak_host::EXTERNAL_CIDR);
            return Ok(());
        };
        say!("{}", describe(lan));
        if lan.subnet.contains(&PRIVATE) || PRIVATE.contains(&lan.subnet) {
            say!(
                "Warning: the default network `private` uses {PRIVATE}. Its servers cannot talk to that part of the LAN."
            );
        }
        if has_unit {
            return systemctl("enable", &lan.interface);
        }
        say!("Start the helper, unless it is running: {}", self.helper_command(lan));
        Ok(())
    }

    async fn store(&self, lan: Option<&Lan>) -> Result<()> {
        let own =
            self.settings.network.clone().context("this node has no network service: run `kodiak enable`")?;
        let db = binding::open_for_command(&self.settings).await?;
        let queue =
            Queue::open(QueueSettings::default(), db.clone()).await.context("cannot open the queue")?;
        kodiak_network::open(own, Dependencies { db, queue, host: self.host.clone() })
            .await?
            .set_lan(lan)
            .await?;
        Ok(self.host.set_lan(lan).await?)
    }

    fn is_packaged(&self) -> bool {
        let has_systemd = Path::new("/run/systemd/system").exists();
        has_systemd && self.folder == data::resolve(data::SYSTEM.as_ref()) && Path::new(UNIT_FILE).exists()
    }

    fn helper_command(&self, lan: &Lan) -> String {
        if self.is_packaged() {
            return format!("sudo systemctl enable --now kodiak-lan@{}", lan.interface);
        }
        let program = std::env::current_exe().map_or("kodiak".into(), shell_word);
        format!("sudo {program} lan serve {} --data {}", lan.interface, shell_word(&self.folder))
    }

    async fn show(&self) -> Result<()> {
        let lan = self.host.lan()?.context("no LAN is configured: see `kodiak lan enable --help`")?;
        say!("{}", describe(&lan));
        match self.host.is_lan_connected(&lan).await? {
            Some(true) => say!("It is connected."),
            Some(false) => bail!("the LAN is not connected: run `{}`", self.helper_command(&lan)),
            None => {
                say!("No server has started yet. The helper must run by then: {}", self.helper_command(&lan))
            }
        }
        Ok(())
    }

    async fn serve(&self, interface: &str) -> Result<()> {
        process::log();
        tracing::info!(interface, "keeping the LAN connected while servers run");
        let mut last = None;
        loop {
            let problem = self.host.attach_lan(interface).await.err().map(|error| error.to_string());
            if let Some(error) = problem.as_ref().filter(|_| problem != last) {
                tracing::warn!(interface, error, "failed to connect the LAN");
            }
            if problem.is_none() && last.is_some() {
                tracing::info!(interface, "the LAN's problem has cleared");
            }
            last = problem;
            tokio::time::sleep(ATTACH_INTERVAL).await;
        }
    }
}

fn describe(lan: &Lan) -> String {
    let Lan { interface, subnet, first, last, .. } = lan;
    let gateway = lan.gateway.map_or("no gateway".into(), |gateway| format!("gateway {gateway}"));
    format!(
        "Floating IPs are {}-{last} on {interface} ({subnet}, {gateway}). Servers without one use {first}.",
        lan.first_floating()
    )
}

fn systemctl(action: &str, interface: &str) -> Result<()> {
    let unit = format!("kodiak-lan@{interface}.service");
    let status = Command::new("systemctl").args(["--quiet", action, "--now", &unit]).status();
    ensure!(status.context("cannot run systemctl")?.success(), "`systemctl {action} --now {unit}` failed");
    Ok(())
}
