//! Reaches a floating IP from a node that shares the LAN's range.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use tokio::net::TcpStream;

use crate::Host;
use crate::error::{Context, Result};

/// A node that is not on the LAN cannot tell where an address is served. It gives its own OVN this long.
const GUESS_TIMEOUT: Duration = Duration::from_secs(3);

impl Host {
    /// `None` unless the address is a floating IP in a range that this node shares with others.
    pub(crate) async fn connect_in_shared_range(&self, address: SocketAddr) -> Result<Option<TcpStream>> {
        if !self.shares_lan() {
            return Ok(None);
        }
        let Some(lan) = self.lan()? else { return Ok(None) };
        if !(IpAddr::V4(lan.first_floating())..=IpAddr::V4(lan.last)).contains(&address.ip()) {
            return Ok(None);
        }

        let served = self.served_addresses()?;
        let serves = |address: IpAddr| served.iter().any(|prefix| IpNet::V4(*prefix).contains(&address));
        if self.is_on_lan() == Some(false) {
            if let Ok(Ok(stream)) = tokio::time::timeout(GUESS_TIMEOUT, self.connect_inside(address)).await {
                return Ok(Some(stream));
            }
        } else if serves(address.ip()) || serves(lan.first.into()) {
            return self.connect_inside(address).await.map(Some);
        }
        // The namespace has no source address on the LAN, but the machine usually has.
        TcpStream::connect(address).await.map(Some).context(format!("connect to {address}"))
    }
}
