//! The desired state of one host, and the messages that carry it.
//!
//! The host sends a [`Report`], and the network service responds with an [`Update`] within about a second. The exchange
//! repeats for as long as the stream lasts. Each message is JSON after its length, a big-endian `u32`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;
use std::{fmt, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// A peer that is silent for this long is gone.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// What a host tells the network service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Where other hosts send VXLAN packets.
    pub tunnel_address: Option<Ipv4Addr>,
    /// The ports that carry traffic.
    pub active_ports: BTreeSet<String>,
}

/// The response to a [`Report`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Update {
    /// The last state on this stream still applies.
    Unchanged,
    /// Replaces the host's state.
    State(State),
}

/// Everything that one host needs. Unknown fields are refused, because they might restrict traffic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// The networks that have a port on the host, by id.
    pub networks: BTreeMap<String, Network>,
    /// The rules of those ports' security groups, by group id.
    pub rules: BTreeMap<String, Vec<Rule>>,
    /// The addresses in each group that a rule refers to, by group id.
    pub members: BTreeMap<String, BTreeSet<IpAddr>>,
}

/// One bridge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Network {
    /// The largest IP packet, in bytes.
    pub mtu: u32,
    /// The path to other hosts.
    pub uplink: Uplink,
    /// The IPv4 subnets with DHCP.
    pub subnets: Vec<Subnet>,
    /// The ports on this host, by id.
    pub ports: BTreeMap<String, Port>,
}

/// How a network leaves the host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Uplink {
    /// Through the interface of the physical network with this name.
    Flat(String),
    /// Through tunnels.
    Vxlan {
        /// The VXLAN network identifier.
        vni: u32,
        /// The other hosts on the network. They receive broadcasts and frames for unknown addresses.
        peers: BTreeSet<Ipv4Addr>,
        /// The host of each remote port.
        remote_ports: BTreeMap<Mac, Ipv4Addr>,
    },
}

/// The DHCP options of a subnet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subnet {
    /// Its addresses.
    pub prefix: Prefix,
    /// The default router.
    pub gateway: Option<IpAddr>,
    /// DNS servers, in order of preference.
    pub dns: Vec<IpAddr>,
    /// Static routes.
    pub routes: Vec<Route>,
}

/// A static route for guests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    /// The addresses that it covers.
    pub destination: Prefix,
    /// The router.
    pub nexthop: IpAddr,
}

/// A guest's interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Port {
    /// Its own MAC address.
    pub mac: Mac,
    /// False if the port or its network is administratively down.
    pub is_enabled: bool,
    /// Whether the guest may be on either of two hosts, so that bridges must learn where it is.
    pub is_migrating: bool,
    /// The address that DHCP offers.
    pub lease: Option<IpAddr>,
    /// `None` if port security is off.
    pub security: Option<Security>,
}

/// The limits of a port with port security.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Security {
    /// The IP addresses that each MAC address may send from.
    pub sources: BTreeMap<Mac, Vec<Prefix>>,
    /// The ids of its security groups.
    pub groups: Vec<String>,
}

/// Allows connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// Whether it applies to connections to the port, rather than from it.
    pub is_ingress: bool,
    /// Whether it applies to IPv6, rather than IPv4.
    pub is_ipv6: bool,
    /// An IP protocol number.
    pub protocol: Option<u8>,
    /// The lowest destination port, or the ICMP type.
    pub min: Option<u16>,
    /// The highest destination port, or the ICMP code.
    pub max: Option<u16>,
    /// The other end must be in this prefix.
    pub remote_prefix: Option<Prefix>,
    /// The other end must be in the group with this id.
    pub remote_group: Option<String>,
}

/// A range of IP addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Prefix {
    /// The first address.
    pub address: IpAddr,
    /// The number of fixed bits.
    pub length: u8,
}

impl fmt::Display for Prefix {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.address, self.length)
    }
}

/// A MAC address in the low 48 bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mac(pub u64);

impl Mac {
    /// Reads hexadecimal digits that are separated by colons.
    pub fn parse(text: &str) -> Option<Mac> {
        u64::from_str_radix(&text.replace(':', ""), 16).ok().map(Mac)
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [_, _, a, b, c, d, e, f] = self.0.to_be_bytes();
        write!(out, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
    }
}

/// Writes one message.
pub async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Serialize) -> io::Result<()> {
    let body = serde_json::to_vec(message)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    let write = async {
        stream.write_all(&[&length.to_be_bytes()[..], &body[..]].concat()).await?;
        stream.flush().await
    };
    timeout(MESSAGE_TIMEOUT, write).await?
}

/// Reads one message of at most `max_bytes`.
pub async fn receive<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    max_bytes: u32,
) -> io::Result<T> {
    let length = timeout(MESSAGE_TIMEOUT, stream.read_u32()).await??;
    if length > max_bytes {
        return Err(io::Error::other(format!("a message has {length} bytes; the limit is {max_bytes}")));
    }
    let mut body = vec![0; length as usize];
    timeout(MESSAGE_TIMEOUT, stream.read_exact(&mut body)).await??;
    Ok(serde_json::from_slice(&body)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = concat!(
        r#"{"State":{"networks":{"n":{"mtu":1450,"uplink":{"Vxlan":{"vni":7,"peers":["192.0.2.2"],"#,
        r#""remote_ports":{"2":"192.0.2.2"}}},"subnets":[{"prefix":{"address":"10.0.0.0","length":24},"#,
        r#""gateway":null,"dns":[],"routes":[]}],"ports":{"p":{"mac":1,"is_enabled":true,"#,
        r#""is_migrating":false,"lease":"10.0.0.5","security":{"sources":{"1":[]},"groups":["g"]}}}}},"#,
        r#""rules":{"g":[{"is_ingress":true,"is_ipv6":false,"protocol":6,"min":22,"max":22,"#,
        r#""remote_prefix":null,"remote_group":"g"}]},"members":{"g":["10.0.0.5"]}}}"#
    );

    #[tokio::test]
    async fn the_format_is_stable_and_bounded() {
        let update: Update = serde_json::from_str(GOLDEN).unwrap();
        let mut bytes = Vec::new();
        send(&mut bytes, &update).await.unwrap();
        assert_eq!(&bytes[4..], GOLDEN.as_bytes());
        assert_eq!(receive::<Update>(&mut &bytes[..], 1000).await.unwrap(), update);
        assert!(receive::<Update>(&mut &bytes[..], 100).await.is_err());
        assert!(serde_json::from_str::<Update>(&GOLDEN.replace(r#""min""#, r#""deny":1,"min""#)).is_err());
    }
}
