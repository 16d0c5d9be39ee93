//! The documents that a guest reads from its config drive or the metadata service.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;

use super::Metadata;
use super::devices::{Address, BoundPort, NicMapping, parse_prefix};
use super::guest::{NetworkId, PortId, ServerId};
use super::project::PublicKey;
use super::server::Server;

#[derive(Serialize)]
struct MetaData<'a> {
    uuid: &'a ServerId,
    name: &'a str,
    hostname: &'a str,
    project_id: &'a str,
    availability_zone: Option<&'a str>,
    launch_index: i64,
    meta: &'a Metadata,
    public_keys: BTreeMap<&'a str, &'a str>,
    keys: &'a [PublicKey],
    devices: Vec<TaggedDevice<'a>>,
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum TaggedDevice<'a> {
    Nic { mac: &'a str, tags: [&'a str; 1] },
    Disk { serial: &'a str, tags: [&'a str; 1] },
}

#[derive(Serialize, Default)]
struct NetworkData<'a> {
    links: Vec<Link<'a>>,
    networks: Vec<Network<'a>>,
    services: Vec<NameServer<'a>>,
}

#[derive(Serialize)]
struct Link<'a> {
    id: String,
    vif_id: &'a PortId,
    r#type: &'static str,
    mtu: u32,
    ethernet_mac_address: &'a str,
}

#[derive(Serialize)]
struct Network<'a> {
    id: String,
    r#type: &'a str,
    link: String,
    network_id: &'a NetworkId,
    #[serde(flatten)]
    fixed: Option<StaticAddress>,
}

#[derive(Serialize)]
struct StaticAddress {
    ip_address: IpAddr,
    netmask: IpAddr,
    routes: Vec<Route>,
}

#[derive(Serialize)]
struct Route {
    network: IpAddr,
    netmask: IpAddr,
    gateway: IpAddr,
}

#[derive(Serialize, PartialEq)]
struct NameServer<'a> {
    r#type: &'static str,
    address: &'a str,
}

/// The files of one version's folder, by name.
pub fn files(server: &Server) -> BTreeMap<&'static str, Vec<u8>> {
    let mut files = BTreeMap::from([
        ("meta_data.json", serde_json::to_vec(&meta_data(server)).unwrap_or_default()),
        ("network_data.json", serde_json::to_vec(&network_data(server)).unwrap_or_default()),
        ("vendor_data.json", b"{}".to_vec()),
        ("vendor_data2.json", b"{}".to_vec()),
    ]);
    files.extend(user_data(server).map(|data| ("user_data", data)));
    files
}

/// The files of a config drive, by path.
pub fn config_drive(server: &Server) -> impl Iterator<Item = (String, Vec<u8>)> {
    let ec2 = serde_json::to_vec(&ec2_values(server)).unwrap_or_default();
    let files = files(server).into_iter().map(|(name, data)| (format!("openstack/latest/{name}"), data));
    // Afterburn, the agent of Fedora CoreOS, reads the addresses only from here.
    files.chain([("ec2/latest/meta-data.json".to_owned(), ec2)])
}

/// The top-level values of EC2's metadata. A floating IP can change at any time, so it is left empty.
pub fn ec2_values(server: &Server) -> BTreeMap<&'static str, String> {
    let ports = server.details.nics.iter().filter_map(NicMapping::plugged);
    let local = ports.flat_map(|port| &port.addresses).map(|address| address.ip).find(IpAddr::is_ipv4);
    BTreeMap::from([
        ("ami-launch-index", server.launch_index.to_string()),
        ("hostname", server.hostname.clone()),
        ("instance-id", format!("i-{:.17}", server.id.replace('-', ""))),
        ("instance-type", server.details.flavor.name.clone()),
        ("local-hostname", server.hostname.clone()),
        ("local-ipv4", local.map(|ip| ip.to_string()).unwrap_or_default()),
        ("public-ipv4", String::new()),
    ])
}

/// What the guest reads. cloud-init recognises a format by its first bytes, so a byte-order mark before them is removed.
pub fn user_data(server: &Server) -> Option<Vec<u8>> {
    const FORMATS: [&[u8]; 3] = [b"#", b"Content-Type:", b"MIME-Version:"];
    let data = decode_user_data(server.details.user_data.as_deref()?)?;
    match data.strip_prefix("\u{feff}".as_bytes()) {
        Some(text) if FORMATS.iter().any(|start| text.starts_with(start)) => Some(text.to_vec()),
        _ => Some(data),
    }
}

/// Decodes Base64 that may be wrapped into lines.
pub fn decode_user_data(encoded: &str) -> Option<Vec<u8>> {
    STANDARD.decode(encoded.split_ascii_whitespace().collect::<String>()).ok()
}

fn meta_data(server: &Server) -> MetaData<'_> {
    let details = &server.details;
    let nics = details.nics.iter().filter_map(|nic| {
        Some(TaggedDevice::Nic { mac: &nic.plugged()?.nic.mac, tags: [nic.tag.as_deref()?] })
    });
    let disks = details.volumes.iter().filter_map(|mapping| {
        Some(TaggedDevice::Disk { serial: mapping.volume.as_deref()?, tags: [mapping.tag.as_deref()?] })
    });
    MetaData {
        uuid: &server.id,
        name: &server.name,
        hostname: &server.hostname,
        project_id: &server.project_id,
        availability_zone: server.zone.as_deref(),
        launch_index: server.launch_index,
        meta: &details.metadata,
        public_keys: details.key.iter().map(|key| (&*key.name, &*key.data)).collect(),
        keys: details.key.as_slice(),
        devices: nics.chain(disks).collect(),
    }
}

fn network_data(server: &Server) -> NetworkData<'_> {
    let mut data = NetworkData::default();
    for (number, port) in server.details.nics.iter().filter_map(NicMapping::plugged).enumerate() {
        let (BoundPort { nic, .. }, link) = (port, format!("link{number}"));
        if nic.is_leased {
            let id = format!("network{}", data.networks.len());
            let link = link.clone();
            data.networks.push(Network {
                id,
                r#type: "ipv4_dhcp",
                link,
                network_id: &nic.network,
                fixed: None,
            });
        }
        for address in port.addresses.iter().filter(|address| !(nic.is_leased && address.ip.is_ipv4())) {
            data.networks.push(Network {
                id: format!("network{}", data.networks.len()),
                r#type: &address.method,
                link: link.clone(),
                network_id: &nic.network,
                fixed: matches!(&*address.method, "ipv4" | "ipv6").then(|| static_address(address)),
            });
            for server in address.dns.iter().map(|address| NameServer { r#type: "dns", address }) {
                if !data.services.contains(&server) {
                    data.services.push(server);
                }
            }
        }
        let ethernet_mac_address = &nic.mac;
        data.links.push(Link {
            id: link,
            vif_id: &nic.port,
            r#type: "ovs",
            mtu: nic.mtu,
            ethernet_mac_address,
        });
    }
    data
}

fn static_address(address: &Address) -> StaticAddress {
    let mask = |length: u8| match address.ip {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::from(!u32::MAX.checked_shr(length.into()).unwrap_or(0))),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::from(!u128::MAX.checked_shr(length.into()).unwrap_or(0))),
    };
    let host_routes = address.routes.iter().filter_map(|route| {
        let (network, length) = parse_prefix(&route.destination)?;
        Some(Route { network, netmask: mask(length), gateway: route.nexthop })
    });
    // As with DHCP, a host route can replace the default route.
    let gateway = address.gateway.filter(|_| host_routes.clone().all(|route| route.netmask != mask(0)));
    let default_route = gateway.map(|gateway| Route { network: mask(0), netmask: mask(0), gateway });
    StaticAddress {
        ip_address: address.ip,
        netmask: mask(address.prefix_length),
        routes: default_route.into_iter().chain(host_routes).collect(),
    }
}
