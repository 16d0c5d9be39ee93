//! Moves the LAN's addresses to the node that runs the built-in OVN, by gratuitous ARP.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::Ipv4AddrRange;
use rustix::net::{AddressFamily, SendFlags, SocketType};
use tokio::net::TcpStream;

use super::arp;
use crate::error::{Context, Error, Result};
use crate::socket::{self, Network};
use crate::{Host, process};

impl Host {
    /// Announces the first address, which silences a former active node. The floating IPs follow in the first three
    /// rounds, and then about once a minute.
    pub(crate) async fn announce_lan(&self) -> Result<()> {
        let Some(lan) = self.lan()?.filter(|_| self.is_on_lan() == Some(true)) else { return Ok(()) };
        let Some(round) = self.next_announcement() else { return Ok(()) };
        let last = if round <= 3 || round.is_multiple_of(12) { lan.last } else { lan.first };
        let kind = (AddressFamily::PACKET, SocketType::RAW);
        let socket = socket::open(&self.namespace()?, Network::Host, kind, process::command("true")).await?;
        let send = move || {
            arp::bind(&socket)?;
            rustix::io::ioctl_fionbio(&socket, false)?;
            for address in Ipv4AddrRange::new(lan.first, last) {
                let frame = arp::request(&lan, address, address);
                rustix::net::send(&socket, &frame, SendFlags::empty())?;
            }
            io::Result::Ok(())
        };
        let action = "announce the floating IPs on the LAN";
        tokio::task::spawn_blocking(send).await.context(action)?.context(action)
    }

    /// A standby has no routers, so it reaches a floating IP like any other machine on the LAN.
    pub(crate) async fn connect_over_lan(&self, address: SocketAddr) -> Result<TcpStream> {
        let range = self.lan()?.map(|lan| IpAddr::V4(lan.first_floating())..=IpAddr::V4(lan.last));
        if !range.is_some_and(|range| range.contains(&address.ip())) {
            return Err(Error::Settings(format!(
                "{} is reachable only on the node that runs OVN, and this is a standby; see `kodiak lan enable`",
                address.ip()
            )));
        }
        TcpStream::connect(address).await.context(format!("connect to {address}"))
    }
}
