//! Resolves `HOST:PORT` to the one socket address that a listener binds.

use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs};

use anyhow::{Result, anyhow, bail, ensure};

const FORMAT: &str = "expected HOST:PORT, such as \"localhost:8080\", \"0.0.0.0:8080\" or \"[::1]:8080\"";

/// Parses `IP:PORT` or `NAME:PORT`, and blocks while the system resolves a name. Also usable as a clap value parser.
///
/// A name's IPv4 address is preferred to its IPv6 address. Several addresses of that family are an error, because
/// the listener could then move at each start.
pub fn resolve(text: &str) -> Result<SocketAddr> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let Some((host, port)) = text.rsplit_once(':') else { bail!(FORMAT) };
    ensure!(is_host_name(host), FORMAT);
    let port: u16 = port.parse().map_err(|_| anyhow!("the port must be a number from 0 to 65535"))?;
    let addresses = (host, port).to_socket_addrs().map_err(|error| {
        anyhow!("cannot resolve the host name {host} ({error}). Correct the name, or use an IP address")
    })?;
    choose(host, addresses.collect())
}

/// The C library would also accept `0`, `127.1` and `0x7f000001`, as IPv4 addresses.
fn is_host_name(host: &str) -> bool {
    let last_label = host.trim_end_matches('.').rsplit('.').next().unwrap_or_default().to_ascii_lowercase();
    let is_number = last_label.bytes().all(|byte| byte.is_ascii_digit()) || last_label.starts_with("0x");
    !is_number && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

fn choose(host: &str, mut addresses: BTreeSet<SocketAddr>) -> Result<SocketAddr> {
    if addresses.iter().any(SocketAddr::is_ipv4) {
        addresses.retain(SocketAddr::is_ipv4);
    }
    if addresses.len() > 1 {
        let list: Vec<String> = addresses.iter().map(|address| address.ip().to_string()).collect();
        bail!("the host name {host} has several addresses ({}). Use one of them instead", list.join(", "));
    }
    addresses.pop_first().ok_or_else(|| anyhow!("the host name {host} has no address. Use an IP address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose_among(addresses: &[&str]) -> Result<String> {
        let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
        choose("node", addresses).map(|address| address.to_string())
    }

    #[test]
    fn a_name_must_have_one_address_of_the_preferred_family() {
        assert_eq!(choose_among(&["[::1]:80", "127.0.0.1:80", "127.0.0.1:80"]).unwrap(), "127.0.0.1:80");
        assert_eq!(choose_among(&["[::1]:80"]).unwrap(), "[::1]:80");
        let error = choose_among(&["127.0.0.2:80", "127.0.0.1:80"]).unwrap_err().to_string();
        assert!(error.contains("node has several addresses (127.0.0.1, 127.0.0.2)"), "{error}");
    }

    #[test]
    fn a_mistyped_ip_address_is_not_looked_up_as_a_name() {
        for text in ["0:80", "127.1:80", "127.0.0.256:80", "0x7f000001:80", "::1:80", ":80", "localhost"] {
            assert_eq!(resolve(text).unwrap_err().to_string(), FORMAT, "{text}");
        }
    }
}
