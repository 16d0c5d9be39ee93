//! The DNS names of ports, and the records that a network serves.

use std::collections::BTreeMap;
use std::net::IpAddr;

use kodiak_service::Result;

use super::{Ip, Network, NetworkId, Port, invalid};

/// ICANN has reserved it for private use.
const DEFAULT_DOMAIN: &str = "internal";
const MAX_LABEL: usize = 63;
/// With a label in front, a name stays within DNS's limit of 253 characters.
const MAX_DOMAIN: usize = 253 - MAX_LABEL - 1;
/// Bounds the size of a response, because OVN responds only over UDP.
const MAX_ADDRESSES: usize = 8;

fn is_label(text: &str) -> bool {
    (1..=MAX_LABEL).contains(&text.len())
        && text.bytes().all(|letter| letter.is_ascii_alphanumeric() || letter == b'-')
        && text.trim_matches('-') == text
}

/// Validates a `dns_name`, and converts it to lower case. It may be empty.
pub fn parse_name(text: &str) -> Result<String> {
    if text.is_empty() || is_label(text) {
        return Ok(text.to_ascii_lowercase());
    }
    Err(invalid(format!(
        "dns_name '{text}' must have at most {MAX_LABEL} letters, digits and inner hyphens. Put the domain in dns_domain"
    )))
}

/// Validates a `dns_domain`, and converts it to lower case. It may be empty, and its final dot is optional.
pub fn parse_domain(text: &str) -> Result<String> {
    let relative = text.strip_suffix('.').unwrap_or(text);
    if text.is_empty() || relative.len() <= MAX_DOMAIN && relative.split('.').all(is_label) {
        return Ok(text.to_ascii_lowercase());
    }
    Err(invalid(format!(
        "dns_domain '{text}' must be a domain of at most {MAX_DOMAIN} characters, such as example.org."
    )))
}

impl Network {
    /// Whether its guests can resolve the project's names. Other projects or machines must not be able to ask.
    pub fn is_private(&self) -> bool {
        !self.shared && !self.is_external && self.physical_network.is_none()
    }

    /// Without a final dot.
    pub fn domain(&self) -> &str {
        if self.dns_domain.is_empty() { DEFAULT_DOMAIN } else { self.dns_domain.trim_end_matches('.') }
    }

    /// The domain that DHCP announces.
    pub fn search_domain(&self) -> Option<&str> {
        (self.is_private() || !self.dns_domain.is_empty()).then(|| self.domain())
    }
}

impl Port {
    /// Its full name, without a final dot.
    pub fn fqdn(&self, network: &Network) -> Option<String> {
        let own = self.dns_domain.trim_end_matches('.');
        let domain = if own.is_empty() { network.domain() } else { own };
        (!self.dns_name.is_empty()).then(|| format!("{}.{domain}", self.dns_name))
    }
}

/// A port that has a name.
pub struct Named {
    pub network: NetworkId,
    pub name: String,
    pub fqdn: String,
    pub addresses: Vec<Ip>,
}

/// What the guests of one network resolve.
#[derive(Clone, Debug, Default)]
pub struct Records {
    pub addresses: BTreeMap<String, Vec<Ip>>,
    /// The full name for each name below `arpa`.
    pub reverse: BTreeMap<String, String>,
}

impl Records {
    /// `ports` are those of the project, oldest first. A name or an address on `network` hides the same one elsewhere.
    pub fn new(network: &NetworkId, ports: &[Named]) -> Records {
        let mut near = Records::of(ports.iter().filter(|port| port.network == *network));
        let mut all = Records::of(ports.iter().filter(|port| port.network != *network));
        all.addresses.append(&mut near.addresses);
        all.reverse.append(&mut near.reverse);
        all
    }

    fn of<'a>(ports: impl Iterator<Item = &'a Named>) -> Records {
        let mut records = Records::default();
        for port in ports {
            for address in &port.addresses {
                for name in [&port.name, &port.fqdn] {
                    let known = records.addresses.entry(name.clone()).or_default();
                    if known.len() < MAX_ADDRESSES && !known.contains(address) {
                        known.push(*address);
                    }
                }
                records.reverse.entry(reverse_name(*address)).or_insert_with(|| port.fqdn.clone());
            }
        }
        records
    }
}

fn reverse_name(address: Ip) -> String {
    match address.0 {
        IpAddr::V4(address) => {
            let [a, b, c, d] = address.octets();
            format!("{d}.{c}.{b}.{a}.in-addr.arpa")
        }
        IpAddr::V6(address) => {
            let digits = format!("{:032x}", address.to_bits());
            digits.chars().rev().flat_map(|digit| [digit, '.']).chain("ip6.arpa".chars()).collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(network: &str, name: &str, address: &str) -> Named {
        let addresses = vec![Ip(address.parse().unwrap())];
        Named { network: network.into(), name: name.into(), fqdn: format!("{name}.internal"), addresses }
    }

    #[test]
    fn only_valid_names_and_domains_are_accepted() {
        assert_eq!(parse_name("Web-1").unwrap(), "web-1");
        assert_eq!(parse_domain("Example.org.").unwrap(), "example.org.");
        for name in ["a.b", "-a", "a b", "a\"", "ü", &"a".repeat(64)] {
            assert!(parse_name(name).is_err(), "{name}");
        }
        for domain in [".", "a..b", "a.b..", "a\",b", &"a.".repeat(96)] {
            assert!(parse_domain(domain).is_err(), "{domain}");
        }
    }

    #[test]
    fn the_own_network_hides_names_and_addresses_of_others() {
        let ports = [
            named("far", "db", "10.0.0.5"),
            named("far", "web", "10.0.0.6"),
            named("near", "web", "10.0.0.5"),
        ];
        let records = Records::new(&"near".into(), &ports);

        assert_eq!(records.addresses["web.internal"], ports[2].addresses);
        assert_eq!(records.addresses["db"], ports[0].addresses);
        assert_eq!(records.reverse["5.0.0.10.in-addr.arpa"], "web.internal");
    }

    #[test]
    fn a_shared_name_has_the_addresses_of_its_oldest_ports() {
        let ports = Vec::from_iter((1..20).map(|number| named("n", "web", &format!("10.0.0.{number}"))));
        let expected = Vec::from_iter(ports[..MAX_ADDRESSES].iter().map(|port| port.addresses[0]));
        assert_eq!(Records::new(&"n".into(), &ports).addresses["web"], expected);
    }
}
