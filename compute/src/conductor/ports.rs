//! Creating, binding and releasing a server's ports.

use kodiak_service::peer::found;
use kodiak_service::{Error, Result};
use serde_json::{Value, json};

use super::Conductor;
use crate::clients::Acting;
use crate::clients::networks::{FixedIp, Network, Port, Subnet, port_fields};
use crate::model::DeviceId;
use crate::model::devices::{Address, BoundPort, NewPort, NicMapping, PortSource};
use crate::model::guest::{Nic, PortId};
use crate::model::plan::Change;
use crate::model::server::Server;

fn nic<'a>(server: &'a Server, id: &DeviceId) -> Option<&'a NicMapping> {
    server.details.nics.iter().find(|nic| nic.id == *id)
}

/// The description by which a port that compute created is found if the response was lost.
fn mark(nic: &DeviceId) -> String {
    format!("Created for server NIC {nic}")
}

fn binding(server: &Server) -> Value {
    let owner = format!("compute:{}", server.zone.as_deref().unwrap_or_default());
    json!({ "device_id": server.id, "device_owner": owner, "binding:host_id": server.host })
}

/// A host name can have a domain, but the network decides that.
fn dns_name(server: &Server) -> String {
    server.hostname.split('.').next().unwrap_or_default().to_ascii_lowercase()
}

/// A change that is skipped once the port has left the server.
fn while_bound(server: &Server, fields: &Value) -> impl Fn(&Port) -> Result<Option<Value>> {
    |port| Ok((port.device_id == *server.id).then(|| fields.clone()))
}

fn address(fixed: &FixedIp, subnet: &Subnet, network: &Network) -> Address {
    let method: String =
        match (subnet.ipv6_address_mode.as_deref(), fixed.ip_address.is_ipv4(), subnet.enable_dhcp) {
            (Some(mode), _, _) => format!("ipv6_{mode}"),
            (None, true, true) => "ipv4_dhcp".into(),
            (None, true, false) => "ipv4".into(),
            (None, false, true) => "ipv6_dhcp".into(),
            (None, false, false) => "ipv6".into(),
        };
    let mut dns = subnet.dns_nameservers.clone();
    if dns.is_empty() && method == "ipv4" {
        // The resolver that DHCP would have offered.
        let resolver =
            if network.is_lan { subnet.gateway_ip } else { Some(kodiak_host::EXTERNAL_DNS.into()) };
        dns.extend(resolver.map(|address| address.to_string()));
    }
    Address {
        ip: fixed.ip_address,
        prefix_length: subnet.cidr.rsplit('/').next().and_then(|length| length.parse().ok()).unwrap_or(0),
        gateway: subnet.gateway_ip,
        dns,
        routes: subnet.host_routes.clone(),
        method,
    }
}

impl Conductor {
    pub(super) async fn bind_port(&self, server: &Server, id: &DeviceId) -> Result<Vec<Change>> {
        let port = match nic(server, id).map(|nic| &nic.source) {
            Some(PortSource::New(new)) => self.create_port(server, id, new).await?,
            Some(PortSource::Existing(port)) => self.claim_port(server, port).await?,
            None => return Err(Error::Conflict("The interface has been detached.".into())),
        };
        self.name_port(server, &port).await?;
        Ok(vec![Change::PortBound(id.clone(), self.describe(port).await?)])
    }

    /// Gives a port without a DNS name that of its server.
    async fn name_port(&self, server: &Server, port: &Port) -> Result<()> {
        let name = |port: &Port| {
            let is_unnamed = port.device_id == *server.id && port.dns_name.as_deref() == Some("");
            Ok(is_unnamed.then(|| json!({ "dns_name": dns_name(server) })))
        };
        match self.clients.networks()?.change_port(Acting::Service, port.clone(), name).await {
            // During a rolling upgrade, an older node refuses the attribute. The server's next start tries again.
            Err(error) if error.status().is_client_error() => {
                tracing::warn!(server = %server.id, port = %port.id, %error, "failed to set a port's DNS name");
                Ok(())
            }
            named => named.map(drop),
        }
    }

    async fn create_port(&self, server: &Server, id: &DeviceId, new: &NewPort) -> Result<Port> {
        let mut fields = port_fields(new);
        for (name, value) in binding(server).as_object().into_iter().flatten() {
            fields[name] = value.clone();
        }
        fields["project_id"] = json!(server.project_id);
        fields["description"] = mark(id).into();
        let acting = if new.privileged { Acting::Service } else { Acting::OwnerOf(server) };
        self.clients.networks()?.create(acting, fields, Some(id)).await
    }

    async fn claim_port(&self, server: &Server, id: &PortId) -> Result<Port> {
        let networks = self.clients.networks()?;
        let port = networks.get::<Port>(Acting::Service, id).await?;
        let port = port.ok_or_else(|| Error::not_found("port", &**id))?;
        let claim = |port: &Port| match port.device_id.is_empty() || port.device_id == *server.id {
            true => Ok(Some(binding(server))),
            false => Err(Error::Conflict(format!("Port {id} is still in use."))),
        };
        networks.change_port(Acting::Service, port, claim).await
    }

    async fn describe(&self, port: Port) -> Result<BoundPort> {
        let networks = self.clients.networks()?;
        let network = networks.get::<Network>(Acting::Service, &port.network_id).await?;
        let network = network.ok_or_else(|| Error::not_found("network", &*port.network_id))?;
        let subnets: Vec<&str> = port.fixed_ips.iter().map(|fixed| &*fixed.subnet_id).collect();
        let subnets: Vec<Subnet> = networks.having("id", &subnets).await?;
        let describe = |fixed| {
            Some(address(fixed, subnets.iter().find(|subnet| subnet.id == fixed.subnet_id)?, &network))
        };
        Ok(BoundPort {
            addresses: port.fixed_ips.iter().filter_map(describe).collect(),
            nic: Nic {
                port: port.id,
                network: network.id,
                mac: port.mac_address,
                mtu: network.mtu,
                is_leased: port.is_leased,
            },
            network_name: network.name,
        })
    }

    pub(super) async fn refresh_ports(&self, server: &Server) -> Result<Vec<Change>> {
        let mut changes = Vec::new();
        for nic in &server.details.nics {
            let Some(bound) = &nic.port else { continue };
            let port = self.clients.networks()?.get::<Port>(Acting::Service, &bound.nic.port).await?;
            changes.push(match port.filter(|port| port.device_id == *server.id) {
                Some(port) => {
                    self.name_port(server, &port).await?;
                    Change::PortBound(nic.id.clone(), self.describe(port).await?)
                }
                None => Change::Removed(nic.id.clone()),
            });
        }
        Ok(changes)
    }

    /// Changes each of the server's ports that still exists.
    async fn update_ports(&self, server: &Server, fields: Value) -> Result<()> {
        for bound in server.details.nics.iter().filter_map(|nic| nic.port.as_ref()) {
            let networks = self.clients.networks()?;
            let port = networks.get::<Port>(Acting::Service, &bound.nic.port).await?;
            if let Some(port) = port {
                found(networks.change_port(Acting::Service, port, while_bound(server, &fields)).await)?;
            }
        }
        Ok(())
    }

    pub(super) async fn share_ports(&self, server: &Server) -> Result<()> {
        let mut fields = binding(server);
        fields["binding:profile"] = json!({ "migrating_to": server.second_host() });
        self.update_ports(server, fields).await
    }

    /// Binds the ports to the server's host alone.
    pub(super) async fn rebind_ports(&self, server: &Server) -> Result<()> {
        let mut fields = binding(server);
        fields["binding:profile"] = json!({});
        self.update_ports(server, fields).await
    }

    /// Deletes the NIC's port if compute created it, and otherwise unbinds it.
    pub(super) async fn release_port(&self, server: &Server, id: &DeviceId) -> Result<Vec<Change>> {
        let Some(nic) = nic(server, id) else { return Ok(Vec::new()) };
        let networks = self.clients.networks()?;
        let ports: Vec<Port> = networks.having("device_id", &[&server.id]).await?;
        let is_ours =
            |port: &&Port| nic.port_id().map_or_else(|| port.description == mark(id), |id| *id == port.id);
        if let Some(port) = ports.iter().find(is_ours) {
            let mut unbound = json!({ "device_id": "", "device_owner": "", "binding:host_id": "" });
            if port.dns_name == Some(dns_name(server)) {
                unbound["dns_name"] = "".into();
            }
            found(match nic.source {
                PortSource::New(_) => networks.delete::<Port>(Acting::Service, &port.id).await,
                PortSource::Existing(_) => networks
                    .change_port(Acting::Service, port.clone(), while_bound(server, &unbound))
                    .await
                    .map(drop),
            })?;
        }
        Ok(vec![Change::Removed(id.clone())])
    }
}
