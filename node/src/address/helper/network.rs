//! Reads and changes this machine's addresses with `ip`, and decides which addresses the helper may take.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::process::Command;
use tokio::time::timeout;

/// The kernel removes the address this many seconds after it was last added.
const LIFETIME_SECONDS: u32 = 3;
const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mac(pub [u8; 6]);

impl fmt::Display for Mac {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Interface {
    pub name: String,
    pub index: i32,
    pub mac: Mac,
}

/// An entry of `ip -json address`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Link {
    ifindex: i32,
    ifname: String,
    flags: Vec<String>,
    link_type: String,
    address: String,
    addr_info: Vec<Address>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Address {
    local: Option<IpAddr>,
    prefixlen: u32,
    valid_life_time: u32,
}

/// An entry of `ip -json route`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Route {
    gateway: Option<IpAddr>,
    nexthops: Vec<Route>,
}

impl Address {
    /// Whether `ip` is in this address's subnet, and is not the subnet's own address or its broadcast address.
    fn has_neighbour(&self, ip: Ipv4Addr) -> bool {
        let Some(IpAddr::V4(own)) = self.local else { return false };
        let host_mask = u32::MAX.checked_shr(self.prefixlen).unwrap_or(0);
        let is_in_subnet = (own.to_bits() ^ ip.to_bits()) & !host_mask == 0;
        is_in_subnet && ![0, host_mask].contains(&(ip.to_bits() & host_mask))
    }

    fn is_added_by_helper(&self) -> bool {
        self.prefixlen == 32 && self.valid_life_time <= LIFETIME_SECONDS
    }
}

impl Link {
    fn has_flag(&self, flag: &str) -> bool {
        self.flags.iter().any(|own| own == flag)
    }
}

impl Route {
    fn leads_through(&self, ip: Ipv4Addr) -> bool {
        self.gateway == Some(IpAddr::V4(ip)) || self.nexthops.iter().any(|hop| hop.leads_through(ip))
    }
}

/// The interface whose subnet has the address. Fails if the helper must not take the address, or cannot.
pub async fn interface_for(ip: Ipv4Addr) -> Result<Interface> {
    let links: Vec<Link> = list(&["-json", "address", "show"]).await?;
    let routes: Vec<Route> = list(&["-json", "-4", "route", "show", "table", "all"]).await?;
    choose(ip, &links, &routes)
}

fn choose(ip: Ipv4Addr, links: &[Link], routes: &[Route]) -> Result<Interface> {
    let mut addresses = links.iter().flat_map(|link| &link.addr_info);
    ensure!(
        !addresses.any(|own| own.local == Some(IpAddr::V4(ip)) && !own.is_added_by_helper()),
        "{ip} is one of its own addresses"
    );
    ensure!(!routes.iter().any(|route| route.leads_through(ip)), "{ip} is one of its gateways");

    let on_subnet = links.iter().filter(|link| {
        let uses_arp = link.link_type == "ether" && !link.has_flag("NOARP");
        uses_arp && link.addr_info.iter().any(|own| own.has_neighbour(ip))
    });
    let link = on_subnet.min_by_key(|link| !link.has_flag("LOWER_UP"));
    let link = link.with_context(|| {
        format!("{ip} is not a host address in the subnet of any of its Ethernet interfaces")
    })?;
    ensure!(link.has_flag("LOWER_UP"), "its interface {} is down", link.ifname);

    let mut mac = [0; 6];
    hex::decode_to_slice(link.address.replace(':', ""), &mut mac)
        .with_context(|| format!("its interface {} has no MAC address", link.ifname))?;
    Ok(Interface { name: link.ifname.clone(), index: link.ifindex, mac: Mac(mac) })
}

/// Adds the address, or restarts its lifetime. With a prefix of 32 it adds no route to the subnet, so the machine's
/// outgoing connections never use it.
pub fn add(ip: Ipv4Addr, interface: &Interface) -> Result<()> {
    super::netlink::replace_address(ip, interface.index, LIFETIME_SECONDS)
        .with_context(|| format!("its address helper cannot add {ip} to {}", interface.name))
}

pub async fn remove(ip: Ipv4Addr, interface: &Interface) -> Result<()> {
    run(&["address", "delete", &format!("{ip}/32"), "dev", &interface.name]).await?;
    Ok(())
}

async fn list<T: DeserializeOwned>(arguments: &[&str]) -> Result<Vec<T>> {
    let output = run(arguments).await?;
    serde_json::from_slice(&output)
        .with_context(|| format!("cannot parse the output of `ip {}`", arguments.join(" ")))
}

async fn run(arguments: &[&str]) -> Result<Vec<u8>> {
    let command = format!("`ip {}`", arguments.join(" "));
    let running = Command::new("ip").args(arguments).kill_on_drop(true).output();
    let output = timeout(COMMAND_TIMEOUT, running).await.with_context(|| format!("{command} hangs"))?;
    let output = output.context("its address helper cannot run `ip`, which is in the package iproute2")?;
    ensure!(output.status.success(), "{command} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINKS: &str = r#"[
        {"ifindex": 1, "ifname": "lo", "flags": ["LOWER_UP"], "link_type": "loopback",
         "addr_info": [{"local": "127.0.0.1", "prefixlen": 8}, {"local": "::1", "prefixlen": 128}]},
        {"ifindex": 2, "ifname": "eth0", "flags": ["LOWER_UP"], "link_type": "ether", "address": "02:00:00:00:00:0a",
         "addr_info": [{"local": "192.0.2.10", "prefixlen": 24, "valid_life_time": 600},
                       {"local": "192.0.2.100", "prefixlen": 32, "valid_life_time": 2}]},
        {"ifindex": 3, "ifname": "eth1", "flags": ["NO-CARRIER"], "link_type": "ether", "address": "02:00:00:00:00:0b",
         "addr_info": [{"local": "198.51.100.10", "prefixlen": 24}]}
    ]"#;
    const ROUTES: &str = r#"[{"gateway": "192.0.2.1"}, {"nexthops": [{"gateway": "192.0.2.2"}]}, {}]"#;

    fn choose_for(ip: &str) -> Result<Interface> {
        let links: Vec<Link> = serde_json::from_str(LINKS).unwrap();
        let routes: Vec<Route> = serde_json::from_str(ROUTES).unwrap();
        choose(ip.parse().unwrap(), &links, &routes)
    }

    #[test]
    fn the_address_goes_on_the_interface_of_its_subnet() {
        for ip in ["192.0.2.100", "192.0.2.101"] {
            let interface = choose_for(ip).unwrap();
            assert_eq!(interface.name, "eth0");
            assert_eq!(interface.mac.to_string(), "02:00:00:00:00:0a");
        }
    }

    #[test]
    fn an_address_that_would_harm_the_network_is_refused() {
        for (ip, expected) in [
            ("192.0.2.1", "gateways"),
            ("192.0.2.2", "gateways"),
            ("192.0.2.10", "own addresses"),
            ("192.0.2.0", "not a host address"),
            ("192.0.2.255", "not a host address"),
            ("203.0.113.1", "not a host address"),
            ("127.0.0.2", "not a host address"),
            ("198.51.100.100", "eth1 is down"),
        ] {
            let error = choose_for(ip).unwrap_err().to_string();
            assert!(error.contains(expected), "{ip}: {error}");
        }
    }
}
