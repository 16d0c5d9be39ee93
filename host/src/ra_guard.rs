//! Drops the IPv6 router advertisements of OVN ports that have port security.
//!
//! OVN exempts them from ACLs, and the userspace datapath reads a tap before any ingress filter. So OVN marks them, and
//! the host drops marked packets on their way out of the switch. The filter is the same for every port.

use crate::error::Result;
use crate::{Backend, Host, tap_name};

/// The DSCP value with which OVN marks a forbidden router advertisement, or a DHCP request to check. It is from the pool for local use.
pub const RA_GUARD_DSCP: u8 = 59;

/// Receivers accept advertisements only from link-local addresses. Matching on that needs no parsing of extension headers.
const GUARD_TAP: &str = r#"
    ip link show dev "$1" > /dev/null 2>&1 || exit 0
    exec nft "table netdev kodiak_$1; delete table netdev kodiak_$1
        table netdev kodiak_$1 { chain ra_guard {
            type filter hook egress device \"$1\" priority 0; ip6 saddr fe80::/10 ip6 dscp $2 drop; }; }""#;
const GUARD_BRIDGE: &str = r#"exec ovs-ofctl --timeout=10 add-flow "$1" "priority=65535,ipv6,ipv6_src=fe80::/10,ip_dscp=$2,actions=drop""#;

impl Host {
    /// A failure is only logged, because guests must still run on a kernel without the egress hook.
    pub(crate) async fn add_ra_guard(&self, tap: &str) -> Result<()> {
        if self.settings().backend == Backend::Ovn
            && let Err(error) =
                self.namespace()?.script("nft", GUARD_TAP, &[tap, &RA_GUARD_DSCP.to_string()]).await
        {
            tracing::warn!(%error, tap, "cannot filter router advertisements; this requires Linux 5.16 or later");
        }
        Ok(())
    }

    /// Adds the filters that are missing after an upgrade, a firewall reload or a restart of the system's switch.
    pub(crate) async fn restore_ra_guards(&self) -> Result<()> {
        if self.settings().backend != Backend::Ovn {
            return Ok(());
        }
        let namespace = self.namespace()?;
        let tables = namespace.script("nft", "exec nft list tables", &[]).await?;
        for tap in self.taps().await?.iter().map(|tap| tap_name(&tap.port)) {
            if !tables.contains(&format!("netdev kodiak_{tap}")) {
                self.add_ra_guard(&tap).await?;
            }
        }
        for bridge in self.settings().system.iter().flat_map(|system| system.bridge_mappings.values()) {
            // The operator's bridge may not accept this version of OpenFlow.
            if let Err(error) =
                namespace.script("ovs-ofctl", GUARD_BRIDGE, &[bridge, &RA_GUARD_DSCP.to_string()]).await
            {
                tracing::warn!(%error, bridge, "cannot keep router advertisements off the physical network");
            }
        }
        Ok(())
    }
}
