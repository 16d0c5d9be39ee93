//! The networks, ports and security groups that a request asks for.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kodiak_service::{Error, Result};
use serde::Deserialize;

use crate::Compute;
use crate::api::call::Call;
use crate::api::fields::{Tag, referenced};
use crate::api::versions::{AUTO_NETWORK, DEVICE_TAGS};
use crate::clients::Acting;
use crate::clients::networks::{Network, Networks, Port, Subnet};
use crate::model::devices::{MAX_NICS, NewPort, NicMapping, PortSource};
use crate::model::guest::{NetworkId, PortId};

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "must be \"auto\", \"none\" or a list of objects with uuid, port, fixed_ip or tag"
)]
pub enum RequestedNetworks {
    Keyword(Keyword),
    List(Vec<RequestedNic>),
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Keyword {
    Auto,
    None,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RequestedNic {
    pub uuid: Option<NetworkId>,
    pub port: Option<PortId>,
    pub fixed_ip: Option<IpAddr>,
    pub tag: Option<Tag>,
    /// The network service checks it.
    #[serde(rename = "kodiak:mac_address")]
    pub mac: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupReference {
    /// A name or an id.
    pub name: String,
}

pub struct Request {
    pub networks: Option<RequestedNetworks>,
    pub groups: Vec<GroupReference>,
    /// More than one server is created.
    pub is_many: bool,
}

pub fn too_many() -> Error {
    Error::Refused(format!("A server can have at most {MAX_NICS} network interfaces."))
}

/// The NICs of a new server.
pub async fn resolve(compute: &Compute, call: &Call, request: Request) -> Result<Vec<NicMapping>> {
    let (project, mut groups) = (call.project()?, Vec::new());
    // Clients name the default group unasked, also in a cloud without a network service.
    let has_networks = compute.clients.networks().is_ok();
    for group in request.groups.iter().filter(|group| has_networks || group.name != "default") {
        let found =
            compute.clients.networks()?.find_security_group(call.acting(), project, &group.name).await;
        groups.push(referenced(found)?);
    }
    // A port with port security gets the default group by itself, and any other port cannot have it.
    if groups.iter().all(|group| group.name == "default") {
        groups.clear();
    }
    let mut groups: Vec<String> = groups.into_iter().map(|group| group.id).collect();
    groups.sort();
    groups.dedup();
    let requested = match request.networks {
        None if call.has(AUTO_NETWORK) => return Err(Error::invalid("'networks' is a required property")),
        Some(RequestedNetworks::Keyword(_)) if !call.has(AUTO_NETWORK) => {
            return Err(Error::invalid(format!(
                "The networks \"auto\" and \"none\" require microversion {AUTO_NETWORK}."
            )));
        }
        Some(RequestedNetworks::Keyword(Keyword::None)) => return Ok(Vec::new()),
        Some(RequestedNetworks::Keyword(Keyword::Auto)) => vec![RequestedNic::default()],
        Some(RequestedNetworks::List(list))
            if list.iter().any(|nic| nic.uuid.is_none() && nic.port.is_none()) =>
        {
            return Err(Error::invalid("Each entry of networks needs a uuid or a port."));
        }
        Some(RequestedNetworks::List(list)) if !list.is_empty() => list,
        _ => match compute.clients.networks() {
            Ok(networks) => Vec::from_iter(default_network(networks, project).await?.map(on_network)),
            Err(_) => return Ok(Vec::new()),
        },
    };
    if requested.len() > MAX_NICS {
        return Err(too_many());
    }
    let networks = compute.clients.networks()?;
    let mut nics: Vec<NicMapping> = Vec::new();
    let mut chosen = BTreeSet::new();
    for nic in requested {
        call.accepts(DEVICE_TAGS, "tag", &nic.tag)?;
        if request.is_many && (nic.port.is_some() || nic.fixed_ip.is_some()) {
            return Err(Error::invalid("A port or fixed_ip cannot be given to more than one server."));
        }
        if nic.mac.is_some() && (request.is_many || nic.port.is_some()) {
            return Err(Error::invalid("A MAC address can only be given to one new port."));
        }
        if let Some(address) = nic.fixed_ip
            && !chosen.insert((nic.uuid.clone(), address))
        {
            return Err(Error::invalid(format!("Fixed IP address {address} is listed twice.")));
        }
        let nic = referenced(check(networks, call, project, nic, &groups).await)?;
        if let Some(port) =
            nic.port_id().filter(|port| nics.iter().any(|other| other.port_id() == Some(port)))
        {
            return Err(Error::invalid(format!("Port {port} is listed twice.")));
        }
        nics.push(nic);
    }
    Ok(nics)
}

fn on_network(network: NetworkId) -> RequestedNic {
    RequestedNic { uuid: Some(network), ..RequestedNic::default() }
}

/// The only network that the project owns or that is shared.
async fn default_network(networks: &Networks, project: &str) -> Result<Option<NetworkId>> {
    let own = [("project_id", project), ("router:external", "false")];
    let mut found: Vec<Network> = networks.list(Acting::Service, &own).await?;
    found.extend(networks.list::<Network>(Acting::Service, &[("shared", "true")]).await?);
    // A server is on the LAN only on request.
    found.retain(|network| !network.is_lan);
    match found.pop() {
        Some(last) if found.iter().any(|other| other.id != last.id) => Err(Error::Conflict(
            "Multiple possible networks found, use a Network ID to be more specific.".into(),
        )),
        only => Ok(only.map(|network| network.id)),
    }
}

/// Checks one NIC of a server in `project`. Security groups apply to new ports only: a user's port keeps its own.
pub async fn check(
    networks: &Networks,
    call: &Call,
    project: &str,
    nic: RequestedNic,
    groups: &[String],
) -> Result<NicMapping> {
    let tag = nic.tag.map(|tag| tag.0);
    if let Some(id) = nic.port {
        let port =
            networks.get::<Port>(call.acting(), &id).await?.ok_or_else(|| Error::not_found("port", &*id))?;
        if nic.fixed_ip.is_some() || nic.uuid.is_some_and(|network| network != port.network_id) {
            return Err(Error::invalid(format!("Port {id} has its own network and addresses.")));
        }
        if port.project_id != project {
            return Err(Error::invalid(format!("Port {id} belongs to another project than the server.")));
        }
        if !port.device_id.is_empty() {
            return Err(Error::Conflict(format!("Port {id} is still in use.")));
        }
        let network = networks.get::<Network>(Acting::Service, &port.network_id).await?;
        let is_on_lan = network.is_some_and(|network| network.is_lan);
        return Ok(NicMapping { is_on_lan, ..NicMapping::new(PortSource::Existing(id), tag) });
    }
    let id = match nic.uuid {
        Some(id) => Some(id),
        None => default_network(networks, project).await?,
    };
    let id = id.ok_or_else(|| Error::invalid("The project has no network. Create one, or ask for none."))?;
    let network = networks
        .get::<Network>(call.acting(), &id)
        .await?
        .ok_or_else(|| Error::not_found("network", &*id))?;
    if network.project_id != project && !network.shared && !call.is_admin() {
        return Err(Error::Refused(format!(
            "Servers cannot be on external network {id}. Use a floating IP."
        )));
    }
    if network.subnets.is_empty() {
        return Err(Error::invalid(format!("Network {id} requires a subnet in order to boot instances on.")));
    }
    if !groups.is_empty() && !network.port_security_enabled {
        return Err(Error::invalid(format!(
            "Network {id} has no port security, so its ports cannot have security groups. Leave them out, or \
             create the ports yourself."
        )));
    }
    if let Some(address) = nic.fixed_ip {
        let subnets: Vec<Subnet> = networks.having("network_id", &[&id]).await?;
        if !subnets.iter().any(|subnet| subnet.offers(address)) {
            return Err(Error::invalid(format!(
                "Fixed IP address {address} is not a host address that can be chosen on network {id}."
            )));
        }
        let conditions = [("network_id", &*id), ("fixed_ips", &format!("ip_address={address}"))];
        if !networks.list::<Port>(Acting::Service, &conditions).await?.is_empty() {
            return Err(Error::invalid(format!("Fixed IP address {address} is already in use.")));
        }
    }
    let new = NewPort {
        network: id,
        address: nic.fixed_ip,
        mac: nic.mac,
        security_groups: groups.into(),
        privileged: call.is_admin(),
    };
    Ok(NicMapping { is_on_lan: network.is_lan, ..NicMapping::new(PortSource::New(new), tag) })
}
