//! The configuration of one switch.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::Settings;

/// A `[network.switches.NAME]` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Switch {
    /// The host name or IP address.
    pub host: String,
    /// The port of NETCONF over SSH. Default 830.
    #[serde(default = "default_port")]
    pub port: u16,
    /// The SSH user.
    pub user: String,
    /// The absolute path of the user's private key, which has no passphrase.
    pub key_file: PathBuf,
    /// The absolute path of a `known_hosts` file with the switch's host key.
    pub known_hosts_file: PathBuf,
    /// The physical network whose VLAN networks the switch carries. Default `public`.
    #[serde(default = "default_physical_network")]
    pub physical_network: String,
    /// The interfaces in trunk mode that must carry those VLANs.
    #[serde(default)]
    pub trunks: Vec<String>,
    /// The OpenConfig network instance that has the VLANs. Default `default`.
    #[serde(default = "default_instance")]
    pub network_instance: String,
}

fn default_port() -> u16 {
    830
}

fn default_physical_network() -> String {
    kodiak_host::PHYSICAL_NETWORK.into()
}

fn default_instance() -> String {
    "default".into()
}

impl Switch {
    /// Also refuses the characters that `ssh` would expand or take for an option.
    pub(crate) fn check(&self, settings: &Settings) -> Result<(), String> {
        let is_plain = |text: &str, others: &str| {
            !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
        };
        for (key, text, others) in [("host", &self.host, "-_.:"), ("user", &self.user, "-_.@")] {
            if !is_plain(text, others) || text.starts_with('-') {
                return Err(format!("{key} is {text:?}. Use letters, digits and {others}"));
            }
        }
        for (key, path) in [("key_file", &self.key_file), ("known_hosts_file", &self.known_hosts_file)] {
            if !path.is_absolute() || !path.to_str().is_some_and(|text| is_plain(text, "/-_.@+")) {
                return Err(format!("{key} is {path:?}. Use an absolute path of letters, digits and /-_.@+"));
            }
        }
        if self.port == 0 {
            return Err("port is 0. NETCONF normally uses 830".into());
        }
        let is_invalid = |name: &&String| name.trim().is_empty() || name.contains(char::is_control);
        if let Some(name) = self.trunks.iter().chain([&self.network_instance]).find(is_invalid) {
            return Err(format!("{name:?} is not the name of a trunk or network instance"));
        }
        if !settings.physical_networks.contains_key(&self.physical_network) {
            let name = &self.physical_network;
            return Err(format!(
                "physical_network {name:?} is unknown. Add [network.physical_networks.{name}]"
            ));
        }
        Ok(())
    }
}
