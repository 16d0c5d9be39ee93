//! Puts guests directly on the machine's LAN.
//!
//! A helper with `CAP_NET_ADMIN` puts the device `trunk` into the namespace, and connects its other end to an interface of
//! the machine (`link`). In the namespace, the bridge `br-lan` gives it to OVN as the physical network
//! [`LAN_PHYSICAL_NETWORK`]. `leases` notes the addresses that the LAN's DHCP server gives to guests, and `underlay`
//! uses the same interface for tunnel packets.

mod dhcp_guard;
mod leases;
mod link;
mod underlay;

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::time::Duration;

use ipnet::{Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

pub use self::leases::LEASE_OPTION;
use crate::error::{Context, Error, Result};
use crate::lan::link as machine;
use crate::settings::is_plain_name;
use crate::tunnel::GENEVE_PORT;
use crate::{Backend, Host, RA_GUARD_DSCP};

/// The physical network of flat and VLAN networks on the machines' LAN.
pub const LAN_PHYSICAL_NETWORK: &str = "kodiak-lan";
pub(crate) const BRIDGE: &str = "br-lan";
const DEVICE: &str = "trunk";
const FILE: &str = "trunk.json";
const FOLLOW_INTERVAL: Duration = Duration::from_secs(2);

/// The bridge forwards nothing after a restart until its flows are back. They drop tunnel packets for the port `$2`, which
/// the machines would take for another host's, and the router advertisements that OVN has marked with `$3`.
const CREATE_BRIDGE: &str = r#"
    ovs-vsctl --timeout=60 --may-exist add-br br-lan -- set bridge br-lan "datapath_type=$1" fail_mode=secure \
        -- --may-exist add-port br-lan trunk
    ovs-ofctl --timeout=60 set-frags br-lan nx-match
    printf '%s\n' "priority=1,udp,tp_dst=$2,actions=drop" "priority=1,ipv6,ipv6_src=fe80::/10,ip_dscp=$3,actions=drop" \
        priority=0,actions=NORMAL | ovs-ofctl --timeout=60 replace-flows br-lan -"#;
const REMOVE_BRIDGE: &str = "exec ovs-vsctl --timeout=60 --if-exists del-br br-lan";
/// The helper cannot do this, because it does not enter the namespace.
const RAISE_DEVICE: &str = "ip link set dev trunk up 2> /dev/null || true";
const REMOVE_DEVICE: &str = "ip link delete dev trunk 2> /dev/null || true";

/// The interface through which this host's guests are on the LAN.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Trunk {
    /// A Linux bridge or an Ethernet interface of the machine.
    pub interface: String,
    /// Names the helper's devices, so that several hosts can share a machine.
    id: u32,
}

/// What the machine knows about the LAN on an interface.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct LanFacts {
    /// The subnet of the interface's first IPv4 address.
    pub subnet: Option<Ipv4Net>,
    /// The machine's default gateway, if it is in that subnet.
    pub gateway: Option<Ipv4Addr>,
    /// Whether the operator has named the gateway, so that another one is an error.
    pub is_gateway_named: bool,
    /// The prefixes that the LAN's routers advertise.
    pub ipv6_prefixes: Vec<Ipv6Net>,
    /// The interface's MTU.
    pub mtu: u16,
}

impl Host {
    /// The trunk that is configured.
    pub fn trunk(&self) -> Result<Option<Trunk>> {
        let action = format!("read {}", self.folder().join(FILE).display());
        self.folder().read(FILE)?.map(|text| serde_json::from_str(&text).context(action)).transpose()
    }

    fn can_have_trunk(&self) -> bool {
        !self.is_system() && self.settings().backend == Backend::Ovn && self.settings().ovn.is_none()
    }

    /// Checks that guests can be on the LAN of this interface. It changes nothing.
    pub async fn plan_trunk(&self, interface: &str) -> Result<(Trunk, LanFacts)> {
        if !self.can_have_trunk() {
            let problem = "only a host with the built-in OVN and private daemons can attach the LAN; otherwise map a \
                           physical network to a bridge";
            return Err(Error::Settings(problem.into()));
        }
        if !is_plain_name(interface) {
            return Err(Error::Settings(format!("{interface:?} is not the name of a network interface")));
        }
        let facts = link::facts(&machine::find(interface).await?, interface).await?;
        let [a, b, c, d, ..] = *blake3::hash(self.folder().root().as_os_str().as_encoded_bytes()).as_bytes();
        Ok((Trunk { interface: interface.into(), id: u32::from_be_bytes([a, b, c, d]) }, facts))
    }

    /// Replaces or removes the trunk. A running host follows within seconds. Any process can call it.
    pub async fn set_trunk(&self, trunk: Option<&Trunk>) -> Result<()> {
        let (folder, path) = (self.folder(), self.folder().join(FILE));
        let _lock = folder.lock().await?;
        if self.trunk().is_ok_and(|current| current.as_ref() == trunk) {
            return Ok(());
        }
        match trunk {
            Some(trunk) => {
                folder.replace(FILE, &serde_json::to_string_pretty(trunk).context("describe the trunk")?)?;
            }
            None => std::fs::remove_file(&path)
                .and_then(|()| std::fs::File::open(folder.root())?.sync_all())
                .context(format!("remove {}", path.display()))?,
        }
        match self.namespace().ok().filter(|_| !self.is_system()) {
            Some(namespace) => namespace.script("ip", REMOVE_DEVICE, &[]).await.map(drop),
            None => Ok(()),
        }
    }

    /// Whether the helper has put the trunk into the namespace. `None` while there is no namespace.
    fn has_trunk_device(&self) -> Option<bool> {
        self.has_device(DEVICE)
    }

    /// A damaged file counts as no trunk here, so that it does not keep other guests from starting.
    pub(crate) fn offers_lan(&self) -> bool {
        self.can_have_trunk() && matches!(self.trunk(), Ok(Some(_)))
    }

    /// False if this host is known to lack the LAN. With other daemons, the operator's bridge mappings decide.
    pub fn may_reach_lan(&self) -> bool {
        self.offers_lan() || !self.can_have_trunk()
    }

    /// Needs the lock.
    pub(crate) async fn configure_trunk_bridge(&self) -> Result<()> {
        let (port, mark) = (GENEVE_PORT.to_string(), RA_GUARD_DSCP.to_string());
        let script = if self.offers_lan() { CREATE_BRIDGE } else { REMOVE_BRIDGE };
        self.namespace()?
            .script("configuring the LAN", script, &[self.datapath().name(), &port, &mark])
            .await
            .map(drop)
    }

    /// Applies changes of the trunk, and passes new leases on to the network service.
    pub(crate) async fn follow_trunk(&self) -> Infallible {
        let (mut applied, mut is_failing) = (self.offers_lan().then(String::new), false);
        loop {
            tokio::time::sleep(FOLLOW_INTERVAL).await;
            let result = self.refresh_trunk(&mut applied, is_failing).await;
            if let Some(error) = result.as_ref().err().filter(|_| !is_failing) {
                tracing::warn!(%error, "failed to update the connection to the LAN; retrying");
            }
            is_failing = result.is_err();
        }
    }

    /// `applied` has the leases that OVN was last told, or is `None` without a trunk.
    async fn refresh_trunk(&self, applied: &mut Option<String>, is_retry: bool) -> Result<()> {
        if !self.is_complete() {
            return Ok(());
        }
        if let Ok(Some(trunk)) = self.trunk() {
            if self.has_trunk_device() == Some(true) && !trunk.is_up('t') {
                self.add_dhcp_guard(DEVICE).await?;
                self.namespace()?.script("ip", RAISE_DEVICE, &[]).await?;
            }
            if is_retry || !trunk.is_up('u') {
                self.route_underlay().await?;
            }
        }
        let wanted = if self.offers_lan() { Some(self.read_leases().await?) } else { None };
        if wanted == *applied {
            return Ok(());
        }

        let _lock = self.folder().lock().await?;
        self.record_leases(wanted.as_deref().unwrap_or_default())?;
        if wanted.is_some() != applied.is_some() {
            self.configure_trunk_bridge().await?;
        }
        self.configure_chassis().await?;
        *applied = wanted;
        Ok(())
    }
}
