//! The resources of the API, as they are stored.

use std::collections::BTreeMap;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Column, DbError, Record, Row, Stored, Value};
use kodiak_service::{ids, record, values, words};
use serde::{Deserialize, Serialize};

use super::dhcp::ExtraOption;
use super::ipam::Range;
use super::{AddressOrCidr, Cidr, Direction, Ethertype, Ip, Mac, Meta, Names, Protocol, Resource};

ids! {
    pub struct NetworkId;
    pub struct SubnetId;
    pub struct SubnetPoolId;
    pub struct PortId;
    pub struct RouterId;
    pub struct FloatingIpId;
    pub struct SecurityGroupId;
    pub struct SecurityRuleId;
    pub struct AgentId;
    pub struct RbacPolicyId;
}

/// Like `record!`, with the columns of [`Meta`] after the id.
macro_rules! resource {
    ($name:ident($id:ty) in $table:literal as $singular:literal, $plural:literal, $not_found:literal {
        $($(#[$about:meta])* $field:ident: $kind:ty,)*
    }) => {
        #[derive(Clone, PartialEq, Debug)]
        pub struct $name {
            pub id: $id,
            pub meta: Meta,
            $($(#[$about])* pub $field: $kind,)*
        }

        impl Record for $name {
            const TABLE: &'static str = $table;
            const ONLY: &'static str = "1 = 1";
            const COLUMNS: &'static [&'static str] = &[
                "id", "project_id", "name", "description", "tags", "revision_number", "created_at", "updated_at",
                $(stringify!($field)),*
            ];
            const NULLABLE: &'static [bool] =
                &[false, false, false, false, false, false, false, false, $(<$kind as Column>::NULLABLE),*];

            fn id(&self) -> &str {
                &self.id
            }

            fn values(&self) -> Vec<Value> {
                let Meta { project_id, name, description, tags, revision_number, created_at, updated_at } = &self.meta;
                values![
                    self.id, project_id, name, description, tags, revision_number, created_at, updated_at,
                    $(self.$field),*
                ]
            }

            fn read(row: &Row) -> Result<Self, DbError> {
                Ok($name { id: row.get("id")?, meta: read_meta(row)?, $($field: row.get(stringify!($field))?,)* })
            }
        }

        impl Resource for $name {
            const NAMES: Names = Names { singular: $singular, plural: $plural, not_found: $not_found };

            fn meta(&self) -> &Meta {
                &self.meta
            }

            fn meta_mut(&mut self) -> &mut Meta {
                &mut self.meta
            }
        }
    };
}

fn read_meta(row: &Row) -> Result<Meta, DbError> {
    Ok(Meta {
        project_id: row.get("project_id")?,
        name: row.get("name")?,
        description: row.get("description")?,
        tags: row.get("tags")?,
        revision_number: row.get("revision_number")?,
        created_at: row.get("created_at")?,
        updated_at: row.get("updated_at")?,
    })
}

words! {
    pub enum NetworkType {
        Geneve = "geneve",
        Vxlan = "vxlan",
        Flat = "flat",
        Vlan = "vlan",
    }
}

resource! {
    Network(NetworkId) in "networks" as "network", "networks", "NetworkNotFound" {
        admin_state_up: bool,
        shared: bool,
        is_external: bool,
        mtu: i64,
        port_security_enabled: bool,
        network_type: NetworkType,
        physical_network: Option<String>,
        segmentation_id: Option<i64>,
        dns_domain: String,
    }
}

impl Network {
    /// Whether it is the machines' LAN, or a VLAN of it.
    pub fn is_lan(&self) -> bool {
        self.physical_network.as_deref() == Some(kodiak_host::LAN_PHYSICAL_NETWORK)
    }

    /// The project whose members choose the network's addresses and exempt its ports from port security. The LAN has none,
    /// which leaves that to administrators.
    pub fn authority(&self) -> &str {
        if self.is_lan() { "" } else { self.project() }
    }
}

resource! {
    RbacPolicy(RbacPolicyId) in "network_rbac_policies" as "rbac_policy", "rbac_policies", "RbacPolicyNotFound" {
        network_id: NetworkId,
        target_project: String,
    }
}

impl RbacPolicy {
    pub const OBJECT_TYPE: &str = "network";
    pub const ACTION: &str = "access_as_shared";
}

words! {
    pub enum Ipv6Mode {
        Slaac = "slaac",
        Stateless = "dhcpv6-stateless",
        Stateful = "dhcpv6-stateful",
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Route {
    pub destination: Cidr,
    pub nexthop: Ip,
}

resource! {
    Subnet(SubnetId) in "network_subnets" as "subnet", "subnets", "SubnetNotFound" {
        network_id: NetworkId,
        subnetpool_id: Option<SubnetPoolId>,
        ip_version: i64,
        cidr: Cidr,
        gateway_ip: Option<Ip>,
        allocation_pools: Stored<Vec<Range>>,
        dns_nameservers: Stored<Vec<Ip>>,
        host_routes: Stored<Vec<Route>>,
        enable_dhcp: bool,
        ipv6_ra_mode: Option<Ipv6Mode>,
        ipv6_address_mode: Option<Ipv6Mode>,
    }
}

impl Subnet {
    /// The two modes are equal if both are set.
    pub fn ipv6_mode(&self) -> Option<Ipv6Mode> {
        self.ipv6_address_mode.or(self.ipv6_ra_mode)
    }

    /// Whether hosts derive their addresses from their MAC addresses.
    pub fn uses_slaac(&self) -> bool {
        matches!(self.ipv6_mode(), Some(Ipv6Mode::Slaac | Ipv6Mode::Stateless))
    }
}

resource! {
    SubnetPool(SubnetPoolId) in "network_subnet_pools" as "subnetpool", "subnetpools", "SubnetPoolNotFound" {
        ip_version: i64,
        prefixes: Stored<Vec<Cidr>>,
        default_prefixlen: i64,
        min_prefixlen: i64,
        max_prefixlen: i64,
        /// Per project: IPv4 addresses, or IPv6 /64 prefixes.
        default_quota: Option<i64>,
        shared: bool,
        is_default: bool,
    }
}

words! {
    pub enum Status {
        Active = "ACTIVE",
        Down = "DOWN",
    }
}

impl Status {
    pub fn of(is_active: bool) -> Status {
        if is_active { Status::Active } else { Status::Down }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FixedIp {
    pub subnet_id: SubnetId,
    pub ip_address: Ip,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct AddressPair {
    pub ip_address: AddressOrCidr,
    pub mac_address: Mac,
}

/// Device owners that only this service assigns.
pub const ROUTER_INTERFACE: &str = "network:router_interface";
pub const ROUTER_GATEWAY: &str = "network:router_gateway";
pub const FLOATING_IP: &str = "network:floatingip";

resource! {
    Port(PortId) in "network_ports" as "port", "ports", "PortNotFound" {
        network_id: NetworkId,
        mac_address: Mac,
        admin_state_up: bool,
        status: Status,
        device_id: String,
        device_owner: String,
        host_id: String,
        /// The host that the port is bound to as well during a live migration.
        migrating_to: Option<String>,
        port_security_enabled: bool,
        fixed_ips: Stored<Vec<FixedIp>>,
        security_groups: Stored<Vec<SecurityGroupId>>,
        allowed_address_pairs: Stored<Vec<AddressPair>>,
        extra_dhcp_opts: Stored<Vec<ExtraOption>>,
        dns_name: String,
        /// Replaces the network's domain.
        dns_domain: String,
        /// Its IPv4 address, if it has one yet, is a lease of the LAN's DHCP server.
        is_leased: bool,
    }
}

impl Port {
    /// A port without addresses, a device or port security.
    pub fn new(meta: Meta, network_id: NetworkId, mac_address: Mac) -> Port {
        Port {
            id: PortId::random(),
            meta,
            network_id,
            mac_address,
            admin_state_up: true,
            status: Status::Down,
            device_id: String::new(),
            device_owner: String::new(),
            host_id: String::new(),
            migrating_to: None,
            port_security_enabled: false,
            fixed_ips: Stored::default(),
            security_groups: Stored::default(),
            allowed_address_pairs: Stored::default(),
            extra_dhcp_opts: Stored::default(),
            dns_name: String::new(),
            dns_domain: String::new(),
            is_leased: false,
        }
    }

    pub fn is_on_router(&self) -> bool {
        matches!(self.device_owner.as_str(), ROUTER_INTERFACE | ROUTER_GATEWAY)
    }

    /// Whether the port belongs to a router or a floating IP, which controls its life.
    pub fn is_managed(&self) -> bool {
        self.is_on_router() || self.device_owner == FLOATING_IP
    }

    /// The allowed address pairs that name a single address.
    pub fn paired_addresses(&self) -> impl Iterator<Item = Ip> {
        let prefixes = self.allowed_address_pairs.iter().map(|pair| pair.ip_address.cidr());
        prefixes.filter(|prefix| prefix.host_bits() == 0).map(Cidr::first)
    }

    pub fn is_on_server(&self) -> bool {
        self.device_owner.starts_with("compute:")
    }

    pub fn addresses(&self) -> impl Iterator<Item = Ip> {
        self.fixed_ips.iter().map(|fixed| fixed.ip_address)
    }
}

resource! {
    Router(RouterId) in "network_routers" as "router", "routers", "RouterNotFound" {
        admin_state_up: bool,
        gateway_port_id: Option<PortId>,
        enable_snat: bool,
        routes: Stored<Vec<Route>>,
    }
}

resource! {
    FloatingIp(FloatingIpId) in "network_floating_ips" as "floatingip", "floatingips", "FloatingIPNotFound" {
        floating_network_id: NetworkId,
        floating_ip_address: Ip,
        /// The port on the external network that reserves the address.
        floating_port_id: PortId,
        port_id: Option<PortId>,
        fixed_ip_address: Option<Ip>,
        router_id: Option<RouterId>,
    }
}

resource! {
    SecurityGroup(SecurityGroupId) in "network_security_groups"
        as "security_group", "security_groups", "SecurityGroupNotFound" {}
}

resource! {
    SecurityRule(SecurityRuleId) in "network_security_rules"
        as "security_group_rule", "security_group_rules", "SecurityGroupRuleNotFound" {
        security_group_id: SecurityGroupId,
        direction: Direction,
        ethertype: Ethertype,
        protocol: Option<Protocol>,
        /// The type in an ICMP rule.
        port_range_min: Option<i64>,
        /// The code in an ICMP rule.
        port_range_max: Option<i64>,
        remote_ip_prefix: Option<AddressOrCidr>,
        remote_group_id: Option<SecurityGroupId>,
    }
}

impl SecurityRule {
    pub fn remote_cidr(&self) -> Option<Cidr> {
        self.remote_ip_prefix.map(AddressOrCidr::cidr)
    }
}

record! {
    /// A mechanism driver that has connected to its back end.
    #[derive(Clone, Debug)]
    pub struct Agent in "network_agents" {
        pub id: AgentId,
        pub host: String,
        pub created_at: Timestamp,
        pub started_at: Timestamp,
        pub heartbeat_at: Timestamp,
        pub details: Stored<AgentDetails>,
    }
}

/// What OVN knows about an agent's chassis. It is empty for other drivers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgentDetails {
    pub chassis: Option<String>,
    pub gateway: bool,
    pub tunnel_address: Option<String>,
    pub bridge_mappings: BTreeMap<String, String>,
}
