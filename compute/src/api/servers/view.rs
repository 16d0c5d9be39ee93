//! A server as each microversion shows it.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use kodiak_service::Result;
use kodiak_service::call::of;
use kodiak_service::db::Select;
use serde::{Serialize, Serializer};

use crate::Compute;
use crate::api::call::Call;
use crate::api::versions::*;
use crate::api::view::{Link, seconds, time};
use crate::clients::networks::{FloatingIp, Port, SecurityGroup};
use crate::model::devices::{BoundPort, NicMapping, ROOT_DEVICE};
use crate::model::guest::{PortId, PowerState, ServerId, VolumeId};
use crate::model::host::{Role, Service};
use crate::model::server::Server;
use crate::model::state::{Status, TaskState, VmState};
use crate::model::{GroupId, Metadata};

/// Nova's rule for users who may learn that a host does not respond, and nothing else about it.
const SHOW_UNKNOWN_HOST: &str = "os_compute_api:servers:show:host_status:unknown-only";

/// The response that a view is for. Old microversions show less after a change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Show,
    List,
    Update,
    Rebuild,
}

view! {
    pub struct ServerView<'a> {
        id: &'a ServerId,
        name: &'a str,
        status: Status,
        tenant_id: &'a str,
        user_id: &'a str,
        #[serde(rename = "hostId")]
        host_id: String,
        image: ImageView<'a>,
        flavor: FlavorView<'a>,
        addresses: Addresses,
        metadata: &'a Metadata,
        #[serde(rename = "accessIPv4")]
        access_ipv4: &'a str,
        #[serde(rename = "accessIPv6")]
        access_ipv6: &'a str,
        #[serde(rename = "OS-DCF:diskConfig")]
        disk_config: &'static str,
        created: String,
        updated: String,
        links: [Link; 2],
    } optional {
        progress: u8,
        fault: FaultView<'a>,
        key_name: &'a Option<String>,
        locked: bool,
        locked_reason: Option<&'a str>,
        description: &'a Option<String>,
        tags: &'a BTreeSet<String>,
        trusted_image_certificates: (),
        server_groups: &'a [GroupId],
        pinned_availability_zone: &'a Option<String>,
        user_data: &'a Option<String>,
        #[serde(rename = "OS-EXT-SRV-ATTR:hostname")]
        hostname: &'a str,
        host_status: &'static str,
        #[serde(flatten)]
        extended: ExtendedView<'a>,
        #[serde(flatten)]
        placement: PlacementView<'a>,
    }
}

view! {
    struct ExtendedView<'a> {
        config_drive: &'static str,
        #[serde(rename = "OS-EXT-AZ:availability_zone")]
        zone: &'a str,
        #[serde(rename = "OS-EXT-STS:vm_state")]
        vm_state: VmState,
        #[serde(rename = "OS-EXT-STS:task_state")]
        task_state: Option<TaskState>,
        #[serde(rename = "OS-EXT-STS:power_state")]
        power_state: u8,
        #[serde(rename = "OS-SRV-USG:launched_at")]
        launched_at: Option<String>,
        #[serde(rename = "OS-SRV-USG:terminated_at")]
        terminated_at: Option<String>,
        #[serde(rename = "os-extended-volumes:volumes_attached")]
        volumes: Vec<VolumeView<'a>>,
    } optional {
        security_groups: Vec<GroupName>,
    }
}

view! {
    /// What only administrators see.
    struct PlacementView<'a> {
        #[serde(rename = "OS-EXT-SRV-ATTR:host")]
        host: &'a Option<String>,
        #[serde(rename = "OS-EXT-SRV-ATTR:hypervisor_hostname")]
        hypervisor: &'a Option<String>,
        #[serde(rename = "OS-EXT-SRV-ATTR:instance_name")]
        domain: &'a ServerId,
    } optional {
        #[serde(flatten)]
        launch: LaunchView<'a>,
    }
}

view! {
    struct LaunchView<'a> {
        #[serde(rename = "OS-EXT-SRV-ATTR:reservation_id")]
        reservation_id: &'a str,
        #[serde(rename = "OS-EXT-SRV-ATTR:launch_index")]
        launch_index: i64,
        #[serde(rename = "OS-EXT-SRV-ATTR:kernel_id")]
        kernel_id: &'static str,
        #[serde(rename = "OS-EXT-SRV-ATTR:ramdisk_id")]
        ramdisk_id: &'static str,
        #[serde(rename = "OS-EXT-SRV-ATTR:root_device_name")]
        root_device: String,
    } optional {
        #[serde(rename = "OS-EXT-SRV-ATTR:user_data")]
        user_data: &'a Option<String>,
    }
}

view! {
    struct VolumeView<'a> {
        id: &'a VolumeId,
    } optional {
        delete_on_termination: bool,
    }
}

#[derive(Serialize)]
#[serde(untagged)]
enum ImageView<'a> {
    Image {
        id: &'a str,
        links: [Link; 1],
    },
    /// Empty text, for a server that boots from a volume.
    Volume(&'static str),
}

#[derive(Serialize)]
#[serde(untagged)]
enum FlavorView<'a> {
    Reference {
        id: &'a str,
        links: [Link; 1],
    },
    Embedded {
        original_name: &'a str,
        vcpus: i64,
        ram: i64,
        disk: i64,
        ephemeral: i64,
        swap: i64,
        extra_specs: &'a Metadata,
    },
}

#[derive(Serialize)]
struct FaultView<'a> {
    code: u16,
    message: &'a str,
    created: String,
}

#[derive(Serialize)]
pub struct GroupName {
    pub name: String,
}

/// By the name of the network, in the order of the interfaces. Scripts take the first address for the main one.
#[derive(Default)]
pub struct Addresses(Vec<(String, Vec<AddressView>)>);

impl Addresses {
    fn extend(&mut self, network: &str, addresses: impl Iterator<Item = AddressView>) {
        match self.0.iter_mut().find(|(name, _)| name == network) {
            Some((_, earlier)) => earlier.extend(addresses),
            None => self.0.push((network.into(), addresses.collect())),
        }
    }

    pub fn on(self, network: &str) -> Option<Vec<AddressView>> {
        self.0.into_iter().find(|(name, _)| name == network).map(|(_, addresses)| addresses)
    }
}

impl Serialize for Addresses {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(self.0.iter().map(|(network, addresses)| (network, addresses)))
    }
}

view! {
    pub struct AddressView {
        version: u8,
        addr: IpAddr,
    } optional {
        #[serde(rename = "OS-EXT-IPS:type")]
        kind: &'static str,
        #[serde(rename = "OS-EXT-IPS-MAC:mac_addr")]
        mac: String,
    }
}

/// What a page of servers shows beside their rows. Addresses are read from the network service, so they are never stale.
#[derive(Default)]
pub struct Surroundings {
    /// `None` if the network service is unavailable.
    ports: Option<HashMap<PortId, Port>>,
    floating_ips: Vec<FloatingIp>,
    group_names: HashMap<String, String>,
    /// The compute services, by host.
    hosts: HashMap<String, Service>,
}

fn bound_ports(server: &Server) -> impl Iterator<Item = &BoundPort> {
    server.details.nics.iter().filter_map(|NicMapping { port, .. }| port.as_ref())
}

impl Surroundings {
    pub async fn of(compute: &Compute, servers: &[Server]) -> Result<Surroundings> {
        let mut surroundings = Surroundings::with_ports(compute, servers).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "showing the stored addresses of servers");
            Surroundings::default()
        });
        let names: BTreeSet<&str> = servers.iter().filter_map(|server| server.host.as_deref()).collect();
        if !names.is_empty() {
            let services = Select::<Service>::new().equal("role", Role::Compute).one_of("host", names);
            let services = services.all(&mut *compute.db.read().await?).await?;
            surroundings.hosts =
                services.into_iter().map(|service| (service.host.clone(), service)).collect();
        }
        Ok(surroundings)
    }

    /// Without the hosts. It fails if the network service is unavailable.
    pub async fn with_ports(compute: &Compute, servers: &[Server]) -> Result<Surroundings> {
        let ids: Vec<&str> = servers.iter().flat_map(bound_ports).map(|port| &*port.nic.port).collect();
        let mut surroundings = Surroundings::default();
        if !ids.is_empty() {
            surroundings.read_ports(compute, &ids).await?;
        }
        Ok(surroundings)
    }

    async fn read_ports(&mut self, compute: &Compute, ids: &[&str]) -> Result<()> {
        let networks = compute.clients.networks()?;
        let ports: Vec<Port>;
        (ports, self.floating_ips) =
            tokio::try_join!(networks.having("id", ids), networks.having("port_id", ids))?;
        let groups: BTreeSet<&str> =
            ports.iter().flat_map(|port| &port.security_groups).map(|id| &**id).collect();
        let groups: Vec<SecurityGroup> = networks.having("id", &Vec::from_iter(groups)).await?;
        self.group_names = groups.into_iter().map(|group| (group.id, group.name)).collect();
        self.ports = Some(ports.into_iter().map(|port| (port.id.clone(), port)).collect());
        Ok(())
    }

    fn port(&self, server: &Server, bound: &BoundPort) -> Option<&Port> {
        self.ports.as_ref()?.get(&bound.nic.port).filter(|port| port.device_id == *server.id)
    }

    pub fn fixed_addresses(&self, server: &Server) -> Vec<IpAddr> {
        let ports = bound_ports(server).filter_map(|bound| self.port(server, bound));
        ports.flat_map(|port| &port.fixed_ips).map(|fixed| fixed.ip_address).collect()
    }

    pub fn addresses(&self, server: &Server, extended: bool) -> Addresses {
        let mut addresses = Addresses::default();
        for bound in bound_ports(server) {
            let fixed: Vec<IpAddr> = match self.port(server, bound) {
                Some(port) => port.fixed_ips.iter().map(|fixed| fixed.ip_address).collect(),
                None if self.ports.is_none() => bound.addresses.iter().map(|address| address.ip).collect(),
                None => continue,
            };
            let floating = self.floating_ips.iter().filter(|ip| ip.port_id.as_ref() == Some(&bound.nic.port));
            let all = fixed
                .into_iter()
                .map(|ip| (ip, "fixed"))
                .chain(floating.map(|ip| (ip.floating_ip_address, "floating")));
            addresses.extend(
                &bound.network_name,
                all.map(|(addr, kind)| AddressView {
                    version: if addr.is_ipv4() { 4 } else { 6 },
                    addr,
                    kind: extended.then_some(kind),
                    mac: extended.then(|| bound.nic.mac.clone()),
                }),
            );
        }
        addresses
    }

    fn security_groups(&self, server: &Server) -> Vec<GroupName> {
        let ports = bound_ports(server).filter_map(|bound| self.port(server, bound));
        let ids: BTreeSet<&String> = ports.flat_map(|port| &port.security_groups).collect();
        ids.into_iter()
            .filter_map(|id| self.group_names.get(id))
            .map(|name| GroupName { name: name.clone() })
            .collect()
    }

    fn host(&self, server: &Server) -> Option<&Service> {
        self.hosts.get(server.host.as_ref()?)
    }

    /// The server's host, if it is down and the caller may know that.
    fn down_host(&self, call: &Call, server: &Server) -> Option<&Service> {
        let may_know = || call.is_admin() || call.context.passes(SHOW_UNKNOWN_HOST, &of(&server.project_id));
        self.host(server).filter(|service| !service.is_up() && may_know())
    }

    fn host_status(&self, call: &Call, server: &Server) -> Option<&'static str> {
        if !call.is_admin() {
            return self.down_host(call, server).map(|_| "UNKNOWN");
        }
        Some(match self.host(server) {
            None => "",
            Some(service) if service.forced_down => "DOWN",
            Some(service) if service.disabled => "MAINTENANCE",
            Some(service) if service.is_up() => "UP",
            Some(_) => "UNKNOWN",
        })
    }
}

/// Lets a project see which of its servers share a host, without naming the host.
pub fn host_id(project: &str, host: Option<&str>) -> String {
    let hash = |host| {
        blake3::Hasher::new().update(project.as_bytes()).update(host).finalize().to_hex()[..56].to_owned()
    };
    host.map(str::as_bytes).map(hash).unwrap_or_default()
}

/// Nova's number for the guest's power state.
pub fn power_state(server: &Server) -> u8 {
    match server.power_state {
        PowerState::Unknown | PowerState::Migrated => 0,
        PowerState::Running => 1,
        PowerState::Paused => 3,
        PowerState::Shutdown => 4,
        PowerState::Crashed => 6,
        PowerState::Suspended => 7,
    }
}

pub fn disk_config(server: &Server) -> &'static str {
    if server.details.auto_disk_config { "AUTO" } else { "MANUAL" }
}

pub async fn one<'a>(
    compute: &Compute,
    call: &Call,
    server: &'a Server,
    purpose: Purpose,
) -> Result<ServerView<'a>> {
    Ok(view(call, server, &Surroundings::of(compute, std::slice::from_ref(server)).await?, purpose))
}

pub fn view<'a>(call: &Call, server: &'a Server, around: &Surroundings, purpose: Purpose) -> ServerView<'a> {
    let details = &server.details.0;
    let is_whole = matches!(purpose, Purpose::Show | Purpose::List) || call.has(UNIFORM_RESPONSES);
    let (is_rebuild, is_admin) = (purpose == Purpose::Rebuild, call.is_admin());
    let shows_hostname = call.has(HOSTNAME) || (is_whole && is_admin && call.has(EXTENDED_ATTRIBUTES));
    ServerView {
        id: &server.id,
        name: &server.name,
        status: server.status,
        tenant_id: &server.project_id,
        user_id: &server.user_id,
        host_id: host_id(&server.project_id, server.host.as_deref()),
        image: match &server.image_id {
            Some(id) => ImageView::Image { id, links: [call.bookmark("images", id)] },
            None => ImageView::Volume(""),
        },
        flavor: flavor(call, server),
        addresses: around.addresses(server, is_whole),
        metadata: &details.metadata,
        access_ipv4: &details.access_ipv4,
        access_ipv6: &details.access_ipv6,
        disk_config: disk_config(server),
        created: seconds(server.created_at),
        updated: seconds(server.updated_at),
        links: call.links("servers", &server.id),
        progress: matches!(server.vm_state, VmState::Active | VmState::Building | VmState::Resized)
            .then_some(0),
        fault: fault(server, around.down_host(call, server)),
        key_name: (is_whole || (is_rebuild && call.has(REBUILD_KEY))).then_some(&server.key_name),
        locked: call.since(LOCKED_FIELD, server.locked),
        locked_reason: call.since(LOCK_REASON, details.lock.as_ref().and_then(|lock| lock.reason.as_deref())),
        description: call.since(DESCRIPTION, &server.description),
        tags: call.since(SERVER_TAGS, &details.tags),
        trusted_image_certificates: call.since(TRUSTED_CERTIFICATES, ()),
        server_groups: call
            .since(SHOW_SERVER_GROUPS, server.group_id.as_slice())
            .filter(|_| purpose != Purpose::List),
        pinned_availability_zone: call.since(PINNED_ZONE, &details.placement.zone),
        user_data: call.since(NO_PERSONALITY, &details.user_data).filter(|_| is_rebuild),
        hostname: shows_hostname.then_some(&server.hostname),
        host_status: around.host_status(call, server).filter(|_| is_whole && call.has(HOST_STATUS)),
        extended: is_whole.then(|| extended(call, server, around)),
        placement: (is_whole && is_admin).then(|| placement(call, server, is_rebuild)),
    }
}

fn flavor<'a>(call: &Call, server: &'a Server) -> FlavorView<'a> {
    let flavor = &server.details.flavor;
    if !call.has(EMBEDDED_FLAVOR) {
        return FlavorView::Reference { id: &flavor.id, links: [call.bookmark("flavors", &flavor.id)] };
    }
    FlavorView::Embedded {
        original_name: &flavor.name,
        vcpus: flavor.vcpus,
        ram: flavor.memory_mib,
        disk: flavor.root_gib,
        ephemeral: flavor.ephemeral_gib,
        swap: flavor.swap_mib,
        extra_specs: &flavor.extra_specs,
    }
}

/// Why the server is in `ERROR`, or why its guest may not run although its status says so.
fn fault<'a>(server: &'a Server, down_host: Option<&Service>) -> Option<FaultView<'a>> {
    if let Some(fault) = &server.details.fault {
        let failure = &fault.failure;
        return Some(FaultView { code: failure.code, message: &failure.message, created: seconds(fault.at) });
    }

    // Nova keeps the last known status, and its `host_status` hides that a disabled host is down.
    if let Some(host) = down_host {
        let message = "The server's host is down, so its guest may not be running.";
        return Some(FaultView { code: 503, message, created: seconds(host.updated_at) });
    }

    let since = server.details.out_of_space_since.filter(|_| server.power_state == PowerState::Paused)?;
    let message = "The server is paused because the storage of one of its disks is full. It continues by itself when \
                   space is available. Delete data, or ask the operator to add capacity.";
    Some(FaultView { code: 507, message, created: seconds(since) })
}

fn extended<'a>(call: &Call, server: &'a Server, around: &Surroundings) -> ExtendedView<'a> {
    let volumes = server.details.volumes.iter().filter_map(|mapping| {
        let delete_on_termination = call.since(EXTENDED_ATTRIBUTES, mapping.delete_on_termination);
        Some(VolumeView { id: mapping.volume.as_ref()?, delete_on_termination })
    });
    ExtendedView {
        config_drive: if server.config_drive { "True" } else { "" },
        zone: server.zone.as_deref().unwrap_or_default(),
        vm_state: server.vm_state,
        task_state: server.task_state,
        power_state: power_state(server),
        launched_at: server.launched_at.map(time),
        terminated_at: server.terminated_at.map(time),
        volumes: volumes.collect(),
        security_groups: Some(around.security_groups(server)).filter(|groups| !groups.is_empty()),
    }
}

fn placement<'a>(call: &Call, server: &'a Server, is_rebuild: bool) -> PlacementView<'a> {
    let launch = LaunchView {
        reservation_id: &server.reservation_id,
        launch_index: server.launch_index,
        kernel_id: "",
        ramdisk_id: "",
        root_device: format!("/dev/{ROOT_DEVICE}"),
        user_data: (!is_rebuild).then_some(&server.details.user_data),
    };
    PlacementView {
        host: &server.host,
        hypervisor: &server.host,
        domain: &server.id,
        launch: call.since(EXTENDED_ATTRIBUTES, launch),
    }
}
