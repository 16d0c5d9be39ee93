//! Networks and subnets (Neutron).

use serde::Deserialize;
use serde_json::json;

use crate::api::Service::Neutron;
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::Result;
use crate::i18n::t;
use crate::resource::{Kind, View, action, handler, view};
use crate::ui::{Cell, Choice, Done, Field, Form, Html, Input};

pub static NETWORKS: Kind = Kind {
    slug: "networks",
    title: t("Networks"),
    icon: "network",
    empty: t("Servers need a network to reach each other. Create one with a private address range."),
    service: Neutron,
    path: "/networks",
    one: "network",
    many: "networks",
    search: Some("name"),
    view: view::<Network>,
    create: &[action!(create, t("Create network"))],
    actions: &[action!(add_subnet, t("Add subnet")), action!(edit, t("Edit"))],
    delete: Some("openstack network delete {id}"),
    related: Some(handler!(subnets)),
    ..Kind::BASE
};

pub static SUBNETS: Kind = Kind {
    slug: "subnets",
    title: t("Subnets"),
    icon: "network",
    empty: t("Add a subnet to give servers on this network an address."),
    service: Neutron,
    path: "/subnets",
    one: "subnet",
    many: "subnets",
    view: view::<Subnet>,
    delete: Some("openstack subnet delete {id}"),
    ..Kind::BASE
};

#[derive(Deserialize)]
pub struct Network {
    #[serde(flatten)]
    pub named: Named,
    #[serde(default)]
    description: String,
    status: String,
    pub project_id: Option<Id>,
    pub shared: bool,
    #[serde(default, rename = "router:external")]
    pub is_external: bool,
    subnets: Vec<Id>,
    mtu: Option<u32>,
}

impl From<Network> for View {
    fn from(network: Network) -> View {
        let kind = match (network.is_external, network.shared) {
            (true, _) => t("External"),
            (_, true) => t("Shared"),
            _ => t("Private"),
        };
        View::new(network.named)
            .status(&network.status)
            .column(t("Type"), kind)
            .column(t("Subnets"), network.subnets.len().to_string())
            .fact(t("Description"), network.description)
            .fact(t("MTU"), network.mtu.map(|mtu| mtu.to_string()))
            .owner(network.project_id, &["add_subnet", "edit", "delete"])
    }
}

#[derive(Deserialize)]
pub struct Subnet {
    #[serde(flatten)]
    pub named: Named,
    pub network_id: Id,
    pub project_id: Option<Id>,
    pub cidr: String,
    gateway_ip: Option<String>,
    enable_dhcp: bool,
    #[serde(default)]
    dns_nameservers: Vec<String>,
}

impl From<Subnet> for View {
    fn from(subnet: Subnet) -> View {
        let name = if subnet.named.name.is_empty() { subnet.cidr.clone() } else { subnet.named.name };
        View::new(Named { name, ..subnet.named })
            .column(t("Address range"), Cell::code(subnet.cidr))
            .column(t("Gateway"), Cell::lines(subnet.gateway_ip))
            .column(t("DHCP"), subnet.enable_dhcp)
            .fact(t("Network"), Cell::Reference(&NETWORKS, subnet.network_id))
            .fact(t("DNS servers"), Cell::lines(subnet.dns_nameservers))
            .owner(subnet.project_id, &["delete"])
    }
}

#[derive(Deserialize)]
pub struct Port {
    pub id: Id,
    pub network_id: Id,
    pub device_id: Id,
    pub device_owner: String,
    pub fixed_ips: Vec<FixedIp>,
}

#[derive(Deserialize)]
pub struct FixedIp {
    pub ip_address: String,
    pub subnet_id: Id,
}

impl Port {
    pub fn address(&self) -> &str {
        self.fixed_ips.first().map_or("", |fixed| &fixed.ip_address)
    }

    pub fn choice(&self, owner: &str) -> Choice {
        Choice::new(&self.id.0, format!("{owner} {}", self.address()).trim())
    }
}

static PORTS: Kind = Kind { service: Neutron, path: "/ports", many: "ports", ..Kind::BASE };

pub async fn ports(cx: &Context, filters: &[(&'static str, &str)]) -> Result<Vec<Port>> {
    PORTS.all(cx, filters).await
}

pub async fn external(cx: &Context) -> Result<Vec<Choice>> {
    NETWORKS.choices(cx, &[("router:external", "true")]).await
}

fn range() -> Field {
    Field::text("cidr", t("Address range")).hint(t("In CIDR notation, such as 10.1.0.0/24 or fd00:1::/64."))
}

fn subnet_body(mut input: Input, network: &Id) -> serde_json::Value {
    input.set("ip_version", if input.text("cidr").contains(':') { 6 } else { 4 });
    input.set("network_id", network.0.clone());
    if let Some(server) = input.take("dns") {
        input.set("dns_nameservers", json!([server]));
    }
    json!({ "subnet": input.0 })
}

async fn create(_: Context) -> Result<Form> {
    let form = Form::new(t("Create network")).fields([Field::name(), range().value("10.1.0.0/24")]).command(
        "openstack network create {name} && openstack subnet create --network {name} --subnet-range {cidr} \
         --ip-version {cidr~:?6:4} {name}",
    );
    Ok(form.run(async |cx, input| {
        let call = Neutron.post("/networks").json(json!({ "network": { "name": input.text("name") } }));
        let network: Named = cx.fetch(call, "network").await?;
        if let Err(error) = cx.send(Neutron.post("/subnets").json(subnet_body(input, &network.id))).await {
            // The user corrects the range and submits again, which would otherwise make a second network.
            cx.send(Neutron.delete(format!("/networks/{}", network.id))).await?;
            return Err(error);
        }
        Ok(Done::default())
    }))
}

async fn add_subnet(cx: Context) -> Result<Form> {
    let network: Named = NETWORKS.get(&cx).await?;
    Ok(Form::about(t("Add subnet"), network.label())
        .fields([
            Field::name(),
            range(),
            Field::text("gateway_ip", t("Gateway")).optional().advanced(),
            Field::text("dns", t("DNS server")).optional().advanced(),
            Field::check("enable_dhcp", t("DHCP"), true).advanced(),
        ])
        .command(
            "openstack subnet create --network {id} --subnet-range {cidr} --ip-version {cidr~:?6:4} \
             --gateway {gateway_ip} --dns-nameserver {dns} {enable_dhcp?:--no-dhcp} {name}",
        )
        .request(move |input| Neutron.post("/subnets").json(subnet_body(input, &network.id))))
}

async fn edit(cx: Context) -> Result<Form> {
    let network: Network = NETWORKS.get(&cx).await?;
    Ok(Form::edit(t("Edit"), network.named.label())
        .fields([Field::name().value(&network.named.name), Field::description().value(network.description)])
        .command("openstack network set --name {name} --description {description} {id}")
        .send(Neutron.put(format!("/networks/{}", cx.id())), "network"))
}

async fn subnets(cx: Context) -> Result<Vec<Html>> {
    let network: Network = NETWORKS.get(&cx).await?;
    if !cx.may_change(network.project_id.as_ref()) && !network.shared {
        return Ok(Vec::new());
    }
    let table = SUBNETS.table(&cx, SUBNETS.list(&cx).query("network_id", cx.param("id"))).await?;
    let add = cx
        .may_change(network.project_id.as_ref())
        .then(|| NETWORKS.button("add_subnet", &[("id", cx.param("id"))]));
    Ok(vec![Html::of(&table.section(add))])
}
