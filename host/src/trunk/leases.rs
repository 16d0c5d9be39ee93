//! Notes the address that a DHCP server gives to each guest.
//!
//! A rule on the guest's tap puts it into an nftables set, so the kernel remembers it while Kodiak restarts. The host lists
//! recent leases in its chassis's `ovn-cms-options`, which is the one thing that every kind of host can tell the network service.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde_json::Value;

use crate::error::{Error, Result};
use crate::settings::is_plain_name;
use crate::{Host, METADATA_ADDRESS, tap_name};

/// Begins an entry of `ovn-cms-options`, which continues with `PORT=ADDRESS`.
pub const LEASE_OPTION: &str = "lease:";
const TABLE: &str = "kodiak_lease_";
const FILE: &str = "live/leases";
/// Exists once the namespace has had a port with a lease.
const WATCHED_FILE: &str = "live/watches-leases";

/// The offsets are in bits from the UDP header: a reply, for the guest's MAC address `$3`, with an address, that is no offer.
/// `$4` is OVN's own DHCP server.
///
/// A guest can have a reply routed to itself from elsewhere, but only to the address that it has. So the address in the message
/// counts only in a broadcast, and otherwise the packet's destination does.
const WATCH: &str = r#"
    reply="udp sport 67 udp dport 68 ip saddr != $4 @th,64,8 2 @th,288,48 0x$3 @th,192,32 != 0 @th,1984,24 != 0x350102"
    exec nft "add table netdev $1
        add set netdev $1 leases { typeof @th,192,32; flags dynamic, timeout; timeout 1h; size 64; }
        add chain netdev $1 replies { type filter hook egress device \"$2\" priority 1; }
        flush chain netdev $1 replies
        add rule netdev $1 replies ip daddr 255.255.255.255 $reply update @leases { @th,192,32 } accept
        add rule netdev $1 replies ether daddr ff:ff:ff:ff:ff:ff $reply update @leases { @th,192,32 } accept
        add rule netdev $1 replies ip daddr < 224.0.0.0 $reply update @leases { @nh,128,32 }""#;
const FORGET: &str = r#"nft delete table netdev "$1" 2> /dev/null || true"#;
const LIST: &str = "exec nft --json list sets netdev";

impl Host {
    /// Starts to note the leases of a plugged port, if this host is on the LAN.
    pub async fn watch_leases(&self, port: &str, mac: &str) -> Result<()> {
        if !self.offers_lan() {
            return Ok(());
        }
        let digits = mac.replace(':', "");
        if !is_plain_name(port)
            || digits.len() != 12
            || !digits.bytes().all(|digit| digit.is_ascii_hexdigit())
        {
            return Err(Error::Settings(format!(
                "the port {port:?} or its MAC address {mac:?} is not valid"
            )));
        }
        self.folder().write(WATCHED_FILE, "")?;
        let arguments = [format!("{TABLE}{port}"), tap_name(port), digits, METADATA_ADDRESS.to_string()];
        self.namespace()?.script("nft", WATCH, &arguments.each_ref().map(String::as_str)).await.map(drop)
    }

    pub(crate) async fn forget_leases(&self, port: &str) -> Result<()> {
        if self.offers_lan() && is_plain_name(port) {
            self.namespace()?.script("nft", FORGET, &[&format!("{TABLE}{port}")]).await?;
        }
        Ok(())
    }

    /// The leases of the last hour, as entries of `ovn-cms-options`.
    pub(super) async fn read_leases(&self) -> Result<String> {
        if !self.folder().join(WATCHED_FILE).exists() {
            return Ok(String::new());
        }
        let listed = self.namespace()?.script("nft", LIST, &[]).await?;
        let listed = serde_json::from_str(&listed)
            .map_err(|error| Error::program("nft", format!("unexpected output: {error}")))?;
        let entries =
            latest(&listed).into_iter().map(|(port, address)| format!("{LEASE_OPTION}{port}={address}"));
        Ok(entries.collect::<Vec<_>>().join(","))
    }

    pub(super) fn record_leases(&self, entries: &str) -> Result<()> {
        self.folder().write(FILE, entries)
    }

    pub(crate) fn recorded_leases(&self) -> Option<String> {
        self.folder().read(FILE).ok().flatten().filter(|entries| !entries.is_empty() && self.offers_lan())
    }
}

/// The latest address of each port, from nftables's list of sets.
fn latest(listed: &Value) -> BTreeMap<&str, Ipv4Addr> {
    let sets = listed["nftables"].as_array().into_iter().flatten().map(|item| &item["set"]);
    sets.filter_map(|set| {
        let port = set["table"].as_str()?.strip_prefix(TABLE)?;
        let elements = set["elem"].as_array()?.iter().map(|element| &element["elem"]);
        let newest = elements.max_by_key(|element| element["expires"].as_u64())?;
        Some((port, Ipv4Addr::from_bits(newest["val"].as_u64()?.try_into().ok()?)))
    })
    .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_lease_that_expires_last_is_the_current_one() {
        let element =
            |last: u32, expires: u32| json!({"elem": {"val": 0x0a00_0000 + last, "expires": expires}});
        let listed = json!({"nftables": [
            {"metainfo": {}},
            {"set": {"table": "kodiak_lease_a", "elem": [element(5, 100), element(6, 3000), element(7, 200)]}},
            {"set": {"table": "kodiak_lease_b"}},
            {"set": {"table": "other", "elem": [element(9, 1)]}},
        ]});
        assert_eq!(latest(&listed), [("a", Ipv4Addr::new(10, 0, 0, 6))].into());
    }
}
