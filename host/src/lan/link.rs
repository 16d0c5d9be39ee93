//! The machine's side of the LAN. Attaching the device is the only step that needs a privilege.

use std::net::Ipv4Addr;
use std::path::Path;

use ipnet::Ipv4Net;
use serde_json::Value;

use super::{DEVICE, Lan};
use crate::error::{Error, Result};
use crate::{Host, process};

pub(crate) async fn ip(arguments: &[&str]) -> Result<String> {
    process::run("ip", process::command("ip").args(arguments)).await
}

pub(crate) async fn list(arguments: &[&str]) -> Result<Vec<Value>> {
    let output = ip(&[&["-json", "-details"], arguments].concat()).await?;
    serde_json::from_str(&output).map_err(|error| Error::program("ip", format!("unexpected output: {error}")))
}

/// The machine's IPv4 addresses, with their prefix lengths.
pub(crate) async fn addresses() -> Result<Vec<Ipv4Net>> {
    let parse = |entry: &Value| format!("{}/{}", entry["local"].as_str()?, entry["prefixlen"]).parse().ok();
    let devices = list(&["-4", "address", "show"]).await?;
    Ok(devices
        .iter()
        .filter_map(|device| device["addr_info"].as_array())
        .flatten()
        .filter_map(parse)
        .collect())
}

pub(crate) async fn gateways() -> Result<Vec<Ipv4Addr>> {
    let routes = list(&["-4", "route", "show", "default"]).await?;
    Ok(routes.iter().filter_map(|route| route["gateway"].as_str()?.parse().ok()).collect())
}

/// Describes an interface that can carry the LAN.
pub(crate) async fn find(interface: &str) -> Result<Value> {
    let device = list(&["link", "show"]).await?.into_iter().find(|device| device["ifname"] == interface);
    let problem = match &device {
        None => "does not exist; `ip link` lists the interfaces".into(),
        Some(device) if device["link_type"] != "ether" => "is not an Ethernet interface".into(),
        Some(_) if is_wireless(&Path::new("/sys/class/net").join(interface)) => {
            "is wireless, and an access point drops frames from a second MAC address; use a wired interface"
                .into()
        }
        Some(device) => {
            match device["master"].as_str().filter(|_| device["linkinfo"]["info_slave_kind"] != "vrf") {
                Some(master) => format!("is a port of {master}; name that instead"),
                None => return Ok(device.clone()),
            }
        }
    };
    Err(Error::Settings(format!("{interface} {problem}")))
}

/// Reads an interface's folder in sysfs. Wi-Fi has the link type of Ethernet.
fn is_wireless(interface: &Path) -> bool {
    ["phy80211", "wireless"].iter().any(|name| interface.join(name).exists())
}

fn bridge_port(lan: &Lan) -> String {
    format!("kodiak{:08x}", u32::from_be_bytes(lan.id))
}

impl Host {
    /// Whether the helper has connected the namespace, or `None` while there is none. Fails if the interface is
    /// missing or down, or if the gateway does not respond through it.
    pub async fn is_lan_connected(&self, lan: &Lan) -> Result<Option<bool>> {
        let (device, is_attached) = (find(&lan.interface).await?, self.is_on_lan());
        if is_attached != Some(true) {
            return Ok(is_attached);
        }
        if !device["flags"].as_array().is_some_and(|flags| flags.contains(&"LOWER_UP".into())) {
            return Err(Error::Settings(format!("{} is down or has no carrier", lan.interface)));
        }
        let ports = list(&["link", "show", "master", &lan.interface]).await?;
        let has_port = ports.iter().any(|port| port["ifname"] == bridge_port(lan));
        let is_connected = has_port || device["linkinfo"]["info_kind"] != "bridge";
        if is_connected {
            self.probe_gateway(lan).await?;
        }
        Ok(Some(is_connected))
    }

    /// Whether the namespace has its device on the LAN. `None` while there is no namespace.
    pub(super) fn is_on_lan(&self) -> Option<bool> {
        self.has_device(DEVICE)
    }

    pub(crate) fn has_device(&self, name: &str) -> Option<bool> {
        let devices =
            std::fs::read_to_string(format!("/proc/{}/net/dev", self.private_member()?.pid)).ok()?;
        Some(devices.lines().any(|line| line.trim_start().split(':').next() == Some(name)))
    }

    /// Connects a running namespace to `interface`, if its LAN is configured there. It needs `CAP_NET_ADMIN`, and is
    /// cheap to repeat.
    pub async fn attach_lan(&self, interface: &str) -> Result<()> {
        let unused =
            || Error::Settings(format!("no LAN is configured on {interface}; see `kodiak lan show`"));
        let lan = self.lan()?.filter(|lan| lan.interface == interface).ok_or_else(unused)?;
        let (Some(member), Some(is_attached)) = (self.private_member(), self.is_on_lan()) else {
            return Ok(());
        };
        let device = find(interface).await?;
        let is_bridge = device["linkinfo"]["info_kind"] == "bridge";
        let suffix = lan.id.map(|byte| format!("{byte:02x}")).join(":");
        let (port, pid) = (bridge_port(&lan), member.pid.to_string());
        if !is_attached {
            let inside = ["name", DEVICE, "address", &format!("0a:6b:{suffix}"), "netns", &pid];
            ip(&["link", "set", "dev", interface, "up"]).await?;
            if is_bridge {
                // A bridge takes the lowest address and MTU of its ports.
                let (address, mtu) = (format!("fe:6b:{suffix}"), device["mtu"].to_string());
                let outside = ["link", "add", "name", &port, "address", &address, "mtu", &mtu];
                ip(&[&outside[..], &["type", "veth", "peer"], &inside].concat()).await?;
            } else {
                let kind = ["type", "macvlan", "mode", "bridge"];
                ip(&[&["link", "add", "link", interface], &inside[..], &kind].concat()).await?;
            }
            tracing::info!(interface, "attached the LAN");
        }
        if is_bridge {
            // A network manager may have recreated the bridge without this port.
            ip(&["link", "set", "dev", &port, "master", interface, "up"]).await?;
        }
        Ok(())
    }
}
