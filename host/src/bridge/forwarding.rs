//! Static forwarding entries. They find remote ports without learning, and keep a guest from taking another's address.

use std::collections::BTreeSet;

use serde::Deserialize;

use super::links::{BRIDGE, DHCP, Links, METADATA, VXLAN};
use super::{Mac, State, Uplink, dhcp, files};
use crate::error::Result;
use crate::ports::device_name;
use crate::{Host, METADATA_MAC, tap_name};

/// A VXLAN device copies frames without an entry of their own to every destination of this address.
const FLOOD: Mac = Mac(0);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
struct Entry {
    mac: String,
    ifname: String,
    /// The host, in a VXLAN device's own entry. Otherwise the entry is the bridge's.
    dst: Option<String>,
}

impl Entry {
    fn new(mac: impl ToString, device: &str) -> Entry {
        Entry { mac: mac.to_string(), ifname: device.to_owned(), dst: None }
    }

    fn addition(&self) -> String {
        let Entry { mac, ifname, dst } = self;
        let verb = if *mac == FLOOD.to_string() { "append" } else { "replace" };
        match dst {
            Some(host) => format!("fdb {verb} {mac} dev {ifname} dst {host} self permanent"),
            None => format!("fdb {verb} {mac} dev {ifname} master static sticky"),
        }
    }

    fn deletion(&self) -> String {
        let table = self.dst.as_ref().map_or("master".into(), |host| format!("dst {host} self"));
        format!("fdb del {} dev {} {table}", self.mac, self.ifname)
    }
}

#[derive(Deserialize)]
struct Listed {
    #[serde(flatten)]
    entry: Entry,
    #[serde(default)]
    state: String,
    #[serde(default)]
    master: String,
}

pub(super) async fn apply(host: &Host, state: &State, links: &Links) -> Result<()> {
    let listed: Vec<Listed> = files::query(host, "bridge", &["-json", "fdb", "show"]).await?;
    let is_ours = |found: &Listed| match found.entry.dst {
        Some(_) => found.entry.ifname.starts_with(VXLAN),
        None => found.master.starts_with(BRIDGE) && found.state == "static",
    };
    let actual: BTreeSet<Entry> = listed.into_iter().filter(is_ours).map(|found| found.entry).collect();
    let wanted = wanted(state, links);
    let mut commands: Vec<String> = actual.difference(&wanted).map(Entry::deletion).collect();
    commands.extend(wanted.difference(&actual).map(Entry::addition));
    files::run_batch(host, "bridge", &commands).await
}

fn wanted(state: &State, links: &Links) -> BTreeSet<Entry> {
    let mut all = BTreeSet::new();
    for (id, network) in &state.networks {
        let mut entries = vec![
            Entry::new(dhcp::MAC, &device_name(DHCP, id)),
            Entry::new(METADATA_MAC, &device_name(METADATA, id)),
        ];
        let settled = network.ports.iter().filter(|(_, port)| !port.is_migrating);
        entries.extend(settled.map(|(id, port)| Entry::new(port.mac, &tap_name(id))));
        if let Uplink::Vxlan { peers, remote_ports, .. } = &network.uplink {
            let device = device_name(VXLAN, id);
            let tunnels = peers.iter().map(|peer| (&FLOOD, peer)).chain(remote_ports);
            entries.extend(
                tunnels.map(|(mac, host)| Entry { dst: Some(host.to_string()), ..Entry::new(mac, &device) }),
            );
            entries.extend(remote_ports.keys().map(|mac| Entry::new(mac, &device)));
        }
        let bridge = device_name(BRIDGE, id);
        entries.retain(|entry| links.get(&entry.ifname).is_some_and(|link| link.is_attached(&bridge)));
        all.extend(entries);
    }
    all
}
