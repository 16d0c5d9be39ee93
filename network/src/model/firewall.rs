//! The typed parts of a security group rule.

use std::fmt;
use std::str::FromStr;

use kodiak_service::words;

words! {
    pub enum Direction {
        Ingress = "ingress",
        Egress = "egress",
    }
}

words! {
    pub enum Ethertype {
        V4 = "IPv4",
        V6 = "IPv6",
    }
}

impl Ethertype {
    pub fn version(self) -> i64 {
        match self {
            Ethertype::V4 => 4,
            Ethertype::V6 => 6,
        }
    }
}

/// The protocol names that Neutron accepts, with their IANA numbers.
const NAMES: &[(&str, u8)] = &[
    ("hopopt", 0),
    ("icmp", 1),
    ("igmp", 2),
    ("ipip", 4),
    ("tcp", 6),
    ("egp", 8),
    ("udp", 17),
    ("dccp", 33),
    ("ipv6-encap", 41),
    ("ipv6-route", 43),
    ("ipv6-frag", 44),
    ("rsvp", 46),
    ("gre", 47),
    ("esp", 50),
    ("ah", 51),
    ("ipv6-icmp", 58),
    ("icmpv6", 58),
    ("ipv6-nonxt", 59),
    ("ipv6-opts", 60),
    ("ospf", 89),
    ("vrrp", 112),
    ("pgm", 113),
    ("sctp", 132),
    ("udplite", 136),
];

/// An IP protocol. It prints as the client wrote it, by name or by number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Protocol {
    number: u8,
    name: Option<&'static str>,
}

impl Protocol {
    /// In an IPv6 rule, `icmp` means ICMPv6.
    pub fn number(self, ethertype: Ethertype) -> u8 {
        if self.number == 1 && ethertype == Ethertype::V6 { 58 } else { self.number }
    }

    pub fn is_icmp(self) -> bool {
        matches!(self.number, 1 | 58)
    }

    pub fn is_ipv6_only(self) -> bool {
        matches!(self.number, 43 | 44 | 58 | 59 | 60)
    }

    /// The name of the protocol if OVN can match its ports.
    pub fn with_ports(self) -> Option<&'static str> {
        match self.number {
            6 => Some("tcp"),
            17 => Some("udp"),
            132 => Some("sctp"),
            _ => None,
        }
    }
}

impl FromStr for Protocol {
    type Err = String;

    fn from_str(text: &str) -> Result<Protocol, String> {
        match NAMES.iter().find(|(name, _)| name.eq_ignore_ascii_case(text)) {
            Some(&(name, number)) => Ok(Protocol { number, name: Some(name) }),
            None => text.parse().map(|number| Protocol { number, name: None }).map_err(|_| {
                format!(
                    "Protocol {text} is not supported. Use a name such as tcp, or a number from 0 to 255."
                )
            }),
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name {
            Some(name) => f.write_str(name),
            None => self.number.fmt(f),
        }
    }
}
