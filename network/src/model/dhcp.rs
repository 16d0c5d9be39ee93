//! The DHCP options that a port may override.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExtraOption {
    pub opt_name: String,
    pub opt_value: String,
    pub ip_version: i64,
}

#[derive(Clone, Copy)]
enum Syntax {
    Text,
    Addresses,
    Number,
}

struct Known {
    version: i64,
    /// The name in RFC style, then dnsmasq's names and the option's code.
    names: &'static [&'static str],
    syntax: Syntax,
}

const KNOWN: &[Known] = &[
    Known { version: 4, names: &["dns_server", "6"], syntax: Syntax::Addresses },
    Known { version: 4, names: &["log_server", "7"], syntax: Syntax::Addresses },
    Known { version: 4, names: &["domain_name", "15"], syntax: Syntax::Text },
    Known { version: 4, names: &["mtu", "26"], syntax: Syntax::Number },
    Known { version: 4, names: &["ntp_server", "42"], syntax: Syntax::Addresses },
    Known { version: 4, names: &["tftp_server", "66"], syntax: Syntax::Text },
    Known { version: 4, names: &["bootfile_name", "67"], syntax: Syntax::Text },
    Known {
        version: 4,
        names: &["tftp_server_address", "server_ip_address", "150"],
        syntax: Syntax::Addresses,
    },
    Known { version: 4, names: &["path_prefix", "210"], syntax: Syntax::Text },
    Known { version: 4, names: &["wpad", "252"], syntax: Syntax::Text },
    Known { version: 6, names: &["dns_server", "23"], syntax: Syntax::Addresses },
];

/// An option's value after validation.
pub enum Value<'a> {
    /// Printable ASCII without quotes or backslashes.
    Text(&'a str),
    Addresses(Vec<IpAddr>),
    Number(u16),
}

impl ExtraOption {
    fn known(&self) -> Option<&'static Known> {
        let name = self.opt_name.replace('-', "_");
        KNOWN.iter().find(|known| known.version == self.ip_version && known.names.contains(&name.as_str()))
    }

    /// The canonical name, if the option is supported.
    pub fn name(&self) -> Option<&'static str> {
        self.known()?.names.first().copied()
    }

    /// The value, if it is valid for the option.
    pub fn value(&self) -> Option<Value<'_>> {
        let text = self.opt_value.as_str();
        match self.known()?.syntax {
            Syntax::Text => {
                let is_plain = |byte| matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\');
                (!text.is_empty() && text.bytes().all(is_plain)).then_some(Value::Text(text))
            }
            Syntax::Number => text.parse().ok().map(Value::Number),
            Syntax::Addresses => {
                let parse = |part: &str| {
                    part.trim().parse().ok().filter(|ip: &IpAddr| ip.is_ipv4() == (self.ip_version == 4))
                };
                text.split(',').map(parse).collect::<Option<_>>().map(Value::Addresses)
            }
        }
    }
}
