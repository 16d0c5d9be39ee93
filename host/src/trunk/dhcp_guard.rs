//! Drops DHCP requests in which a guest names another computer's MAC address or IP address.
//!
//! OVN cannot look into a request. It marks those of ports with port security, whose frames have a true source, and the host
//! checks marked requests on their way to the LAN or to another guest.

use crate::error::Result;
use crate::{Host, RA_GUARD_DSCP};

/// nftables cannot compare two fields of a packet. So each source is noted as a pair with itself, and the pair of the source
/// and the request's field is looked up.
///
/// Offsets are from the IP header, because the userspace datapath leaves a VLAN tag in the frame, and nftables then finds no UDP
/// header. They are those of the destination port (176), the source (96), `ciaddr` (320) and `chaddr` (448).
const GUARD: &str = r#"
    ip link show dev "$1" > /dev/null 2>&1 || exit 0
    set="flags dynamic, timeout; timeout 10s; size 4096"
    exec nft "table netdev kodiak_dhcp_$1; delete table netdev kodiak_dhcp_$1
        table netdev kodiak_dhcp_$1 {
            set macs { typeof @ll,48,48 . @nh,448,48; $set; }
            set addresses { typeof @nh,96,32 . @nh,320,32; $set; }
            chain marked {
                @nh,4,4 != 5 drop
                @nh,176,16 != 67 accept
                update @macs { @ll,48,48 . @ll,48,48 }
                update @addresses { @nh,96,32 . @nh,96,32 }
                @ll,48,48 . @nh,448,48 @macs @nh,320,32 0 accept
                @ll,48,48 . @nh,448,48 @macs @nh,96,32 . @nh,320,32 @addresses accept
                drop
            }
            chain requests {
                type filter hook egress device \"$1\" priority 0
                meta protocol { ip, 8021q } @nh,0,4 4 @nh,8,6 $2 @nh,72,8 17 jump marked
            }
        }""#;

impl Host {
    /// A failure is only logged, because guests must still run on a kernel without the egress hook.
    pub(crate) async fn add_dhcp_guard(&self, device: &str) -> Result<()> {
        if self.offers_lan()
            && let Err(error) =
                self.namespace()?.script("nft", GUARD, &[device, &RA_GUARD_DSCP.to_string()]).await
        {
            tracing::warn!(%error, device, "cannot filter DHCP requests; this requires Linux 5.16 or later");
        }
        Ok(())
    }
}
