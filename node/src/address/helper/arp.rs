//! ARP probes and announcements, as in RFC 5227.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use rustix::net::{AddressFamily, SendFlags, SocketFlags, SocketType};

use super::network::{Interface, Mac};

const ETHER_TYPE: [u8; 2] = [8, 6];
/// The header of a request for IPv4 on Ethernet.
const REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];
const FRAME_LEN: usize = 42;
/// The RFC waits for seconds, which would add to every failover. A host on a wired LAN responds in a millisecond.
const PROBE_INTERVAL: Duration = Duration::from_millis(60);
const PROBES: usize = 3;
/// Bounds the reads between two probes on a busy LAN.
const FRAMES_PER_PROBE: usize = 1000;

/// A packet socket on one interface.
pub struct Arp {
    socket: OwnedFd,
    mac: Mac,
}

impl Arp {
    pub fn open(interface: &Interface) -> io::Result<Arp> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let socket = rustix::net::socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
        bind(&socket, interface.index)?;
        Ok(Arp { socket, mac: interface.mac })
    }

    /// The other machine that responds for an address.
    pub async fn find_owner(&self, ip: Ipv4Addr) -> io::Result<Option<Mac>> {
        let receive = || {
            let mut frame = [0; FRAME_LEN];
            rustix::io::read(&self.socket, &mut frame).ok().map(|_| frame)
        };
        for _ in 0..PROBES {
            // Without a sender address, the request changes no ARP cache.
            self.request(Ipv4Addr::UNSPECIFIED, ip)?;
            tokio::time::sleep(PROBE_INTERVAL).await;

            let mut senders = std::iter::from_fn(receive).take(FRAMES_PER_PROBE).map(sender);
            if let Some((mac, _)) = senders.find(|(mac, address)| *address == ip && *mac != self.mac) {
                return Ok(Some(mac));
            }
        }
        Ok(None)
    }

    /// Sends a gratuitous ARP request, which points the LAN's ARP caches to this interface.
    pub fn announce(&self, ip: Ipv4Addr) -> io::Result<()> {
        self.request(ip, ip)
    }

    fn request(&self, sender: Ipv4Addr, target: Ipv4Addr) -> io::Result<()> {
        let mac = &self.mac.0[..];
        let frame =
            [&[0xff; 6], mac, &ETHER_TYPE, &REQUEST, mac, &sender.octets(), &[0; 6], &target.octets()];
        rustix::net::send(&self.socket, &frame.concat(), SendFlags::empty())?;
        Ok(())
    }
}

fn sender(frame: [u8; FRAME_LEN]) -> (Mac, Ipv4Addr) {
    let mac = std::array::from_fn(|index| frame[22 + index]);
    (Mac(mac), Ipv4Addr::new(frame[28], frame[29], frame[30], frame[31]))
}

#[expect(unsafe_code, reason = "rustix has no link-layer addresses")]
fn bind(socket: &OwnedFd, interface_index: i32) -> io::Result<()> {
    let address = libc::sockaddr_ll {
        sll_family: AddressFamily::PACKET.as_raw(),
        sll_ifindex: interface_index,
        sll_protocol: u16::from_ne_bytes(ETHER_TYPE),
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
