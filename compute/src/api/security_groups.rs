//! Nova's deprecated security group proxy. Every call to the network service uses the caller's token.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use axum::response::Response;
use http::StatusCode;
use kodiak_service::body::Body;
use kodiak_service::fields::Whole;
use kodiak_service::{Error, Result, Routes};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::call::Call;
use super::fields::Description;
use super::servers::live_ports;
use super::versions::NO_PROXIES;
use super::view::{empty, wrap};
use crate::Compute;
use crate::clients::networks::{Networks, SecurityGroup, SecurityGroupRule};
use crate::model::guest::ServerId;

pub fn routes() -> Routes<Compute> {
    const READ: &str = "os_compute_api:os-security-groups:get";
    const CHANGE: &str = "os_compute_api:os-security-groups:update";
    Routes::new()
        .get("/v2.1/os-security-groups", READ, list)
        .post("/v2.1/os-security-groups", CHANGE, create)
        .get("/v2.1/os-security-groups/{id}", READ, show)
        .put("/v2.1/os-security-groups/{id}", CHANGE, update)
        .delete("/v2.1/os-security-groups/{id}", CHANGE, delete)
        .post("/v2.1/os-security-group-rules", CHANGE, create_rule)
        .delete("/v2.1/os-security-group-rules/{id}", CHANGE, delete_rule)
        .get("/v2.1/servers/{id}/os-security-groups", READ, list_of_server)
}

#[derive(Serialize)]
struct GroupView {
    id: String,
    name: String,
    description: String,
    tenant_id: String,
    rules: Vec<RuleView>,
}

#[derive(Serialize)]
struct RuleView {
    id: String,
    parent_group_id: String,
    ip_protocol: Option<String>,
    from_port: Option<i64>,
    to_port: Option<i64>,
    ip_range: RangeView,
    group: SourceView,
}

view! {
    struct RangeView {} optional {
        cidr: String,
    }
}

view! {
    struct SourceView {} optional {
        name: String,
        tenant_id: String,
    }
}

async fn rule_view(networks: &Networks, call: &Call, rule: SecurityGroupRule) -> Result<RuleView> {
    let source = match &rule.remote_group_id {
        Some(id) => networks.get::<SecurityGroup>(call.acting(), id).await?,
        None => None,
    };
    let (name, tenant_id) = source.map(|group| (group.name, group.project_id)).unzip();
    let whole_range = match rule.protocol.as_deref() {
        Some("tcp" | "udp") => (Some(1), Some(65_535)),
        Some(_) => (Some(-1), Some(-1)),
        None => (None, None),
    };
    let anywhere = || rule.remote_group_id.is_none().then(|| "0.0.0.0/0".into());
    Ok(RuleView {
        from_port: rule.port_range_min.or(whole_range.0),
        to_port: rule.port_range_max.or(whole_range.1),
        ip_range: RangeView { cidr: rule.remote_ip_prefix.clone().or_else(anywhere) },
        group: SourceView { name, tenant_id },
        id: rule.id,
        parent_group_id: rule.security_group_id,
        ip_protocol: rule.protocol,
    })
}

/// Nova knows only ingress rules.
async fn view(networks: &Networks, call: &Call, group: SecurityGroup) -> Result<GroupView> {
    let mut rules = Vec::new();
    for rule in group.security_group_rules.into_iter().filter(|rule| rule.direction == "ingress") {
        rules.push(rule_view(networks, call, rule).await?);
    }
    Ok(GroupView {
        id: group.id,
        name: group.name,
        description: group.description,
        tenant_id: group.project_id,
        rules,
    })
}

async fn list_view(networks: &Networks, call: &Call, groups: Vec<SecurityGroup>) -> Result<Response> {
    let mut views = Vec::new();
    for group in groups {
        views.push(view(networks, call, group).await?);
    }
    wrap("security_groups", views)
}

fn proxy<'a>(compute: &'a Compute, call: &Call) -> Result<&'a Networks> {
    call.route_before(NO_PROXIES)?;
    call.permit()?;
    compute.clients.networks()
}

fn uuid(id: &str) -> Result<&str> {
    uuid::Uuid::try_parse(id).map(|_| id).map_err(|_| Error::invalid(format!("The id {id} is not a UUID.")))
}

/// Nova reports the network service's conflicts as 400, and an exceeded quota as 403.
fn translate(error: Error) -> Error {
    match error {
        Error::OverQuota { message, .. } => Error::Refused(message),
        Error::Conflict(message) => Error::Invalid(message),
        error => error,
    }
}

async fn list(State(compute): State<Compute>, call: Call) -> Result<Response> {
    let networks = proxy(&compute, &call)?;
    let wants_all = call.flag("all_tenants")?.unwrap_or(false) && call.is_admin();
    let conditions = if wants_all { Vec::new() } else { vec![("project_id", call.project()?)] };
    let groups: Vec<SecurityGroup> = networks.list(call.acting(), &conditions).await?;
    let count = |count: i64| usize::try_from(count).unwrap_or(usize::MAX);
    let (offset, limit) =
        (call.count("offset")?.unwrap_or(0), call.count("limit")?.filter(|limit| *limit > 0));
    let groups = groups.into_iter().skip(count(offset)).take(limit.map_or(usize::MAX, count));
    list_view(networks, &call, groups.collect()).await
}

async fn list_of_server(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<ServerId>,
) -> Result<Response> {
    let ports = live_ports(&compute, &call.server(&compute, &id).await?).await?;
    let ids: BTreeSet<&str> =
        ports.iter().flat_map(|port| &port.security_groups).map(String::as_str).collect();
    let networks = compute.clients.networks()?;
    list_view(networks, &call, networks.having("id", &Vec::from_iter(ids)).await?).await
}

async fn show(State(compute): State<Compute>, call: Call, Path(id): Path<String>) -> Result<Response> {
    let networks = proxy(&compute, &call)?;
    let group = networks
        .get(call.acting(), uuid(&id)?)
        .await?
        .ok_or_else(|| Error::not_found("security group", id))?;
    wrap("security_group", view(networks, &call, group).await?)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrappedGroup {
    security_group: GroupFields,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GroupFields {
    name: Option<Description>,
    description: Option<Description>,
}

impl GroupFields {
    fn into_json(self) -> Value {
        let fields = [("name", self.name.map(|it| it.0)), ("description", self.description.map(|it| it.0))];
        fields.into_iter().filter_map(|(name, text)| Some((name, text?))).collect()
    }
}

async fn create(
    State(compute): State<Compute>,
    call: Call,
    Body(body): Body<WrappedGroup>,
) -> Result<Response> {
    let networks = proxy(&compute, &call)?;
    let group = networks
        .create_within_quota(call.acting(), body.security_group.into_json())
        .await
        .map_err(translate)?;
    wrap("security_group", view(networks, &call, group).await?)
}

async fn update(
    State(compute): State<Compute>,
    call: Call,
    Path(id): Path<String>,
    Body(body): Body<WrappedGroup>,
) -> Result<Response> {
    let networks = proxy(&compute, &call)?;
    let group = networks
        .update(call.acting(), uuid(&id)?, body.security_group.into_json())
        .await
        .map_err(translate)?;
    wrap("security_group", view(networks, &call, group).await?)
}

async fn delete(State(compute): State<Compute>, call: Call, Path(id): Path<String>) -> Result<Response> {
    proxy(&compute, &call)?.delete::<SecurityGroup>(call.acting(), uuid(&id)?).await.map_err(translate)?;
    empty(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrappedRule {
    security_group_rule: NewRule,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NewRule {
    parent_group_id: String,
    ip_protocol: Option<String>,
    from_port: Option<Whole>,
    to_port: Option<Whole>,
    cidr: Option<String>,
    group_id: Option<String>,
}

async fn create_rule(
    State(compute): State<Compute>,
    call: Call,
    Body(body): Body<WrappedRule>,
) -> Result<Response> {
    let (networks, rule) = (proxy(&compute, &call)?, body.security_group_rule);
    let port = |port: Option<Whole>| port.map(|port| port.0).filter(|port| *port != -1);
    let cidr = rule.cidr.or_else(|| rule.group_id.is_none().then(|| "0.0.0.0/0".into()));
    let fields = json!({
        "security_group_id": uuid(&rule.parent_group_id)?,
        "direction": "ingress",
        "ethertype": if cidr.as_ref().is_some_and(|cidr| cidr.contains(':')) { "IPv6" } else { "IPv4" },
        "protocol": rule.ip_protocol,
        "port_range_min": port(rule.from_port),
        "port_range_max": port(rule.to_port),
        "remote_ip_prefix": cidr,
        "remote_group_id": rule.group_id,
    });
    let rule = networks.create_within_quota(call.acting(), fields).await.map_err(translate)?;
    wrap("security_group_rule", rule_view(networks, &call, rule).await?)
}

async fn delete_rule(State(compute): State<Compute>, call: Call, Path(id): Path<String>) -> Result<Response> {
    proxy(&compute, &call)?.delete::<SecurityGroupRule>(call.acting(), uuid(&id)?).await?;
    empty(StatusCode::ACCEPTED)
}
