//! The network service.

use std::net::IpAddr;

use http::{Method, StatusCode};
use kodiak_service::peer::{Peer, PeerRequest, found, segment};
use kodiak_service::{Error, Result};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Acting, Quota, unwrap};
use crate::model::devices::{HostRoute, NewPort, parse_prefix};
use crate::model::guest::{NetworkId, PortId};
use crate::model::server::Server;

/// The values of one filter in one request, which keeps its URL short.
const VALUES_PER_REQUEST: usize = 100;
/// How often a change of a port is tried. Each conflict means that another change has succeeded.
const PORT_ATTEMPTS: usize = 100;

#[derive(Clone)]
pub struct Networks(pub(super) Peer);

/// A resource of the network API.
pub trait Resource: DeserializeOwned {
    /// Its name in a body. The collection's is the plural.
    const NAME: &'static str;
}

#[derive(Clone, Debug, Deserialize)]
pub struct Network {
    pub id: NetworkId,
    pub name: String,
    pub project_id: String,
    pub mtu: u32,
    pub shared: bool,
    /// Absent if the network service has no security groups.
    #[serde(default)]
    pub port_security_enabled: bool,
    pub subnets: Vec<String>,
    #[serde(default, rename = "kodiak:lan")]
    pub is_lan: bool,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Subnet {
    pub id: String,
    pub cidr: String,
    pub gateway_ip: Option<IpAddr>,
    pub enable_dhcp: bool,
    pub dns_nameservers: Vec<String>,
    pub host_routes: Vec<HostRoute>,
    pub ipv6_address_mode: Option<String>,
    pub ipv6_ra_mode: Option<String>,
}

impl Subnet {
    /// Whether addresses follow from MAC addresses.
    pub fn uses_slaac(&self) -> bool {
        self.ipv6_address_mode
            .as_ref()
            .or(self.ipv6_ra_mode.as_ref())
            .is_some_and(|it| it != "dhcpv6-stateful")
    }

    /// Whether a port can be given this address by choice.
    pub fn offers(&self, address: IpAddr) -> bool {
        let Some((first, length)) = parse_prefix(&self.cidr) else { return false };
        let (first, wanted, bits) = match (first, address) {
            (IpAddr::V4(first), IpAddr::V4(wanted)) => {
                (first.to_bits().into(), wanted.to_bits().into(), 32_u32)
            }
            (IpAddr::V6(first), IpAddr::V6(wanted)) => (first.to_bits(), wanted.to_bits(), 128),
            _ => return false,
        };
        let span = !u128::MAX.checked_shl(bits.saturating_sub(length.into())).unwrap_or(0);
        let is_reserved = span > 1 && (wanted == first || (bits == 32 && wanted == first | span));
        wanted & !span == first && (!is_reserved || self.gateway_ip == Some(address)) && !self.uses_slaac()
    }
}

#[derive(Clone, Debug, Deserialize)]
pub struct Port {
    pub id: PortId,
    pub network_id: NetworkId,
    pub project_id: String,
    pub description: String,
    pub device_id: String,
    pub mac_address: String,
    pub status: String,
    pub fixed_ips: Vec<FixedIp>,
    pub security_groups: Vec<String>,
    pub revision_number: i64,
    /// `None` if the network driver has no DNS.
    pub dns_name: Option<String>,
    /// Its IPv4 address, if it has one yet, is from the LAN's DHCP server.
    #[serde(default, rename = "kodiak:lan_dhcp")]
    pub is_leased: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FixedIp {
    pub subnet_id: String,
    pub ip_address: IpAddr,
}

#[derive(Clone, Debug, Deserialize)]
pub struct FloatingIp {
    pub id: String,
    pub floating_network_id: NetworkId,
    pub floating_ip_address: IpAddr,
    pub fixed_ip_address: Option<IpAddr>,
    pub port_id: Option<PortId>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct SecurityGroup {
    pub id: String,
    pub name: String,
    pub description: String,
    pub project_id: String,
    pub security_group_rules: Vec<SecurityGroupRule>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct SecurityGroupRule {
    pub id: String,
    pub security_group_id: String,
    pub direction: String,
    pub protocol: Option<String>,
    pub port_range_min: Option<i64>,
    pub port_range_max: Option<i64>,
    pub remote_ip_prefix: Option<String>,
    pub remote_group_id: Option<String>,
}

macro_rules! resources {
    ($($kind:ty: $name:literal,)*) => {
        $(impl Resource for $kind {
            const NAME: &'static str = $name;
        })*
    };
}

resources! {
    Network: "network",
    Subnet: "subnet",
    Port: "port",
    FloatingIp: "floatingip",
    SecurityGroup: "security_group",
    SecurityGroupRule: "security_group_rule",
}

/// What a user's request decides of a new port.
pub fn port_fields(new: &NewPort) -> Value {
    let mut fields = json!({ "network_id": new.network });
    if let Some(address) = new.address {
        fields["fixed_ips"] = json!([{ "ip_address": address }]);
    }
    if let Some(mac) = &new.mac {
        fields["mac_address"] = json!(mac);
    }
    if !new.security_groups.is_empty() {
        fields["security_groups"] = json!(new.security_groups);
    }
    fields
}

/// A query parameter and its value.
pub type Condition<'a> = (&'static str, &'a str);

impl Networks {
    fn request<R: Resource>(&self, acting: Acting<'_>, method: Method, id: Option<&str>) -> PeerRequest<'_> {
        let id = id.map(|id| format!("/{}", segment(id))).unwrap_or_default();
        acting.sign(self.0.request(method, format!("/v2.0/{}s{id}", R::NAME.replace('_', "-"))))
    }

    pub async fn get<R: Resource>(&self, acting: Acting<'_>, id: &str) -> Result<Option<R>> {
        found(unwrap(self.request::<R>(acting, Method::GET, Some(id)), R::NAME).await)
    }

    /// Conditions on the same parameter are alternatives.
    pub async fn list<R: Resource>(
        &self,
        acting: Acting<'_>,
        conditions: &[Condition<'_>],
    ) -> Result<Vec<R>> {
        let (collection, mut all, mut marker) = (format!("{}s", R::NAME), Vec::new(), None::<String>);
        loop {
            let request = self.request::<R>(acting, Method::GET, None);
            let conditions = conditions.iter().copied().chain(marker.as_deref().map(|id| ("marker", id)));
            let request = conditions.fold(request, |request, (name, value)| request.query(name, value));
            let body: Value = request.receive().await?;
            let (page, links) = (&body[&collection], body[format!("{collection}_links")].as_array());
            all.extend(Vec::<R>::deserialize(page).map_err(Error::internal)?);
            let is_cut = links.is_some_and(|links| links.iter().any(|link| link["rel"] == "next"));
            marker = page.as_array().and_then(|page| page.last()?["id"].as_str()).map(ToOwned::to_owned);
            if !is_cut || marker.is_none() {
                return Ok(all);
            }
        }
    }

    /// The resources of any project in which `field` has one of these values.
    pub async fn having<R: Resource>(&self, field: &'static str, values: &[&str]) -> Result<Vec<R>> {
        let mut all = Vec::new();
        for values in values.chunks(VALUES_PER_REQUEST) {
            let conditions: Vec<Condition<'_>> = values.iter().map(|value| (field, *value)).collect();
            all.extend(self.list(Acting::Service, &conditions).await?);
        }
        Ok(all)
    }

    pub async fn create<R: Resource>(
        &self,
        acting: Acting<'_>,
        fields: Value,
        key: Option<&str>,
    ) -> Result<R> {
        let request = self.request::<R>(acting, Method::POST, None).json(json!({ R::NAME: fields }));
        unwrap(key.into_iter().fold(request, PeerRequest::idempotency_key), R::NAME).await
    }

    /// Like [`Networks::create`], but an exceeded quota is [`Error::OverQuota`] instead of a conflict.
    pub async fn create_within_quota<R: Resource>(&self, acting: Acting<'_>, fields: Value) -> Result<R> {
        let request = self.request::<R>(acting, Method::POST, None).json(json!({ R::NAME: fields }));
        unwrap(request.detect_quota(), R::NAME).await
    }

    pub async fn update<R: Resource>(&self, acting: Acting<'_>, id: &str, fields: Value) -> Result<R> {
        unwrap(self.request::<R>(acting, Method::PUT, Some(id)).json(json!({ R::NAME: fields })), R::NAME)
            .await
    }

    /// Sets the fields that `change` derives from the port, if any. If the port has changed since it was read, this
    /// reads it again and starts over.
    pub async fn change_port(
        &self,
        acting: Acting<'_>,
        mut port: Port,
        change: impl Fn(&Port) -> Result<Option<Value>>,
    ) -> Result<Port> {
        for _ in 0..PORT_ATTEMPTS {
            let Some(fields) = change(&port)? else { return Ok(port) };
            let request =
                self.request::<Port>(acting, Method::PUT, Some(&port.id)).json(json!({ "port": fields }));
            let request = request.header("if-match", format!("revision_number={}", port.revision_number));
            match unwrap(request, "port").await {
                Err(error) if error.status() == StatusCode::PRECONDITION_FAILED => {}
                changed => return changed,
            }
            let now = self.get(acting, &port.id).await?;
            port = now.ok_or_else(|| Error::not_found("port", &*port.id))?;
        }
        Err(Error::Unavailable(format!("Port {} keeps changing. Try again.", port.id)))
    }

    /// For how many copies of the server, from `least` to `most`, these ports could be created now.
    pub async fn check_ports(
        &self,
        server: &Server,
        ports: &[&NewPort],
        (least, most): (i64, i64),
    ) -> Result<i64> {
        let acting =
            if ports.iter().any(|port| port.privileged) { Acting::Service } else { Acting::OwnerOf(server) };
        let ports: Vec<Value> = ports.iter().map(|port| port_fields(port)).collect();
        let check =
            json!({ "project_id": server.project_id, "ports": ports, "min_count": least, "max_count": most });
        let body = json!({ "port_check": check });
        let request = acting.sign(self.0.request(Method::POST, "/v2.0/port-checks")).json(body);
        // A network service of an earlier release lacks the route.
        Ok(found(unwrap(request, "count").await)?.unwrap_or(most))
    }

    pub async fn port_quota(&self, project: &str) -> Result<Quota> {
        let request = self.0.request(Method::GET, format!("/v2.0/quotas/{}/details", segment(project)));
        Quota::deserialize(&unwrap::<Value>(request, "quota").await?["port"]).map_err(Error::internal)
    }

    pub async fn delete<R: Resource>(&self, acting: Acting<'_>, id: &str) -> Result<()> {
        self.request::<R>(acting, Method::DELETE, Some(id)).send().await
    }

    /// The project's security group with this id or name.
    pub async fn find_security_group(
        &self,
        acting: Acting<'_>,
        project: &str,
        name: &str,
    ) -> Result<SecurityGroup> {
        let mut groups: Vec<SecurityGroup> = Vec::new();
        if uuid::Uuid::try_parse(name).is_ok() {
            groups = self.list(acting, &[("project_id", project), ("id", name)]).await?;
        }
        if groups.is_empty() {
            groups = self.list(acting, &[("project_id", project), ("name", name)]).await?;
        }
        let mut matches = groups.into_iter().filter(|group| group.id == name || group.name == name);
        match (matches.next(), matches.next()) {
            (Some(group), None) => Ok(group),
            (Some(_), Some(_)) => {
                Err(Error::Conflict(format!("Several security groups are named {name}. Use an id.")))
            }
            (None, _) => Err(Error::not_found("security group", name)),
        }
    }
}
