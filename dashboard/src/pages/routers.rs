//! Routers.

use serde::Deserialize;
use serde_json::{Value, json};

use super::networks::{self, NETWORKS, Port, SUBNETS, Subnet};
use crate::api::Service::Neutron;
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::resource::{Kind, View, action, handler, resolve, view};
use crate::ui::{Cell, Choice, Field, Form, Html, Input, Row, Table};

pub static ROUTERS: Kind = Kind {
    slug: "routers",
    title: t("Routers"),
    icon: "router",
    empty: t("A router connects your networks to each other and to the outside."),
    service: Neutron,
    path: "/routers",
    one: "router",
    many: "routers",
    search: Some("name"),
    filters: &[("project_id", "{project}")],
    view: view::<Router>,
    create: &[action!(create, t("Create router"))],
    actions: &[action!(connect, t("Connect subnet")), action!(edit, t("Edit"))],
    nested: &[action!(delete_interface, t("Disconnect"))],
    delete: Some("openstack router delete {id}"),
    related: Some(handler!(interfaces)),
    ..Kind::BASE
};

#[derive(Deserialize)]
pub struct Router {
    #[serde(flatten)]
    pub named: Named,
    status: String,
    external_gateway_info: Option<Gateway>,
}

#[derive(Deserialize)]
struct Gateway {
    network_id: Id,
    #[serde(default)]
    external_fixed_ips: Vec<networks::FixedIp>,
}

impl Router {
    pub fn external_network(&self) -> Option<&Id> {
        self.external_gateway_info.as_ref().map(|gateway| &gateway.network_id)
    }
}

impl From<Router> for View {
    fn from(router: Router) -> View {
        let network = Cell::reference(&NETWORKS, router.external_network().cloned());
        let addresses =
            router.external_gateway_info.into_iter().flat_map(|gateway| gateway.external_fixed_ips);
        View::new(router.named)
            .status(&router.status)
            .column(t("External network"), network)
            .column(t("External address"), Cell::lines(addresses.map(|fixed| fixed.ip_address)))
    }
}

/// Leaves the gateway out if it does not change, because setting it again could change its address.
fn body(mut input: Input, current: Option<Id>) -> Value {
    let network = input.take("network");
    if network.as_ref().and_then(Value::as_str) != current.as_ref().map(|id| id.0.as_str()) {
        input.set("external_gateway_info", network.map_or(json!({}), |id| json!({ "network_id": id })));
    }
    json!({ "router": input.0 })
}

async fn create(cx: Context) -> Result<Form> {
    let external = networks::external(&cx).await?;
    let first = external.first().map(|choice| choice.value.clone()).unwrap_or_default();
    Ok(Form::new(t("Create router"))
        .fields([
            Field::name(),
            Field::select("network", t("External network"), external).optional().value(first),
        ])
        .command("openstack router create --external-gateway {network} {name}")
        .request(|input| Neutron.post("/routers").json(body(input, None))))
}

async fn edit(cx: Context) -> Result<Form> {
    let (router, external) = tokio::try_join!(ROUTERS.get::<Router>(&cx), networks::external(&cx))?;
    let current = router.external_network().cloned();
    let network = Field::select("network", t("External network"), external).optional();
    Ok(Form::edit(t("Edit"), router.named.label())
        .fields([
            Field::name().value(&router.named.name),
            network.value(current.clone().unwrap_or_default().0),
        ])
        .command(
            "openstack router set --name {name} --external-gateway {network} {id} \
             &&!network openstack router unset --external-gateway {id}",
        )
        .request(move |input| {
            Neutron.put(format!("/routers/{}", router.named.id)).json(body(input, current))
        }))
}

async fn connect(cx: Context) -> Result<Form> {
    let own = [("project_id", cx.project().0.as_str())];
    let (router, subnets, ports) =
        tokio::try_join!(ROUTERS.get::<Named>(&cx), SUBNETS.all::<Subnet>(&cx, &own), router_ports(&cx))?;
    let is_connected =
        |id: &Id| ports.iter().flat_map(|port| &port.fixed_ips).any(|fixed| fixed.subnet_id == *id);
    let free = subnets.iter().filter(|subnet| !is_connected(&subnet.named.id));
    let choices = free.map(|it| Choice::new(&it.named.id.0, format!("{} {}", it.named.name, it.cidr).trim()));
    Ok(Form::about(t("Connect subnet"), router.label())
        .field(Field::select("subnet_id", t("Subnet"), choices))
        .command("openstack router add subnet {id} {subnet_id}")
        .request(move |input| {
            Neutron.put(format!("/routers/{}/add_router_interface", router.id)).json(input.0.into())
        }))
}

async fn router_ports(cx: &Context) -> Result<Vec<Port>> {
    networks::ports(cx, &[("device_id", cx.param("id"))]).await
}

async fn interfaces(cx: Context) -> Result<Vec<Html>> {
    let mut table = Table::new(t("Connected subnets"), [t("Subnet"), t("Network"), t("Address")])
        .empty("", t("Connect a subnet to route its traffic."))
        .section([ROUTERS.button("connect", &[("id", cx.param("id"))])]);
    for port in
        router_ports(&cx).await?.into_iter().filter(|port| port.device_owner != "network:router_gateway")
    {
        for fixed in port.fixed_ips {
            let disconnect =
                ROUTERS.button("delete_interface", &[("id", cx.param("id")), ("subnet", &fixed.subnet_id.0)]);
            let network = Cell::Reference(&NETWORKS, port.network_id.clone());
            let cells = [Cell::Reference(&SUBNETS, fixed.subnet_id), network, Cell::code(&fixed.ip_address)];
            table.rows.push(Row::new(fixed.ip_address, cells).menu(vec![disconnect]));
        }
    }
    resolve(&cx, table.cells()).await;
    Ok(vec![Html::of(&table)])
}

async fn delete_interface(cx: Context) -> Result<Form> {
    let subnet = SUBNETS.view_of(&cx, &Id(cx.param("subnet").to_owned())).await?;
    let call = Neutron.put(format!("/routers/{}/remove_router_interface", cx.id()));
    Ok(Form::about(t("Disconnect"), &subnet.name)
        .warning(t("Servers on this subnet lose their route to other networks."))
        .command("openstack router remove subnet {id} {subnet}")
        .bind("subnet", &subnet.id.0)
        .call(call.json(json!({ "subnet_id": subnet.id }))))
}
