//! Notices changes of the machine's network, so that a periodic check starts no program while there are none.

use std::os::fd::OwnedFd;

use rustix::io::Errno;
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{AddressFamily, Protocol, SocketFlags, SocketType};

/// The bit of the multicast group `NFNLGRP_NFTABLES`.
const NFTABLES_GROUP: u32 = 1 << 6;
/// `RTMGRP_LINK` and `RTMGRP_IPV4_ROUTE`. A new or removed address changes a route, but a renewed one does not.
const LINK_AND_ROUTE_GROUPS: u32 = 0x01 | 0x40;

/// A subscription to netlink events. If the kernel refuses it, everything counts as changed at all times.
#[derive(Debug)]
pub struct KernelEvents(Option<OwnedFd>);

impl KernelEvents {
    /// Changes of nftables, such as the flush with which a firewall reloads its rules. It needs `CAP_NET_ADMIN`.
    pub fn nftables() -> KernelEvents {
        KernelEvents::subscribe(Some(netlink::NETFILTER), NFTABLES_GROUP)
    }

    /// Changes of interfaces, and of IPv4 addresses and routes.
    pub fn routes() -> KernelEvents {
        KernelEvents::subscribe(None, LINK_AND_ROUTE_GROUPS)
    }

    fn subscribe(protocol: Option<Protocol>, groups: u32) -> KernelEvents {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol).ok();
        KernelEvents(
            socket.filter(|socket| rustix::net::bind(socket, &SocketAddrNetlink::new(0, groups)).is_ok()),
        )
    }

    /// Whether anything has changed since the last call.
    pub fn take(&self) -> bool {
        let Some(socket) = &self.0 else { return true };
        let mut has_changed = false;
        loop {
            match rustix::io::read(socket, &mut [0; 1]) {
                // The kernel reports with `ENOBUFS` that it has dropped events.
                Ok(_) | Err(Errno::NOBUFS) => has_changed = true,
                Err(error) => return has_changed || error != Errno::AGAIN,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lan::link::ip;
    use crate::process;

    #[tokio::test]
    #[ignore = "changes the network, which needs root"]
    async fn each_change_is_reported_once() {
        assert!(std::env::var_os("KODIAK_ISOLATED").is_some(), "run this test with `make hypervisor`");
        let (routes, rules) = (KernelEvents::routes(), KernelEvents::nftables());
        for (action, is_change) in [("add", true), ("replace", false), ("delete", true)] {
            ip(&["address", action, "192.0.2.77/32", "dev", "lo"]).await.unwrap();
            assert_eq!((routes.take(), routes.take()), (is_change, false), "{action}");
        }

        assert!(!rules.take());
        process::run("nft", process::command("nft").arg("add table ip events; delete table ip events"))
            .await
            .unwrap();
        assert_eq!((rules.take(), rules.take()), (true, false));
    }
}
