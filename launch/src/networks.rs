//! A project's first network, and its route out.

use std::net::IpAddr;

use http::StatusCode;
use serde::Deserialize;
use serde_json::json;

use crate::api::{Cloud, Error, NETWORK, Named, Request, Result, choose, unless};

const DEFAULT_NAME: &str = "private";
const DEFAULT_CIDR: &str = "10.0.0.0/24";
/// Marks a network that was created here.
const DEFAULT_DESCRIPTION: &str = "The project's default network";
const ROUTER_INTERFACE: &str = "network:router_interface";
const ETHERNET_MTU: u32 = 1500;

/// The network of a new server.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum NetworkChoice {
    /// The first of [`Cloud::networks`], or else a new one. It is never the LAN.
    Default,
    /// A name or id.
    Named(String),
    /// No network interface.
    None,
}

#[derive(Deserialize)]
pub(crate) struct Network {
    #[serde(flatten)]
    pub named: Named,
    pub project_id: String,
    subnets: Vec<String>,
    pub shared: bool,
    #[serde(default, rename = "router:external")]
    pub is_external: bool,
    /// By default only administrators see it.
    #[serde(rename = "provider:network_type")]
    kind: Option<String>,
    /// OpenStack's Neutron lacks this.
    #[serde(default, rename = "kodiak:shared_overlay")]
    shared_overlay: bool,
    /// Servers on it are directly on the machines' LAN.
    #[serde(default, rename = "kodiak:lan")]
    pub is_lan: bool,
    mtu: Option<u32>,
}

impl Network {
    pub fn is_shared_overlay(&self) -> bool {
        self.shared && self.is_overlay()
    }

    /// Whether only a router leads into it.
    pub fn is_overlay(&self) -> bool {
        match self.kind.as_deref() {
            Some(kind) => matches!(kind, "geneve" | "vxlan"),
            None if self.shared => self.shared_overlay,
            // A member sees neither the type nor a mark, but the tunnel's header lowers the MTU.
            None => self.mtu.is_some_and(|mtu| mtu < ETHERNET_MTU),
        }
    }
}

#[derive(Deserialize)]
pub(crate) struct Port {
    pub id: String,
    pub network_id: String,
    pub fixed_ips: Vec<FixedIp>,
    #[serde(default)]
    pub port_security_enabled: bool,
    #[serde(default)]
    pub security_groups: Vec<String>,
    /// Its IPv4 address, if it has one yet, is from the LAN's DHCP server.
    #[serde(default, rename = "kodiak:lan_dhcp")]
    is_leased: bool,
    device_id: String,
}

impl Port {
    pub fn awaits_lease(&self) -> bool {
        self.is_leased && !self.fixed_ips.iter().any(|fixed| fixed.ip_address.is_ipv4())
    }
}

#[derive(Deserialize)]
pub(crate) struct FixedIp {
    pub ip_address: IpAddr,
}

#[derive(Deserialize)]
struct Router {
    name: String,
    external_gateway_info: Option<Gateway>,
}

#[derive(Deserialize)]
struct Gateway {
    network_id: String,
}

/// Marks a router that was created here.
fn router_description(network: &str) -> String {
    format!("The route out of network {network}")
}

impl Cloud {
    /// The networks that the project's servers can use, the best first.
    pub async fn networks(&self) -> Result<Vec<Named>> {
        Ok(self.usable_networks().await?.into_iter().map(|network| network.named).collect())
    }

    /// The network of [`NetworkChoice::Default`], if it exists already.
    pub async fn default_network(&self) -> Result<Option<Named>> {
        Ok(self.usable_networks().await?.into_iter().find(|network| !network.is_lan).map(|it| it.named))
    }

    async fn usable_networks(&self) -> Result<Vec<Network>> {
        let mut all: Vec<Network> = self.list(NETWORK, "networks", &[("project_id", &self.project)]).await?;
        all.retain(|network| !network.shared);
        all.extend(self.list::<Network>(NETWORK, "networks", &[("shared", "true")]).await?);
        all.retain(|network| !network.subnets.is_empty());
        all.sort_by_key(|it| (it.is_external, it.is_lan, it.shared, it.named.name != DEFAULT_NAME));
        Ok(all)
    }

    pub(crate) async fn network(&self, id: &str) -> Result<Network> {
        self.fetch(Request::get(NETWORK, &["networks", id]), "network").await
    }

    pub(crate) async fn choose_network(&self, choice: &NetworkChoice) -> Result<Option<String>> {
        match choice {
            NetworkChoice::Named(name) => {
                match choose("network", name, self.networks().await?, |it| [&it.id, &it.name]) {
                    Ok(network) => Ok(Some(network.id)),
                    Err(error) => Err(self.explain_missing(name, error).await),
                }
            }
            NetworkChoice::Default if self.transport.offers(NETWORK) => match self.default_network().await? {
                Some(network) => Ok(Some(network.id)),
                None => self.create_default_network().await.map(Some),
            },
            NetworkChoice::Default | NetworkChoice::None => Ok(None),
        }
    }

    /// Adds the cure to the error for a network that cannot be chosen, if there is one.
    async fn explain_missing(&self, name: &str, error: Error) -> Error {
        let named = self.list::<Network>(NETWORK, "networks", &[("name", name)]).await.unwrap_or_default();
        let cure = match named.as_slice() {
            [network] if network.subnets.is_empty() => "It can be chosen once it has a subnet.",
            [] if name == "lan" => "An administrator creates it with `kodiak lan attach`, and shares it.",
            _ => return error,
        };
        Error::invalid(format!("{} {cure}", error.message))
    }

    /// Whether the cloud has a network driver with routers and floating IPs.
    pub async fn has_routers(&self) -> Result<bool> {
        let found = self.send(Request::get(NETWORK, &["extensions", "router"])).await;
        Ok(unless(StatusCode::NOT_FOUND, found)?.is_some())
    }

    /// Creates a network with a subnet, and a router if there is an external network. Returns the network's id.
    pub async fn create_default_network(&self) -> Result<String> {
        let id = self.create_once("network", DEFAULT_NAME, DEFAULT_DESCRIPTION).await?;
        let subnet =
            json!({ "name": "private-subnet", "network_id": id, "cidr": DEFAULT_CIDR, "ip_version": 4 });
        if let Err(error) = self.create::<Named>("subnet", subnet).await
            && self.network(&id).await?.subnets.is_empty()
        {
            return Err(error);
        }
        self.route_out(&id).await.map(|_| id)
    }

    /// Deletes what [`Cloud::create_default_network`] created, unless something else uses it.
    pub async fn delete_default_network(&self) -> Result<()> {
        let marked = [("project_id", self.project.as_str()), ("description", DEFAULT_DESCRIPTION)];
        for network in self.list::<Network>(NETWORK, "networks", &marked).await? {
            let (id, description) = (&network.named.id, router_description(&network.named.id));
            let marked = [("project_id", self.project.as_str()), ("description", &description)];
            let routers: Vec<Named> = self.list(NETWORK, "routers", &marked).await?;
            let ports: Vec<Port> = self.list(NETWORK, "ports", &[("network_id", id)]).await?;
            if network.shared || ports.iter().any(|port| routers.iter().all(|it| it.id != port.device_id)) {
                continue;
            }
            for port in ports {
                let path = ["routers", &port.device_id, "remove_router_interface"];
                self.send(Request::put(NETWORK, &path, json!({ "port_id": port.id }))).await?;
            }
            for router in routers {
                unless(
                    StatusCode::CONFLICT,
                    self.send(Request::delete(NETWORK, &["routers", &router.id])).await,
                )?;
            }
            self.send(Request::delete(NETWORK, &["networks", id])).await?;
        }
        Ok(())
    }

    /// The external network for floating IPs of this network, if it can have any. It creates a missing router.
    pub(crate) async fn route_out(&self, id: &str) -> Result<Option<String>> {
        let network = self.network(id).await?;
        if network.is_external || network.is_lan || !self.has_routers().await? {
            return Ok(None);
        }
        if let Some(external) = self.existing_route(&network.named).await? {
            return Ok(Some(external));
        }
        let externals: Vec<Network> = self.list(NETWORK, "networks", &[("router:external", "true")]).await?;
        let external =
            externals.into_iter().min_by_key(|it| (it.subnets.is_empty(), it.named.name != "public"));
        let Some(external) = external.map(|it| it.named.id) else { return Ok(None) };
        // Routing a shared network is its operator's decision.
        if network.project_id == self.project
            && !network.shared
            && let Err(error) = self.create_router(&network.named, &external).await
        {
            // Another launch may have been faster.
            return self.existing_route(&network.named).await?.ok_or(error).map(Some);
        }
        Ok(Some(external))
    }

    async fn existing_route(&self, network: &Named) -> Result<Option<String>> {
        let filters = [("network_id", network.id.as_str()), ("device_owner", ROUTER_INTERFACE)];
        let mut route = Ok(None);
        for port in self.list::<Port>(NETWORK, "ports", &filters).await? {
            let router: Router =
                self.fetch(Request::get(NETWORK, &["routers", &port.device_id]), "router").await?;
            if let Some(gateway) = router.external_gateway_info {
                return Ok(Some(gateway.network_id));
            }
            route = Err(Error::invalid(format!(
                "The router {} of network {} has no external network. Give it one to reach servers by ssh.",
                router.name, network.name
            )));
        }
        route
    }

    /// An existing router is not used, because it would also connect the network to its other ones.
    async fn create_router(&self, network: &Named, external: &str) -> Result<()> {
        let filters = [("network_id", network.id.as_str()), ("ip_version", "4")];
        let subnets: Vec<Named> = self.list(NETWORK, "subnets", &filters).await?;
        if subnets.is_empty() {
            return Err(Error::invalid(format!(
                "A floating IP needs an IPv4 subnet. Add one to {}.",
                network.name
            )));
        }
        let router = json!({
            "name": if network.name == DEFAULT_NAME { "router" } else { &network.name },
            "description": router_description(&network.id),
            "external_gateway_info": { "network_id": external },
        });
        let router: Named = self.create("router", router).await?;
        for subnet in subnets {
            let path = ["routers", &router.id, "add_router_interface"];
            if let Err(error) =
                self.send(Request::put(NETWORK, &path, json!({ "subnet_id": subnet.id }))).await
            {
                let _ = self.send(Request::delete(NETWORK, &["routers", &router.id])).await;
                return Err(error);
            }
        }
        Ok(())
    }
}
