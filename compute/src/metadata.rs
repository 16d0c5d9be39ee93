//! The metadata service at 169.254.169.254, in OpenStack's format and the part of EC2's that small guests read.
//!
//! Each network has its own listener. Port security guarantees the source address, which identifies the port.

use std::net::IpAddr;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Extension, FromRequestParts, Path, State};
use axum::routing::get;
use http::request::Parts;
use kodiak_service::db::Database;
use kodiak_service::frame::Peer;
use kodiak_service::{Error, Result};

use crate::clients::networks::{FloatingIp, Port};
use crate::clients::{Acting, Clients};
use crate::model::devices::NicMapping;
use crate::model::guest::NetworkId;
use crate::model::instance_data;
use crate::model::server::Server;
use crate::store;

const OPENSTACK_VERSIONS: &str = "2012-08-10\n2013-04-04\n2013-10-17\n2015-10-15\n2016-06-30\n2016-10-06\n\
    2017-02-22\n2018-08-27\nlatest";
const EC2_VERSIONS: &str = "2009-04-04\nlatest";
const EC2_KEYS: &str = "ami-launch-index\nhostname\ninstance-id\ninstance-type\nlocal-hostname\nlocal-ipv4\n\
    placement/\npublic-ipv4";
/// The longest password that a guest may post, in bytes.
pub const MAX_PASSWORD: usize = 1020;

/// What finding a guest's server takes.
#[derive(Clone)]
pub struct Lookup {
    pub db: Database,
    pub clients: Clients,
}

/// The service for the guests of one network.
pub fn router(lookup: Lookup, network: NetworkId) -> Router {
    Router::new()
        .route("/", get(async || EC2_VERSIONS))
        .route("/{*path}", get(read).post(post_password))
        .layer(DefaultBodyLimit::max(MAX_PASSWORD))
        .layer(Extension(network))
        .with_state(lookup)
}

/// The server that sent the request. A gateway finds it beforehand, and passes it as an extension.
#[derive(Clone)]
pub struct Sender(pub Server);

impl FromRequestParts<Lookup> for Sender {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, lookup: &Lookup) -> Result<Sender> {
        if let Some(sender) = parts.extensions.remove() {
            return Ok(sender);
        }
        let (Some(Peer(peer)), Some(network)) = (parts.extensions.get(), parts.extensions.get::<NetworkId>())
        else {
            return Err(Error::internal("the metadata listener gave no peer address"));
        };
        lookup.sender(network, peer.ip()).await
    }
}

impl Lookup {
    /// The server that has this fixed address.
    pub async fn sender(&self, network: &NetworkId, ip: IpAddr) -> Result<Sender> {
        let address = format!("ip_address={ip}");
        let conditions = [("network_id", &**network), ("fixed_ips", &address)];
        let ports: Vec<Port> = self.clients.networks()?.list(Acting::Service, &conditions).await?;
        let has_address = |port: &&Port| port.fixed_ips.iter().any(|fixed| fixed.ip_address == ip);
        let port = ports
            .iter()
            .filter(|port| port.network_id == *network)
            .find(has_address)
            .ok_or(Error::NoRoute)?;
        let server =
            store::servers::get(&mut *self.db.read().await?, &port.device_id.as_str().into()).await?;
        // Any user can put another's server into the device_id of a port.
        let mut plugged = server.details.nics.iter().filter_map(NicMapping::plugged);
        if plugged.any(|bound| bound.nic.port == port.id) { Ok(Sender(server)) } else { Err(Error::NoRoute) }
    }
}

async fn read(
    State(lookup): State<Lookup>,
    Path(path): Path<String>,
    Sender(server): Sender,
) -> Result<Vec<u8>> {
    let path: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    let is_in = |versions: &str, version: &str| versions.lines().any(|known| known == version);
    let document = match path.as_slice() {
        ["openstack"] => Some(OPENSTACK_VERSIONS.into()),
        ["openstack", version, rest @ ..] if is_in(OPENSTACK_VERSIONS, version) => openstack(&server, rest),
        [version, "user-data"] if is_in(EC2_VERSIONS, version) => instance_data::user_data(&server),
        [version, "meta-data", "public-ipv4"] if is_in(EC2_VERSIONS, version) => {
            Some(floating_ip(&lookup, &server).await?.into_bytes())
        }
        [version, rest @ ..] if is_in(EC2_VERSIONS, version) => ec2(&server, rest).map(String::into_bytes),
        _ => None,
    };
    document.ok_or(Error::NoRoute)
}

/// One of the server's floating IPs, or an empty string.
async fn floating_ip(lookup: &Lookup, server: &Server) -> Result<String> {
    let plugged = server.details.nics.iter().filter_map(NicMapping::plugged);
    let ports: Vec<&str> = plugged.map(|bound| &*bound.nic.port).collect();
    let found: Vec<FloatingIp> = lookup.clients.networks()?.having("port_id", &ports).await?;
    Ok(found.first().map(|ip| ip.floating_ip_address.to_string()).unwrap_or_default())
}

fn openstack(server: &Server, path: &[&str]) -> Option<Vec<u8>> {
    let mut files = instance_data::files(server);
    files.insert("password", server.details.posted_password.clone().unwrap_or_default().into());
    match path {
        [] => Some(files.into_keys().collect::<Vec<_>>().join("\n").into()),
        [name] => files.remove(name),
        _ => None,
    }
}

fn ec2(server: &Server, path: &[&str]) -> Option<String> {
    let key = server.details.key.as_ref();
    Some(match path {
        [] => "meta-data/\nuser-data".into(),
        ["meta-data"] => format!("{EC2_KEYS}{}", key.map_or("", |_| "\npublic-keys/")),
        ["meta-data", "placement"] => "availability-zone".into(),
        ["meta-data", "placement", "availability-zone"] => server.zone.clone()?,
        ["meta-data", "public-keys"] => format!("0={}", key?.name),
        ["meta-data", "public-keys", "0"] => key.map(|_| "openssh-key".into())?,
        ["meta-data", "public-keys", "0", "openssh-key"] => key?.data.clone(),
        ["meta-data", name] => instance_data::ec2_values(server).remove(name)?,
        _ => return None,
    })
}

/// A guest posts its encrypted password once, for `os-server-password`.
async fn post_password(
    State(lookup): State<Lookup>,
    Path(path): Path<String>,
    Sender(server): Sender,
    body: Bytes,
) -> Result<()> {
    if !(path.starts_with("openstack/") && path.ends_with("/password")) {
        return Err(Error::MethodNotAllowed);
    }
    let password =
        String::from_utf8(body.into()).map_err(|_| Error::invalid("The password must be text."))?;
    let mut db = lookup.db.write().await?;
    let mut server = store::servers::get(&mut db, &server.id).await?;
    if server.details.posted_password.replace(password).is_some() {
        return Err(Error::Conflict("The password has been set already.".into()));
    }
    store::servers::save(&mut db, &mut server).await?;
    Ok(db.commit().await?)
}
