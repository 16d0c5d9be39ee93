//! Notices changes of the machine's nftables, such as the flush with which a firewall reloads its rules.

use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use crate::error::{Context, Result};

/// The bit of the multicast group `NFNLGRP_NFTABLES`.
const NFTABLES_GROUP: u32 = 1 << 6;

/// A subscription to nftables's events.
#[derive(Debug)]
pub struct RuleChanges(OwnedFd);

impl RuleChanges {
    /// It needs `CAP_NET_ADMIN`.
    pub fn subscribe() -> Result<RuleChanges> {
        let open = || {
            let (flags, protocol) = (SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, Some(netlink::NETFILTER));
            let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
            rustix::net::bind(&socket, &SocketAddrNetlink::new(0, NFTABLES_GROUP))?;
            std::io::Result::Ok(RuleChanges(socket))
        };
        open().context("follow the changes of nftables")
    }

    /// Whether anything has changed since the last call.
    pub fn take(&self) -> bool {
        let mut has_changed = false;
        loop {
            match rustix::io::read(&self.0, &mut [0; 1]) {
                // The kernel reports with `ENOBUFS` that it has dropped events.
                Ok(_) | Err(Errno::NOBUFS) => has_changed = true,
                Err(error) => return has_changed || error != Errno::AGAIN,
            }
        }
    }
}
