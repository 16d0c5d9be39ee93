//! Resources as the API shows them. A page of views costs a fixed number of queries.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Connection;
use serde::{Serialize, Serializer};

use crate::Driver;
use crate::manager::Actor;
use crate::model::dhcp::ExtraOption;
use crate::model::ipam::Range;
use crate::model::*;
use crate::store::{self, Persistent};

#[async_trait]
pub trait Viewed: Persistent {
    type View: Serialize + Send;

    async fn views(db: &mut Connection, actor: &Actor, items: Vec<Self>) -> Result<Vec<Self::View>>;
}

/// Neutron's times have whole seconds.
pub struct Time(pub Timestamp);

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let text = self.0.to_string();
        to.collect_str(&format_args!("{}Z", text.split('.').next().unwrap_or_default()))
    }
}

#[derive(Serialize)]
struct Standard {
    id: String,
    project_id: String,
    tenant_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    description: String,
    tags: BTreeSet<String>,
    revision_number: i64,
    created_at: Time,
    updated_at: Time,
}

impl Standard {
    fn new(id: &str, meta: Meta) -> Standard {
        Standard {
            id: id.to_owned(),
            tenant_id: meta.project_id.clone(),
            project_id: meta.project_id,
            name: Some(meta.name),
            description: meta.description,
            tags: meta.tags.0,
            revision_number: meta.revision_number,
            created_at: Time(meta.created_at),
            updated_at: Time(meta.updated_at),
        }
    }

    fn unnamed(id: &str, meta: Meta) -> Standard {
        Standard { name: None, ..Standard::new(id, meta) }
    }
}

fn ids<R: Resource>(items: &[R]) -> Vec<&str> {
    items.iter().map(R::id).collect()
}

fn grouped<K: Eq + Hash, V>(entries: impl Iterator<Item = (K, V)>) -> HashMap<K, Vec<V>> {
    let mut groups: HashMap<K, Vec<V>> = HashMap::new();
    entries.for_each(|(key, value)| groups.entry(key).or_default().push(value));
    groups
}

async fn ports(db: &mut Connection, ids: Vec<&str>) -> Result<HashMap<PortId, Port>> {
    Ok(store::ports_by_id(db, &ids).await?.into_iter().map(|port| (port.id.clone(), port)).collect())
}

#[derive(Serialize)]
pub struct NetworkView {
    #[serde(flatten)]
    standard: Standard,
    status: Status,
    admin_state_up: bool,
    shared: bool,
    #[serde(rename = "router:external")]
    is_external: bool,
    mtu: i64,
    port_security_enabled: bool,
    subnets: Vec<SubnetId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dns_domain: Option<String>,
    /// Tells the users of a shared network, who cannot see its type, that only a router leads into it.
    #[serde(rename = "kodiak:shared_overlay", skip_serializing_if = "std::ops::Not::not")]
    is_shared_overlay: bool,
    /// Tells them that servers are directly on the machines' LAN.
    #[serde(rename = "kodiak:lan", skip_serializing_if = "std::ops::Not::not")]
    is_lan: bool,
    #[serde(flatten)]
    provider: Option<Provider>,
}

#[derive(Serialize)]
struct Provider {
    #[serde(rename = "provider:network_type")]
    network_type: NetworkType,
    #[serde(rename = "provider:physical_network")]
    physical_network: Option<String>,
    #[serde(rename = "provider:segmentation_id")]
    segmentation_id: Option<i64>,
}

#[async_trait]
impl Viewed for Network {
    type View = NetworkView;

    async fn views(db: &mut Connection, actor: &Actor, items: Vec<Network>) -> Result<Vec<NetworkView>> {
        let subnets = store::subnets_of(db, &ids(&items)).await?;
        let mut subnets = grouped(subnets.into_iter().map(|subnet| (subnet.network_id, subnet.id)));
        let policies = store::policies_of(db, &ids(&items)).await?.into_iter();
        let granted: BTreeSet<NetworkId> =
            policies.filter(|it| actor.scope() == Some(&it.target_project)).map(|it| it.network_id).collect();
        let is_shared = |network: &Network| network.shared || granted.contains(&network.id);
        let view = |network: Network| NetworkView {
            status: Status::Active,
            admin_state_up: network.admin_state_up,
            shared: is_shared(&network),
            is_external: network.is_external,
            mtu: network.mtu,
            port_security_enabled: network.port_security_enabled,
            subnets: subnets.remove(&network.id).unwrap_or_default(),
            dns_domain: actor.settings.supports(Feature::Dns).then(|| network.dns_domain.clone()),
            is_lan: network.is_lan(),
            is_shared_overlay: is_shared(&network)
                && matches!(network.network_type, NetworkType::Geneve | NetworkType::Vxlan),
            provider: actor.may("get_network:provider", network.project()).then_some(Provider {
                network_type: network.network_type,
                physical_network: network.physical_network,
                segmentation_id: network.segmentation_id,
            }),
            standard: Standard::new(&network.id, network.meta),
        };
        Ok(items.into_iter().map(view).collect())
    }
}

#[derive(Serialize)]
pub struct RbacPolicyView {
    #[serde(flatten)]
    standard: Standard,
    object_type: &'static str,
    object_id: NetworkId,
    action: &'static str,
    target_tenant: String,
}

#[async_trait]
impl Viewed for RbacPolicy {
    type View = RbacPolicyView;

    async fn views(_: &mut Connection, _: &Actor, items: Vec<RbacPolicy>) -> Result<Vec<RbacPolicyView>> {
        let view = |policy: RbacPolicy| RbacPolicyView {
            standard: Standard::unnamed(&policy.id, policy.meta),
            object_type: RbacPolicy::OBJECT_TYPE,
            object_id: policy.network_id,
            action: RbacPolicy::ACTION,
            target_tenant: policy.target_project,
        };
        Ok(items.into_iter().map(view).collect())
    }
}

#[derive(Serialize)]
pub struct SubnetView {
    #[serde(flatten)]
    standard: Standard,
    network_id: NetworkId,
    subnetpool_id: Option<SubnetPoolId>,
    ip_version: i64,
    cidr: Cidr,
    gateway_ip: Option<Ip>,
    allocation_pools: Vec<Range>,
    dns_nameservers: Vec<Ip>,
    host_routes: Vec<Route>,
    enable_dhcp: bool,
    ipv6_ra_mode: Option<Ipv6Mode>,
    ipv6_address_mode: Option<Ipv6Mode>,
}

#[async_trait]
impl Viewed for Subnet {
    type View = SubnetView;

    async fn views(_: &mut Connection, _: &Actor, items: Vec<Subnet>) -> Result<Vec<SubnetView>> {
        let view = |subnet: Subnet| SubnetView {
            standard: Standard::new(&subnet.id, subnet.meta),
            network_id: subnet.network_id,
            subnetpool_id: subnet.subnetpool_id,
            ip_version: subnet.ip_version,
            cidr: subnet.cidr,
            gateway_ip: subnet.gateway_ip,
            allocation_pools: subnet.allocation_pools.0,
            dns_nameservers: subnet.dns_nameservers.0,
            host_routes: subnet.host_routes.0,
            enable_dhcp: subnet.enable_dhcp,
            ipv6_ra_mode: subnet.ipv6_ra_mode,
            ipv6_address_mode: subnet.ipv6_address_mode,
        };
        Ok(items.into_iter().map(view).collect())
    }
}

#[derive(Serialize)]
pub struct SubnetPoolView {
    #[serde(flatten)]
    standard: Standard,
    ip_version: i64,
    prefixes: Vec<Cidr>,
    default_prefixlen: i64,
    min_prefixlen: i64,
    max_prefixlen: i64,
    default_quota: Option<i64>,
    shared: bool,
    is_default: bool,
}

#[async_trait]
impl Viewed for SubnetPool {
    type View = SubnetPoolView;

    async fn views(_: &mut Connection, _: &Actor, items: Vec<SubnetPool>) -> Result<Vec<SubnetPoolView>> {
        let view = |pool: SubnetPool| SubnetPoolView {
            standard: Standard::new(&pool.id, pool.meta),
            ip_version: pool.ip_version,
            prefixes: pool.prefixes.0,
            default_prefixlen: pool.default_prefixlen,
            min_prefixlen: pool.min_prefixlen,
            max_prefixlen: pool.max_prefixlen,
            default_quota: pool.default_quota,
            shared: pool.shared,
            is_default: pool.is_default,
        };
        Ok(items.into_iter().map(view).collect())
    }
}

#[derive(Serialize)]
pub struct PortView {
    #[serde(flatten)]
    standard: Standard,
    #[serde(flatten)]
    details: PortDetails,
    fixed_ips: Vec<FixedIp>,
    #[serde(rename = "kodiak:lan_dhcp", skip_serializing_if = "std::ops::Not::not")]
    is_leased: bool,
    port_security_enabled: bool,
    security_groups: Vec<SecurityGroupId>,
    allowed_address_pairs: Vec<AddressPair>,
    extra_dhcp_opts: Vec<ExtraOption>,
    #[serde(rename = "binding:vnic_type")]
    vnic_type: &'static str,
    #[serde(flatten)]
    binding: Option<Binding>,
    /// The compute service names a port only if it has these attributes.
    #[serde(flatten)]
    dns: Option<Dns>,
}

#[derive(Serialize)]
struct Dns {
    dns_name: String,
    dns_domain: String,
    dns_assignment: Vec<DnsAssignment>,
}

#[derive(Serialize)]
struct DnsAssignment {
    hostname: String,
    ip_address: Ip,
    fqdn: String,
}

impl Dns {
    fn new(port: &Port, network: Option<&Network>) -> Dns {
        let fqdn = network.and_then(|network| port.fqdn(network));
        let assignment = |ip_address| {
            Some(DnsAssignment {
                hostname: port.dns_name.clone(),
                ip_address,
                fqdn: format!("{}.", fqdn.as_ref()?),
            })
        };
        Dns {
            dns_name: port.dns_name.clone(),
            dns_domain: port.dns_domain.clone(),
            dns_assignment: port.addresses().filter_map(assignment).collect(),
        }
    }
}

/// The attributes that a floating IP repeats from its port.
#[derive(Serialize)]
struct PortDetails {
    network_id: NetworkId,
    mac_address: Mac,
    admin_state_up: bool,
    status: Status,
    device_id: String,
    device_owner: String,
}

impl PortDetails {
    fn new(port: &Port) -> PortDetails {
        PortDetails {
            network_id: port.network_id.clone(),
            mac_address: port.mac_address,
            admin_state_up: port.admin_state_up,
            status: port.status,
            device_id: port.device_id.clone(),
            device_owner: port.device_owner.clone(),
        }
    }
}

#[derive(Serialize)]
struct Binding {
    #[serde(rename = "binding:vif_type")]
    vif_type: &'static str,
    #[serde(rename = "binding:host_id")]
    host_id: String,
    #[serde(rename = "binding:vif_details")]
    vif_details: VifDetails,
    #[serde(rename = "binding:profile")]
    profile: Profile,
}

/// Empty while the port is unbound.
#[derive(Default, Serialize)]
struct VifDetails {
    #[serde(skip_serializing_if = "Option::is_none")]
    port_filter: Option<bool>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    bound_drivers: BTreeMap<&'static str, Driver>,
}

#[derive(Serialize)]
struct Profile {
    #[serde(skip_serializing_if = "Option::is_none")]
    migrating_to: Option<String>,
}

impl Binding {
    fn new(actor: &Actor, port: &Port) -> Binding {
        let driver = actor.settings.primary();
        let details = VifDetails {
            port_filter: Some(actor.settings.supports(Feature::SecurityGroups)),
            bound_drivers: [("0", driver)].into(),
        };
        let (vif_type, vif_details) = match driver {
            _ if port.host_id.is_empty() => ("unbound", VifDetails::default()),
            Driver::Linuxbridge => ("bridge", details),
            _ => ("ovs", details),
        };
        let profile = Profile { migrating_to: port.migrating_to.clone() };
        Binding { vif_type, host_id: port.host_id.clone(), vif_details, profile }
    }
}

#[async_trait]
impl Viewed for Port {
    type View = PortView;

    async fn views(db: &mut Connection, actor: &Actor, items: Vec<Port>) -> Result<Vec<PortView>> {
        let networks = store::names::networks_of(db, &items).await?;
        let has_dns = actor.settings.supports(Feature::Dns);
        let view = |port: Port| PortView {
            dns: has_dns.then(|| Dns::new(&port, networks.get(&port.network_id))),
            details: PortDetails::new(&port),
            binding: actor.may("get_port:binding", port.project()).then(|| Binding::new(actor, &port)),
            standard: Standard::new(&port.id, port.meta),
            fixed_ips: port.fixed_ips.0,
            is_leased: port.is_leased,
            port_security_enabled: port.port_security_enabled,
            security_groups: port.security_groups.0,
            allowed_address_pairs: port.allowed_address_pairs.0,
            extra_dhcp_opts: port.extra_dhcp_opts.0,
            vnic_type: "normal",
        };
        Ok(items.into_iter().map(view).collect())
    }
}

#[derive(Serialize)]
pub struct RouterView {
    #[serde(flatten)]
    standard: Standard,
    status: Status,
    admin_state_up: bool,
    external_gateway_info: Option<Gateway>,
    routes: Vec<Route>,
}

#[derive(Serialize)]
struct Gateway {
    network_id: NetworkId,
    enable_snat: bool,
    external_fixed_ips: Vec<FixedIp>,
}

#[async_trait]
impl Viewed for Router {
    type View = RouterView;

    async fn views(db: &mut Connection, _: &Actor, items: Vec<Router>) -> Result<Vec<RouterView>> {
        let mut gateways =
            ports(db, items.iter().filter_map(|router| router.gateway_port_id.as_deref()).collect()).await?;
        let view = |router: Router| RouterView {
            standard: Standard::new(&router.id, router.meta),
            status: Status::Active,
            admin_state_up: router.admin_state_up,
            external_gateway_info: router.gateway_port_id.and_then(|id| gateways.remove(&id)).map(|port| {
                Gateway {
                    network_id: port.network_id,
                    enable_snat: router.enable_snat,
                    external_fixed_ips: port.fixed_ips.0,
                }
            }),
            routes: router.routes.0,
        };
        Ok(items.into_iter().map(view).collect())
    }
}

#[derive(Serialize)]
pub struct FloatingIpView {
    #[serde(flatten)]
    standard: Standard,
    status: Status,
    floating_network_id: NetworkId,
    floating_ip_address: Ip,
    port_details: Option<NamedPort>,
    port_id: Option<PortId>,
    fixed_ip_address: Option<Ip>,
    router_id: Option<RouterId>,
}

#[derive(Serialize)]
struct NamedPort {
    name: String,
    #[serde(flatten)]
    details: PortDetails,
}

#[async_trait]
impl Viewed for FloatingIp {
    type View = FloatingIpView;

    async fn views(db: &mut Connection, _: &Actor, items: Vec<FloatingIp>) -> Result<Vec<FloatingIpView>> {
        let ports =
            ports(db, items.iter().filter_map(|floating| floating.port_id.as_deref()).collect()).await?;
        let named = |port: &Port| NamedPort { name: port.meta.name.clone(), details: PortDetails::new(port) };
        let view = |floating: FloatingIp| FloatingIpView {
            standard: Standard::unnamed(&floating.id, floating.meta),
            status: Status::of(floating.port_id.is_some()),
            floating_network_id: floating.floating_network_id,
            floating_ip_address: floating.floating_ip_address,
            port_details: floating.port_id.as_ref().and_then(|id| ports.get(id)).map(named),
            port_id: floating.port_id,
            fixed_ip_address: floating.fixed_ip_address,
            router_id: floating.router_id,
        };
        Ok(items.into_iter().map(view).collect())
    }
}

#[derive(Serialize)]
pub struct SecurityGroupView {
    #[serde(flatten)]
    standard: Standard,
    stateful: bool,
    shared: bool,
    security_group_rules: Vec<SecurityRuleView>,
}

#[async_trait]
impl Viewed for SecurityGroup {
    type View = SecurityGroupView;

    async fn views(db: &mut Connection, actor: &Actor, items: Vec<Self>) -> Result<Vec<SecurityGroupView>> {
        let rules = store::rules_of(db, &ids(&items)).await?;
        let rules = SecurityRule::views(db, actor, rules).await?;
        let mut rules = grouped(rules.into_iter().map(|rule| (rule.security_group_id.clone(), rule)));
        let view = |group: SecurityGroup| SecurityGroupView {
            standard: Standard::new(&group.id, group.meta),
            stateful: true,
            shared: false,
            security_group_rules: rules.remove(&group.id).unwrap_or_default(),
        };
        Ok(items.into_iter().map(view).collect())
    }
}

#[derive(Serialize)]
pub struct SecurityRuleView {
    #[serde(flatten)]
    standard: Standard,
    security_group_id: SecurityGroupId,
    direction: Direction,
    ethertype: Ethertype,
    protocol: Option<Protocol>,
    port_range_min: Option<i64>,
    port_range_max: Option<i64>,
    remote_ip_prefix: Option<AddressOrCidr>,
    normalized_cidr: Option<Cidr>,
    remote_group_id: Option<SecurityGroupId>,
}

#[async_trait]
impl Viewed for SecurityRule {
    type View = SecurityRuleView;

    async fn views(_: &mut Connection, _: &Actor, items: Vec<Self>) -> Result<Vec<SecurityRuleView>> {
        let view = |rule: SecurityRule| SecurityRuleView {
            normalized_cidr: rule.remote_cidr(),
            standard: Standard::unnamed(&rule.id, rule.meta),
            security_group_id: rule.security_group_id,
            direction: rule.direction,
            ethertype: rule.ethertype,
            protocol: rule.protocol,
            port_range_min: rule.port_range_min,
            port_range_max: rule.port_range_max,
            remote_ip_prefix: rule.remote_ip_prefix.map(AddressOrCidr::with_length),
            remote_group_id: rule.remote_group_id,
        };
        Ok(items.into_iter().map(view).collect())
    }
}
