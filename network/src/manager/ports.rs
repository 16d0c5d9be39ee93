//! Ports. Creating one applies the request to a blank port, so both operations share their checks.

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::db::Write;
use kodiak_service::fields::{Flag, Whole};
use serde::Deserialize;

use super::addresses::{self, IpRequest};
use super::input::{Text, check_list, clearable, set, set_flag};
use super::support::require;
use super::{Actor, Managed, admit, floating_ips, lan_network, leases, security_groups};
use crate::model::dhcp::ExtraOption;
use crate::model::{
    AddressOrCidr, AddressPair, Feature, Mac, Meta, Network, NetworkId, Port, Resource, SecurityGroup,
    SecurityGroupId, Segment, Status, bad_request, conflict, dns, invalid,
};
use crate::store;

const MAX_ADDRESS_PAIRS: usize = 10;
const MAX_SECURITY_GROUPS: usize = 50;

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PortRequest {
    network_id: Option<NetworkId>,
    admin_state_up: Option<Flag>,
    mac_address: Option<Mac>,
    fixed_ips: Option<Vec<IpRequest>>,
    #[serde(deserialize_with = "clearable")]
    device_id: Option<Text>,
    #[serde(deserialize_with = "clearable")]
    device_owner: Option<Text>,
    port_security_enabled: Option<Flag>,
    #[serde(deserialize_with = "clearable")]
    security_groups: Option<Vec<SecurityGroupId>>,
    #[serde(deserialize_with = "clearable")]
    allowed_address_pairs: Option<Vec<PairRequest>>,
    extra_dhcp_opts: Option<Vec<OptionRequest>>,
    #[serde(deserialize_with = "clearable")]
    dns_name: Option<Text>,
    #[serde(deserialize_with = "clearable")]
    dns_domain: Option<Text>,
    #[serde(rename = "binding:host_id", deserialize_with = "clearable")]
    host_id: Option<Text>,
    #[serde(rename = "binding:vnic_type")]
    _vnic_type: Option<VnicType>,
    #[serde(rename = "binding:profile", deserialize_with = "clearable")]
    profile: Option<Profile>,
}

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Profile {
    migrating_to: Option<Text>,
}

#[derive(Clone, Deserialize)]
#[serde(rename_all = "lowercase")]
enum VnicType {
    Normal,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct PairRequest {
    ip_address: AddressOrCidr,
    mac_address: Option<Mac>,
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct OptionRequest {
    opt_name: Text,
    /// `null` removes the option.
    opt_value: Option<Text>,
    ip_version: Option<Whole>,
}

#[async_trait]
impl Managed for Port {
    type Create = PortRequest;
    type Update = PortRequest;

    async fn create(db: &mut Write, actor: &Actor, meta: Meta, mut request: PortRequest) -> Result<Port> {
        let network_id = request.network_id.take().ok_or_else(|| invalid("network_id is required"))?;
        let network: Network = actor.find(db, &network_id).await?;
        let is_shared = network.shared || store::is_shared_with(db, &network.id, &meta.project_id).await?;
        actor.require_if(!is_shared, "create_port:unshared_network", network.project())?;
        actor.require_if(request.mac_address.is_some(), "create_port:mac_address", network.authority())?;
        let mac = addresses::choose_mac(db, &network_id, request.mac_address.take()).await?;
        let blank =
            Port { port_security_enabled: network.port_security_enabled, ..Port::new(meta, network_id, mac) };
        let segment = store::with_subnets(db, network).await?;
        let mut port = blank.clone();
        if request.fixed_ips.is_none() {
            port.is_leased = segment.uses_lan_dhcp();
            addresses::assign_default(db, &segment, &mut port).await?;
        }
        let takes_default_group = request.security_groups.is_none();
        apply(db, actor, &segment, &blank, &mut port, request).await?;
        if takes_default_group && port.port_security_enabled {
            let group = security_groups::ensure_default(db, port.project()).await?;
            port.security_groups.push(group.id);
        }
        admit(db, port).await
    }

    async fn change(
        &mut self,
        db: &mut Write,
        actor: &Actor,
        before: &Port,
        request: PortRequest,
    ) -> Result<()> {
        if request.network_id.is_some() {
            return Err(invalid("the network_id of a port cannot be changed"));
        }
        let segment = store::segment(db, &self.network_id).await?;
        apply(db, actor, &segment, before, self, request).await?;
        if before.is_managed() {
            self.status = Status::of(self.is_on_router() && self.admin_state_up);
            let (meta, admin_state_up, status) = (self.meta.clone(), self.admin_state_up, self.status);
            if *self != (Port { meta, admin_state_up, status, ..before.clone() }) {
                return Err(managed(before));
            }
        }
        if self.fixed_ips != before.fixed_ips {
            let floating = store::floating_ips_of_port(db, &self.id).await?;
            let mut mapped = floating.iter().filter_map(|floating| floating.fixed_ip_address);
            if let Some(address) = mapped.find(|address| !self.addresses().any(|kept| kept == *address)) {
                let message = format!("{address} has a floating IP. Disassociate it first.");
                return Err(conflict("FixedIpInUseByFloatingIp", message));
            }
        }
        Ok(())
    }

    async fn release(&self, db: &mut Write) -> Result<()> {
        if self.is_managed() {
            return Err(managed(self));
        }
        floating_ips::disassociate_port(db, &self.id).await
    }
}

fn managed(port: &Port) -> kodiak_service::Error {
    let Port { id, device_owner, device_id, .. } = port;
    conflict(
        "ServicePortInUse",
        format!("Port {id} belongs to {device_owner} {device_id}. Change that resource."),
    )
}

async fn apply(
    db: &mut Write,
    actor: &Actor,
    segment: &Segment,
    before: &Port,
    port: &mut Port,
    request: PortRequest,
) -> Result<()> {
    set_flag(&mut port.admin_state_up, request.admin_state_up);
    set_flag(&mut port.port_security_enabled, request.port_security_enabled);
    set(&mut port.mac_address, request.mac_address);
    set(&mut port.device_id, request.device_id.map(|text| text.0));
    set(&mut port.device_owner, request.device_owner.map(|text| text.0));
    set(&mut port.dns_name, request.dns_name.map(|text| dns::parse_name(&text.0)).transpose()?);
    set(&mut port.dns_domain, request.dns_domain.map(|text| dns::parse_domain(&text.0)).transpose()?);
    set(&mut port.host_id, request.host_id.map(|text| text.0));
    if port.host_id != before.host_id {
        port.migrating_to = None;
    }
    set(&mut port.migrating_to, request.profile.map(|profile| profile.migrating_to.map(|host| host.0)));
    set(&mut port.security_groups.0, request.security_groups);
    let mac = port.mac_address;
    let pair = |pair: PairRequest| AddressPair {
        ip_address: pair.ip_address,
        mac_address: pair.mac_address.unwrap_or(mac),
    };
    set(
        &mut port.allowed_address_pairs.0,
        request.allowed_address_pairs.map(|pairs| pairs.into_iter().map(pair).collect()),
    );
    authorize(actor, &segment.network, before, port, request.fixed_ips.as_deref().unwrap_or_default())?;
    let mut fixed_ips = request.fixed_ips;
    if mac != before.mac_address {
        if !port.host_id.is_empty() {
            return Err(conflict(
                "PortBound",
                format!("Port {} is bound, so its MAC address is fixed.", port.id),
            ));
        }
        addresses::choose_mac(db, &port.network_id, Some(mac)).await?;
        // Assigning the same subnets again keeps the addresses, and derives new SLAAC ones.
        let same = port
            .fixed_ips
            .iter()
            .map(|ip| IpRequest { subnet_id: Some(ip.subnet_id.clone()), ip_address: None });
        fixed_ips = fixed_ips.or(Some(same.collect()));
    }
    if let Some(requests) = fixed_ips {
        addresses::assign(db, segment, port, &requests).await?;
        port.is_leased = leases::is_leased(actor, segment, (before, port), &requests);
    }
    merge_dhcp_options(port, request.extra_dhcp_opts.unwrap_or_default())?;
    check_migration(port)?;
    check_leased(port)?;
    check_hosts(db, &segment.network, before, port).await?;
    let is_secured = port.port_security_enabled
        || !port.security_groups.is_empty()
        || !port.allowed_address_pairs.is_empty();
    require(&actor.settings, is_secured, Feature::SecurityGroups)?;
    require(&actor.settings, !port.extra_dhcp_opts.is_empty(), Feature::DhcpOptions)?;
    require(&actor.settings, !port.dns_name.is_empty() || !port.dns_domain.is_empty(), Feature::Dns)?;
    require(&actor.settings, !port.admin_state_up, Feature::AdminState)?;
    check_security(db, actor, before, port).await
}

/// Refuses a new host whose OVN chassis is known to lack the port's physical network.
async fn check_hosts(db: &mut Write, network: &Network, before: &Port, port: &Port) -> Result<()> {
    let Some(physical) = &network.physical_network else { return Ok(()) };
    let is_new = |host: &str| host != before.host_id && before.migrating_to.as_deref() != Some(host);
    for host in [Some(port.host_id.as_str()), port.migrating_to.as_deref()].into_iter().flatten() {
        if is_new(host)
            && let Some(agent) = store::backend::agent_on(db, host).await?
            && agent.details.chassis.is_some()
            && !agent.details.bridge_mappings.contains_key(physical)
        {
            let message = format!(
                "Cannot bind port {}: its host is not connected to the physical network of network {}. {}",
                port.id,
                network.id,
                lan_network::cure(network)
            );
            return Err(conflict("PortBindingFailed", message));
        }
    }
    Ok(())
}

fn check_leased(port: &Port) -> Result<()> {
    if port.is_leased && !(port.allowed_address_pairs.is_empty() && port.extra_dhcp_opts.is_empty()) {
        return Err(invalid(
            "a port that uses the LAN's DHCP server cannot have allowed address pairs or DHCP options. Give it a fixed IP",
        ));
    }
    Ok(())
}

fn check_migration(port: &Port) -> Result<()> {
    match &port.migrating_to {
        Some(_) if port.host_id.is_empty() => Err(invalid("migrating_to requires a binding:host_id")),
        Some(target) if target.is_empty() || *target == port.host_id => {
            Err(invalid(format!("migrating_to is '{target}', and must name another host")))
        }
        _ => Ok(()),
    }
}

fn authorize(actor: &Actor, network: &Network, before: &Port, port: &Port, ips: &[IpRequest]) -> Result<()> {
    let (owner, project) = (network.authority(), port.project());
    let new_owner = port.device_owner != before.device_owner;
    let new_mac = port.mac_address != before.mac_address;
    let new_device = new_owner || new_mac || port.device_id != before.device_id;
    let new_ip = ips.iter().filter_map(|ip| ip.ip_address).any(|ip| !before.addresses().any(|old| old == ip));
    let new_pair = port.allowed_address_pairs.iter().any(|pair| !before.allowed_address_pairs.contains(pair));
    let new_security = port.port_security_enabled != before.port_security_enabled;
    actor.require_if(new_mac, "create_port:mac_address", owner)?;
    actor.require_if(new_ip, "create_port:fixed_ips:ip_address", owner)?;
    actor.require_if(new_pair, "create_port:allowed_address_pairs", owner)?;
    actor.require_if(new_security, "create_port:port_security_enabled", owner)?;
    actor.require_if(
        new_owner && port.device_owner.starts_with("network:"),
        "create_port:device_owner",
        owner,
    )?;
    actor.require_if(port.host_id != before.host_id, "create_port:binding:host_id", project)?;
    actor.require_if(port.migrating_to != before.migrating_to, "create_port:binding:profile", project)?;
    actor.require_if(
        new_device && (before.is_on_server() || port.is_on_server()),
        "create_port:server",
        project,
    )?;
    if new_owner && port.is_managed() {
        return Err(invalid(format!("only routers and floating IPs create {} ports", port.device_owner)));
    }
    Ok(())
}

fn merge_dhcp_options(port: &mut Port, requests: Vec<OptionRequest>) -> Result<()> {
    for request in requests {
        let is_removal = request.opt_value.is_none();
        let option = ExtraOption {
            opt_name: request.opt_name.0,
            opt_value: request.opt_value.unwrap_or_default().0,
            ip_version: request.ip_version.map_or(4, |version| version.0),
        };
        let (name, version) = (option.name(), option.ip_version);
        if name.is_none() {
            return Err(invalid(format!("the DHCPv{version} option '{}' is not supported", option.opt_name)));
        }
        port.extra_dhcp_opts.retain(|old| (old.name(), old.ip_version) != (name, version));
        port.extra_dhcp_opts.extend((!is_removal).then_some(option));
    }
    // An option is served only with an address of its IP version.
    let is_served = |option: &&ExtraOption| port.addresses().any(|ip| ip.version() == option.ip_version);
    if let Some(option) =
        port.extra_dhcp_opts.iter().filter(is_served).find(|option| option.value().is_none())
    {
        return Err(invalid(format!(
            "'{}' is not valid for the DHCP option '{}'",
            option.opt_value, option.opt_name
        )));
    }
    Ok(())
}

async fn check_security(db: &mut Write, actor: &Actor, before: &Port, port: &mut Port) -> Result<()> {
    port.security_groups.sort();
    port.security_groups.dedup();
    check_list("security_groups", &port.security_groups, MAX_SECURITY_GROUPS)?;
    check_list("allowed_address_pairs", &port.allowed_address_pairs, MAX_ADDRESS_PAIRS)?;
    if !port.port_security_enabled && !port.allowed_address_pairs.is_empty() {
        let message = "Allowed address pairs require port security.".into();
        return Err(conflict("AddressPairAndPortSecurityRequired", message));
    }
    if !port.port_security_enabled && !port.security_groups.is_empty() {
        return Err(if port.security_groups == before.security_groups {
            conflict(
                "PortSecurityPortHasSecurityGroup",
                "Remove the security groups to disable port security.".into(),
            )
        } else {
            bad_request(
                "PortSecurityAndIPRequiredForSecurityGroups",
                "Security groups require port security.".into(),
            )
        });
    }
    for group in port.security_groups.iter() {
        if !before.security_groups.contains(group) {
            actor.find::<SecurityGroup>(db, group).await?;
        }
    }
    Ok(())
}
