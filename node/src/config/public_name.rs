//! The host in the URLs that a node publishes, and the address at which it calls its own listeners.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use anyhow::{Result, bail};
use rustls::pki_types::ServerName;

use crate::config::settings::Settings;
use crate::config::{data, shared_address};

/// Checks the value of `--name` or `name`. Also usable as a clap value parser.
pub fn parse(text: &str) -> Result<String> {
    match text.parse::<IpAddr>() {
        Ok(ip) if ip.to_canonical().is_unspecified() => {
            bail!("{text} is a wildcard address: use the host name or IP address that clients connect to")
        }
        Ok(ip) => Ok(ip.to_string()),
        Err(_) if ServerName::try_from(text).is_ok() => Ok(text.to_lowercase()),
        Err(_) => bail!("{text:?} is not a host name or IP address: leave out any scheme, port and brackets"),
    }
}

/// Stores the name in a data folder's configuration, and keeps the rest of the text.
pub fn save(folder: &Path, name: &str) -> Result<()> {
    let file = folder.join(data::CONFIG);
    if Settings::load(&file)?.name.as_deref() == Some(name) {
        return Ok(());
    }
    data::edit_settings(folder, |document| document["name"] = toml_edit::value(name))
}

/// The `HOST:PORT` that clients are given for a listener that any node can serve: on the shared address, if there is one.
pub fn for_clients(settings: &Settings, bound: SocketAddr) -> String {
    shared_address::of(settings, bound)
        .map_or_else(|| published(settings, bound), |shared| shared.to_string())
}

/// The `HOST:PORT` at which clients reach a listener of this very node. It is never a wildcard address.
pub fn published(settings: &Settings, bound: SocketAddr) -> String {
    let ip = match &settings.name {
        Some(name) => match name.parse() {
            Ok(ip) => ip,
            Err(_) => return format!("{name}:{}", bound.port()),
        },
        None if bound.ip().is_unspecified() => {
            let member = settings.cluster.listen.map(|listen| listen.ip()).filter(|ip| !ip.is_unspecified());
            let read = |file| std::fs::read_to_string(file).unwrap_or_default();
            let main = || main_address(&own_addresses(), &read("/proc/net/route")).map(IpAddr::V4);
            member.or_else(main).unwrap_or(local(bound).ip())
        }
        None => return bound.to_string(),
    };
    SocketAddr::new(ip, bound.port()).to_string()
}

/// Where this machine reaches a listener. The public name may not resolve here, or may lead through a NAT gateway.
pub fn local(mut bound: SocketAddr) -> SocketAddr {
    match bound.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => bound.set_ip(Ipv4Addr::LOCALHOST.into()),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => bound.set_ip(Ipv6Addr::LOCALHOST.into()),
        _ => {}
    }
    bound
}

/// What to tell an operator whose published URLs may not be the intended ones.
pub fn warning(settings: &Settings) -> Option<String> {
    let listen = settings.proxy.listen;
    let is_local = |name: &str| {
        name.rsplit('.').next() == Some("localhost") || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    };
    match &settings.name {
        Some(name) if listen.ip().is_loopback() && !is_local(name) => Some(format!(
            "URLs have the name {name}, but Kodiak listens only on {}. To serve other machines, change the \
             listen addresses in kodiak.toml.",
            listen.ip()
        )),
        None if settings.cluster.address.is_some() => None,
        None if listen.ip().is_unspecified() && settings.proxy.public_url.is_none() => Some(
            "Kodiak listens on all addresses, and has chosen one for its URLs. To choose the host, use --name.".into(),
        ),
        _ => None,
    }
}

/// The IPv4 addresses of this machine.
pub fn own_addresses() -> Vec<Ipv4Addr> {
    // The routing trie lists each address as "|-- 10.0.0.1", followed by a line for each route to it.
    let trie = std::fs::read_to_string("/proc/net/fib_trie").unwrap_or_default();
    let (mut all, mut address) = (Vec::new(), None);
    for line in trie.lines().map(str::trim) {
        match line.strip_prefix("|-- ") {
            Some(next) => address = next.parse::<Ipv4Addr>().ok(),
            None if line == "/32 host LOCAL" => all.extend(address),
            None => {}
        }
    }
    all
}

/// The address in the subnet of the default gateway, or else the first that is not loopback.
fn main_address(addresses: &[Ipv4Addr], routes: &str) -> Option<Ipv4Addr> {
    // Destination, gateway and mask. The kernel lists the default route with the lowest metric first.
    let route = |line: &str| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let column = |at: usize| u32::from_str_radix(columns.get(at)?, 16).ok().map(u32::from_be);
        Some((column(1)?, column(2)?, column(7)?))
    };
    let routes: Vec<_> = routes.lines().filter_map(route).collect();
    let gateway = routes.iter().find(|(_, _, mask)| *mask == 0).map(|(_, gateway, _)| *gateway);
    let is_beside_gateway = |address: &Ipv4Addr| {
        routes.iter().filter(|(_, via, mask)| *via == 0 && *mask != 0).any(|(subnet, _, mask)| {
            address.to_bits() & mask == *subnet && gateway.is_some_and(|gateway| gateway & mask == *subnet)
        })
    };
    let mut usable = addresses.iter().copied().filter(|address| !address.is_loopback());
    usable.clone().find(is_beside_gateway).or_else(|| usable.next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_one_host() {
        assert_eq!(parse("Cloud.Example").unwrap(), "cloud.example");
        assert_eq!(parse("2001:DB8::0:1").unwrap(), "2001:db8::1");
        for wrong in
            ["", "0", "0.0.0.0", "::", "::ffff:0.0.0.0", "*.example", "a:80", "http://a", "[::1]", "a b"]
        {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_main_address_is_beside_the_default_gateway() {
        let addresses = [[127, 0, 0, 1], [172, 17, 0, 1], [192, 168, 1, 10]].map(Ipv4Addr::from);
        let connected = "Iface Destination Gateway Flags RefCnt Use Metric Mask\n\
                         docker0 000011AC 00000000 0001 0 0 0 0000FFFF\n\
                         eth0 0001A8C0 00000000 0001 0 0 0 00FFFFFF\n";
        let default = "eth0 00000000 0101A8C0 0003 0 0 0 00000000";
        assert_eq!(main_address(&addresses, &format!("{connected}{default}")), Some(addresses[2]));
        assert_eq!(main_address(&addresses, connected), Some(addresses[1]));
        assert_eq!(main_address(&addresses[..1], ""), None);
    }
}
