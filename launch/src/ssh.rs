//! Makes a server reachable by ssh, and finds the way in.

use std::net::IpAddr;

use http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::api::{Cloud, Error, NETWORK, Named, POLL_INTERVAL, Request, Result, unless};
use crate::networks::Port;
use crate::servers::{LOGIN_USER, Server};

const PORT: u16 = 22;
const GROUP: &str = "kodiak-ssh";
/// Marks the floating IPs that a later launch may take once they are unassigned.
const ADDRESS_DESCRIPTION: &str = "For ssh. Reused by the next launch if unassigned.";

/// How to log in to a server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Login {
    /// The image's login user, or else `root`. It has no character that is special to a shell or to ssh.
    pub user: String,
    /// The floating IP, or the server's own address on a provider network.
    pub address: IpAddr,
    /// The floating IP's id, for a tunnel through the network service.
    pub floating_ip: Option<String>,
}

impl Login {
    /// Whether the address exists only inside Kodiak, so that plain `ssh` cannot reach it.
    pub fn is_internal(&self) -> bool {
        is_internal(self.address)
    }
}

fn is_internal(address: IpAddr) -> bool {
    matches!(address, IpAddr::V4(address) if address.octets().starts_with(&[203, 0, 113]))
}

/// The tunnel of `kodiak ssh` leads only to floating IPs, and a port on an external network cannot have one.
fn unreachable_network(name: &str) -> Error {
    Error::invalid(format!(
        "ssh cannot reach a server on the network {name}, which exists only inside Kodiak. \
         Choose a private network, or turn ssh off."
    ))
}

fn unrouted_network(name: &str) -> Error {
    let message = format!(
        "ssh cannot reach a server on the shared network {name}, which has no router to an external network. \
         Choose another network, or ask its owner to add a router."
    );
    Error::new(StatusCode::UNPROCESSABLE_ENTITY, message)
}

fn isolated_network(name: &str) -> Error {
    let message = format!(
        "ssh cannot reach a server on the network {name}, because this cloud has no routers. \
         Choose a flat network, or use the server's console."
    );
    Error::new(StatusCode::UNPROCESSABLE_ENTITY, message)
}

/// The login user that an image's `os_admin_user` and `os_distro` imply.
pub(crate) fn image_user<'a>(admin_user: Option<&'a str>, distro: Option<&'a str>) -> Option<&'a str> {
    const NAMED_AFTER_DISTRO: [&str; 6] = ["alpine", "cirros", "debian", "fedora", "rocky", "ubuntu"];
    admin_user.or(distro.filter(|distro| NAMED_AFTER_DISTRO.contains(distro)))
}

#[derive(Deserialize)]
struct Subnet {
    allocation_pools: Vec<Pool>,
}

#[derive(Deserialize)]
struct Pool {
    start: IpAddr,
}

#[derive(Deserialize)]
struct FloatingIp {
    id: String,
    floating_ip_address: IpAddr,
    port_id: Option<String>,
    revision_number: u64,
}

#[derive(Deserialize)]
struct Group {
    id: String,
    security_group_rules: Vec<Rule>,
}

#[derive(Deserialize)]
struct Rule {
    id: String,
    direction: String,
    protocol: Option<String>,
    port_range_min: Option<u16>,
    port_range_max: Option<u16>,
    remote_group_id: Option<String>,
    remote_ip_prefix: Option<String>,
    ethertype: String,
}

impl Rule {
    fn admits_ssh(&self) -> bool {
        self.direction == "ingress"
            && self.ethertype == "IPv4"
            && self.remote_group_id.is_none()
            && matches!(self.protocol.as_deref(), None | Some("tcp" | "6"))
            && (self.port_range_min.unwrap_or(0)..=self.port_range_max.unwrap_or(u16::MAX)).contains(&PORT)
    }

    /// Whether it admits ssh from anywhere, or the user has chosen its addresses for ssh alone.
    fn settles_ssh(&self) -> bool {
        let is_for_ssh = (self.port_range_min, self.port_range_max) == (Some(PORT), Some(PORT));
        self.admits_ssh()
            && (is_for_ssh || matches!(self.remote_ip_prefix.as_deref(), None | Some("0.0.0.0/0")))
    }
}

impl Group {
    fn admits_ssh(&self) -> bool {
        self.security_group_rules.iter().any(Rule::admits_ssh)
    }
}

fn is_user_name(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-.".contains(letter))
}

impl Cloud {
    /// The way in, or `None` if the server lacks an address or a security group for ssh.
    pub async fn login(&self, server: &Server) -> Result<Option<Login>> {
        for port in self.ports(&server.id).await? {
            if port.awaits_lease() || !self.is_open(&port, Rule::admits_ssh).await? {
                continue;
            }
            let (address, floating_ip) = match (self.floating_ip(&port).await?, port.fixed_ips.first()) {
                (Some(floating), _) => (floating.floating_ip_address, Some(floating.id)),
                (None, Some(fixed)) if self.is_direct(&port).await? => (fixed.ip_address, None),
                _ => continue,
            };
            return Ok(Some(Login { user: self.login_user(server).await?, address, floating_ip }));
        }
        Ok(None)
    }

    /// Whether a port of the server has no address yet, because its guest has not asked the LAN's DHCP server.
    pub async fn awaits_lease(&self, server: &str) -> Result<bool> {
        Ok(self.transport.offers(NETWORK) && self.ports(server).await?.iter().any(Port::awaits_lease))
    }

    async fn login_user(&self, server: &Server) -> Result<String> {
        let image = match server.image["id"].as_str() {
            Some(id) => unless(StatusCode::NOT_FOUND, self.image(id).await)?,
            None => None,
        };
        // A rebuild updates a root volume's properties, but not the server's metadata.
        let volume = match self.root_volume_id(server).await? {
            Some(id) => self.find_volume_by_id(&id).await.unwrap_or_default(),
            None => None,
        };
        let of_volume = volume.as_ref().and_then(|volume| volume.login_user());
        let kept = server.metadata.get(LOGIN_USER).map(String::as_str);
        let user = of_volume.or(image.as_ref().and_then(|image| image.login_user())).or(kept);
        Ok(user.filter(|user| is_user_name(user)).unwrap_or("root").to_owned())
    }

    /// Adds the security group, router and floating IP that a server lacks. It waits for a new server's port.
    ///
    /// It adds no router to a shared network. If one is needed there, or in a cloud without routers, the error has the
    /// status 422.
    pub async fn allow_ssh(&self, server: &str) -> Result<()> {
        let mut port = self.first_port(server).await?;
        let network = self.network(&port.network_id).await?;
        if network.is_external && !self.is_direct(&port).await? {
            return Err(unreachable_network(&network.named.name));
        }
        if !self.is_open(&port, Rule::settles_ssh).await? {
            port.security_groups.push(self.ssh_group().await?);
            port.security_groups.sort();
            port.security_groups.dedup();
            let body = json!({ "port": { "security_groups": port.security_groups } });
            self.send(Request::put(NETWORK, &["ports", &port.id], body)).await?;
        }
        if network.is_lan || self.floating_ip(&port).await?.is_some() {
            return Ok(());
        }
        let assigned = match self.route_out(&port.network_id).await? {
            Some(external) => self.assign_address(&port, &external).await,
            None => Err(Error::new(
                StatusCode::NOT_FOUND,
                "There is no external network for a floating IP. Ask an administrator to create one.",
            )),
        };
        match assigned {
            Err(error) if error.status == StatusCode::NOT_FOUND && self.is_direct(&port).await? => Ok(()),
            Err(error) if error.status == StatusCode::NOT_FOUND && !self.has_routers().await? => {
                Err(isolated_network(&network.named.name))
            }
            Err(error) if error.status == StatusCode::NOT_FOUND && network.is_shared_overlay() => {
                Err(unrouted_network(&network.named.name))
            }
            other => other,
        }
    }

    async fn ports(&self, server: &str) -> Result<Vec<Port>> {
        self.oldest_first("ports", &[("device_id", server)]).await
    }

    /// Compute's deadline for a build bounds the wait.
    async fn first_port(&self, server: &str) -> Result<Port> {
        loop {
            let is_building = self.server(server).await?.is_building()?;
            match self.ports(server).await?.into_iter().next() {
                Some(port) => return Ok(port),
                None if is_building => tokio::time::sleep(POLL_INTERVAL).await,
                None => return Err(Error::invalid("The server has no network interface. Attach one first.")),
            }
        }
    }

    /// Whether clients may have a route to the port's own address.
    async fn is_direct(&self, port: &Port) -> Result<bool> {
        let network = self.network(&port.network_id).await?;
        if network.is_external {
            return Ok(!port.fixed_ips.first().is_some_and(|fixed| is_internal(fixed.ip_address)));
        }
        Ok(network.is_lan || !network.is_overlay() && (network.shared || !self.has_routers().await?))
    }

    /// Refuses the built-in external network. Even with a LAN, its servers get internal addresses.
    pub async fn refuse_internal(&self, id: &str) -> Result<()> {
        let network = self.network(id).await?;
        if !network.is_external {
            return Ok(());
        }
        let subnets: Vec<Subnet> =
            self.list(NETWORK, "subnets", &[("network_id", id), ("ip_version", "4")]).await?;
        if subnets.iter().flat_map(|subnet| &subnet.allocation_pools).any(|pool| is_internal(pool.start)) {
            return Err(unreachable_network(&network.named.name));
        }
        Ok(())
    }

    async fn is_open(&self, port: &Port, counts: fn(&Rule) -> bool) -> Result<bool> {
        if port.security_groups.is_empty() {
            return Ok(!port.port_security_enabled);
        }
        let ids: Vec<_> = port.security_groups.iter().map(|id| ("id", id.as_str())).collect();
        let groups: Vec<Group> = self.list(NETWORK, "security-groups", &ids).await?;
        Ok(groups.iter().flat_map(|group| &group.security_group_rules).any(counts))
    }

    /// A rule that the user has narrowed to some addresses stays as it is.
    async fn ssh_group(&self) -> Result<String> {
        let filters = [("project_id", self.project.as_str()), ("name", GROUP)];
        let group = match self.oldest_first::<Group>("security-groups", &filters).await?.into_iter().next() {
            Some(group) => group,
            None => self.create_ssh_group().await?,
        };
        if !group.admits_ssh() {
            let rule = json!({
                "security_group_id": group.id,
                "direction": "ingress",
                "protocol": "tcp",
                "port_range_min": PORT,
                "port_range_max": PORT,
            });
            // Another launch may have added it.
            if let Err(error) = self.create::<Named>("security_group_rule", rule).await
                && !self.group(&group.id).await?.admits_ssh()
            {
                return Err(error);
            }
        }
        Ok(group.id)
    }

    async fn group(&self, id: &str) -> Result<Group> {
        self.fetch(Request::get(NETWORK, &["security-groups", id]), "security_group").await
    }

    async fn create_ssh_group(&self) -> Result<Group> {
        let group = self.group(&self.create_once("security_group", GROUP, "Allows ssh").await?).await?;
        // A new group allows all egress, which would override the limits of the server's other groups.
        for rule in &group.security_group_rules {
            if rule.direction == "egress" {
                let request = Request::delete(NETWORK, &["security-group-rules", &rule.id]);
                unless(StatusCode::NOT_FOUND, self.send(request).await)?;
            }
        }
        Ok(group)
    }

    async fn floating_ip(&self, port: &Port) -> Result<Option<FloatingIp>> {
        Ok(self.list(NETWORK, "floatingips", &[("port_id", &port.id)]).await?.pop())
    }

    async fn assign_address(&self, port: &Port, external: &str) -> Result<()> {
        let marked = [
            ("project_id", self.project.as_str()),
            ("floating_network_id", external),
            ("description", ADDRESS_DESCRIPTION),
        ];
        let mut free: Vec<FloatingIp> = self.list(NETWORK, "floatingips", &marked).await?;
        free.retain(|address| address.port_id.is_none());
        for address in free {
            let body = json!({ "floatingip": { "port_id": port.id } });
            let mut request = Request::put(NETWORK, &["floatingips", &address.id], body);
            // Another launch may be taking the same address.
            request.if_match = Some(format!("revision_number={}", address.revision_number));
            if unless(StatusCode::PRECONDITION_FAILED, self.send(request).await)?.is_some() {
                return Ok(());
            }
        }
        let new = json!({ "floating_network_id": external, "port_id": port.id, "description": ADDRESS_DESCRIPTION });
        self.create::<Named>("floatingip", new).await.map(drop)
    }
}
