//! ARP on the namespace's devices.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use ipnet::Ipv4Net;
use rustix::net::netdevice::name_to_index;
use rustix::net::{AddressFamily, SendFlags, SocketType};

use super::{DEVICE, Lan};
use crate::error::{Context, Error, Result};
use crate::namespace::Namespace;
use crate::socket::{self, Network};
use crate::{Host, process};

/// Begins the MAC address of every node's LAN device.
pub(super) const NODE_MAC_PREFIX: [u8; 2] = [0x0a, 0x6b];
/// The EtherType of ARP, and the header of a request for IPv4 on Ethernet.
const REQUEST: [u8; 10] = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
const FRAME_LEN: usize = 42;
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The node brings a new device up within five seconds.
const PROBES: usize = 32;
/// Bounds the reads between two probes on a busy LAN.
const FRAMES_PER_PROBE: usize = 1000;

/// An ARP packet for IPv4.
pub(super) struct Packet {
    pub destination_mac: [u8; 6],
    pub is_reply: bool,
    pub sender_mac: [u8; 6],
    pub sender: Ipv4Addr,
    pub target: Ipv4Addr,
}

impl Packet {
    fn parse(frame: &[u8]) -> Option<Packet> {
        let address = |offset: usize| frame.get(offset..)?.first_chunk::<4>().copied().map(Ipv4Addr::from);
        let mac = |offset: usize| frame.get(offset..)?.first_chunk::<6>().copied();
        let target = address(38).filter(|_| frame[12..21] == REQUEST[..9])?;
        let is_reply = frame[21] == 2;
        Some(Packet {
            destination_mac: mac(0)?,
            is_reply,
            sender_mac: mac(22)?,
            sender: address(28)?,
            target,
        })
    }
}

/// A socket for the ARP packets of one device.
pub(super) struct Link {
    socket: OwnedFd,
    device: &'static str,
    index: u32,
    mac: [u8; 6],
}

impl Link {
    pub async fn open(namespace: &Namespace, device: &'static str, mac: [u8; 6]) -> Result<Link> {
        let kind = (AddressFamily::PACKET, SocketType::RAW);
        let socket = socket::open(namespace, Network::Host, kind, process::command("true")).await?;
        let index = bind(&socket, device).context(format!("listen for ARP on {device}"))?;
        Ok(Link { socket, device, index, mac })
    }

    /// False once the device has been removed or replaced.
    pub fn is_bound(&self) -> bool {
        name_to_index(&self.socket, self.device) == Ok(self.index)
    }

    /// Broadcasts a request. It is lost if the device is down or busy.
    pub fn ask(&self, sender: Ipv4Addr, target: Ipv4Addr) {
        let mac = &self.mac[..];
        let frame = [&[0xff; 6], mac, &REQUEST, mac, &sender.octets(), &[0; 6], &target.octets()].concat();
        let _ = rustix::net::send(&self.socket, &frame, SendFlags::empty());
    }

    /// The packets that have arrived. It does not wait.
    pub fn received(&self) -> impl Iterator<Item = Packet> {
        let receive = || {
            let mut frame = [0; FRAME_LEN];
            rustix::io::read(&self.socket, &mut frame).ok().map(|length| Packet::parse(&frame[..length]))
        };
        std::iter::from_fn(receive).take(FRAMES_PER_PROBE).flatten()
    }
}

impl Host {
    /// Fails unless the gateway responds to the namespace's own MAC address.
    pub(super) async fn probe_gateway(&self, lan: &Lan) -> Result<()> {
        let Some(gateway) = lan.gateway else { return Ok(()) };
        let sender = match self.shares_lan() {
            true => self.served_addresses()?.first().map(Ipv4Net::addr),
            false => Some(lan.first),
        };
        // A request from another node's address would divert that node's traffic.
        let Some(sender) = sender else { return Ok(()) };
        let link = Link::open(&self.namespace()?, DEVICE, lan.mac()).await?;

        for _ in 0..PROBES {
            link.ask(sender, gateway);
            tokio::time::sleep(PROBE_INTERVAL).await;
            // A broadcast proves nothing: it also reaches an interface that drops the frames for other MAC addresses.
            if link.received().any(|packet| packet.destination_mac == link.mac && packet.sender == gateway) {
                return Ok(());
            }
        }
        Err(Error::Settings(format!(
            "the gateway {gateway} does not respond to ARP from {sender} on {}. The switch or hypervisor must allow a second \
             MAC address on that interface",
            lan.interface
        )))
    }
}

/// Returns the device's index.
#[expect(unsafe_code, reason = "rustix has no link-layer addresses")]
fn bind(socket: &OwnedFd, device: &str) -> io::Result<u32> {
    let index = name_to_index(socket, device)?;
    let address = libc::sockaddr_ll {
        sll_family: AddressFamily::PACKET.as_raw(),
        sll_ifindex: index.cast_signed(),
        sll_protocol: u16::from_ne_bytes([REQUEST[0], REQUEST[1]]),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = size_of_val(&address).try_into().map_err(io::Error::other)?;
    // SAFETY: the pointer and the length describe `address`, which outlives the call.
    let status = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) };
    if status == 0 { Ok(index) } else { Err(io::Error::last_os_error()) }
}
