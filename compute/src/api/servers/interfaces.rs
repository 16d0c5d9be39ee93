//! A server's ports: `os-interface`, `ips`, and the actions that change addresses and security groups.

use std::net::IpAddr;

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::{Error, Result, Routes};
use serde::Deserialize;
use serde_json::{Value, json};

use super::actions::Request;
use super::nics::{self, GroupReference, RequestedNic};
use super::view::{Addresses, Surroundings};
use crate::Compute;
use crate::api::call::Call;
use crate::api::fields::Tag;
use crate::api::versions::{ATTACHMENT_TAGS, NO_ADDRESS_ACTIONS, SHOW_DEVICE_TAGS};
use crate::api::view::{empty, wrap};
use crate::clients::networks::{FixedIp, Network, Port};
use crate::model::devices::{MAX_NICS, NicMapping};
use crate::model::guest::{NetworkId, PortId, ServerId};
use crate::model::plan;
use crate::model::server::Server;
use crate::model::state::Verb;

pub fn routes() -> Routes<Compute> {
    const READ: &str = "os_compute_api:servers:show";
    const CHANGE: &str = "os_compute_api:os-attach-interfaces";
    Routes::new()
        .get("/v2.1/servers/{id}/os-interface", READ, list)
        .post("/v2.1/servers/{id}/os-interface", CHANGE, attach)
        .get("/v2.1/servers/{id}/os-interface/{port}", READ, show)
        .delete("/v2.1/servers/{id}/os-interface/{port}", CHANGE, detach)
        .get("/v2.1/servers/{id}/ips", READ, list_addresses)
        .get("/v2.1/servers/{id}/ips/{network}", READ, show_addresses)
}

/// The ports of the server's NICs as they are now, in the order of the NICs.
pub async fn live_ports(compute: &Compute, server: &Server) -> Result<Vec<Port>> {
    let ids: Vec<&str> = server.details.nics.iter().filter_map(NicMapping::port_id).map(|id| &**id).collect();
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let mut ports: Vec<Port> = compute.clients.networks()?.having("id", &ids).await?;
    ports.retain(|port| port.device_id == *server.id);
    ports.sort_by_key(|port| ids.iter().position(|id| **id == *port.id));
    Ok(ports)
}

fn nic_of<'a>(server: &'a Server, port: &PortId) -> Result<&'a NicMapping> {
    let nic = server.details.nics.iter().find(|nic| nic.port_id() == Some(port));
    nic.ok_or_else(|| Error::not_found("port of the server", &**port))
}

view! {
    struct InterfaceView {
        port_id: PortId,
        net_id: NetworkId,
        mac_addr: String,
        port_state: String,
        fixed_ips: Vec<FixedIp>,
    } optional {
        tag: Option<String>,
    }
}

async fn views(compute: &Compute, call: &Call, server: &Server) -> Result<Vec<InterfaceView>> {
    let view = |port: Port| InterfaceView {
        tag: call.since(SHOW_DEVICE_TAGS, nic_of(server, &port.id).ok().and_then(|nic| nic.tag.clone())),
        port_id: port.id,
        net_id: port.network_id,
        mac_addr: port.mac_address,
        port_state: port.status,
        fixed_ips: port.fixed_ips,
    };
    Ok(live_ports(compute, server).await?.into_iter().map(view).collect())
}

async fn one(compute: &Compute, call: &Call, server: &Server, port: &PortId) -> Result<Response> {
    let view = views(compute, call, server).await?.into_iter().find(|view| view.port_id == *port);
    wrap("interfaceAttachment", view.ok_or_else(|| Error::not_found("port of the server", &**port))?)
}

#[derive(Deserialize)]
struct InterfacePath {
    id: ServerId,
    port: PortId,
}

async fn list(State(compute): State<Compute>, call: Call, Path(id): Path<ServerId>) -> Result<Response> {
    wrap("interfaceAttachments", views(&compute, &call, &call.server(&compute, &id).await?).await?)
}

async fn show(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<InterfacePath>,
) -> Result<Response> {
    one(&compute, &call, &call.server(&compute, &path.id).await?, &path.port).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Attach {
    #[serde(rename = "interfaceAttachment", default)]
    new: NewInterface,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
struct NewInterface {
    net_id: Option<NetworkId>,
    port_id: Option<PortId>,
    fixed_ips: Option<[NewAddress; 1]>,
    tag: Option<Tag>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewAddress {
    ip_address: IpAddr,
}

async fn attach(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
    Body(Attach { new }): Body<Attach>,
) -> Result<Response> {
    let server = call.server(&compute, &id).await?;
    call.accepts(ATTACHMENT_TAGS, "tag", &new.tag)?;
    let fixed_ip = new.fixed_ips.map(|[address]| address.ip_address);
    let requested = RequestedNic { uuid: new.net_id, port: new.port_id, fixed_ip, tag: new.tag, mac: None };
    let nic = nics::check(compute.clients.networks()?, &call, &server.project_id, requested, &[]).await?;
    let mut edit = call.edit(&compute, &id).await?;
    if let Some(port) = nic.port_id().filter(|port| nic_of(&edit.server, port).is_ok()) {
        return Err(Error::Conflict(format!("Port {port} is still in use.")));
    }
    if edit.server.details.nics.len() >= MAX_NICS {
        return Err(nics::too_many());
    }
    edit.server.details.nics.push(nic.clone());
    let action = edit.begin(&call.actor(), Verb::AttachPort, plan::attach_port(&nic)).await?.action;
    compute.wait_for(&action, |_| false).await?;
    let mut server = call.server(&compute, &id).await?;
    let port = server.details.nic(&nic.id).and_then(|nic| nic.port_id().cloned());
    one(
        &compute,
        &call,
        &server,
        &port.ok_or_else(|| Error::Conflict("The interface was detached at once.".into()))?,
    )
    .await
}

async fn detach(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<InterfacePath>,
) -> Result<Response> {
    let edit = call.edit(&compute, &path.id).await?;
    let steps = plan::detach_port(nic_of(&edit.server, &path.port)?);
    edit.begin(&call.actor(), Verb::DetachPort, steps).await?;
    empty(StatusCode::ACCEPTED)
}

async fn addresses(compute: &Compute, call: &Call, id: &ServerId) -> Result<Addresses> {
    let server = call.server(compute, id).await?;
    Ok(Surroundings::of(compute, std::slice::from_ref(&server)).await?.addresses(&server, false))
}

async fn list_addresses(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
) -> Result<Response> {
    wrap("addresses", addresses(&compute, &call, &id).await?)
}

#[derive(Deserialize)]
struct NetworkPath {
    id: ServerId,
    network: String,
}

async fn show_addresses(
    State(compute): State<Compute>,
    call: Call,
    Path(path): Path<NetworkPath>,
) -> Result<Response> {
    let found = addresses(&compute, &call, &path.id).await?.on(&path.network);
    wrap(&path.network, found.ok_or_else(|| Error::not_found("network of the server", &path.network))?)
}

async fn unlocked_ports(request: &Request) -> Result<Vec<Port>> {
    request.call.check_unlocked(&request.server)?;
    live_ports(&request.compute, &request.server).await
}

/// Changes a port, as long as it belongs to the server.
async fn change_port(
    Request { compute, call, server, .. }: &Request,
    port: Port,
    change: impl Fn(&Port) -> Value,
) -> Result<()> {
    let change = |port: &Port| match port.device_id == *server.id {
        true => Ok(Some(change(port))),
        false => Err(Error::Conflict(format!("Port {} has been detached from the server.", port.id))),
    };
    compute.clients.networks()?.change_port(call.acting(), port, change).await.map(drop)
}

/// Adds the group to every port of the server, or removes it from them.
pub async fn set_security_group(request: &Request, is_member: bool) -> Result<Response> {
    let (Request { compute, call, server, .. }, GroupReference { name }) = (request, request.parameters()?);
    let group =
        compute.clients.networks()?.find_security_group(call.acting(), &server.project_id, &name).await?;
    let mut ports = unlocked_ports(request).await?;
    if is_member && ports.is_empty() {
        return Err(Error::Conflict(format!(
            "Instance {} has no port to put into a security group.",
            server.id
        )));
    }
    ports.retain(|port| port.security_groups.contains(&group.id) != is_member);
    if !is_member && ports.is_empty() {
        return Err(Error::not_found("security group of the server", name));
    }
    let change = |port: &Port| {
        let others = port.security_groups.iter().filter(|id| **id != group.id);
        json!({ "security_groups": others.chain(is_member.then_some(&group.id)).collect::<Vec<_>>() })
    };
    for port in ports {
        change_port(request, port, &change).await?;
    }
    empty(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AddFixedIp {
    #[serde(rename = "networkId")]
    network: NetworkId,
}

pub async fn add_fixed_ip(request: &Request) -> Result<Response> {
    request.call.route_before(NO_ADDRESS_ACTIONS)?;
    let AddFixedIp { network } = request.parameters()?;
    let absent = || Error::invalid(format!("The server has no port on network {network}."));
    let port = unlocked_ports(request)
        .await?
        .into_iter()
        .find(|port| port.network_id == network)
        .ok_or_else(absent)?;
    let found = request.compute.clients.networks()?.get::<Network>(request.call.acting(), &network).await?;
    let subnet = port.fixed_ips.first().map(|fixed| fixed.subnet_id.clone());
    let subnet = subnet.or(found.and_then(|mut network| network.subnets.pop())).ok_or_else(absent)?;
    let add = |port: &Port| {
        let addresses = port.fixed_ips.iter().map(|it| json!(it)).chain([json!({ "subnet_id": subnet })]);
        json!({ "fixed_ips": addresses.collect::<Vec<_>>() })
    };
    change_port(request, port, add).await?;
    empty(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RemoveFixedIp {
    address: IpAddr,
}

pub async fn remove_fixed_ip(request: &Request) -> Result<Response> {
    request.call.route_before(NO_ADDRESS_ACTIONS)?;
    let RemoveFixedIp { address } = request.parameters()?;
    let has_it = |port: &Port| port.fixed_ips.iter().any(|fixed| fixed.ip_address == address);
    let port = unlocked_ports(request).await?.into_iter().find(has_it);
    let port =
        port.ok_or_else(|| Error::invalid(format!("The server does not have the fixed IP {address}.")))?;
    let remove = |port: &Port| {
        let others = port.fixed_ips.iter().filter(|fixed| fixed.ip_address != address);
        json!({ "fixed_ips": others.collect::<Vec<_>>() })
    };
    change_port(request, port, remove).await?;
    empty(StatusCode::ACCEPTED)
}
