//! The `[network]` section of the configuration.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};

use kodiak_host::PHYSICAL_NETWORK;
use kodiak_service::serve::ServerSettings;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

use crate::drivers;
use crate::drivers::netconf::Switch;
use crate::model::{Capabilities, Feature, IdRange};

/// The `[network]` section.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// The address of the API. Default 127.0.0.1:9696.
    pub listen: SocketAddr,
    /// The URL that clients use, without `/v2.0`, if the API is behind a load balancer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
    /// Seconds between full comparisons of the back end with the database, at least 1. Default 300.
    pub reconcile_every: std::num::NonZeroU32,
    /// The primary driver, then the secondary ones. Default `["ovn"]`.
    pub drivers: Vec<Driver>,
    /// The ids for VXLAN networks that are created without one. Default 1-65535.
    pub vnis: IdRange,
    /// The networks that carry flat and VLAN networks, by name. Default: `public`.
    pub physical_networks: BTreeMap<String, PhysicalNetwork>,
    /// The switches of the netconf driver, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub switches: BTreeMap<String, Switch>,
    /// Limits of the listener.
    pub server: ServerSettings,
    /// Overrides for the rules in `network/src/policy.toml`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub policy: BTreeMap<String, String>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            listen: (Ipv4Addr::LOCALHOST, 9696).into(),
            public_url: None,
            reconcile_every: std::num::NonZeroU32::MIN.saturating_add(299),
            drivers: vec![Driver::Ovn],
            vnis: IdRange { first: 1, last: 65535 },
            physical_networks: [(PHYSICAL_NETWORK.to_owned(), PhysicalNetwork::default())].into(),
            switches: BTreeMap::new(),
            server: ServerSettings::default(),
            policy: BTreeMap::new(),
        }
    }
}

/// A mechanism driver.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Driver {
    /// OVN and Open vSwitch.
    Ovn,
    /// Linux bridges, VXLAN, dnsmasq and nftables.
    Linuxbridge,
    /// Open vSwitch under an external OpenFlow controller.
    Openflow,
    /// A secondary driver that provisions VLANs on switches.
    Netconf,
}

impl Driver {
    /// The name in the configuration.
    pub fn name(self) -> &'static str {
        match self {
            Driver::Ovn => "ovn",
            Driver::Linuxbridge => "linuxbridge",
            Driver::Openflow => "openflow",
            Driver::Netconf => "netconf",
        }
    }
}

impl fmt::Display for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A `[network.physical_networks.NAME]` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PhysicalNetwork {
    /// The largest and the default MTU of its networks. Default 1500.
    pub mtu: u16,
    /// The ids for VLAN networks that are created without one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vlans: Option<IdRange>,
}

impl Default for PhysicalNetwork {
    fn default() -> PhysicalNetwork {
        PhysicalNetwork { mtu: 1500, vlans: None }
    }
}

impl Settings {
    /// The driver that connects guests.
    pub fn primary(&self) -> Driver {
        self.drivers.first().copied().unwrap_or(Driver::Ovn)
    }

    /// Refuses values that do not fit together.
    pub fn check(&self) -> Result<()> {
        use Driver::{Linuxbridge, Netconf, Openflow, Ovn};
        let refuse = |problem: String| Err(Error::invalid(format!("[network] {problem}.")));
        if !matches!(
            self.drivers[..],
            [Ovn | Linuxbridge | Openflow] | [Ovn | Linuxbridge | Openflow, Netconf]
        ) {
            let names: Vec<&str> = self.drivers.iter().map(|driver| driver.name()).collect();
            return refuse(format!(
                "drivers is {names:?}. List one of ovn, linuxbridge and openflow, optionally followed by netconf"
            ));
        }
        if !self.vnis.is_within(IdRange::VNIS) {
            return refuse(format!("vnis is {}. Use an ascending range within {}", self.vnis, IdRange::VNIS));
        }
        let (primary, has_vlans) = (self.primary(), self.supports(Feature::Vlan));
        for (name, physical) in &self.physical_networks {
            let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
            let problem = match physical.vlans {
                _ if !(1..=64).contains(&name.len()) || !name.bytes().all(is_plain) => {
                    "has an invalid name. Use up to 64 letters, digits, - and _".to_owned()
                }
                _ if physical.mtu < 576 => format!("has the mtu {}. Use at least 576", physical.mtu),
                Some(_) if !has_vlans => format!("has vlans, which {primary} does not support. Remove them"),
                Some(vlans) if !vlans.is_within(IdRange::VLANS) => {
                    format!("has the vlans {vlans}. Use an ascending range within {}", IdRange::VLANS)
                }
                _ => continue,
            };
            return refuse(format!("physical network {name:?} {problem}"));
        }
        match (self.drivers.contains(&Netconf), self.switches.is_empty()) {
            (true, _) if !has_vlans => {
                refuse(format!("the netconf driver requires VLAN networks, which {primary} lacks. Use ovn"))
            }
            (true, true) => refuse("the netconf driver has no switch. Add [network.switches.NAME]".into()),
            (false, false) => refuse("switches require the netconf driver. Add it to drivers".into()),
            _ => self.switches.iter().try_for_each(|(name, switch)| {
                switch.check(self).or_else(|problem| refuse(format!("switch {name:?}: {problem}")))
            }),
        }
    }

    pub(crate) fn capabilities(&self) -> Capabilities {
        drivers::capabilities(self.primary())
    }

    pub(crate) fn supports(&self, feature: Feature) -> bool {
        self.capabilities().has(feature)
    }
}
