//! Resources and address arithmetic, without I/O.

mod address;
mod capabilities;
pub mod dhcp;
pub mod dns;
mod firewall;
pub mod ipam;
mod resources;
mod segments;

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use http::StatusCode;
use kodiak_service::Error;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::Record;

pub use address::{AddressOrCidr, Cidr, Ip, Mac};
pub use capabilities::{Capabilities, Feature};
pub use firewall::{Direction, Ethertype, Protocol};
pub use resources::*;
pub use segments::IdRange;

/// Stores a type in a text column and in JSON through its `Display` and `FromStr`.
macro_rules! stored_as_text {
    ($($name:ty),*) => {$(
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                String::deserialize(from)?.parse().map_err(serde::de::Error::custom)
            }
        }

        impl kodiak_service::db::Bind for $name {
            fn bind(&self) -> kodiak_service::db::Value {
                kodiak_service::db::Value::Text(Some(self.to_string()))
            }
        }

        impl kodiak_service::db::Optional for $name {}

        impl kodiak_service::db::Column for $name {
            const NULLABLE: bool = false;

            fn column(row: &kodiak_service::db::AnyRow, name: &str) -> Result<Self, kodiak_service::db::DbError> {
                let text = <String as kodiak_service::db::Column>::column(row, name)?;
                text.parse().map_err(|_| kodiak_service::db::unknown_word(name, &text))
            }
        }
    )*};
}

stored_as_text!(AddressOrCidr, Cidr, Ip, Mac, Protocol, Tags);

/// Stored as `,a,b,`, so that SQL can search for `,a,`. A tag contains no comma.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Tags(pub BTreeSet<String>);

impl fmt::Display for Tags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(",")?;
        self.0.iter().try_for_each(|tag| write!(f, "{tag},"))
    }
}

impl FromStr for Tags {
    type Err = std::convert::Infallible;

    fn from_str(text: &str) -> Result<Tags, Self::Err> {
        Ok(Tags(text.split(',').filter(|tag| !tag.is_empty()).map(str::to_owned).collect()))
    }
}

/// The attributes that every resource has.
#[derive(Clone, PartialEq, Debug)]
pub struct Meta {
    /// Empty for the ports of router gateways and floating IPs, which only administrators see.
    pub project_id: String,
    pub name: String,
    pub description: String,
    pub tags: Tags,
    pub revision_number: i64,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

impl Meta {
    pub fn new(project: &str, name: &str) -> Meta {
        let now = Timestamp::now();
        Meta {
            project_id: project.to_owned(),
            name: name.to_owned(),
            description: String::new(),
            tags: Tags::default(),
            revision_number: 1,
            created_at: now,
            updated_at: now,
        }
    }
}

/// What the API calls a kind of resource.
pub struct Names {
    /// The key of one resource in a body, and the name of its quota.
    pub singular: &'static str,
    pub plural: &'static str,
    /// The `NeutronError.type` of a 404.
    pub not_found: &'static str,
}

/// A top-level resource of the API.
pub trait Resource: Record + Clone + PartialEq {
    const NAMES: Names;

    fn meta(&self) -> &Meta;

    fn meta_mut(&mut self) -> &mut Meta;

    fn project(&self) -> &str {
        &self.meta().project_id
    }

    fn not_found(id: &str) -> Error {
        let kind = Self::NAMES.singular.replace('_', " ");
        not_found(Self::NAMES.not_found, format!("The {kind} {id} could not be found."))
    }
}

pub fn not_found(name: &'static str, message: String) -> Error {
    Error::Named { status: StatusCode::NOT_FOUND, name, message }
}

pub fn conflict(name: &'static str, message: String) -> Error {
    Error::Named { status: StatusCode::CONFLICT, name, message }
}

pub fn bad_request(name: &'static str, message: String) -> Error {
    Error::Named { status: StatusCode::BAD_REQUEST, name, message }
}

pub fn invalid(message: impl fmt::Display) -> Error {
    bad_request("InvalidInput", format!("Invalid input for operation: {message}."))
}

/// The kinds of unit that a mechanism driver applies. A kind depends only on earlier ones. The numbers are stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Kind {
    Network = 0,
    SecurityGroup = 1,
    Router = 2,
    Port = 3,
    FloatingIp = 4,
}

impl Kind {
    pub const ALL: [Kind; 5] =
        [Kind::Network, Kind::SecurityGroup, Kind::Router, Kind::Port, Kind::FloatingIp];
}

/// Identifies a [`Unit`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Key {
    pub kind: Kind,
    pub id: String,
}

impl Key {
    pub fn new(kind: Kind, id: &str) -> Key {
        Key { kind, id: id.to_owned() }
    }
}

/// A network with its subnets, oldest first.
#[derive(Clone, Debug)]
pub struct Segment {
    pub network: Network,
    pub subnets: Vec<Subnet>,
}

impl Segment {
    /// Whether a new port takes its address from the LAN's own DHCP server.
    pub fn uses_lan_dhcp(&self) -> bool {
        let mut ipv4 = self.subnets.iter().filter(|subnet| subnet.ip_version == 4).peekable();
        self.network.is_lan() && ipv4.peek().is_some() && ipv4.all(|subnet| !subnet.enable_dhcp)
    }

    pub fn subnet(&self, id: &SubnetId) -> Option<&Subnet> {
        self.subnets.iter().find(|subnet| subnet.id == *id)
    }
}

/// One address of a router's gateway or interface.
#[derive(Clone, Debug)]
pub struct Link {
    pub port_id: PortId,
    pub is_gateway: bool,
    pub address: Ip,
    pub subnet: Subnet,
}

/// What a port's configuration takes from other resources.
#[derive(Clone, Debug, Default)]
pub struct PortContext {
    /// Set if the port only reserves an address, which other ports have as an allowed address pair.
    pub virtual_ip: Option<(Ip, Vec<PortId>)>,
    /// For a router's gateway, the MTUs of the router's networks.
    pub router_mtus: Vec<i64>,
}

/// A resource with everything that a mechanism driver needs to apply it.
#[derive(Clone, Debug)]
pub enum Unit {
    Network(std::sync::Arc<Segment>, dns::Records),
    SecurityGroup(SecurityGroup, Vec<SecurityRule>),
    Router(Router, Vec<Link>),
    Port(Port, std::sync::Arc<Segment>, PortContext),
    /// With the host to which its port is bound. That is empty if there is none.
    FloatingIp(FloatingIp, String),
}

impl Unit {
    pub fn key(&self) -> Key {
        match self {
            Unit::Network(segment, _) => Key::new(Kind::Network, &segment.network.id),
            Unit::SecurityGroup(group, _) => Key::new(Kind::SecurityGroup, &group.id),
            Unit::Router(router, _) => Key::new(Kind::Router, &router.id),
            Unit::Port(port, ..) => Key::new(Kind::Port, &port.id),
            Unit::FloatingIp(floating, _) => Key::new(Kind::FloatingIp, &floating.id),
        }
    }
}
