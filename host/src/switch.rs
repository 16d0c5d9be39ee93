//! Configures Open vSwitch: the bridges, and what ovn-controller reads about its chassis.

use crate::error::Result;
use crate::ports::quoted;
use crate::southbound::RELAY_SOCKET;
use crate::{
    Backend, Datapath, EXTERNAL_CIDR, EXTERNAL_GATEWAY, Host, LAN_PHYSICAL_NETWORK, PHYSICAL_NETWORK,
    chassis_hostname, process, trunk,
};

/// `ovs-vsctl` waits for a restarted ovs-vswitchd only if something changes, so this always writes the time.
const CREATE_INTEGRATION_BRIDGE: &str = r#"
    exec ovs-vsctl --timeout=60 init -- --may-exist add-br br-int \
        -- set bridge br-int "datapath_type=$1" fail_mode=secure other_config:disable-in-band=true \
        "external_ids:configured-at=$(date +%s%N)""#;
/// The provider bridge has a fixed MAC address because routers cache it.
///
/// The userspace datapath decapsulates a packet for the tunnel address `$2` on any bridge that has an address. With
/// tunnels the bridge therefore drops such packets, and forwards nothing after a restart until that flow is back.
///
/// OVN never fragments a packet, and the uplink ignores ICMP errors. So the route to the routers has the MTU `$4`.
const CREATE_PROVIDER_BRIDGE: &str = r#"
    if [ -n "$2" ]; then mode=secure; else mode='[]'; fi
    ovs-vsctl --timeout=60 --may-exist add-br br-ex \
        -- set bridge br-ex "datapath_type=$5" other_config:hwaddr=fa:16:3f:00:71:01 "fail_mode=$mode"
    if [ -n "$2" ]; then
        printf '%s\n' "priority=1,ip,nw_dst=$2,actions=drop" priority=0,actions=NORMAL | ovs-ofctl replace-flows br-ex -
    fi
    ip address replace "$1" dev br-ex
    ip link set br-ex up
    ip route replace "$3" dev br-ex mtu "$4""#;
/// The address in [`CREATE_PROVIDER_BRIDGE`]. It is the same on every node.
pub(crate) const PROVIDER_MAC: [u8; 6] = [0xfa, 0x16, 0x3f, 0x00, 0x71, 0x01];
/// By default the switch hides the ports of a first fragment from flows. It forgets this setting when it restarts.
const MATCH_FRAGMENTS: &str = "exec ovs-ofctl --timeout=60 set-frags br-int nx-match";
/// The default and largest MTU of a project network.
pub(crate) const OVERLAY_MTU: u16 = 1442;

impl Host {
    /// Creates the bridges of the private Open vSwitch.
    pub(crate) async fn configure_private_switch(&self) -> Result<()> {
        let namespace = self.namespace()?;
        let datapath = self.datapath().name();
        namespace.script("ovs-vsctl", CREATE_INTEGRATION_BRIDGE, &[datapath]).await?;
        if self.has_provider_bridge() {
            let gateway = format!("{EXTERNAL_GATEWAY}/{}", EXTERNAL_CIDR.prefix_len());
            let tunnel =
                self.settings().tunnel_address.map(|address| address.to_string()).unwrap_or_default();
            let (route, mtu) = (EXTERNAL_CIDR.to_string(), OVERLAY_MTU.to_string());
            namespace
                .script("ovs-vsctl", CREATE_PROVIDER_BRIDGE, &[&gateway, &tunnel, &route, &mtu, datapath])
                .await?;
        }
        if self.settings().backend == Backend::Ovn {
            self.configure_trunk_bridge().await?;
            self.configure_chassis().await?;
        }
        Ok(())
    }

    /// Lets security groups match fragmented packets. The kernel datapath reassembles them instead.
    pub(crate) async fn match_fragments(&self) -> Result<()> {
        if self.settings().backend == Backend::Ovn && self.datapath() == Datapath::Netdev {
            self.namespace()?.script("ovs-ofctl", MATCH_FRAGMENTS, &[]).await?;
        }
        Ok(())
    }

    /// On the system's switch each key of ovn-controller ends in the chassis name, which leaves the system's own keys
    /// as they are.
    pub(crate) fn key_suffix(&self) -> String {
        if self.is_system() { format!("-{}", self.chassis()) } else { String::new() }
    }

    /// Writes the settings of ovn-controller.
    pub(crate) async fn configure_chassis(&self) -> Result<()> {
        let suffix = self.key_suffix();
        let mut command = self.namespace()?.command("ovs-vsctl");
        command.args(["--timeout=60", "set", "open_vswitch", "."]);
        for (key, value) in self.chassis_settings() {
            command.arg(format!("external_ids:{key}{suffix}={}", quoted(&value)));
        }
        if self.runs_guests() {
            command.arg(format!("external_ids:hostname{suffix}={}", quoted(&chassis_hostname(self.name()))));
        } else {
            // Another process may run guests in the same namespace. This keeps its name.
            command.args(["--", "add", "open_vswitch", ".", "external_ids"]);
            command.arg(format!("hostname{suffix}={}", self.chassis()));
        }
        process::run("ovs-vsctl", &mut command).await.map(drop)
    }

    fn chassis_settings(&self) -> Vec<(&'static str, String)> {
        let settings = self.settings();
        let remote = match &settings.ovn {
            Some(ovn) => ovn.southbound.join(","),
            None if self.is_system() => format!("unix:{}", self.folder().join(RELAY_SOCKET).display()),
            None if self.is_joined() || self.is_standby() => format!("unix:/run/{RELAY_SOCKET}"),
            None => "unix:/run/live/sb.sock".into(),
        };
        let (mappings, is_gateway) = match &settings.system {
            Some(system) => {
                let pairs =
                    system.bridge_mappings.iter().map(|(network, bridge)| format!("{network}:{bridge}"));
                (pairs.collect::<Vec<_>>().join(","), system.gateway)
            }
            None if self.has_provider_bridge() => (format!("{PHYSICAL_NETWORK}:br-ex"), true),
            None => (String::new(), false),
        };
        let lan = self.offers_lan().then(|| format!("{LAN_PHYSICAL_NETWORK}:{}", trunk::BRIDGE));
        let mappings: Vec<String> =
            Some(mappings).filter(|it| !it.is_empty()).into_iter().chain(lan).collect();
        let gateway = is_gateway.then(|| "enable-chassis-as-gw".to_owned());
        let options: Vec<String> =
            gateway.into_iter().chain(self.offered_floating_ips()).chain(self.recorded_leases()).collect();
        let datapath = self.datapath().name();
        let mut keys = vec![
            ("ovn-remote", remote),
            ("ovn-encap-type", "geneve".into()),
            (
                "ovn-encap-ip",
                settings.tunnel_address.map_or("127.0.0.1".into(), |address| address.to_string()),
            ),
            // Tunnels then accept only packets for the tunnel address.
            ("ovn-set-local-ip", "true".into()),
            ("ovn-bridge-datapath-type", datapath.into()),
            ("ovn-bridge-mappings", mappings.join(",")),
            ("ovn-cms-options", options.join(",")),
        ];
        if !self.runs_central_daemons() || self.has_ovn_failover() {
            // A Unix socket has no probe by default, but this one may lead to another machine.
            keys.push(("ovn-remote-probe-interval", "30000".into()));
        }
        match &settings.system {
            Some(system) => {
                let pairs = system
                    .bridge_mappings
                    .keys()
                    .map(|network| format!("{network}:{}", self.chassis_mac(network)));
                keys.push(("ovn-chassis-mac-mappings", pairs.collect::<Vec<_>>().join(",")));
            }
            None => keys.push(("system-id", self.chassis().into())),
        }
        keys
    }

    /// The source of the frames that this host routes onto a physical network. Routers run on every host, so switches
    /// would see a router's own address move between their ports.
    fn chassis_mac(&self, network: &str) -> String {
        let tunnel = self.settings().tunnel_address.map(|address| address.to_string()).unwrap_or_default();
        let digest = blake3::hash(format!("{} {tunnel} {network}", self.chassis()).as_bytes());
        // The first byte makes it a locally administered unicast address.
        digest.as_bytes()[..5].iter().fold("0a".to_owned(), |mac, byte| format!("{mac}:{byte:02x}"))
    }
}
