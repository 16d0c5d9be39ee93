//! Makes floating IPs addresses of the machine's LAN.
//!
//! A helper with `CAP_NET_ADMIN` puts the device `lan` into the namespace. The namespace answers ARP requests for a
//! range of addresses on it, and routes that range to the provider bridge. Guests never share a link with the LAN, so
//! they cannot forge its addresses, and the namespace's firewall applies to them. With OVN failover, the nodes share the
//! range: see `shared`.

mod arp;
mod claims;
mod connect;
mod isolation;
pub(crate) mod link;
mod routes;
mod shared;

use std::net::Ipv4Addr;

use ipnet::{Ipv4Net, Ipv4Subnets};
use serde::{Deserialize, Serialize};

pub(crate) use self::claims::Standing;
pub use self::shared::{FLOATING_RANGE_OPTION, GATEWAY_MARKER, TUNNEL_MARKER};
use crate::error::{Context, Error, Result};
use crate::firewall::UPLINK_CIDR;
use crate::settings::is_plain_name;
use crate::switch::OVERLAY_MTU;
use crate::{EXTERNAL_CIDR, Host};

pub(crate) const DEVICE: &str = "lan";
const FILE: &str = "lan.json";
/// What the last configuration led to. While that lasts, no program needs to run.
const APPLIED_FILE: &str = "live/lan-applied";

/// Runs the `ip` commands `$1`, and then `$2` if the helper has attached the device. The LAN's routes have protocol 77.
const CONFIGURE: &str = r#"
    printf %s "$1" | ip -batch -
    ip link show dev lan > /dev/null 2>&1 || exit 0
    cd /proc/sys/net/ipv4
    echo 1 > conf/lan/proxy_arp
    echo 0 > neigh/lan/proxy_delay
    for device in all br-ex lan; do echo 0 > conf/$device/send_redirects; done
    printf %s "$2" | ip -batch -"#;
/// `$1` is `link delete` or `address flush`.
const REMOVE: &str = r#"
    ip $1 dev lan 2> /dev/null || true
    exec ip route flush proto 77"#;

/// The addresses that Kodiak may use on a LAN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Lan {
    /// A Linux bridge or an Ethernet interface of the machine.
    pub interface: String,
    /// The LAN's prefix.
    pub subnet: Ipv4Net,
    /// The LAN's router. Without one, guests reach other networks through the uplink.
    pub gateway: Option<Ipv4Addr>,
    /// The namespace's own address, and the source of guests that have no floating IP. Floating IPs follow it.
    pub first: Ipv4Addr,
    /// The last floating IP.
    pub last: Ipv4Addr,
    /// The end of the device's MAC address. Neighbours cache that, so it outlasts reboots and changes of the range.
    id: [u8; 4],
}

impl Lan {
    /// The first floating IP.
    pub fn first_floating(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.first.to_bits().saturating_add(1))
    }

    /// Refuses a range that would take an address from something else. `own` has the machine's addresses.
    fn check(&self, own: &[Ipv4Addr]) -> Result<(), String> {
        let Lan { interface, subnet, gateway, first, last, .. } = self;
        let is_host = |address: &Ipv4Addr| subnet.network() < *address && *address < subnet.broadcast();
        let internal = [UPLINK_CIDR, "0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3"];
        let mut internal = internal.iter().filter_map(|text| text.parse().ok()).chain([EXTERNAL_CIDR]);
        if let Some(other) = internal.find(|other| other.contains(subnet) || subnet.contains(other)) {
            return Err(format!("the subnet {subnet} overlaps {other}, which Kodiak cannot use on a LAN"));
        }
        if first >= last {
            return Err(format!("the range {first}-{last} needs at least two addresses, the lowest first"));
        }
        if let Some(address) = [first, last].into_iter().chain(gateway).find(|address| !is_host(address)) {
            return Err(format!("{address} is not a host address of {subnet} on {interface}"));
        }
        match gateway.iter().chain(own).find(|address| (first..=last).contains(address)) {
            Some(address) => Err(format!(
                "the range {first}-{last} contains {address}, which belongs to the gateway or to this machine; \
                 choose unused addresses"
            )),
            None => Ok(()),
        }
    }

    /// The commands for `ip -batch` that route the range inwards, and those that bring the device up.
    fn commands(&self) -> [String; 2] {
        let prefixes = Ipv4Subnets::new(self.first_floating(), self.last, 0);
        let inwards = prefixes.map(|to| format!("route replace {to} dev br-ex proto 77 mtu {OVERLAY_MTU}\n"));
        let (address, length) = (self.first, self.subnet.prefix_len());
        let mut outwards = format!("address replace {address}/{length} dev lan\nlink set dev lan up\n");
        outwards.extend(self.default_routes().map(|command| command + "\n"));
        [inwards.collect(), outwards]
    }

    /// Two halves are more specific than the uplink's default route, which stays for when the device is gone.
    fn default_routes(&self) -> impl Iterator<Item = String> {
        let halves = self.gateway.into_iter().flat_map(|gateway| [(gateway, 0), (gateway, 128)]);
        halves.map(|(gateway, half)| format!("route replace {half}.0.0.0/1 via {gateway} dev lan proto 77"))
    }

    fn mac(&self) -> [u8; 6] {
        let ([a, b], [c, d, e, f]) = (arp::NODE_MAC_PREFIX, self.id);
        [a, b, c, d, e, f]
    }
}

impl Host {
    /// The LAN that is configured.
    pub fn lan(&self) -> Result<Option<Lan>> {
        let path = self.folder().join(FILE);
        let text = self.folder().read(FILE)?;
        text.map(|text| serde_json::from_str(&text).context(format!("read {}", path.display()))).transpose()
    }

    /// Checks a range of addresses on an interface. The subnet and the gateway default to the machine's own.
    pub async fn plan_lan(
        &self,
        interface: &str,
        (first, last): (Ipv4Addr, Ipv4Addr),
        subnet: Option<Ipv4Net>,
        gateway: Option<Ipv4Addr>,
    ) -> Result<Lan> {
        if !self.needs_builtin_ovn() {
            let problem = "only the control node that runs the built-in OVN can attach a LAN; with [host.system] \
                           or [host.ovn], map the physical network to a bridge instead";
            return Err(Error::Settings(problem.into()));
        }
        if !is_plain_name(interface) {
            return Err(Error::Settings(format!("{interface:?} is not the name of a network interface")));
        }
        link::find(interface).await?;
        let own = link::addresses().await?;
        let unknown = || {
            Error::Settings(format!(
                "no subnet of this machine contains {first}; check the range, or name the LAN's subnet with --subnet"
            ))
        };
        let subnet =
            subnet.or(own.iter().copied().find(|own| own.contains(&first))).ok_or_else(unknown)?.trunc();
        let gateway = gateway.or(link::gateways().await?.into_iter().find(|found| subnet.contains(found)));
        let [a, b, c, d, ..] = *blake3::hash(format!("{own:?} {first}").as_bytes()).as_bytes();
        let id = self.lan().ok().flatten().map_or([a, b, c, d], |current| current.id);
        let lan = Lan { interface: interface.into(), subnet, gateway, first, last, id };
        lan.check(&own.iter().map(Ipv4Net::addr).collect::<Vec<_>>()).map_err(Error::Settings)?;
        Ok(lan)
    }

    /// Replaces or removes the LAN. A running node follows within five seconds. Any process can call it.
    pub async fn set_lan(&self, lan: Option<&Lan>) -> Result<()> {
        let (folder, path) = (self.folder(), self.folder().join(FILE));
        let _lock = folder.lock().await?;
        if self.lan().is_ok_and(|current| current.as_ref() == lan) {
            return Ok(());
        }
        let keeps_device =
            self.lan().ok().flatten().zip(lan).is_some_and(|(old, new)| old.interface == new.interface);
        match lan {
            Some(lan) => {
                folder.replace(FILE, &serde_json::to_string_pretty(lan).context("describe the LAN")?)?;
            }
            None => std::fs::remove_file(&path)
                .and_then(|()| std::fs::File::open(folder.root())?.sync_all())
                .context(format!("remove {}", path.display()))?,
        }
        let Some(namespace) = self.namespace().ok().filter(|_| !self.is_system()) else { return Ok(()) };
        namespace.script("ip", REMOVE, &[if keeps_device { "address flush" } else { "link delete" }]).await?;
        if !keeps_device {
            return Ok(());
        }
        // The old rules would drop the ARP replies to a new first address.
        self.apply_firewall(None).await?;
        self.configure_lan().await
    }

    /// Needs the lock, and the firewall's rules for the LAN.
    pub(crate) async fn configure_lan(&self) -> Result<()> {
        // Without the device, a node that shares the range keeps all of it, so that `kodiak connect` works.
        let is_shared = self.shares_lan();
        let has_whole_range = self.has_provider_bridge() && (!is_shared || self.is_on_lan() == Some(false));
        let Some(lan) = self.lan()?.filter(|_| has_whole_range) else { return Ok(()) };
        let [inwards, mut outwards] = lan.commands();
        if is_shared {
            outwards.clear();
        }
        let namespace = self.namespace()?;
        // The routes show whether the device is up, and whether the switch has recreated its bridge.
        let state = || {
            let routes = routes::table(&namespace).ok()?;
            Some(format!("{inwards}{outwards}{:?}\n{routes}", self.is_on_lan()))
        };
        if self.folder().read(APPLIED_FILE)?.is_some_and(|applied| Some(applied) == state()) {
            return Ok(());
        }
        let was_attached = self.is_on_lan();
        namespace.script("configuring the LAN", CONFIGURE, &[&inwards, &outwards]).await?;
        let applied = state().filter(|_| self.is_on_lan() == was_attached);
        self.folder().write(APPLIED_FILE, &applied.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(subnet: &str, first: &str, last: &str) -> Result<(), String> {
        let (subnet, first, last) = (subnet.parse().unwrap(), first.parse().unwrap(), last.parse().unwrap());
        let lan = Lan {
            interface: "br0".into(),
            subnet,
            gateway: Some([10, 1, 0, 1].into()),
            first,
            last,
            id: [0; 4],
        };
        lan.check(&[[10, 1, 0, 50].into()])
    }

    #[test]
    fn a_range_takes_no_address_that_has_another_use() {
        assert_eq!(check("10.1.0.0/24", "10.1.0.51", "10.1.0.254"), Ok(()));
        for (subnet, first, last, expected) in [
            ("10.1.0.0/24", "10.1.0.1", "10.1.0.9", "contains 10.1.0.1"),
            ("10.1.0.0/24", "10.1.0.40", "10.1.0.50", "contains 10.1.0.50"),
            ("10.1.0.0/24", "10.1.0.60", "10.1.0.255", "10.1.0.255 is not a host address"),
            ("10.1.0.0/24", "10.1.0.60", "10.1.0.60", "at least two"),
            ("10.1.0.0/24", "10.1.0.70", "10.1.0.60", "the lowest first"),
            ("10.1.1.0/24", "10.1.1.60", "10.1.1.70", "10.1.0.1 is not a host address"),
            ("203.0.0.0/16", "203.0.1.1", "203.0.1.9", "overlaps 203.0.113.0/24"),
            ("192.0.2.0/25", "192.0.2.10", "192.0.2.20", "overlaps 192.0.2.0/24"),
        ] {
            let problem = check(subnet, first, last).unwrap_err();
            assert!(problem.contains(expected), "{first}-{last}: {problem}");
        }
    }
}
