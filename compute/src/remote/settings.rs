//! The `[compute.hosts]` section.

use std::net::{IpAddr, SocketAddr};

use http::uri::Authority;
use serde::{Deserialize, Serialize};

/// The `[compute.hosts]` section: the gateway that hypervisor hosts connect to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GatewaySettings {
    /// The gateway's listen address. Without it this process accepts no hosts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<SocketAddr>,
    /// The `HOST:PORT` at which hosts reach this very process, if that is not the listen address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// The most control streams and tunnels that may be open at once.
    pub max_connections: u32,
}

impl Default for GatewaySettings {
    fn default() -> GatewaySettings {
        GatewaySettings { listen: None, advertise: None, max_connections: 32_768 }
    }
}

impl GatewaySettings {
    /// Validates the section. The error names the key.
    pub fn check(&self) -> Result<(), String> {
        if self.max_connections == 0 {
            return Err("compute.hosts.max_connections is 0; set it to 1 or more".into());
        }
        match (self.listen, &self.advertise) {
            (None, Some(_)) => Err("compute.hosts.advertise requires compute.hosts.listen".into()),
            (Some(listen), None) if listen.ip().is_unspecified() => Err(format!(
                "compute.hosts.listen is {listen}; set compute.hosts.advertise to the HOST:PORT that hosts connect to"
            )),
            (_, Some(address)) if !is_reachable(address) => Err(format!(
                "compute.hosts.advertise is {address:?}; set the HOST:PORT that hosts connect to"
            )),
            _ => Ok(()),
        }
    }

    /// The address that hosts are told. It also identifies the gateway.
    pub fn address(&self, bound: SocketAddr) -> String {
        self.advertise.clone().unwrap_or_else(|| bound.to_string())
    }
}

fn is_reachable(address: &str) -> bool {
    let Ok(authority) = address.parse::<Authority>() else { return false };
    let host = authority.host().trim_matches(['[', ']']);
    let is_wildcard = host.parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    !host.is_empty()
        && !is_wildcard
        && !address.contains('@')
        && authority.port_u16().is_some_and(|port| port > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(listen: &str, advertise: Option<&str>) -> Result<(), String> {
        let (listen, advertise) = (listen.parse().ok(), advertise.map(String::from));
        GatewaySettings { listen, advertise, ..GatewaySettings::default() }.check()
    }

    #[test]
    fn hosts_must_be_told_an_address_that_they_can_connect_to() {
        assert_eq!(check("", None), Ok(()));
        assert_eq!(check("10.0.0.1:8775", None), Ok(()));
        assert_eq!(check("0.0.0.0:8775", Some("control.example:8775")), Ok(()));
        assert_eq!(check("[::]:8775", Some("[2001:db8::1]:8775")), Ok(()));
        assert!(check("", Some("control.example:8775")).is_err());
        for advertise in [None, Some("control.example"), Some("0.0.0.0:1"), Some("https://a:1"), Some("a:0")]
        {
            assert!(check("0.0.0.0:8775", advertise).is_err(), "{advertise:?}");
        }
    }
}
