//! `kodiak host join`.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use kodiak_auth::Secret;
use kodiak_compute::{Driver, HostClient, HostSettings, HostToken, join_host};
use kodiak_host::Backend;
use kodiak_node::config::data;
use kodiak_node::config::host_folder::{self, CONFIG, CREDENTIALS, JOINING};
use kodiak_node::operator;
use kodiak_node::output::say;
use toml::{Table, Value};

const EXAMPLES: &str = "Examples:
  KODIAK_TOKEN=kodiakhost1-… kodiak host join --data /var/lib/kodiak
  KODIAK_TOKEN=kodiakhost1-… kodiak host join --zone rack2 --address 10.0.0.12 --set reserved_memory=4096
Next, run `kodiak up` with the same --data. If the join fails or is interrupted, run the command again.
A host that was removed joins again with a new token, and keeps its settings.";

/// See [`super::HostCommand::Join`].
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Join {
    /// Data directory. Default: `$XDG_DATA_HOME/kodiak` or `~/.local/share/kodiak`.
    #[arg(long, env = "KODIAK_DATA")]
    data: Option<PathBuf>,
    /// Token from `kodiak host token` on a control node. Required. Other users can read command lines, so prefer the
    /// environment variable.
    // Not parsed by clap, whose errors print the value.
    #[arg(long, env = "KODIAK_TOKEN", hide_env_values = true, allow_hyphen_values = true, value_parser = secret)]
    token: Option<Secret>,
    /// How guests run: kvm, qemu (emulated) or xen. Default: kvm if it works on this machine, else qemu.
    #[arg(long)]
    driver: Option<String>,
    /// The host's availability zone. Default: nova.
    #[arg(long)]
    zone: Option<String>,
    /// This machine's IPv4 address for Geneve or VXLAN traffic. Default: the one from which it reaches the gateway.
    #[arg(long)]
    address: Option<Ipv4Addr>,
    /// Set any key of host.toml, such as `host.backend=linuxbridge`. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
}

fn secret(text: &str) -> Result<Secret, Infallible> {
    Ok(Secret::new(text))
}

impl Join {
    /// The flags on top of an earlier configuration.
    fn apply(&self, table: &mut Table) -> Result<()> {
        let address = self.address.map(|address| address.to_string());
        let flags = [
            ("hypervisor.driver", &self.driver),
            ("availability_zone", &self.zone),
            ("host.tunnel_address", &address),
        ];
        for assignment in &self.set {
            let parts = assignment.split_once('=');
            let (key, text) = parts.with_context(|| format!("--set {assignment} is not KEY=VALUE"))?;
            let is_repeated = flags.iter().any(|(name, value)| *name == key && value.is_some());
            ensure!(!is_repeated, "{key} is set by both --set and another flag");
            set(table, key, text.parse().unwrap_or_else(|_| Value::from(text)))?;
        }
        for (key, value) in flags {
            if let Some(value) = value {
                set(table, key, Value::from(value.as_str()))?;
            }
        }
        Ok(())
    }

    fn settings(&self, data: &Path, token: &HostToken) -> Result<HostSettings> {
        let path = data.join(CONFIG);
        let mut table = Table::new();
        if path.exists() {
            let text =
                std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
            table = text.parse().with_context(|| format!("cannot parse {}", path.display()))?;
        }
        self.apply(&mut table)?;
        let has_driver = table.get("hypervisor").is_some_and(|section| section.get("driver").is_some());
        let mut settings: HostSettings = table.try_into().context("invalid host settings")?;
        if !has_driver && operator::runtime()?.block_on(kodiak_host::probe_kvm()) {
            settings.hypervisor.driver = Driver::Kvm;
        }
        let network = &mut settings.host;
        let has_tunnels = network.backend != Backend::Openflow
            && network.system.as_ref().is_none_or(|system| system.run_controller);
        if has_tunnels && network.tunnel_address.is_none() && settings.hypervisor.driver != Driver::Test {
            let found = token.gateways.iter().find_map(|gateway| source_address(gateway));
            let advice = "cannot find this machine's IPv4 address for traffic between hosts: pass --address";
            network.tunnel_address = Some(found.context(advice)?);
        }
        let mut resolved = settings.clone();
        resolved.resolve_paths(data);
        host_folder::check(&resolved, &token.name).context("invalid host settings")?;
        Ok(settings)
    }

    fn changes_settings(&self) -> bool {
        self.driver.is_some() || self.zone.is_some() || self.address.is_some() || !self.set.is_empty()
    }
}

/// Sets a dotted key.
fn set(table: &mut Table, key: &str, value: Value) -> Result<()> {
    let Some((first, rest)) = key.split_once('.') else {
        table.insert(key.to_owned(), value);
        return Ok(());
    };
    match table.entry(first).or_insert_with(|| Value::Table(Table::new())) {
        Value::Table(section) => set(section, rest, value),
        _ => bail!("cannot set {key}: {first} is not a section"),
    }
}

/// Connecting a UDP socket chooses a route and sends nothing.
fn source_address(gateway: &str) -> Option<Ipv4Addr> {
    let gateway = gateway.to_socket_addrs().ok()?.find(SocketAddr::is_ipv4)?;
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect(gateway).ok()?;
    match socket.local_addr().ok()?.ip() {
        IpAddr::V4(address) if !address.is_loopback() => Some(address),
        _ => None,
    }
}

fn mark(data: &Path) -> Result<()> {
    ensure!(
        !data.join(data::CONFIG).exists() && !data.join("cluster").exists(),
        "{} belongs to a store or a cluster node: choose another directory with --data",
        data.display()
    );
    data::make_folder(data)?;
    data::write_secret(&data.join(JOINING), b"")
}

/// Marks the data folder if the command line that clap has rejected is a join.
pub fn mark_rejected_join() {
    if let Some(data) = data::folder_of_rejected(["host", "join"]) {
        // The usage error is what gets reported.
        let _ = mark(&data);
    }
}

/// The configuration gets its name last: until then the same command may be repeated.
pub fn run(arguments: Join) -> Result<()> {
    let data = data::resolve(&arguments.data.clone().unwrap_or_else(data::default_folder));
    mark(&data)?;
    ensure!(
        cfg!(feature = "libvirt"),
        "this build has no libvirt support, so it cannot run a hypervisor host"
    );
    let missing = "missing token: set KODIAK_TOKEN to the token from `kodiak host token`";
    let token: HostToken = arguments.token.as_ref().context(missing)?.expose().parse()?;
    let (name, shown) = (&token.name, data.display());
    let busy = || {
        format!("another process is using {shown}: stop it with `kodiak down --keep-guests --data {shown}`")
    };
    let _lock = host_folder::lock(&data)?.with_context(busy)?;
    let known = HostClient::open(&data.join(CREDENTIALS)).ok().map(|client| client.name().to_owned());
    if let Some(known) = known.filter(|known| known != name) {
        bail!(
            "{shown} belongs to host {known}, but the token is for {name}: choose another directory with --data"
        );
    }
    let settings = arguments.settings(&data, &token)?;
    let text = toml::to_string_pretty(&settings).context("cannot write the configuration")?;
    // Written before the token is used up, so that a full disk fails the join while it can be repeated.
    data::write_secret(
        &data.join(JOINING),
        format!("# The configuration of a Kodiak hypervisor host.\n{text}").as_bytes(),
    )?;
    operator::runtime()?.block_on(join_host(&token, &data.join(CREDENTIALS))).context("cannot join")?;
    finish(&data, arguments.changes_settings())?;
    let driver = format!("{:?}", settings.hypervisor.driver).to_lowercase();
    say!("Host {name} has joined, with the {driver} driver. Start it: kodiak up --data {shown}");
    Ok(())
}

/// An earlier configuration keeps its comments unless it has to change.
fn finish(data: &Path, has_changed: bool) -> Result<()> {
    let (draft, config) = (data.join(JOINING), data.join(CONFIG));
    let done = match config.exists() && !has_changed {
        true => std::fs::remove_file(draft),
        false => std::fs::rename(draft, &config),
    };
    let synced = done.and_then(|()| std::fs::File::open(data)?.sync_all());
    synced.with_context(|| format!("cannot write {}", config.display()))
}
