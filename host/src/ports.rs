//! Connects guests' taps and metadata listeners to OVN's integration bridge.

use serde::Deserialize;
use tokio::net::TcpListener;

use crate::error::{Context, Error, Result};
use crate::socket::{self, Network};
use crate::{Backend, Host, METADATA_ADDRESS, METADATA_MAC, bridge, metadata_port, openflow, process};

const METADATA_BACKLOG: u32 = 128;

const CREATE_TAP: &str =
    r#"ip link show dev "$1" > /dev/null 2>&1 || ip tuntap add dev "$1" mode tap user 0"#;
const PLUG_TAP: &str = r#"
    ip link set dev "$1" mtu "$4" up
    exec ovs-vsctl --timeout=60 --may-exist add-port br-int "$1" \
        -- set interface "$1" "external_ids:iface-id=$2" "external_ids:vm-id=$3" external_ids:owner=kodiak"#;
const PLUG_METADATA: &str = r#"
    ip link set dev "$1" "$4"
    exec ovs-vsctl --timeout=60 add-port br-int "$1" \
        -- set interface "$1" "external_ids:iface-id=$2" "external_ids:metadata-network=$3" external_ids:owner=kodiak"#;
/// The record goes last, so that an interrupted removal is found and repeated.
const UNPLUG: &str = r#"
    ip link delete dev "$1" 2> /dev/null || ! ip link show dev "$1" > /dev/null 2>&1
    for table in "kodiak_$1" "kodiak_dhcp_$1"; do nft delete table netdev "$table" 2> /dev/null || true; done
    exec ovs-vsctl --timeout=60 --if-exists del-port br-int "$1""#;
const WAIT_UNTIL_INSTALLED: &str =
    r#"exec ovs-vsctl --timeout="$2" wait-until interface "$1" external_ids:ovn-installed=true"#;
/// Runs in the listener's own namespace. The userspace datapath does not complete offloaded checksums.
const CONFIGURE_METADATA: &str = r#"
    if [ -d /proc/sys/net/ipv6 ]; then echo 1 > /proc/sys/net/ipv6/conf/default/disable_ipv6; fi
    ip link add eth0 address "$3" type veth peer name "$1" netns "$2"
    ethtool --offload eth0 tx off
    ip address add "$4/32" dev eth0
    ip link set eth0 up
    ip route add default dev eth0"#;

/// A guest's tap on the integration bridge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tap {
    /// The name of the OVN logical port.
    pub port: String,
    /// The guest that the tap was plugged for.
    pub guest: String,
}

/// The name of the tap device for a logical port.
pub fn tap_name(port: &str) -> String {
    device_name("tap", port)
}

/// Linux allows 15 characters.
pub(crate) fn device_name(prefix: &str, id: &str) -> String {
    prefix.chars().chain(id.chars().filter(char::is_ascii_alphanumeric)).take(15).collect()
}

/// Quotes a value for `ovs-vsctl`, whose strings follow JSON's syntax.
pub(crate) fn quoted(value: &str) -> String {
    serde_json::Value::from(value).to_string()
}

/// The `external_ids` column of one interface.
#[derive(Deserialize)]
struct ExternalIds(serde::de::IgnoredAny, Vec<(String, String)>);

impl ExternalIds {
    fn get(&self, key: &str) -> Option<String> {
        self.1.iter().find(|(name, _)| name == key).map(|(_, value)| value.clone())
    }
}

impl Host {
    /// Creates the tap, unless it exists, and binds it to its logical port.
    pub async fn plug(&self, tap: &Tap, mtu: u32) -> Result<()> {
        if self.uses_bridges() {
            return bridge::plug(self, tap, mtu).await;
        }
        self.await_ovn_version().await?;
        let device = tap_name(&tap.port);
        self.namespace()?.script("creating a tap", CREATE_TAP, &[&device]).await?;
        self.guard_device(&device).await?;
        self.add_ra_guard(&device).await?;
        self.add_dhcp_guard(&device).await?;
        let arguments = [&device, &quoted(&tap.port), &quoted(&tap.guest), &mtu.to_string()];
        self.namespace()?.script("plugging a tap", PLUG_TAP, &arguments.map(String::as_str)).await.map(drop)
    }

    /// Waits up to a minute for the back end to install the flows of a plugged port.
    pub async fn wait_until_installed(&self, port: &str) -> Result<()> {
        match self.settings().backend {
            Backend::Linuxbridge => return bridge::wait_until_installed(self, port).await,
            Backend::Openflow => return openflow::wait_until_installed(self, port).await,
            Backend::Ovn => {}
        }
        // A port that was installed earlier keeps working on a host whose OVN is too old.
        let name = format!("waiting for OVN to activate port {port}");
        let (tap, version) = (tap_name(port), self.require_ovn_version());
        let seconds = if version.is_ok() { "60" } else { "2" };
        match self.namespace()?.script(&name, WAIT_UNTIL_INSTALLED, &[&tap, seconds]).await {
            Ok(_) => Ok(()),
            Err(error) => self.require_ovn_version().and(Err(error)),
        }
    }

    /// Removes the tap of a logical port, if there is one.
    pub async fn unplug(&self, port: &str) -> Result<()> {
        if self.uses_bridges() {
            return bridge::unplug(self, port).await;
        }
        self.forget_leases(port).await?;
        self.namespace()?.script("unplugging a tap", UNPLUG, &[&tap_name(port)]).await.map(drop)
    }

    /// Lists the plugged taps.
    pub async fn taps(&self) -> Result<Vec<Tap>> {
        if self.uses_bridges() {
            return bridge::taps(self).await;
        }
        let tap = |ids: &ExternalIds| Some(Tap { port: ids.get("iface-id")?, guest: ids.get("vm-id")? });
        Ok(self.interfaces().await?.iter().filter_map(tap).collect())
    }

    /// Listens on port 80 of the metadata address of one network, replacing any earlier listener.
    ///
    /// The listener is alone in a network namespace, so tenant networks may overlap and guests can reach nothing
    /// else through it. A connection's peer address is the guest's fixed IP.
    pub async fn metadata_listener(&self, network_id: &str) -> Result<TcpListener> {
        self.unplug_metadata(network_id).await?;
        let namespace = self.namespace()?;
        let device = device_name("md", network_id);
        let mut setup = process::command("sh");
        setup.args(["-ec", CONFIGURE_METADATA, "sh", &device, &namespace.member.pid.to_string()]);
        setup.args([METADATA_MAC, &METADATA_ADDRESS.to_string()]);
        let socket = socket::create(&namespace, Network::New, setup).await?;
        socket.bind((METADATA_ADDRESS, 80).into()).context("bind the metadata address")?;
        let listener = socket.listen(METADATA_BACKLOG).context("listen on the metadata address")?;
        if self.uses_bridges() {
            return bridge::plug_metadata(self, network_id, &device).await.map(|()| listener);
        }
        self.guard_device(&device).await?;
        // An OpenFlow controller may let guests forge addresses, and so read other servers' metadata.
        let state = if self.settings().backend == Backend::Openflow { "down" } else { "up" };
        let arguments = [device.as_str(), &quoted(&metadata_port(network_id)), &quoted(network_id), state];
        namespace.script("plugging a metadata port", PLUG_METADATA, &arguments).await?;
        Ok(listener)
    }

    /// Disconnects the metadata listener of a network, if there is one.
    pub async fn unplug_metadata(&self, network_id: &str) -> Result<()> {
        if self.uses_bridges() {
            return bridge::unplug_metadata(self, network_id).await;
        }
        let device = device_name("md", network_id);
        self.namespace()?.script("unplugging a metadata port", UNPLUG, &[&device]).await.map(drop)
    }

    /// Lists the networks that have a metadata port, including those plugged by an earlier process.
    pub async fn metadata_networks(&self) -> Result<Vec<String>> {
        if self.uses_bridges() {
            return bridge::metadata_networks(self).await;
        }
        Ok(self.interfaces().await?.iter().filter_map(|ids| ids.get("metadata-network")).collect())
    }

    fn uses_bridges(&self) -> bool {
        self.settings().backend == Backend::Linuxbridge
    }

    /// Lists Kodiak's interfaces. The system's switch may have others.
    async fn interfaces(&self) -> Result<Vec<ExternalIds>> {
        #[derive(Deserialize)]
        struct Table {
            data: Vec<[ExternalIds; 1]>,
        }
        let mut command = self.namespace()?.command("ovs-vsctl");
        command.args(["--timeout=60", "--format=json", "--columns=external_ids", "list", "interface"]);
        let table: Table = serde_json::from_str(&process::run("ovs-vsctl", &mut command).await?)
            .map_err(|error| Error::program("ovs-vsctl", format!("unexpected output: {error}")))?;
        let is_ours = |ids: &ExternalIds| !self.is_system() || ids.get("owner").as_deref() == Some("kodiak");
        Ok(table.data.into_iter().flatten().filter(is_ours).collect())
    }
}
