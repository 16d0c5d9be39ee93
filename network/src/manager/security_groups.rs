//! Security groups and their rules.

use async_trait::async_trait;
use kodiak_service::Result;
use kodiak_service::db::Write;
use kodiak_service::fields::{Flag, Whole};
use serde::Deserialize;
use serde_json::Value;

use super::{Actor, Managed, admit};
use crate::model::{
    AddressOrCidr, Direction, Ethertype, Feature, Meta, Protocol, Resource, SecurityGroup, SecurityGroupId,
    SecurityRule, SecurityRuleId, bad_request, conflict, invalid,
};
use crate::store::{self, ports};

pub const DEFAULT: &str = "default";

#[derive(Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct GroupRequest {
    stateful: Option<Flag>,
}

impl GroupRequest {
    fn check(&self) -> Result<()> {
        match self.stateful {
            Some(Flag(false)) => Err(invalid("stateless security groups are not supported")),
            _ => Ok(()),
        }
    }
}

fn default_exists() -> kodiak_service::Error {
    conflict(
        "SecurityGroupDefaultAlreadyExists",
        "The name 'default' is reserved for the default group.".into(),
    )
}

#[async_trait]
impl Managed for SecurityGroup {
    type Create = GroupRequest;
    type Update = GroupRequest;
    const NEEDS: Option<Feature> = Some(Feature::SecurityGroups);

    async fn create(db: &mut Write, _: &Actor, meta: Meta, request: GroupRequest) -> Result<SecurityGroup> {
        request.check()?;
        if meta.name.eq_ignore_ascii_case(DEFAULT) {
            return Err(default_exists());
        }
        ensure_default(db, &meta.project_id).await?;
        let group = admit(db, SecurityGroup { id: SecurityGroupId::random(), meta }).await?;
        for rule in allow_all(&group, Direction::Egress) {
            admit(db, rule).await?;
        }
        Ok(group)
    }

    async fn change(&mut self, _: &mut Write, _: &Actor, before: &Self, request: GroupRequest) -> Result<()> {
        let (old, new) = (&before.meta.name, &self.meta.name);
        if old != new && old == DEFAULT {
            return Err(conflict(
                "SecurityGroupCannotUpdateDefault",
                "The default group cannot be renamed.".into(),
            ));
        }
        if old != new && new.eq_ignore_ascii_case(DEFAULT) {
            return Err(default_exists());
        }
        request.check()
    }

    fn check_delete(&self, actor: &Actor) -> Result<()> {
        if self.meta.name == DEFAULT && actor.scope().is_some() {
            let message = "Only an administrator can delete the default group.".into();
            return Err(conflict("SecurityGroupCannotRemoveDefault", message));
        }
        Ok(())
    }

    async fn release(&self, db: &mut Write) -> Result<()> {
        if ports::is_group_in_use(db, &self.id).await? {
            return Err(conflict("SecurityGroupInUse", format!("Security Group {} in use.", self.id)));
        }
        for rule in store::rules_naming(db, &self.id).await? {
            super::delete(db, &rule).await?;
        }
        Ok(())
    }
}

/// The project's default group, which allows all egress, and ingress from its own members. It is exempt from quota checks.
pub async fn ensure_default(db: &mut Write, project: &str) -> Result<SecurityGroup> {
    if let Some(group) = store::group_named(db, project, DEFAULT).await? {
        return Ok(group);
    }
    let meta = Meta { description: "Default security group".into(), ..Meta::new(project, DEFAULT) };
    let group = SecurityGroup { id: SecurityGroupId::random(), meta };
    store::insert(db, &group).await?;
    let from_members = allow_all(&group, Direction::Ingress)
        .map(|rule| SecurityRule { remote_group_id: Some(group.id.clone()), ..rule });
    for rule in allow_all(&group, Direction::Egress).into_iter().chain(from_members) {
        store::insert(db, &rule).await?;
    }
    Ok(group)
}

fn allow_all(group: &SecurityGroup, direction: Direction) -> [SecurityRule; 2] {
    [Ethertype::V4, Ethertype::V6].map(|ethertype| SecurityRule {
        id: SecurityRuleId::random(),
        meta: Meta::new(group.project(), ""),
        security_group_id: group.id.clone(),
        direction,
        ethertype,
        protocol: None,
        port_range_min: None,
        port_range_max: None,
        remote_ip_prefix: None,
        remote_group_id: None,
    })
}

#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewRule {
    security_group_id: SecurityGroupId,
    direction: Direction,
    ethertype: Option<String>,
    /// A name or a number.
    protocol: Option<Value>,
    port_range_min: Option<Whole>,
    port_range_max: Option<Whole>,
    remote_ip_prefix: Option<String>,
    remote_group_id: Option<SecurityGroupId>,
}

fn parse_ethertype(text: &str) -> Result<Ethertype> {
    let found = [Ethertype::V4, Ethertype::V6].into_iter().find(|it| it.word().eq_ignore_ascii_case(text));
    found.ok_or_else(|| invalid(format!("ethertype {text:?} is neither IPv4 nor IPv6")))
}

/// An empty prefix means any address, as in Neutron.
fn parse_remote_prefix(text: Option<String>) -> Result<Option<AddressOrCidr>> {
    let parsed = text.filter(|text| !text.is_empty()).map(|text| text.parse::<AddressOrCidr>()).transpose();
    parsed.map_err(|problem| invalid(format!("remote_ip_prefix: {problem}")))
}

#[async_trait]
impl Managed for SecurityRule {
    type Create = NewRule;
    type Update = serde::de::IgnoredAny;
    const NEEDS: Option<Feature> = Some(Feature::SecurityGroups);
    const HAS_NAME: bool = false;

    async fn create(db: &mut Write, actor: &Actor, meta: Meta, request: NewRule) -> Result<SecurityRule> {
        let mut group: SecurityGroup = actor.find(db, &request.security_group_id).await?;
        if meta.project_id != group.project() && !actor.acts_in(&meta.project_id) {
            let (project, id) = (&meta.project_id, &group.id);
            return Err(invalid(format!("project_id {project} is not the project of security group {id}")));
        }
        let rule = SecurityRule {
            id: SecurityRuleId::random(),
            // The group's project must see every rule that applies to its ports.
            meta: Meta { project_id: group.project().to_owned(), ..meta },
            security_group_id: request.security_group_id,
            direction: request.direction,
            ethertype: request.ethertype.as_deref().map_or(Ok(Ethertype::V4), parse_ethertype)?,
            protocol: parse_protocol(request.protocol)?,
            port_range_min: request.port_range_min.map(|port| port.0),
            port_range_max: request.port_range_max.map(|port| port.0),
            remote_ip_prefix: parse_remote_prefix(request.remote_ip_prefix)?,
            remote_group_id: request.remote_group_id,
        };
        check_remote(&rule)?;
        check_ports(&rule)?;
        if let Some(remote) = &rule.remote_group_id {
            actor.find::<SecurityGroup>(db, remote).await?;
        }
        if let Some(same) =
            store::rules_of(db, &[&group.id]).await?.iter().find(|other| is_same(other, &rule))
        {
            let message = format!("Security group rule already exists. Rule id is {}.", same.id);
            return Err(conflict("SecurityGroupRuleExists", message));
        }
        store::save(db, &mut group).await?;
        admit(db, rule).await
    }

    async fn change(&mut self, _: &mut Write, _: &Actor, _: &Self, _: Self::Update) -> Result<()> {
        Err(kodiak_service::Error::MethodNotAllowed)
    }

    async fn release(&self, db: &mut Write) -> Result<()> {
        store::touch::<SecurityGroup>(db, &self.security_group_id).await
    }
}

fn parse_protocol(given: Option<Value>) -> Result<Option<Protocol>> {
    let text = match given {
        None => return Ok(None),
        Some(Value::String(text)) if text == "any" => return Ok(None),
        Some(Value::String(text)) => text,
        Some(other) => other.to_string(),
    };
    text.parse().map(Some).map_err(|message| bad_request("SecurityGroupRuleInvalidProtocol", message))
}

fn check_remote(rule: &SecurityRule) -> Result<()> {
    let ethertype = rule.ethertype.word();
    if rule.remote_ip_prefix.is_some() && rule.remote_group_id.is_some() {
        let message = "remote_ip_prefix and remote_group_id cannot be used together.".into();
        return Err(bad_request("SecurityGroupMultipleRemoteEntites", message));
    }
    if let Some(prefix) = rule.remote_cidr().filter(|prefix| prefix.version() != rule.ethertype.version()) {
        let message = format!("Conflicting value ethertype {ethertype} for CIDR {prefix}.");
        return Err(bad_request("SecurityGroupRuleParameterConflict", message));
    }
    if let Some(protocol) =
        rule.protocol.filter(|protocol| protocol.is_ipv6_only() && rule.ethertype == Ethertype::V4)
    {
        let message = format!("Invalid ethertype {ethertype} for protocol {protocol}.");
        return Err(bad_request("SecurityGroupEthertypeConflictWithProtocol", message));
    }
    Ok(())
}

fn check_ports(rule: &SecurityRule) -> Result<()> {
    let (min, max) = (rule.port_range_min, rule.port_range_max);
    let outside = |value: Option<i64>, limit| value.filter(|value| !(0..=limit).contains(value));
    let (name, message) = match rule.protocol {
        _ if min.is_none() && max.is_none() => return Ok(()),
        None => ("SecurityGroupProtocolRequiredWithPorts", "A port range requires a protocol.".to_owned()),
        Some(protocol) if protocol.is_icmp() => match (outside(min, 255), outside(max, 255)) {
            (Some(kind), _) => {
                ("SecurityGroupInvalidIcmpValue", format!("Invalid value for ICMP type {kind}."))
            }
            (_, Some(code)) => {
                ("SecurityGroupInvalidIcmpValue", format!("Invalid value for ICMP code {code}."))
            }
            _ if min.is_none() => {
                ("SecurityGroupMissingIcmpType", "ICMP type (port-range-min) is missing.".into())
            }
            _ => return Ok(()),
        },
        Some(protocol) if protocol.with_ports().is_none() => {
            ("SecurityGroupInvalidProtocolForPort", format!("Protocol {protocol} cannot have a port range."))
        }
        Some(_) => match [min, max].into_iter().flatten().find(|port| !(1..=65535).contains(port)) {
            Some(port) => ("SecurityGroupInvalidPortValue", format!("Invalid value for port {port}.")),
            None if min.is_some() && min <= max => return Ok(()),
            None => ("SecurityGroupInvalidPortRange", "port_range_min must be <= port_range_max.".into()),
        },
    };
    Err(bad_request(name, message))
}

/// Whether two rules match the same packets, however they are written.
fn is_same(a: &SecurityRule, b: &SecurityRule) -> bool {
    let protocol = |rule: &SecurityRule| rule.protocol.map(|protocol| protocol.number(rule.ethertype));
    let prefix = |rule: &SecurityRule| rule.remote_cidr().filter(|prefix| prefix.length() > 0);
    (a.direction, a.ethertype, protocol(a), prefix(a)) == (b.direction, b.ethertype, protocol(b), prefix(b))
        && (a.port_range_min, a.port_range_max) == (b.port_range_min, b.port_range_max)
        && a.remote_group_id == b.remote_group_id
}
