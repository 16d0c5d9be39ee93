//! ARP on the namespace's LAN device.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use rustix::net::{AddressFamily, SendFlags, SocketType};

use super::{DEVICE, Lan};
use crate::error::{Context, Error, Result};
use crate::socket::{self, Network};
use crate::{Host, process};

/// The EtherType of ARP, and the header of a request for IPv4 on Ethernet.
const REQUEST: [u8; 10] = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
const FRAME_LEN: usize = 42;
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
/// The node brings a new device up within five seconds.
const PROBES: usize = 32;
/// Bounds the reads between two probes on a busy LAN.
const FRAMES_PER_PROBE: usize = 1000;

pub(super) fn request(lan: &Lan, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let mac = [&[0x0a, 0x6b], &lan.id[..]].concat();
    [&[0xff; 6], &mac[..], &REQUEST, &mac, &sender.octets(), &[0; 6], &target.octets()].concat()
}

/// A broadcast proves nothing: it also reaches an interface that drops the frames for other MAC addresses.
fn is_reply(frame: &[u8; FRAME_LEN], request: &[u8]) -> bool {
    let is_to_us = frame[..6] == request[6..12];
    let is_from_target = frame[28..32] == request[38..];
    is_to_us && is_from_target
}

impl Host {
    /// Fails unless the gateway responds to the namespace's own MAC address.
    pub(super) async fn probe_gateway(&self, lan: &Lan) -> Result<()> {
        let Some(gateway) = lan.gateway else { return Ok(()) };
        if self.is_recorded_as_standby()? {
            return Ok(());
        }
        let kind = (AddressFamily::PACKET, SocketType::RAW);
        let socket = socket::open(&self.namespace()?, Network::Host, kind, process::command("true")).await?;
        bind(&socket).context("listen for ARP on the LAN")?;

        let request = request(lan, lan.first, gateway);
        for _ in 0..PROBES {
            // Sending fails while the device is down.
            let _ = rustix::net::send(&socket, &request, SendFlags::empty());
            tokio::time::sleep(PROBE_INTERVAL).await;
            let receive = || {
                let mut frame = [0; FRAME_LEN];
                rustix::io::read(&socket, &mut frame).ok().map(|_| frame)
            };
            if std::iter::from_fn(receive).take(FRAMES_PER_PROBE).any(|frame| is_reply(&frame, &request)) {
                return Ok(());
            }
        }
        Err(Error::Settings(format!(
            "the gateway {gateway} does not respond to ARP from {} on {}. The switch or hypervisor must allow a second \
             MAC address on that interface",
            lan.first, lan.interface
        )))
    }
}

#[expect(unsafe_code, reason = "rustix has no link-layer addresses")]
pub(super) fn bind(socket: &OwnedFd) -> io::Result<()> {
    let address = libc::sockaddr_ll {
        sll_family: AddressFamily::PACKET.as_raw(),
        sll_ifindex: rustix::net::netdevice::name_to_index(socket, DEVICE)?.cast_signed(),
        sll_protocol: u16::from_ne_bytes([REQUEST[0], REQUEST[1]]),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = size_of_val(&address).try_into().map_err(io::Error::other)?;
    // SAFETY: the pointer and the length describe `address`, which outlives the call.
    let status = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) };
    if status == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
