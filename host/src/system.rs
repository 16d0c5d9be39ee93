//! System mode: guests run on the machine's own libvirtd and Open vSwitch, which may also serve others.

use std::fs;

use crate::error::{Error, Result};
use crate::process::Process;
use crate::{Backend, Host, SystemSettings, chassis_hostname};

/// The device group of Kodiak's taps and metadata ports.
const DEVICE_GROUP: &str = "7519";

/// The userspace datapath only copies frames, so the machine's kernel would receive them before any ACL.
const GUARD: &str = r#"
    exec nft "table inet kodiak_guests; delete table inet kodiak_guests
        table arp kodiak_guests; delete table arp kodiak_guests
        table inet kodiak_guests { chain early { type filter hook prerouting priority -400; iifgroup $1 drop; }; }
        table arp kodiak_guests { chain input { type filter hook input priority 0; iifgroup $1 drop; }; }""#;
/// Creates the tap `$1` if it is missing, and puts it under the guard.
const GUARD_DEVICE: &str = r#"
    ip link show dev "$1" > /dev/null 2>&1 || ip tuntap add dev "$1" mode tap user 0
    if [ -d /proc/sys/net/ipv6 ]; then echo 1 > "/proc/sys/net/ipv6/conf/$1/disable_ipv6"; fi
    exec ip link set dev "$1" group "$2""#;
const GET_KEY: &str = r#"exec ovs-vsctl --timeout=10 --if-exists get "$1" "$2" "external_ids:$3""#;
const LIST_BRIDGES: &str = "exec ovs-vsctl --timeout=10 list-br";
const LIST_PORTS: &str = "exec ovs-vsctl --timeout=10 list-ports br-int";
/// `add-br` succeeds even if the datapath is missing. The bridge's device shows whether it works.
const CREATE_BRIDGE: &str = r#"
    ovs-vsctl --timeout=60 --may-exist add-br br-int -- set bridge br-int "datapath_type=$1" fail_mode=secure \
        other_config:disable-in-band=true external_ids:owner=kodiak
    ip link show dev br-int > /dev/null 2>&1 || { echo "no $1 datapath; check host.system.datapath" >&2; exit 1; }"#;

impl Host {
    /// Makes the machine's kernel ignore the frames of guests. It replaces only Kodiak's own nftables tables.
    pub(crate) async fn guard_system(&self) -> Result<()> {
        self.namespace()?.script("nft", GUARD, &[DEVICE_GROUP]).await.map(drop)
    }

    /// Puts a device under [`Host::guard_system`], before it is up. A private namespace guards every device.
    pub(crate) async fn guard_device(&self, device: &str) -> Result<()> {
        if self.is_system() {
            self.namespace()?.script("preparing a device", GUARD_DEVICE, &[device, DEVICE_GROUP]).await?;
        }
        Ok(())
    }

    /// Takes the integration bridge, unless it belongs to something else.
    pub(crate) async fn configure_system_switch(&self, system: &SystemSettings) -> Result<()> {
        let namespace = self.namespace()?;
        let bridges = namespace.script("ovs-vsctl", LIST_BRIDGES, &[]).await?;
        let exists = |bridge: &str| bridges.lines().any(|line| line == bridge);
        if let Some(bridge) = system.bridge_mappings.values().find(|bridge| !exists(bridge)) {
            return Err(Error::Settings(format!(
                "host.system.bridge_mappings names the bridge {bridge}, which does not exist; \
                 create it with `ovs-vsctl add-br`"
            )));
        }
        let is_ovn = self.settings().backend == Backend::Ovn;
        if is_ovn && !system.run_controller {
            return self.check_system_controller().await;
        }
        if system_controller_runs(system) || !self.switch_key("ovn-remote").await?.is_empty() {
            let problem = "the system has its own ovn-controller; set host.system.run_controller = false to use \
                           it, or disable it and remove external_ids:ovn-remote from Open vSwitch";
            return Err(Error::Settings(problem.into()));
        }
        if exists("br-int")
            && self.external_id("bridge", "br-int", "owner").await? != "kodiak"
            && !namespace.script("ovs-vsctl", LIST_PORTS, &[]).await?.is_empty()
        {
            let problem = "the bridge br-int has ports that Kodiak did not create, and Kodiak would replace its \
                           flows; remove the bridge or use another machine";
            return Err(Error::Settings(problem.into()));
        }
        namespace.script("creating br-int", CREATE_BRIDGE, &[system.datapath.name()]).await?;
        if is_ovn { self.configure_chassis().await } else { Ok(()) }
    }

    /// Checks that the system's ovn-controller will claim the ports that are bound to this host.
    async fn check_system_controller(&self) -> Result<()> {
        let bridge = self.switch_key("ovn-bridge").await?;
        if !matches!(bridge.as_str(), "" | "br-int") {
            return Err(Error::Settings(format!(
                "the system's OVN uses the bridge {bridge}; Kodiak requires br-int"
            )));
        }
        let name = chassis_hostname(self.name());
        let names = [self.switch_key("system-id").await?, self.switch_key("hostname").await?];
        if self.runs_guests() && !names.contains(&name) {
            return Err(Error::Settings(format!(
                "this host is named {name:?}, but the system's OVN chassis is {:?} with the host name {:?}; \
                 give the host one of those names",
                names[0], names[1]
            )));
        }
        Ok(())
    }

    async fn switch_key(&self, key: &str) -> Result<String> {
        self.external_id("open_vswitch", ".", key).await
    }

    /// The value is empty if the key is not set.
    async fn external_id(&self, table: &str, record: &str, key: &str) -> Result<String> {
        let value = self.namespace()?.script("ovs-vsctl", GET_KEY, &[table, record, key]).await?;
        Ok(value.trim().trim_matches('"').to_owned())
    }
}

fn system_controller_runs(system: &SystemSettings) -> bool {
    let pid = fs::read_to_string(system.ovn_folder.join("ovn-controller.pid")).unwrap_or_default();
    pid.trim().parse().ok().and_then(Process::find).is_some()
}
