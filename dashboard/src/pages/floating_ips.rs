//! Floating IPs.

use serde::Deserialize;
use serde_json::json;

use super::networks::{self, NETWORKS};
use super::servers::SERVERS;
use crate::api::Service::Neutron;
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::resource::{Kind, View, action, view};
use crate::ui::{Cell, Choice, Field, Form};

pub static FLOATING_IPS: Kind = Kind {
    slug: "floating-ips",
    title: t("Floating IPs"),
    icon: "globe",
    empty: t("A floating IP makes a server reachable from outside its network."),
    service: Neutron,
    path: "/floatingips",
    one: "floatingip",
    many: "floatingips",
    filters: &[("project_id", "{project}")],
    view: view::<FloatingIp>,
    create: &[action!(allocate, t("Allocate floating IP"))],
    actions: &[action!(assign, t("Assign")), action!(unassign, t("Unassign"))],
    delete: Some("openstack floating ip delete {id}"),
    ..Kind::BASE
};

#[derive(Deserialize)]
pub struct FloatingIp {
    id: Id,
    pub floating_ip_address: String,
    floating_network_id: Id,
    fixed_ip_address: Option<String>,
    pub port_id: Option<Id>,
    port_details: Option<PortDetails>,
}

#[derive(Deserialize)]
struct PortDetails {
    device_id: Id,
}

impl From<FloatingIp> for View {
    fn from(ip: FloatingIp) -> View {
        View::new(Named { id: ip.id, name: ip.floating_ip_address })
            .status(if ip.port_id.is_some() { "in-use" } else { "available" })
            .column(t("Server"), Cell::reference(&SERVERS, ip.port_details.map(|port| port.device_id)))
            .column(t("Private address"), Cell::lines(ip.fixed_ip_address))
            .column(t("Network"), Cell::Reference(&NETWORKS, ip.floating_network_id))
            .only_if(ip.port_id.is_none(), &["assign"])
            .only_if(ip.port_id.is_some(), &["unassign"])
    }
}

/// The ports of the project's servers.
async fn targets(cx: &Context) -> Result<Vec<Choice>> {
    let own = [("project_id", cx.project().0.as_str())];
    let (servers, ports) = tokio::try_join!(SERVERS.all::<Named>(cx, &[]), networks::ports(cx, &own))?;
    let choice = |port: &networks::Port| {
        Some(port.choice(&servers.iter().find(|server| server.id == port.device_id)?.name))
    };
    Ok(ports.iter().filter_map(choice).collect())
}

/// Completes a form that allocates a floating IP for the port that the field `port_id` selects.
pub async fn allocation(cx: &Context, form: Form, port: Field) -> Result<Form> {
    Ok(form
        .fields([
            Field::select("floating_network_id", t("External network"), networks::external(cx).await?),
            port,
        ])
        .command("openstack floating ip create --port {port_id} {floating_network_id}")
        .send(Neutron.post("/floatingips"), "floatingip"))
}

async fn allocate(cx: Context) -> Result<Form> {
    let port = Field::select("port_id", t("Server"), targets(&cx).await?).optional();
    allocation(&cx, Form::new(t("Allocate floating IP")), port).await
}

async fn assign(cx: Context) -> Result<Form> {
    let ip: FloatingIp = FLOATING_IPS.get(&cx).await?;
    Ok(Form::about(t("Assign"), &ip.floating_ip_address)
        .field(Field::select("port_id", t("Server"), targets(&cx).await?))
        .command("openstack floating ip set --port {port_id} {id}")
        .send(Neutron.put(format!("/floatingips/{}", ip.id)), "floatingip"))
}

async fn unassign(cx: Context) -> Result<Form> {
    let ip: FloatingIp = FLOATING_IPS.get(&cx).await?;
    Ok(Form::about(t("Unassign"), &ip.floating_ip_address)
        .warning(t("The server is no longer reachable at this address. The project keeps the address."))
        .command("openstack floating ip unset --port {id}")
        .call(
            Neutron.put(format!("/floatingips/{}", ip.id)).json(json!({ "floatingip": { "port_id": null } })),
        ))
}
