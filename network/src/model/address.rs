//! IP addresses, prefixes and MAC addresses. They print in canonical form, so their text is safe in an OVN match.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Ip(pub IpAddr);

impl Ip {
    pub fn version(self) -> i64 {
        if self.0.is_ipv4() { 4 } else { 6 }
    }

    pub fn number(self) -> u128 {
        match self.0 {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => address.to_bits(),
        }
    }

    /// The address of the same family with this number.
    pub fn with_number(self, number: u128) -> Ip {
        Ip(match self.0 {
            IpAddr::V4(_) => Ipv4Addr::from_bits(number as u32).into(),
            IpAddr::V6(_) => Ipv6Addr::from_bits(number).into(),
        })
    }
}

impl FromStr for Ip {
    type Err = String;

    fn from_str(text: &str) -> Result<Ip, String> {
        text.parse().map(Ip).map_err(|_| format!("'{text}' is not a valid IP address"))
    }
}

impl fmt::Display for Ip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A prefix whose host bits are zero.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Cidr(IpNet);

impl Cidr {
    pub fn new(address: Ip, length: u8) -> Option<Cidr> {
        IpNet::new(address.0, length).ok().map(|net| Cidr(net.trunc()))
    }

    pub fn version(self) -> i64 {
        self.first().version()
    }

    pub fn length(self) -> u8 {
        self.0.prefix_len()
    }

    pub fn host_bits(self) -> u8 {
        self.0.max_prefix_len() - self.0.prefix_len()
    }

    pub fn first(self) -> Ip {
        Ip(self.0.network())
    }

    pub fn last(self) -> Ip {
        Ip(self.0.broadcast())
    }

    pub fn contains(self, address: Ip) -> bool {
        self.0.contains(&address.0)
    }

    pub fn covers(self, other: Cidr) -> bool {
        self.0.contains(&other.0)
    }

    pub fn overlaps(self, other: Cidr) -> bool {
        self.covers(other) || other.covers(self)
    }

    /// The fewest prefixes that cover the same addresses, in order.
    pub fn merge(prefixes: &[Cidr]) -> Vec<Cidr> {
        IpNet::aggregate(&prefixes.iter().map(|prefix| prefix.0).collect()).into_iter().map(Cidr).collect()
    }
}

impl FromStr for Cidr {
    type Err = String;

    fn from_str(text: &str) -> Result<Cidr, String> {
        // The standard library's parser refuses leading zeros, which some programs read as octal.
        let parsed =
            text.split_once('/').and_then(|(ip, length)| Cidr::new(ip.parse().ok()?, length.parse().ok()?));
        parsed.ok_or_else(|| format!("'{text}' is not a valid CIDR"))
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An address or a prefix. It prints as the client wrote it, with its host bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AddressOrCidr {
    Address(Ip),
    Cidr(Ip, Cidr),
}

impl AddressOrCidr {
    pub fn cidr(self) -> Cidr {
        match self {
            AddressOrCidr::Address(address) => Cidr(address.0.into()),
            AddressOrCidr::Cidr(_, cidr) => cidr,
        }
    }

    /// An address as a prefix of full length.
    pub fn with_length(self) -> AddressOrCidr {
        match self {
            AddressOrCidr::Address(address) => AddressOrCidr::Cidr(address, self.cidr()),
            AddressOrCidr::Cidr(..) => self,
        }
    }

    /// The same addresses, without host bits.
    pub fn normalized(self) -> AddressOrCidr {
        match self {
            AddressOrCidr::Address(_) => self,
            AddressOrCidr::Cidr(_, cidr) => AddressOrCidr::Cidr(cidr.first(), cidr),
        }
    }
}

impl FromStr for AddressOrCidr {
    type Err = String;

    fn from_str(text: &str) -> Result<AddressOrCidr, String> {
        match text.split_once('/') {
            Some((address, _)) => Ok(AddressOrCidr::Cidr(address.parse()?, text.parse()?)),
            None => text.parse().map(AddressOrCidr::Address),
        }
    }
}

impl fmt::Display for AddressOrCidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AddressOrCidr::Address(address) => address.fmt(f),
            AddressOrCidr::Cidr(address, cidr) => write!(f, "{address}/{}", cidr.length()),
        }
    }
}

/// A unicast MAC address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Mac([u8; 6]);

impl Mac {
    /// An address with OpenStack's usual prefix.
    pub fn random() -> Mac {
        let [a, b, c] = rand::random::<[u8; 3]>();
        Mac([0xfa, 0x16, 0x3e, a, b, c])
    }

    /// The address that SLAAC derives from the first 64 bits of `prefix`.
    pub fn eui64(self, prefix: Ip) -> Ip {
        let [a, b, c, d, e, f] = self.0;
        let interface = u64::from_be_bytes([a ^ 2, b, c, 0xff, 0xfe, d, e, f]);
        prefix.with_number(prefix.number() >> 64 << 64 | u128::from(interface))
    }

    pub fn link_local(self) -> Ip {
        self.eui64(Ip(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0).into()))
    }
}

impl FromStr for Mac {
    type Err = String;

    fn from_str(text: &str) -> Result<Mac, String> {
        let byte = |part: &str| {
            let is_hex = part.len() == 2 && part.bytes().all(|digit| digit.is_ascii_hexdigit());
            u8::from_str_radix(part, 16).ok().filter(|_| is_hex)
        };
        let bytes: Option<Vec<u8>> = text.split([':', '-']).map(byte).collect();
        let bytes = bytes.and_then(|bytes| <[u8; 6]>::try_from(bytes).ok());
        let unicast = bytes.filter(|bytes| bytes[0] & 1 == 0 && *bytes != [0; 6]);
        unicast.map(Mac).ok_or_else(|| format!("'{text}' is not a valid unicast MAC address"))
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, f] = self.0;
        write!(out, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
    }
}
