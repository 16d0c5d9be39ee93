//! Chooses the network and the MAC address of each imported NIC.

use http::StatusCode;
use serde_json::{Value, json};

use super::descriptor::{Machine, Nic};
use super::{Options, invalid};
use crate::api::{NETWORK, Request, unless};
use crate::{Cloud, NetworkChoice, Result};

#[derive(Clone, Debug)]
pub struct PlannedNic {
    pub network: NetworkChoice,
    /// In lower case, with colons.
    mac: Option<String>,
}

impl PlannedNic {
    /// An entry of a new server's `networks`.
    pub fn request(&self, network: &str) -> Value {
        match &self.mac {
            Some(mac) => json!({ "uuid": network, "kodiak:mac_address": mac }),
            None => json!({ "uuid": network }),
        }
    }
}

/// Accepts colons, hyphens, or no separator as VirtualBox writes it.
fn parse_mac(text: &str) -> Result<String> {
    let digits = text.trim().replace([':', '-'], "");
    let is_hex = digits.len() == 12 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let number = u64::from_str_radix(&digits, 16).ok().filter(|number| is_hex && *number != 0);
    match number.map(u64::to_be_bytes) {
        Some([_, _, bytes @ ..]) if bytes[0] & 1 == 0 => {
            Ok(bytes.map(|byte| format!("{byte:02x}")).join(":"))
        }
        _ => Err(invalid(format!("{text:?} is not the MAC address of a NIC"))),
    }
}

fn mapped_networks(nics: &[Nic], map: &[(String, String)]) -> Result<Vec<NetworkChoice>> {
    let known = || nics.iter().map(|nic| format!("{:?}", nic.network)).collect::<Vec<_>>().join(", ");
    if let Some((old, _)) = map.iter().find(|(old, _)| nics.iter().all(|nic| nic.network != *old)) {
        return Err(invalid(format!("no NIC is on the network {old:?}. Its networks are: {}", known())));
    }
    let replace = |nic: &Nic| match Vec::from_iter(map.iter().filter(|(old, _)| *old == nic.network))[..] {
        [(_, new)] => Ok(NetworkChoice::Named(new.clone())),
        [] => Err(invalid(format!("the network {:?} must be mapped too, with --map-network", nic.network))),
        _ => Err(invalid(format!("the network {:?} is mapped more than once", nic.network))),
    };
    nics.iter().map(replace).collect()
}

fn macs(nics: &[Nic], options: &Options, count: usize) -> Result<Vec<Option<String>>> {
    if options.macs.is_empty() && !options.keeps_macs {
        return Ok(vec![None; count]);
    }
    let exported = nics.iter().take(count).map(|nic| &nic.mac).filter(|mac| !mac.is_empty());
    let given =
        if options.macs.is_empty() { Vec::from_iter(exported) } else { Vec::from_iter(&options.macs) };
    if given.len() != count {
        let known = given.len();
        return Err(invalid(format!(
            "each NIC needs a MAC address, but there are {known} for {count}. Give --mac once for each NIC"
        )));
    }

    let mut macs = Vec::new();
    for text in given {
        let mac = Some(parse_mac(text)?);
        if macs.contains(&mac) {
            return Err(invalid(format!("two NICs have the MAC address {text}")));
        }
        macs.push(mac);
    }
    Ok(macs)
}

/// Sentences for [`Plan::changes`](super::Plan::changes).
pub fn changes(machine: &Machine, nics: &[PlannedNic]) -> Vec<String> {
    let mut changes = Vec::new();
    let kept: Vec<&str> = nics.iter().filter_map(|nic| nic.mac.as_deref()).collect();
    if !kept.is_empty() {
        let kept = kept.join(", ");
        changes.push(format!(
            "The server uses {kept}, so the original must be off. Interface names may change."
        ));
    } else if !nics.is_empty() {
        changes
            .push("MAC and IP addresses change, and interface names may. The guest should use DHCP.".into());
    }
    let (count, all) = (nics.len(), machine.nics.len());
    if count < all {
        changes.push(format!("The server gets {count} of {all} NICs. You can attach more networks later."));
    }
    changes
}

impl Cloud {
    /// Refuses now what would otherwise fail after the disks are uploaded.
    pub(super) async fn plan_nics(&self, machine: &Machine, options: &Options) -> Result<Vec<PlannedNic>> {
        let networks = match &options.networks {
            Some(_) if !options.network_map.is_empty() => {
                return Err(invalid("name its networks or map them, but not both"));
            }
            Some(names) => names.iter().cloned().map(NetworkChoice::Named).collect(),
            None if !options.network_map.is_empty() => mapped_networks(&machine.nics, &options.network_map)?,
            None if machine.nics.is_empty() || !self.transport.offers(NETWORK) => Vec::new(),
            None => vec![NetworkChoice::Default],
        };
        let macs = macs(&machine.nics, options, networks.len())?;

        let mut nics = Vec::new();
        for (network, mac) in networks.into_iter().zip(macs) {
            let id = match network {
                NetworkChoice::Default => self.default_network().await?.map(|network| network.id),
                _ => self.choose_network(&network).await?,
            };
            if let Some(id) = &id {
                self.check_bindable(id).await?;
            }
            if let Some((id, mac)) = id.zip(mac.as_ref()) {
                self.check_mac(&id, mac).await?;
            }
            nics.push(PlannedNic { network, mac });
        }
        Ok(nics)
    }

    /// Only an administrator may ask whether a host is attached to the LAN.
    async fn check_bindable(&self, network: &str) -> Result<()> {
        if !self.network(network).await?.is_lan {
            return Ok(());
        }
        let ports = json!([{ "network_id": network }]);
        let check = json!({ "project_id": self.project, "ports": ports, "min_count": 1, "max_count": 1 });
        let checked =
            self.send(Request::post(NETWORK, &["port-checks"], json!({ "port_check": check }))).await;
        unless(StatusCode::FORBIDDEN, checked).map(drop)
    }

    async fn check_mac(&self, network: &str, mac: &str) -> Result<()> {
        let network = self.network(network).await?;
        let (id, name) = (&network.named.id, &network.named.name);
        if (network.is_lan || network.project_id != self.project) && !self.is_administrator().await? {
            return Err(invalid(format!(
                "only an administrator can choose a MAC address on the network {name}"
            )));
        }
        let ports: Vec<Value> =
            self.list(NETWORK, "ports", &[("network_id", id), ("mac_address", mac)]).await?;
        if !ports.is_empty() {
            return Err(invalid(format!("the MAC address {mac} is in use on the network {name}")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mac_address_has_one_spelling_and_is_that_of_a_nic() {
        for text in ["08:00:27:AB:CD:EF", "080027abcdef", " 08-00-27-ab-cd-ef"] {
            assert_eq!(parse_mac(text).unwrap(), "08:00:27:ab:cd:ef");
        }
        for text in ["", "08:00:27:ab:cd", "+80027abcdef", "01:00:5e:00:00:01", "00:00:00:00:00:00"] {
            assert!(parse_mac(text).is_err(), "{text}");
        }
    }
}
