//! Shares the LAN's range between the nodes of a cloud with OVN failover.
//!
//! Each node has a provider bridge of its own, and serves the addresses that its OVN chassis handles: the floating IPs of its
//! servers and, on the routers' gateway, the first address. `claims` decides, and `routes` tells the kernel.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use ipnet::{IpNet, Ipv4Net};

use super::arp::{self, Link};
use super::claims::{Claims, TICK};
use super::{DEVICE, Lan, routes};
use crate::error::Result;
use crate::namespace::Namespace;
use crate::switch::PROVIDER_MAC;
use crate::{EXTERNAL_GATEWAY, Host};

/// Begins an entry of `ovn-cms-options`, which continues with `FIRST-LAST`: the floating IPs that the host can serve.
pub const FLOATING_RANGE_OPTION: &str = "floating-ips:";
/// The address of a router without networks on the provider network. It responds on the gateway of all routers.
pub const GATEWAY_MARKER: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 82, 1), 30);
/// OVN responds for a router's own address only to its subnet.
const MARKER_NEIGHBOUR: Ipv4Addr = Ipv4Addr::new(169, 254, 82, 2);
const OFFER_FILE: &str = "live/floating-ips";
/// How often the settings, the devices and the routes are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The work for one LAN, one namespace and one pair of devices.
struct Session<'a> {
    host: &'a Host,
    lan: Lan,
    namespace: Namespace,
    inside: Link,
    outside: Link,
    claims: Claims,
    /// What the kernel serves, and the routing table that it then had.
    applied: (BTreeSet<Ipv4Addr>, String),
}

impl Host {
    /// Serves this node's part of the range for as long as the node runs.
    pub(crate) async fn share_lan(&self) -> Infallible {
        let mut last_problem = None;
        loop {
            let problem = self.share_current_lan().await.err().map(|error| error.to_string());
            if let Some(error) = problem.as_ref().filter(|_| problem != last_problem) {
                tracing::warn!(error, "failed to serve the floating IPs on the LAN; retrying");
            }
            last_problem = problem;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns when the LAN, the namespace or one of its devices has changed.
    async fn share_current_lan(&self) -> Result<()> {
        if !self.is_complete() {
            return Ok(());
        }
        let Some(lan) = self.lan()?.filter(|_| self.is_on_lan() == Some(true)) else {
            return self.offer_floating_ips("").await;
        };
        let offer = format!("{FLOATING_RANGE_OPTION}{}-{}", lan.first_floating(), lan.last);
        let mut session = Session::open(self, lan).await?;
        session.tick().await?;
        self.offer_floating_ips(&offer).await?;

        while session.is_current()? {
            session.restore_routes().await?;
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

    pub(crate) fn offered_floating_ips(&self) -> Option<String> {
        self.folder().read(OFFER_FILE).ok().flatten().filter(|offer| !offer.is_empty())
    }

    /// The addresses of the range that this node serves. Any process can call it.
    pub(super) fn served_addresses(&self) -> Result<Vec<Ipv4Net>> {
        Ok(routes::inward(&routes::table(&self.namespace()?)?))
    }

    pub(crate) fn is_in_lan_range(&self, address: SocketAddr) -> Result<bool> {
        let range = self.lan()?.map(|lan| IpAddr::V4(lan.first_floating())..=IpAddr::V4(lan.last));
        Ok(range.is_some_and(|range| range.contains(&address.ip())))
    }

    /// Whether this is a floating IP on the LAN that this node reaches as any other computer does.
    pub(crate) fn is_served_elsewhere(&self, address: SocketAddr) -> Result<bool> {
        let is_here = |prefix: &Ipv4Net| IpNet::V4(*prefix).contains(&address.ip());
        Ok(self.shares_lan()
            && self.is_in_lan_range(address)?
            && !self.served_addresses()?.iter().any(is_here))
    }
}

impl<'a> Session<'a> {
    async fn open(host: &'a Host, lan: Lan) -> Result<Session<'a>> {
        let namespace = host.namespace()?;
        let inside = Link::open(&namespace, "br-ex", PROVIDER_MAC).await?;
        let outside = Link::open(&namespace, DEVICE, lan.mac()).await?;

        let table = routes::table(&namespace)?;
        let routed = routes::inward(&table).into_iter().filter(|prefix| prefix.prefix_len() == 32);
        let adopted = routed.map(|prefix| prefix.addr()).chain(host.holds_ovn_lease().then_some(lan.first));
        let claims = Claims::new(lan.first, lan.last, adopted);
        Ok(Session { host, lan, namespace, inside, outside, claims, applied: Default::default() })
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
        let actions = self.claims.tick(self.host.standing());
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
                true => self.inside.ask(MARKER_NEIGHBOUR, GATEWAY_MARKER.addr()),
                false => self.inside.ask(EXTERNAL_GATEWAY, address),
            }
        }
        Ok(())
    }

    fn listen(&mut self) {
        for packet in
            self.inside.received().filter(|packet| packet.is_reply || packet.sender == packet.target)
        {
            if packet.sender == GATEWAY_MARKER.addr() {
                self.claims.confirm(self.lan.first);
            } else if packet.sender != self.lan.first {
                self.claims.confirm(packet.sender);
            }
        }
        let own = self.lan.mac();
        let is_other_node = |mac: [u8; 6]| mac != own && mac.starts_with(&arp::NODE_MAC_PREFIX);
        for packet in self.outside.received().filter(|packet| is_other_node(packet.sender_mac)) {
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
