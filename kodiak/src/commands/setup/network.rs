//! This machine's IPv4 addresses, and which others of its LAN are in use.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};
use ipnet::Ipv4Net;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::account::{capture, tool};
use super::plan::Range;

/// The kernel repeats an ARP request after a second, so this covers one lost packet.
const ARP_TIMEOUT: Duration = Duration::from_millis(1300);
/// Each probe takes an entry in the kernel's neighbour table, which by default has 1024.
const MAX_PROBES: usize = 256;
/// The discard service.
const PROBE_PORT: u16 = 9;

/// An address of this machine.
#[derive(Clone, Debug)]
pub struct Interface {
    pub name: String,
    /// The address with the length of its prefix.
    pub address: Ipv4Net,
    /// It has a limited lifetime, as from DHCP.
    pub is_dynamic: bool,
}

impl Interface {
    /// Whether another machine of this LAN could have the address.
    pub fn has_neighbour(&self, address: Ipv4Addr) -> bool {
        self.address.network() < address && address < self.address.broadcast()
    }
}

#[derive(Deserialize)]
struct Link {
    #[serde(default)]
    ifname: String,
    #[serde(default)]
    addr_info: Vec<Assigned>,
}

#[derive(Deserialize)]
struct Assigned {
    local: Option<Ipv4Addr>,
    #[serde(default)]
    prefixlen: u8,
    #[serde(default)]
    dynamic: bool,
}

#[derive(Deserialize)]
struct Route {
    dev: Option<String>,
    gateway: Option<Ipv4Addr>,
    prefsrc: Option<Ipv4Addr>,
}

#[derive(Deserialize)]
struct Neighbour {
    dst: Ipv4Addr,
    lladdr: Option<String>,
}

fn ip<T: DeserializeOwned>(arguments: &[&str]) -> Result<Vec<T>> {
    let text = capture(tool("ip").args(["-4", "-json"]).args(arguments));
    let text = text.context("cannot read the network's settings with `ip`, from the package iproute2")?;
    serde_json::from_str(&text).context("cannot parse the output of `ip`")
}

/// All addresses but those of loopback.
pub fn interfaces() -> Result<Vec<Interface>> {
    let mut all = Vec::new();
    for link in ip::<Link>(&["address", "show", "up"])? {
        for assigned in link.addr_info {
            let Some(local) = assigned.local.filter(|local| !local.is_loopback()) else { continue };
            let address = Ipv4Net::new(local, assigned.prefixlen)?;
            all.push(Interface { name: link.ifname.clone(), address, is_dynamic: assigned.dynamic });
        }
    }
    Ok(all)
}

/// The interface that has this address.
pub fn find(address: Ipv4Addr) -> Result<Interface> {
    let all = interfaces()?;
    let known = all.iter().map(|it| it.address.addr().to_string()).collect::<Vec<_>>().join(", ");
    all.into_iter().find(|it| it.address.addr() == address).with_context(|| {
        format!("{address} is not an address of this machine on a network. Choose one of: {known}")
    })
}

/// The interface on the LAN of `neighbour`.
pub fn beside(neighbour: Ipv4Addr, own: Ipv4Addr) -> Result<Interface> {
    let mut candidates = interfaces()?;
    candidates.retain(|it| it.has_neighbour(neighbour));
    candidates.sort_by_key(|it| it.address.addr() != own);
    candidates.into_iter().next().with_context(|| format!("{neighbour} is not on a LAN of this machine"))
}

/// The address from which this machine reaches `peer`, or else its default gateway.
pub fn main_address(peer: Option<Ipv4Addr>) -> Result<Ipv4Addr> {
    let towards_peer = peer.and_then(|peer| ip::<Route>(&["route", "get", &peer.to_string()]).ok());
    if let Some(source) = towards_peer.into_iter().flatten().find_map(|route| route.prefsrc) {
        return Ok(source);
    }

    let device = ip::<Route>(&["route", "show", "default"])?.into_iter().find_map(|route| route.dev);
    let all = interfaces()?;
    let main = all.iter().find(|it| Some(&it.name) == device.as_ref()).or(all.first());
    Ok(main.context("this machine has no IPv4 address. Connect it to the LAN first")?.address.addr())
}

/// Those of the addresses that this machine, a gateway or a responding neighbour has. The first [`MAX_PROBES`] are probed.
pub fn in_use(addresses: &[Ipv4Addr]) -> Result<Vec<Ipv4Addr>> {
    if addresses.is_empty() {
        return Ok(Vec::new());
    }

    // A datagram makes the kernel send ARP requests, which also a machine behind a firewall answers. A socket's buffer
    // holds only some datagrams that wait for an answer.
    let mut sockets = Vec::new();
    for batch in addresses[..addresses.len().min(MAX_PROBES)].chunks(32) {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).context("cannot probe the LAN")?;
        socket.set_nonblocking(true)?;
        for address in batch {
            // An address that cannot be reached is not in use.
            let _ = socket.send_to(&[], (*address, PROBE_PORT));
        }
        sockets.push(socket);
    }
    std::thread::sleep(ARP_TIMEOUT);

    let neighbours = ip::<Neighbour>(&["neighbour", "show"])?;
    let mut used: Vec<Ipv4Addr> =
        neighbours.iter().filter(|it| it.lladdr.is_some()).map(|it| it.dst).collect();
    used.extend(interfaces()?.iter().map(|it| it.address.addr()));
    used.extend(ip::<Route>(&["route", "show"])?.iter().filter_map(|route| route.gateway));
    Ok(addresses.iter().copied().filter(|address| used.contains(address)).collect())
}

pub fn addresses_in(range: Range) -> impl Iterator<Item = Ipv4Addr> {
    (range.first.to_bits()..=range.last.to_bits()).map(Ipv4Addr::from_bits)
}

/// Forty silent addresses for servers, and the one after them for the cloud.
pub fn propose(interface: &Interface) -> Result<Option<(Range, Ipv4Addr)>> {
    let [a, b, c, _] = interface.address.addr().octets();
    for start in [200, 150, 100] {
        let range = Range { first: Ipv4Addr::new(a, b, c, start), last: Ipv4Addr::new(a, b, c, start + 39) };
        let address = Ipv4Addr::new(a, b, c, start + 40);
        let all: Vec<Ipv4Addr> = addresses_in(range).chain([address]).collect();
        if all.iter().all(|it| interface.has_neighbour(*it)) && in_use(&all)?.is_empty() {
            return Ok(Some((range, address)));
        }
    }
    Ok(None)
}
