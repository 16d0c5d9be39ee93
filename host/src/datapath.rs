//! Chooses between Open vSwitch's kernel and userspace datapaths, and gives taps their queues.

use crate::error::Result;
use crate::{Backend, Datapath, Host, tap_name};

/// The choice lasts as long as the namespace, because running guests depend on it.
const FILE: &str = "live/datapath";
/// The kernel loads its modules on demand. OVN needs tunnels and connection tracking too.
const PROBE: &str = r#"
    ip link add probe type geneve external
    ip link delete probe
    ovs-dpctl add-dp probe
    status=0
    ovs-dpctl add-flow probe 'in_port(0),eth(),eth_type(0x0800),ipv4()' 'ct(commit,nat)' || status=$?
    ovs-dpctl del-dp probe
    exit $status"#;
const SHOW_DEVICE: &str = r#"ip -details -oneline link show dev "$1" 2> /dev/null || true"#;
const CREATE_TAP: &str = r#"exec ip tuntap add dev "$1" mode tap user 0 multi_queue"#;

impl Host {
    /// Records the kernel datapath for a new namespace, if it works there.
    pub(crate) async fn choose_datapath(&self) -> Result<()> {
        match self.namespace()?.script("ovs-dpctl", PROBE, &[]).await {
            Ok(_) => self.folder().replace(FILE, Datapath::System.name()),
            Err(error) => {
                tracing::info!(%error, "Open vSwitch uses its userspace datapath");
                Ok(())
            }
        }
    }

    pub(crate) fn datapath(&self) -> Datapath {
        match &self.settings().system {
            Some(system) => system.datapath,
            None if self.folder().join(FILE).exists() => Datapath::System,
            None => Datapath::Netdev,
        }
    }

    /// Whether the kernel switches the guests' traffic on this running host. It then completes checksums and segments
    /// packets for them, which the userspace datapath does not.
    pub fn supports_offloads(&self) -> bool {
        self.settings().backend == Backend::Linuxbridge || self.datapath() == Datapath::System
    }

    /// Decides whether [`Host::plug`] gives a port a tap with several queues. QEMU cannot open one of the other kind,
    /// so that is removed unless a guest uses it.
    pub async fn prepare_tap(&self, port: &str, has_queues: bool) -> Result<()> {
        let (namespace, name) = (self.namespace()?, tap_name(port));
        let device = namespace.script("ip", SHOW_DEVICE, &[&name]).await?;
        if !device.is_empty() {
            if device.contains(" multi_queue ") == has_queues || device.contains("LOWER_UP") {
                return Ok(());
            }
            self.unplug(port).await?;
        }
        if has_queues {
            namespace.script("creating a tap", CREATE_TAP, &[&name]).await?;
        }
        Ok(())
    }
}
