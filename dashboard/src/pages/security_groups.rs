//! Security groups and their rules.

use serde::Deserialize;
use serde_json::json;

use crate::api::Service::Neutron;
use crate::api::{Id, Named};
use crate::context::Context;
use crate::error::{Error, Result};
use crate::i18n::t;
use crate::resource::{Kind, View, action, handler, resolve, view};
use crate::ui::{Cell, Choice, Done, Field, Form, Html, Row, Table};

pub static SECURITY_GROUPS: Kind = Kind {
    slug: "security-groups",
    title: t("Security groups"),
    icon: "shield",
    empty: t("A security group is a firewall for servers. It allows only the traffic that its rules name."),
    service: Neutron,
    path: "/security-groups",
    one: "security_group",
    many: "security_groups",
    search: Some("name"),
    filters: &[("project_id", "{project}")],
    view: view::<SecurityGroup>,
    create: &[action!(create, t("Create security group"))],
    actions: &[action!(add_rule, t("Add rule"))],
    nested: &[action!(delete_rule, t("Delete"))],
    delete: Some("openstack security group delete {id}"),
    related: Some(handler!(rules)),
    ..Kind::BASE
};

#[derive(Deserialize)]
struct SecurityGroup {
    #[serde(flatten)]
    named: Named,
    description: Option<String>,
    security_group_rules: Vec<Rule>,
}

#[derive(Deserialize)]
struct Rule {
    id: Id,
    direction: String,
    ethertype: String,
    protocol: Option<String>,
    port_range_min: Option<u16>,
    port_range_max: Option<u16>,
    remote_ip_prefix: Option<String>,
    remote_group_id: Option<Id>,
}

impl From<SecurityGroup> for View {
    fn from(group: SecurityGroup) -> View {
        let is_default = group.named.name == "default";
        View::new(group.named)
            .column(t("Description"), group.description)
            .column(t("Rules"), group.security_group_rules.len().to_string())
            .only_if(!is_default, &["delete"])
    }
}

impl Rule {
    fn direction(&self) -> String {
        if self.direction == "ingress" { t("Inbound") } else { t("Outbound") }.into()
    }

    fn protocol(&self) -> String {
        format!(
            "{} · {}",
            self.protocol.as_ref().map_or(t("Any").into(), |name| name.to_uppercase()),
            self.ethertype
        )
    }

    fn ports(&self) -> String {
        match (self.port_range_min, self.port_range_max) {
            (Some(first), Some(last)) if first != last => format!("{first}–{last}"),
            (Some(port), _) => port.to_string(),
            _ => t("Any").into(),
        }
    }

    fn summary(&self) -> String {
        format!("{} · {} · {}", self.direction(), self.protocol(), self.ports())
    }
}

async fn create(_: Context) -> Result<Form> {
    let form = Form::new(t("Create security group")).fields([Field::name(), Field::description()]);
    Ok(form.command("openstack security group create --description {description} {name}").run(
        async |cx, input| {
            let call = Neutron.post("/security-groups").json(json!({ "security_group": input.0 }));
            let group: Named = cx.fetch(call, "security_group").await?;
            Ok(Done { redirect: Some(SECURITY_GROUPS.href(&group.id)), ..Done::default() })
        },
    ))
}

async fn rules(cx: Context) -> Result<Vec<Html>> {
    let group: SecurityGroup = SECURITY_GROUPS.get(&cx).await?;
    let row = |rule: Rule| {
        let remote = match (&rule.remote_group_id, &rule.remote_ip_prefix) {
            (Some(group), _) => Cell::Reference(&SECURITY_GROUPS, group.clone()),
            (_, Some(prefix)) => Cell::code(prefix),
            _ => t("Any").into(),
        };
        let delete = SECURITY_GROUPS.button("delete_rule", &[("id", &rule.id.0)]);
        Row::new(
            rule.summary(),
            [rule.direction().into(), rule.protocol().into(), rule.ports().into(), remote],
        )
        .menu(vec![delete])
    };
    let mut table = Table::new(t("Rules"), [t("Direction"), t("Protocol"), t("Ports"), t("Remote")])
        .empty("", t("This group allows no traffic."))
        .section([SECURITY_GROUPS.button("add_rule", &[("id", cx.param("id"))])])
        .rows(group.security_group_rules.into_iter().map(row));
    resolve(&cx, table.cells()).await;
    Ok(vec![Html::of(&table)])
}

/// Parses `22`, `8000:8100` or `8000-8100`.
fn port_range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once([':', '-', '–']).unwrap_or((text, text));
    Some((first.trim().parse().ok()?, last.trim().parse().ok()?))
}

async fn add_rule(cx: Context) -> Result<Form> {
    let (group, groups) =
        tokio::try_join!(SECURITY_GROUPS.get::<Named>(&cx), SECURITY_GROUPS.choices(&cx, &[]))?;
    let directions = [Choice::new("ingress", t("Inbound")), Choice::new("egress", t("Outbound"))];
    let protocols = ["tcp", "udp", "icmp"].map(|name| Choice::new(name, name.to_uppercase()));
    let form = Form::about(t("Add rule"), group.label())
        .fields([
            Field::select("direction", t("Direction"), directions),
            Field::select("protocol", t("Protocol"), protocols.into_iter().chain([Choice::new("any", t("Any"))])),
            Field::text("ports", t("Ports")).optional().hint(t("A port such as 22, or a range such as 8000:8100. Empty allows all.")),
            Field::text("remote_ip_prefix", t("Remote addresses")).optional().hint(t("In CIDR notation. Empty allows all.")),
            Field::select("remote_group_id", t("Remote group"), groups).optional().advanced(),
        ])
        .command(
            "openstack security group rule create --{direction} --protocol {protocol} --dst-port {ports^} \
             --ethertype {remote_ip_prefix~:?IPv6:IPv4} --remote-ip {remote_ip_prefix} --remote-group {remote_group_id} {id}",
        );
    Ok(form.run(async move |cx, mut input| {
        if let Some(ports) = input.take("ports") {
            let is_ported = matches!(input.text("protocol"), "tcp" | "udp");
            let range = ports.as_str().and_then(port_range).filter(|_| is_ported);
            let (first, last) = range.ok_or_else(|| {
                Error::invalid(t("Ports apply to TCP and UDP, and are written as 22 or 8000:8100."))
            })?;
            input.set("port_range_min", first);
            input.set("port_range_max", last);
        }
        if input.text("protocol") == "any" {
            input.take("protocol");
        }
        input.set("ethertype", if input.text("remote_ip_prefix").contains(':') { "IPv6" } else { "IPv4" });
        input.set("security_group_id", group.id.0);
        cx.send(Neutron.post("/security-group-rules").json(json!({ "security_group_rule": input.0 })))
            .await?;
        Ok(Done::default())
    }))
}

async fn delete_rule(cx: Context) -> Result<Form> {
    let path = format!("/security-group-rules/{}", cx.id());
    let rule: Rule = cx.fetch(Neutron.get(&path), "security_group_rule").await?;
    Ok(Form::about(t("Delete"), &rule.summary())
        .warning(t("Traffic that only this rule allows is blocked."))
        .command("openstack security group rule delete {id}")
        .call(Neutron.delete(path)))
}
