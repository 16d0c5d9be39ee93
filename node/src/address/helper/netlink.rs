//! Adds the address through rtnetlink. That happens every second, which is too often to start a program.

use std::io;
use std::net::Ipv4Addr;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType};

const RTM_NEWADDR: u16 = 20;
/// `NLM_F_REQUEST`, `NLM_F_ACK`, `NLM_F_REPLACE` and `NLM_F_CREATE`.
const FLAGS: u16 = 0x001 | 0x004 | 0x100 | 0x400;
const AF_INET: u8 = 2;
const IFA_LOCAL: u16 = 2;
const IFA_CACHEINFO: u16 = 6;
const HEADER_LEN: usize = 16;
const REQUEST_LEN: u32 = 52;

/// Does what `ip address replace IP/32 dev INTERFACE valid_lft SECONDS preferred_lft SECONDS` does.
pub fn replace_address(ip: Ipv4Addr, interface_index: i32, seconds: u32) -> io::Result<()> {
    let header = [&REQUEST_LEN.to_ne_bytes()[..], &RTM_NEWADDR.to_ne_bytes(), &FLAGS.to_ne_bytes(), &[0; 8]];
    let interface = [&[AF_INET, 32, 0, 0][..], &interface_index.to_ne_bytes()];
    let address = [&8_u16.to_ne_bytes()[..], &IFA_LOCAL.to_ne_bytes(), &ip.octets()];
    let seconds = seconds.to_ne_bytes();
    let lifetimes = [&20_u16.to_ne_bytes()[..], &IFA_CACHEINFO.to_ne_bytes(), &seconds, &seconds, &[0; 8]];
    let request = [header.concat(), interface.concat(), address.concat(), lifetimes.concat()].concat();

    let socket =
        rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, None)?;
    rustix::net::send(&socket, &request, SendFlags::empty())?;
    // The kernel has queued its acknowledgement before `send` returns.
    let mut response = [0; HEADER_LEN + 4];
    rustix::net::recv(&socket, &mut response, RecvFlags::DONTWAIT)?;
    let [.., a, b, c, d] = response;
    match i32::from_ne_bytes([a, b, c, d]) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(-error)),
    }
}
