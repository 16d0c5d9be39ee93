//! Shares the LAN's range between the nodes of a cloud with OVN failover.
//!
//! Each node has a provider bridge of its own, and serves the addresses that its OVN chassis handles: the floating IPs of its
//! servers and, on the routers' gateway, the first address. `claims` decides, and `routes` tells the kernel.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use ipnet::Ipv4Net;

use super::arp::{self, Link};
use super::claims::{Claims, Standing, TICK};
use super::isolation::Isolation;
use super::{DEVICE, Lan, routes};
use crate::error::Result;
use crate::namespace::Namespace;
use crate::switch::PROVIDER_MAC;
use crate::{EXTERNAL_GATEWAY, Host};

/// Begins an entry of `ovn-cms-options`, which continues with `FIRST-LAST`: the floating IPs that the host can serve.
pub const FLOATING_RANGE_OPTION: &str = "floating-ips:";
/// The address of a router without networks on the provider network. It responds on the gateway of all routers.
pub const GATEWAY_MARKER: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 82, 1), 30);
/// The same for a router that always lists all gateways. It responds on the preferred one only while a tunnel to another works.
pub const TUNNEL_MARKER: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 82, 9), 30);
/// The active node counts as isolated after this many checks without a response from that router.
const ISOLATION_CHECKS: u32 = 15;
const OFFER_FILE: &str = "live/floating-ips";
/// How often the settings, the devices and the routes are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a muted node renews that, in case the firewall's rules were replaced.
const MUTE_INTERVAL: Duration = Duration::from_secs(2);

/// The work for one LAN, one namespace and one pair of devices.
struct Session<'a> {
    host: &'a Host,
    lan: Lan,
    namespace: Namespace,
    inside: Link,
    outside: Link,
    claims: Claims,
    isolation: Isolation,
    /// When the kernel's ARP was last muted, while it is.
    muted: Option<Instant>,
    /// The checks since [`TUNNEL_MARKER`] last responded.
    silent_checks: u32,
    /// What the kernel serves, and the routing table that it then had.
    applied: (BTreeSet<Ipv4Addr>, String),
}

impl Host {
    /// Serves this node's part of the range for as long as the node runs.
    pub(crate) async fn share_lan(&self) -> Infallible {
        let mut last_problem = None;
        // It outlives a failed command, because a new one would forget that the node was cut off.
        let mut session = None;
        loop {
            let problem = self.share_current_lan(&mut session).await.err().map(|error| error.to_string());
            if let Some(error) = problem.as_ref().filter(|_| problem != last_problem) {
                tracing::warn!(error, "failed to serve the floating IPs on the LAN; retrying");
            }
            last_problem = problem;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns when the LAN, the namespace or one of its devices has changed.
    async fn share_current_lan<'a>(&'a self, kept: &mut Option<Session<'a>>) -> Result<()> {
        if !self.is_complete() {
            return Ok(());
        }
        let Some(lan) = self.lan()?.filter(|_| self.is_on_lan() == Some(true)) else {
            *kept = None;
            return self.offer_floating_ips("").await;
        };
        let offer = format!("{FLOATING_RANGE_OPTION}{}-{}", lan.first_floating(), lan.last);
        let session = match kept.take() {
            Some(session) if session.is_current()? => kept.insert(session),
            _ => kept.insert(Session::open(self, lan).await?),
        };
        session.apply().await?;
        self.offer_floating_ips(&offer).await?;

        while session.is_current()? {
            session.restore_routes().await?;
            session.check_tunnels();
            let began = Instant::now();
            while began.elapsed() < CHECK_INTERVAL {
                tokio::time::sleep(TICK).await;
                session.tick().await?;
            }
        }
        Ok(())
    }

    /// Tells the network service whether this host can serve the floating IPs of its servers.
    async fn offer_floating_ips(&self, offer: &str) -> Result<()> {
        let before = self.offered_floating_ips().unwrap_or_default();
        if before == offer {
            return Ok(());
        }
        let _lock = self.folder().lock().await?;
        self.folder().write(OFFER_FILE, offer)?;
        let configured = self.configure_chassis().await;
        if configured.is_err() {
            self.folder().write(OFFER_FILE, &before)?;
        }
        configured
    }

    /// The interface of the LAN's range, if the helper has not connected this running node with failover to it.
    pub fn missing_lan_interface(&self) -> Option<String> {
        let lan = self.lan().ok().flatten().filter(|_| self.has_ovn_failover())?;
        (self.is_on_lan() == Some(false)).then_some(lan.interface)
    }

    /// Whether this node carries the routers alone, because its tunnels reach no other node.
    pub fn routes_alone(&self) -> bool {
        self.is_isolated() && self.carries_snat()
    }

    /// Whether this node with failover serves the routers' address on the LAN.
    pub fn carries_snat(&self) -> bool {
        let serves =
            |lan: Lan| self.served_addresses().is_ok_and(|served| served.contains(&lan.first.into()));
        self.has_ovn_failover() && self.lan().ok().flatten().is_some_and(serves)
    }

    pub(crate) fn offered_floating_ips(&self) -> Option<String> {
        self.folder().read(OFFER_FILE).ok().flatten().filter(|offer| !offer.is_empty())
    }

    /// The addresses of the range that this node serves. Any process can call it.
    pub(super) fn served_addresses(&self) -> Result<Vec<Ipv4Net>> {
        Ok(routes::inward(&routes::table(&self.namespace()?)?))
    }
}

impl<'a> Session<'a> {
    async fn open(host: &'a Host, lan: Lan) -> Result<Session<'a>> {
        let namespace = host.namespace()?;
        let inside = Link::open(&namespace, "br-ex", PROVIDER_MAC).await?;
        let outside = Link::open(&namespace, DEVICE, lan.mac()).await?;

        let table = routes::table(&namespace)?;
        // Routes from before the device was attached cover the whole range.
        let was_attached = table.lines().any(|route| route.split_whitespace().next() == Some(DEVICE));
        let routed =
            routes::inward(&table).into_iter().filter(|prefix| was_attached && prefix.prefix_len() == 32);
        let adopted = routed.map(|prefix| prefix.addr()).chain(host.holds_ovn_lease().then_some(lan.first));
        let claims = Claims::new(lan.first, lan.last, adopted);
        routes::mute(&namespace, false).await?;
        Ok(Session {
            host,
            lan,
            namespace,
            inside,
            outside,
            claims,
            isolation: Isolation::default(),
            muted: None,
            silent_checks: 0,
            applied: Default::default(),
        })
    }

    fn is_current(&self) -> Result<bool> {
        Ok(self.namespace.member.is_alive()
            && self.inside.is_bound()
            && self.outside.is_bound()
            && self.host.lan()?.as_ref() == Some(&self.lan))
    }

    async fn restore_routes(&mut self) -> Result<()> {
        if routes::table(&self.namespace)? == self.applied.1 { Ok(()) } else { self.apply().await }
    }

    async fn tick(&mut self) -> Result<()> {
        self.listen();
        let standing = self.host.standing();
        self.guard_against_partition(standing.is_in_contact).await?;
        let actions = self.claims.tick(Standing { is_muted: self.muted.is_some(), ..standing });
        if self.claims.served() != self.applied.0 {
            self.apply().await?;
        }
        if !actions.take.is_empty() {
            routes::take(&self.namespace, &actions.take).await?;
        }
        for address in actions.announce {
            self.outside.ask(address, address);
        }
        for address in actions.probe {
            match address == self.lan.first {
                true => self.probe_marker(GATEWAY_MARKER),
                false => self.inside.ask(EXTERNAL_GATEWAY, address),
            }
        }
        if actions.recompute {
            // A busy controller must not hold up the probes.
            let host = self.host.clone();
            tokio::spawn(async move {
                if let Err(error) = host.command_controller("recompute").await {
                    tracing::warn!(%error, "failed to make ovn-controller recompute its flows");
                }
            });
        }
        Ok(())
    }

    async fn guard_against_partition(&mut self, is_in_contact: bool) -> Result<()> {
        let precautions = self.isolation.tick(is_in_contact);
        if precautions.probes_lan {
            self.outside.ask(Ipv4Addr::UNSPECIFIED, self.lan.gateway.unwrap_or(self.lan.first));
        }
        if precautions.probes_addresses {
            self.claims.served().into_iter().for_each(|it| self.outside.ask(Ipv4Addr::UNSPECIFIED, it));
        }

        let is_current = self.muted.is_none_or(|since| since.elapsed() < MUTE_INTERVAL);
        if precautions.is_muted == self.muted.is_some() && is_current {
            return Ok(());
        }
        if self.muted.is_none() {
            tracing::warn!(
                "this node reaches neither the database nor the LAN, and pauses its ARP until it does"
            );
        }
        routes::mute(&self.namespace, precautions.is_muted).await?;
        self.muted = precautions.is_muted.then(Instant::now);
        Ok(())
    }

    fn probe_marker(&self, marker: Ipv4Net) {
        // OVN responds for a router's own address only to its subnet.
        self.inside.ask(Ipv4Addr::from_bits(marker.addr().to_bits() + 1), marker.addr());
    }

    /// Finds out whether no node can be the gateway, because no tunnel between them works.
    fn check_tunnels(&mut self) {
        if self.host.drives_routers() && !self.host.hears_other_gateway() {
            self.probe_marker(TUNNEL_MARKER);
            self.silent_checks = self.silent_checks.saturating_add(1);
        } else {
            self.silent_checks = 0;
        }
        if self.silent_checks > ISOLATION_CHECKS {
            self.host.note_isolation();
        }
    }

    fn listen(&mut self) {
        for packet in
            self.inside.received().filter(|packet| packet.is_reply || packet.sender == packet.target)
        {
            if packet.sender == GATEWAY_MARKER.addr() {
                self.claims.confirm(self.lan.first);
            } else if packet.sender == TUNNEL_MARKER.addr() {
                self.silent_checks = 0;
            } else if packet.sender != self.lan.first {
                self.claims.confirm(packet.sender);
            }
        }
        let own = self.lan.mac();
        for packet in self.outside.received().filter(|packet| packet.sender_mac != own) {
            let is_other_node = packet.sender_mac.starts_with(&arp::NODE_MAC_PREFIX);
            // Any other packet may come from this machine or its guests, which a partition does not cut off.
            if is_other_node
                || Some(packet.sender) == self.lan.gateway
                || self.applied.0.contains(&packet.target)
            {
                self.isolation.hear_lan();
            }
            if !is_other_node {
                continue;
            }
            if packet.sender.is_unspecified() {
                self.claims.defend(packet.target);
            }
            self.claims.contest(packet.sender);
            if packet.sender == self.lan.first {
                self.host.note_other_gateway();
            }
        }
    }

    async fn apply(&mut self) -> Result<()> {
        let served = self.claims.served();
        routes::apply(&self.namespace, &self.lan, &served, &routes::table(&self.namespace)?).await?;
        let gained: Vec<Ipv4Addr> = served.difference(&self.applied.0).copied().collect();
        let lost: Vec<Ipv4Addr> = self.applied.0.difference(&served).copied().collect();
        if !gained.is_empty() || !lost.is_empty() {
            tracing::info!(?gained, ?lost, "this node's addresses on the LAN have changed");
        }
        self.applied = (served, routes::table(&self.namespace)?);
        if lost.is_empty() { Ok(()) } else { routes::forget_connections(&self.namespace, &lost).await }
    }
}
