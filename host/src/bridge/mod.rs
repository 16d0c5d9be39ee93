//! The host's side of the linuxbridge back end.
//!
//! [`Host::follow_network`] receives a [`State`] from the network service. `apply` makes the kernel match it: first the
//! nftables rules (`frames` and `connections`), then the DHCP servers (`dhcp`), the devices (`links`) and the
//! forwarding entries (`forwarding`). A tap is created down, and only `links` sets it up.
//!
//! The files in `live/bridge` hold everything that must outlast this process.

mod apply;
mod connections;
mod dhcp;
mod files;
mod follow;
mod forwarding;
mod frames;
mod links;
mod numbers;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

pub(crate) use self::dhcp::processes;
pub use self::state::*;
use crate::error::{Error, Result};
use crate::ports::device_name;
use crate::{Check, Host, Tap, tap_name};

/// Programs, by the Debian package that has them.
pub(crate) const PACKAGES: &[(&str, &[&str])] = &[
    ("iproute2", &["ip", "bridge"]),
    ("nftables", &["nft"]),
    ("ethtool", &["ethtool"]),
    ("dnsmasq-base", &["dnsmasq"]),
];
const INSTALL_TIMEOUT: Duration = Duration::from_secs(60);
const INSTALL_POLL: Duration = Duration::from_millis(50);

/// A device's alias records what it was plugged for.
const TAP_ALIAS: &str = "kodiak-tap ";
const METADATA_ALIAS: &str = "kodiak-metadata ";

const CREATE_TAP: &str = r#"
    ip link show dev "$1" > /dev/null 2>&1 || ip tuntap add dev "$1" mode tap user 0
    exec ip link set dev "$1" mtu "$2" alias "$3" group "$4""#;
const SET_ALIAS: &str = r#"exec ip link set dev "$1" alias "$2""#;
const DELETE: &str = r#"ip link delete dev "$1" 2> /dev/null || ! ip link show dev "$1" > /dev/null 2>&1"#;

/// The `[host.linuxbridge]` section of the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// The interface of each physical network. It must have no IP address, because it becomes a bridge port.
    pub interfaces: BTreeMap<String, String>,
}

pub(crate) fn check(settings: &crate::Settings) -> Result<(), String> {
    let mut used = BTreeSet::new();
    for (network, name) in &settings.linuxbridge.interfaces {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        let key = format!("host.linuxbridge.interfaces.{network}");
        if !is_plain || !(1..=15).contains(&name.len()) {
            return Err(format!("{key} is {name:?}. Use an interface name such as \"eth1\"."));
        }
        if !used.insert(name) {
            return Err(format!("{key} repeats {name:?}. Give each physical network its own interface."));
        }
    }
    Ok(())
}

/// Security groups need `br_netfilter`, which a user namespace cannot load.
pub(crate) fn netfilter_check() -> Check {
    let is_loaded = Path::new("/proc/sys/net/bridge").exists();
    let problem = (!is_loaded).then(|| "the kernel module br_netfilter is not loaded".to_owned());
    Check::new("br_netfilter", problem, &crate::prerequisites::load_module("br_netfilter"))
}

pub(crate) async fn plug(host: &Host, tap: &Tap, mtu: u32) -> Result<()> {
    let alias = format!("{TAP_ALIAS}{} {}", tap.port, tap.guest);
    let arguments = [tap_name(&tap.port), mtu.to_string(), alias, links::GUEST.to_string()];
    host.namespace()?.script("plugging a tap", CREATE_TAP, &arguments.each_ref().map(String::as_str)).await?;
    apply::apply(host, None).await
}

pub(crate) async fn wait_until_installed(host: &Host, port: &str) -> Result<()> {
    let deadline = Instant::now() + INSTALL_TIMEOUT;
    loop {
        let reason = match apply::statuses(host).remove(port) {
            Some(apply::Status::Active | apply::Status::Disabled) => return Ok(()),
            Some(apply::Status::Unplugged) => "its tap is not plugged".into(),
            Some(apply::Status::Failed(reason)) => reason,
            None => "the network service has not bound it to this host".into(),
        };
        if Instant::now() > deadline {
            return Err(Error::program(&format!("activating port {port}"), reason));
        }
        tokio::time::sleep(INSTALL_POLL).await;
    }
}

pub(crate) async fn unplug(host: &Host, port: &str) -> Result<()> {
    host.namespace()?.script("unplugging a tap", DELETE, &[&tap_name(port)]).await?;
    apply::apply(host, None).await
}

pub(crate) async fn taps(host: &Host) -> Result<Vec<Tap>> {
    let tap = |alias: &String| {
        alias.split_once(' ').map(|(port, guest)| Tap { port: port.into(), guest: guest.into() })
    };
    Ok(aliases(host, TAP_ALIAS).await?.iter().filter_map(tap).collect())
}

pub(crate) async fn plug_metadata(host: &Host, network_id: &str, device: &str) -> Result<()> {
    let alias = format!("{METADATA_ALIAS}{network_id}");
    host.namespace()?.script("plugging a metadata port", SET_ALIAS, &[device, &alias]).await?;
    apply::apply(host, None).await
}

pub(crate) async fn unplug_metadata(host: &Host, network_id: &str) -> Result<()> {
    let device = device_name("md", network_id);
    host.namespace()?.script("unplugging a metadata port", DELETE, &[&device]).await.map(drop)
}

pub(crate) async fn metadata_networks(host: &Host) -> Result<Vec<String>> {
    aliases(host, METADATA_ALIAS).await
}

/// The aliases that start with `prefix`, without it.
async fn aliases(host: &Host, prefix: &str) -> Result<Vec<String>> {
    let links = links::list(host).await?;
    Ok(links.values().filter_map(|link| link.ifalias.strip_prefix(prefix)).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_name_must_be_plain_and_unique() {
        let checked = |names: &[&str]| {
            let interfaces = names.iter().enumerate().map(|(at, name)| (at.to_string(), name.to_string()));
            let linuxbridge = Settings { interfaces: interfaces.collect() };
            check(&crate::Settings { linuxbridge, ..Default::default() })
        };
        assert_eq!(checked(&["eth1", "bond0.12"]), Ok(()));
        assert!(checked(&["eth1\nlink"]).unwrap_err().contains("host.linuxbridge.interfaces.0"));
        assert!(checked(&[""]).is_err() && checked(&["eth1", "eth1"]).is_err());
    }
}
