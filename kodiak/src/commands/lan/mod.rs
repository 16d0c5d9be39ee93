//! `kodiak lan`: puts servers or their floating IPs on the machine's LAN.

mod helper;

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Subcommand};
use ipnet::Ipv4Net;
use kodiak_host::{Host, Lan, Role};
use kodiak_network::{Dependencies, Networks};
use kodiak_node::config::data;
use kodiak_node::config::endpoints::shell_word;
use kodiak_node::config::host_folder;
use kodiak_node::config::settings::{Settings, host};
use kodiak_node::control_plane::binding;
use kodiak_node::operator;
use kodiak_node::output::{complain, say};
use kodiak_service::queue::{Queue, QueueSettings};

const ATTACH: &str = "Example: sudo kodiak lan attach eno1
Run it on each machine that runs servers. The first run on a control node creates the network `lan`. The interface keeps its
addresses and routes.";
const ENABLE: &str = "Examples:
  sudo kodiak lan enable br0 192.168.1.200-192.168.1.239
  sudo kodiak lan enable eno2 10.20.0.10-10.20.0.99 --subnet 10.20.0.0/24 --gateway 10.20.0.1
No other machine or DHCP server may use the range. Its first address is the router's, and the rest are floating IPs.
Run it again to change the range.";
const SERVE: &str = "Example: sudo kodiak lan serve br0 --data /srv/kodiak
It needs CAP_NET_ADMIN. With the package, `kodiak lan attach` or `enable` starts it as kodiak-lan@INTERFACE.service.";
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const UNIT_FILE: &str = "/usr/lib/systemd/system/kodiak-lan@.service";
/// Tells a child that its parent takes care of the helper.
const CHILD: &str = "KODIAK_LAN_CHILD";
/// The subnet of the default project network.
const PRIVATE: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 24);

/// See `kodiak lan --help`.
#[derive(Subcommand, Debug)]
pub enum LanCommand {
    /// Let servers on this machine be directly on the LAN, with its DHCP server and its VLANs.
    #[command(after_help = ATTACH)]
    Attach {
        /// A Linux bridge or an Ethernet interface.
        interface: String,
        /// The subnet of the new network. Default: that of the interface.
        #[arg(long)]
        subnet: Option<Ipv4Net>,
        /// The router of the new network. Default: this machine's default gateway, if it is in the subnet.
        #[arg(long)]
        gateway: Option<Ipv4Addr>,
        #[command(flatten)]
        place: Place,
    },
    /// Undo `kodiak lan attach`. This machine's servers on the LAN lose their connection.
    #[command(after_help = "Example: sudo kodiak lan detach")]
    Detach(Place),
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
    /// Undo `kodiak lan enable`. The LAN's floating IPs must have been deleted.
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

/// Where the machine's configuration is.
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

/// A control node or a joined host.
struct Machine {
    folder: PathBuf,
    /// Whether the command line has named the folder.
    names_folder: bool,
    /// `None` on a joined host.
    settings: Option<Settings>,
    host: Host,
}

impl Place {
    fn open(&self) -> Result<Machine> {
        let packaged = || data::packaged_folder().filter(|_| is_root());
        let folder = data::resolve(&self.data.clone().or_else(packaged).unwrap_or_else(data::default_folder));
        let names_folder = self.data.is_some();
        if host_folder::is_host(&folder) {
            // The helper needs no name.
            let host = Host::with_role(host_folder::load(&folder)?.host, Role::Joined(String::new()));
            return Ok(Machine { folder, names_folder, settings: None, host });
        }

        let is_new = matches!(folder.join(data::CONFIG).try_exists(), Ok(false));
        ensure!(!is_new, "{} has no node: start Kodiak first, or pass --data", folder.display());
        let settings = Settings::load(&folder.join(data::CONFIG))?;
        let host = Host::with_role(settings.host.clone(), host::host_role(&settings));
        Ok(Machine { folder, names_folder, settings: Some(settings), host })
    }
}

/// Runs the command.
pub fn run(command: LanCommand) -> Result<()> {
    operator::runtime()?.block_on(async {
        match command {
            LanCommand::Attach { interface, subnet, gateway, place } => {
                place.open()?.attach(&interface, subnet, gateway).await
            }
            LanCommand::Detach(place) => place.open()?.detach().await,
            LanCommand::Enable { interface, range, subnet, gateway, place } => {
                let node = place.open()?;
                node.control_node()?;
                let lan = node.host.plan_lan(&interface, range, subnet, gateway).await?;
                node.set_range(Some(&lan)).await
            }
            LanCommand::Disable(place) => {
                let node = place.open()?;
                node.control_node()?;
                ensure!(
                    node.host.needs_builtin_ovn() || !matches!(node.host.lan(), Ok(None)),
                    "this node has no LAN: run the command on the control node that runs the built-in OVN"
                );
                node.set_range(None).await
            }
            LanCommand::Show(place) => place.open()?.show().await,
            LanCommand::Serve { interface, place } => helper::serve(&place.open()?.host, &interface).await,
        }
    })
}

/// The interfaces that need a helper.
pub(super) fn interfaces(host: &Host) -> BTreeSet<String> {
    let floating = host.lan().ok().flatten().map(|lan| lan.interface);
    floating.into_iter().chain(host.trunk().ok().flatten().map(|trunk| trunk.interface)).collect()
}

impl Machine {
    fn control_node(&self) -> Result<&Settings> {
        self.settings.as_ref().context("this is a hypervisor host: run `kodiak lan` on its control node")
    }

    /// Runs `store` as the owner of the data directory, and then enables the helpers' units.
    ///
    /// Returns false in the child that does this for root, because the parent prints the result.
    async fn change(&self, store: impl Future<Output = Result<()>>) -> Result<bool> {
        let (before, owner) = (interfaces(&self.host), self.folder.metadata()?);
        if is_root() && owner.uid() != 0 {
            // Files that root creates in the data directory would be unreadable for the service.
            let mut child = Command::new("/proc/self/exe");
            child.args(std::env::args_os().skip(1)).env(CHILD, "1").uid(owner.uid()).gid(owner.gid());
            if !self.names_folder {
                child.arg("--data").arg(&self.folder);
            }
            if !child.status().context("cannot run as the owner of the data directory")?.success() {
                std::process::exit(1);
            }
        } else {
            store.await?;
        }
        if std::env::var_os(CHILD).is_some() {
            return Ok(false);
        }

        if self.has_units() {
            let after = interfaces(&self.host);
            before.difference(&after).try_for_each(|interface| systemctl("disable", interface))?;
            after.iter().try_for_each(|interface| systemctl("enable", interface))?;
        }
        Ok(true)
    }

    async fn audited(&self, interface: Option<&str>, change: impl Future<Output = Result<()>>) -> Result<()> {
        let action = if interface.is_some() { "EnableLan" } else { "DisableLan" };
        match &self.settings {
            Some(settings) => {
                kodiak_node::audit::report(settings, action, interface.unwrap_or_default(), change.await)
            }
            None => change.await,
        }
    }

    async fn networks(&self, settings: &Settings) -> Result<Networks> {
        let own =
            settings.network.clone().context("this node has no network service: run `kodiak enable`")?;
        let db = binding::open_for_command(settings).await?;
        let queue =
            Queue::open(QueueSettings::default(), db.clone()).await.context("cannot open the queue")?;
        Ok(kodiak_network::open(own, Dependencies { db, queue, host: self.host.clone() }).await?)
    }

    async fn attach(
        &self,
        interface: &str,
        subnet: Option<Ipv4Net>,
        gateway: Option<Ipv4Addr>,
    ) -> Result<()> {
        let is_described = subnet.is_some() || gateway.is_some();
        ensure!(self.settings.is_some() || !is_described, "give --subnet and --gateway on the control node");
        let (trunk, mut facts) = self.host.plan_trunk(interface).await?;
        facts.subnet = subnet.map(|subnet| subnet.trunc()).or(facts.subnet);
        facts.is_gateway_named = gateway.is_some();
        facts.gateway =
            gateway.or(facts.gateway.filter(|it| facts.subnet.is_some_and(|subnet| subnet.contains(it))));

        let before = self.host.trunk().ok().flatten();
        let store = async {
            let Some(settings) = &self.settings else { return Ok(self.host.set_trunk(Some(&trunk)).await?) };
            let networks = self.networks(settings).await?;
            networks.ensure_lan_network(&facts).await?;
            self.host.set_trunk(Some(&trunk)).await?;
            if self.host.is_trunk_connected(&trunk).is_some() {
                wait_until_known(&networks).await;
            }
            Ok(())
        };
        if !self.change(self.audited(Some(interface), store)).await? {
            return Ok(());
        }
        if let Some(before) = before.filter(|before| *before != trunk && is_root()) {
            before.disconnect().await?;
        }
        say!("Servers on this machine can now be on the LAN of {interface}. Attach the other machines too.");
        say!("To launch one: kodiak launch IMAGE NAME --network lan");
        self.advise_helper(interface);
        Ok(())
    }

    async fn detach(&self) -> Result<()> {
        let before = self.host.trunk();
        if matches!(before, Ok(None)) {
            say!("This machine is not attached to the LAN, so nothing has changed.");
            return Ok(());
        }
        let before = before.ok().flatten();
        if !self.change(self.audited(None, async { Ok(self.host.set_trunk(None).await?) })).await? {
            return Ok(());
        }
        // Otherwise the helper does this.
        if let Some(before) = before.filter(|_| is_root()) {
            before.disconnect().await?;
        }
        say!("Servers on this machine are no longer on the LAN. `kodiak status` names any that are cut off.");
        Ok(())
    }

    async fn set_range(&self, lan: Option<&Lan>) -> Result<()> {
        let was_enabled = !matches!(self.host.lan(), Ok(None));
        let store = async {
            self.networks(self.control_node()?).await?.set_lan(lan).await?;
            Ok(self.host.set_lan(lan).await?)
        };
        if !self.change(self.audited(lan.map(|lan| lan.interface.as_str()), store)).await? {
            return Ok(());
        }

        let Some(lan) = lan else {
            let state = if was_enabled { "The LAN is disconnected" } else { "This node had no LAN range" };
            say!("{state}. New floating IPs are in {}.", kodiak_host::EXTERNAL_CIDR);
            return Ok(());
        };
        say!("{}", describe(lan));
        if self.host.has_ovn_failover() {
            say!("Give every other control node the same range.");
        }
        if lan.subnet.contains(&PRIVATE) || PRIVATE.contains(&lan.subnet) {
            say!(
                "Warning: the default network `private` uses {PRIVATE}. Its servers cannot talk to that part of the LAN."
            );
        }
        self.advise_helper(&lan.interface);
        Ok(())
    }

    fn advise_helper(&self, interface: &str) {
        if !self.has_units() {
            say!("Start the helper, unless it is running: {}", self.helper_command(interface));
        }
    }

    fn has_units(&self) -> bool {
        is_root() && self.is_packaged()
    }

    fn is_packaged(&self) -> bool {
        let has_systemd = Path::new("/run/systemd/system").exists();
        has_systemd && self.folder == data::resolve(data::SYSTEM.as_ref()) && Path::new(UNIT_FILE).exists()
    }

    fn helper_command(&self, interface: &str) -> String {
        if self.is_packaged() {
            return format!("sudo systemctl enable --now kodiak-lan@{interface}");
        }
        let program = std::env::current_exe().map_or("kodiak".into(), shell_word);
        format!("sudo {program} lan serve {interface} --data {}", shell_word(&self.folder))
    }

    async fn show(&self) -> Result<()> {
        let (lan, trunk) = (self.host.lan()?, self.host.trunk()?);
        ensure!(lan.is_some() || trunk.is_some(), "no LAN is configured: see `kodiak lan --help`");
        if let Some(trunk) = trunk {
            say!("Servers can be directly on the LAN of {}.", trunk.interface);
            self.show_state(&trunk.interface, self.host.is_trunk_connected(&trunk))?;
        } else {
            complain(format_args!(
                "Servers here cannot be directly on the LAN. `kodiak lan attach` allows that."
            ));
        }
        if let Some(lan) = lan {
            say!("{}", describe(&lan));
            self.show_state(&lan.interface, self.host.is_lan_connected(&lan).await?)?;
        }
        Ok(())
    }

    fn show_state(&self, interface: &str, is_connected: Option<bool>) -> Result<()> {
        let command = self.helper_command(interface);
        match is_connected {
            Some(true) => say!("It is connected."),
            Some(false) => {
                bail!("the LAN is not connected: run `{command}`, and check the link of {interface}")
            }
            None => say!("No server has started yet. The helper must run by then: {command}"),
        }
        Ok(())
    }
}

/// A running host takes some seconds to report the LAN, and until then a launch on it is refused.
async fn wait_until_known(networks: &Networks) {
    let known = async {
        while !matches!(networks.knows_host_on_lan().await, Ok(true)) {
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    };
    if tokio::time::timeout(REPORT_TIMEOUT, known).await.is_err() {
        complain(format_args!("Warning: this machine has not reported the LAN yet. Check that Kodiak runs."));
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
