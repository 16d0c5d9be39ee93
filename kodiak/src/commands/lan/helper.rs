//! `kodiak lan serve`: the privileged process that keeps one interface connected to the host's namespace.

use std::time::{Duration, Instant};

use anyhow::Result;
use kodiak_host::{Host, KernelEvents, Trunk};
use kodiak_node::process;

const INTERVAL: Duration = Duration::from_secs(2);
/// A check starts several programs. While nothing changes, a slow machine waits this many times as long as the last check took.
const IDLE_FACTOR: u32 = 30;
const MAX_IDLE: Duration = Duration::from_secs(60);

struct Helper<'a> {
    host: &'a Host,
    interface: &'a str,
    trunk: Option<Trunk>,
    /// See [`Host::connect_trunk`].
    applied: String,
    /// See [`Host::connect_underlay`].
    underlay: Option<String>,
}

pub async fn serve(host: &Host, interface: &str) -> Result<()> {
    process::log();
    tracing::info!(interface, "keeping the LAN connected while servers run");
    let mut helper = Helper { host, interface, trunk: None, applied: String::new(), underlay: None };
    let rule_changes = KernelEvents::nftables();
    let mut last = None;
    loop {
        let (fingerprint, started) = (host.lan_fingerprint(interface), Instant::now());
        let problem = helper.connect().await.err().map(|error| error.to_string());
        if let Some(error) = problem.as_ref().filter(|_| problem != last) {
            tracing::warn!(interface, error, "failed to connect the LAN");
        }
        if problem.is_none() && last.is_some() {
            tracing::info!(interface, "the LAN's problem has cleared");
        }
        last = problem;

        let due = Instant::now() + (started.elapsed() * IDLE_FACTOR).min(MAX_IDLE);
        let is_unchanged = || !rule_changes.take() && host.lan_fingerprint(interface) == fingerprint;
        tokio::time::sleep(INTERVAL).await;
        while is_unchanged() && last.is_none() && Instant::now() < due {
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

impl Helper<'_> {
    /// A failure of the trunk does not keep floating IPs from working, nor the reverse.
    async fn connect(&mut self) -> kodiak_host::Result<()> {
        let trunk = self.connect_trunk().await;
        let has_range = !matches!(self.host.lan(), Ok(lan) if lan.as_ref().is_none_or(|it| it.interface != self.interface));
        if has_range || self.trunk.is_none() {
            self.host.attach_lan(self.interface).await?;
        }
        trunk
    }

    async fn connect_trunk(&mut self) -> kodiak_host::Result<()> {
        let wanted = self.host.trunk()?.filter(|trunk| trunk.interface == self.interface);
        if let Some(former) = self.trunk.as_ref().filter(|_| wanted.is_none()) {
            former.disconnect().await?;
        }
        self.trunk = wanted;
        let Some(trunk) = &self.trunk else { return Ok(()) };
        let guests = self.host.connect_trunk(trunk, &mut self.applied).await;
        guests.and(self.host.connect_underlay(trunk, &mut self.underlay).await)
    }
}
