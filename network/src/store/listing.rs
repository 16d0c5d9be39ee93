//! Neutron's lists: filters, sort keys, and pages in both directions.

use std::collections::BTreeMap;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Bind, Connection, Select, Value};
use kodiak_service::fields::flag;
use kodiak_service::page::{Filter, KEYSTONE, MAX_PAGE, Manner, Query};
use kodiak_service::{Error, Result, values};

use super::{Persistent, find, visible, visible_by};
use crate::model::{
    AddressOrCidr, FloatingIp, Mac, Network, Port, RbacPolicy, Router, SecurityGroup, SecurityRule, Subnet,
    SubnetPool,
};

/// Bounds the size of a statement.
const MAX_VALUES: usize = 1000;
const MAX_CONDITIONS: usize = 50;
/// Filters that match few rows.
const SELECTIVE: &[&str] =
    &["id", "device_id", "port_id", "fixed_ips", "security_groups", "floating_ip_address", "mac_address"];
const NOT_FILTERS: &[&str] = &["fields", "limit", "marker", "page_reverse", "sort_key", "sort_dir"];

#[derive(Clone, Copy)]
enum Syntax {
    Text,
    Flag,
    Integer,
    /// Text that is compared in canonical form.
    Address,
    /// The same, where an address stands for a prefix of full length.
    Prefix,
}

/// An attribute to filter by. It is also a sort key if `sql` is a column.
pub struct Field {
    name: &'static str,
    sql: &'static str,
    syntax: Syntax,
}

macro_rules! fields {
    ($($syntax:ident $name:literal $(= $sql:literal)?),* $(,)?) => {
        &[$(Field { name: $name, sql: [$($sql,)? $name][0], syntax: Syntax::$syntax }),*]
    };
}

const COMMON: &[Field] = fields![
    Text "id", Text "project_id", Text "tenant_id" = "project_id", Text "name", Text "description",
    Integer "revision_number",
];

pub trait Listed: Persistent {
    const FIELDS: &'static [Field];
    /// A prefix of attributes, and the policy rule for reading them. Filtering or sorting by them needs it too.
    const RESTRICTED: Option<(&'static str, &'static str)> = None;
    /// When it counts as `shared` for the project `?`, although it is not shared with all projects.
    const GRANTED: Option<&'static str> = None;

    /// Applies a filter that is not a [`Field`].
    fn special(_select: Select<Self>, name: &str, _values: &[&str]) -> Result<Select<Self>> {
        Err(unknown_filter(name))
    }
}

impl Listed for Network {
    const GRANTED: Option<&'static str> = Some(super::GRANTED_NETWORK);
    const RESTRICTED: Option<(&'static str, &'static str)> = Some(("provider:", "get_network:provider"));
    const FIELDS: &'static [Field] = fields![
        Flag "admin_state_up", Flag "shared", Flag "router:external" = "is_external", Integer "mtu",
        Flag "port_security_enabled", Text "status" = "'ACTIVE'", Text "provider:network_type" = "network_type",
        Text "provider:physical_network" = "physical_network", Integer "provider:segmentation_id" = "segmentation_id",
        Text "dns_domain", Flag "is_default" = "0", Flag "vlan_transparent" = "0",
    ];
}

impl Listed for RbacPolicy {
    const FIELDS: &'static [Field] = fields![
        Text "object_type" = "'network'", Text "object_id" = "network_id", Text "action" = "'access_as_shared'",
        Text "target_tenant" = "target_project", Text "target_project",
    ];
}

impl Listed for Subnet {
    const GRANTED: Option<&'static str> = Some(super::ON_GRANTED_NETWORK);
    const FIELDS: &'static [Field] = fields![
        Text "network_id", Text "subnetpool_id", Integer "ip_version", Address "cidr", Address "gateway_ip",
        Flag "enable_dhcp", Text "ipv6_ra_mode", Text "ipv6_address_mode",
        Flag "shared" = "(SELECT shared FROM networks WHERE networks.id = network_id)",
        Flag "router:external" = "(SELECT is_external FROM networks WHERE networks.id = network_id)",
        Flag "dns_publish_fixed_ip" = "0",
    ];
}

impl Listed for SubnetPool {
    const FIELDS: &'static [Field] = fields![
        Integer "ip_version", Integer "default_prefixlen", Integer "min_prefixlen", Integer "max_prefixlen",
        Integer "default_quota", Flag "shared", Flag "is_default",
    ];
}

impl Listed for Port {
    const RESTRICTED: Option<(&'static str, &'static str)> = Some(("binding:host_id", "get_port:binding"));
    const FIELDS: &'static [Field] = fields![
        Text "network_id", Address "mac_address", Flag "admin_state_up", Text "status", Text "device_id",
        Text "device_owner", Text "binding:host_id" = "host_id", Flag "port_security_enabled", Text "dns_name",
        Text "dns_domain",
    ];

    fn special(select: Select<Port>, name: &str, given: &[&str]) -> Result<Select<Port>> {
        match name {
            "fixed_ips" => by_fixed_ips(select, given),
            "security_groups" => {
                let groups = any_of("group_id = ?", given.len());
                let condition = format!("id IN (SELECT port_id FROM network_port_groups WHERE {groups})");
                Ok(select.and(&condition, given.iter().map(Bind::bind).collect()))
            }
            _ => Err(unknown_filter(name)),
        }
    }
}

impl Listed for Router {
    const FIELDS: &'static [Field] = fields![
        Flag "admin_state_up", Text "status" = "'ACTIVE'", Flag "distributed" = "0", Flag "ha" = "0",
    ];
}

impl Listed for FloatingIp {
    const FIELDS: &'static [Field] = fields![
        Text "floating_network_id", Address "floating_ip_address", Text "port_id", Address "fixed_ip_address",
        Text "router_id", Text "status" = "(CASE WHEN port_id IS NULL THEN 'DOWN' ELSE 'ACTIVE' END)",
    ];
}

impl Listed for SecurityGroup {
    const FIELDS: &'static [Field] = fields![Flag "stateful" = "1", Flag "shared" = "0"];
}

impl Listed for SecurityRule {
    const FIELDS: &'static [Field] = fields![
        Text "security_group_id", Text "direction", Text "ethertype", Text "protocol", Integer "port_range_min",
        Integer "port_range_max", Text "remote_group_id", Prefix "remote_ip_prefix",
    ];
}

/// Values of one key are alternatives. Different keys must match the same address.
fn by_fixed_ips(select: Select<Port>, given: &[&str]) -> Result<Select<Port>> {
    let mut by_condition: BTreeMap<&str, Vec<Value>> = BTreeMap::new();
    for filter in given {
        let (condition, value) = match filter.split_once('=') {
            Some(("ip_address", address)) => ("ip_address = ?", canonical(address)),
            Some(("subnet_id", id)) => ("subnet_id = ?", id.to_owned()),
            Some(("ip_address_substr", part)) => {
                ("REPLACE(ip_address, ?, '') <> ip_address", part.to_owned())
            }
            _ => return Err(unknown_filter(&format!("fixed_ips={filter}"))),
        };
        by_condition.entry(condition).or_default().push(value.bind());
    }
    let conditions: Vec<String> =
        by_condition.iter().map(|(sql, values)| any_of(sql, values.len())).collect();
    let condition =
        format!("id IN (SELECT port_id FROM network_addresses WHERE {})", conditions.join(" AND "));
    Ok(select.and(&condition, by_condition.into_values().flatten().collect()))
}

fn any_of(condition: &str, count: usize) -> String {
    match condition.strip_suffix(" = ?") {
        Some(column) => format!("{column} IN ({})", vec!["?"; count].join(", ")),
        None => format!("({})", vec![condition; count].join(" OR ")),
    }
}

fn canonical(text: &str) -> String {
    let ip = text.parse::<AddressOrCidr>().map(|ip| ip.to_string());
    let mac = |_| text.parse::<Mac>().map(|mac| mac.to_string());
    ip.or_else(mac).unwrap_or_else(|_| text.to_owned())
}

pub fn unknown_filter(name: &str) -> Error {
    Error::invalid(format!("'{name}' is not a valid filter for this resource."))
}

impl Field {
    fn parse(&self, text: &str) -> Result<Value> {
        let value = match self.syntax {
            Syntax::Text => Some(text.bind()),
            Syntax::Address => Some(canonical(text).bind()),
            Syntax::Prefix => {
                let prefix = text.parse::<AddressOrCidr>().map(|it| it.with_length().to_string());
                Some(prefix.as_deref().unwrap_or(text).bind())
            }
            Syntax::Flag => flag(&text.to_lowercase()).map(|flag| flag.bind()),
            Syntax::Integer => text.parse::<i64>().ok().map(|number| number.bind()),
        };
        value.ok_or_else(|| {
            Error::invalid(format!("'{text}' is not a valid value for the filter '{}'.", self.name))
        })
    }

    fn sort_key(&self) -> Filter {
        match self.syntax {
            Syntax::Text | Syntax::Address | Syntax::Prefix => Filter::text(self.name).column(self.sql),
            Syntax::Flag | Syntax::Integer => Filter::integer(self.name).column(self.sql),
        }
    }
}

fn by_tags<R: Listed>(select: Select<R>, name: &str, given: &[&str]) -> Result<Select<R>> {
    let tags: Vec<Value> =
        given.iter().flat_map(|tags| tags.split(',')).map(|tag| format!(",{tag},").bind()).collect();
    if tags.len() > MAX_CONDITIONS {
        return Err(Error::invalid(format!("The filter '{name}' takes at most {MAX_CONDITIONS} tags.")));
    }
    let joint = if name.ends_with("-any") { " OR " } else { " AND " };
    let has = vec!["REPLACE(tags, ?, '') <> tags"; tags.len()].join(joint);
    Ok(select.and(&format!("{}({has})", if name.starts_with("not-") { "NOT " } else { "" }), tags))
}

fn filtered<R: Listed>(mut select: Select<R>, project: Option<&str>, query: &Query) -> Result<Select<R>> {
    let mut filters: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (name, value) in query.pairs().filter(|(name, _)| !NOT_FILTERS.contains(name)) {
        filters.entry(name).or_default().push(value);
    }
    let substrings = query.all("fixed_ips").filter(|filter| filter.starts_with("ip_address_substr")).count();
    if filters.values().map(Vec::len).sum::<usize>() > MAX_VALUES || substrings > MAX_CONDITIONS {
        let limits = format!("{MAX_VALUES} filter values and {MAX_CONDITIONS} address substrings");
        return Err(Error::invalid(format!("A list takes at most {limits}.")));
    }
    for (name, given) in filters {
        select = match (name, COMMON.iter().chain(R::FIELDS).find(|field| field.name == name)) {
            ("shared", Some(field)) if let Some((granted, project)) = R::GRANTED.zip(project) => {
                let mut values = values![project];
                values.extend(given.iter().map(|text| field.parse(text)).collect::<Result<Vec<_>>>()?);
                let is_shared = format!("(CASE WHEN {granted} THEN 1 ELSE {} END) = ?", field.sql);
                select.and(&any_of(&is_shared, given.len()), values)
            }
            (_, Some(field)) => {
                let values = given.iter().map(|text| field.parse(text)).collect::<Result<Vec<_>>>()?;
                let is_broad = is_lookup(query) && matches!(field.sql, "project_id" | "network_id");
                let column = match field.syntax {
                    _ if is_broad => unindexed(field.sql),
                    // The index of a flag would lead through the unshared resources of all projects.
                    Syntax::Flag if given.iter().any(|text| flag(&text.to_lowercase()) == Some(false)) => {
                        format!("{} + 0", field.sql)
                    }
                    Syntax::Prefix => format!(
                        "{0} || CASE WHEN {0} LIKE '%/%' THEN '' WHEN {0} LIKE '%:%' THEN '/128' ELSE '/32' END",
                        field.sql
                    ),
                    _ => field.sql.to_owned(),
                };
                select.and(&any_of(&format!("{column} = ?"), values.len()), values)
            }
            ("tags" | "tags-any" | "not-tags" | "not-tags-any", _) => by_tags(select, name, &given)?,
            ("changed_since", _) => {
                let since = given.concat().parse::<Timestamp>();
                let since = since.map_err(|_| Error::invalid("changed_since must be one ISO 8601 time."))?;
                select.and("updated_at >= ?", values![since])
            }
            _ => R::special(select, name, &given)?,
        };
    }
    Ok(select)
}

fn is_lookup(query: &Query) -> bool {
    query.pairs().any(|(name, value)| SELECTIVE.contains(&name) && !value.starts_with("ip_address_substr"))
}

/// SQLite has no statistics. To save a sort it would read a whole project or network through that index.
fn unindexed(column: &str) -> String {
    format!("{column} || ''")
}

/// What a page is read from. One condition with `OR` would read and sort all that the project sees, so a list in
/// the order of the id reads each condition through its own index.
fn sources<R: Listed>(project: Option<&str>, query: &Query) -> Vec<Select<R>> {
    match project {
        Some(project) if is_lookup(query) && R::VISIBLE.len() == 1 => {
            vec![visible_by(&format!("{} = ?", unindexed("project_id")), project)]
        }
        Some(project) if !is_lookup(query) && query.all("sort_key").next().is_none_or(|key| key == "id") => {
            R::VISIBLE.iter().map(|condition| visible_by(condition, project)).collect()
        }
        _ => vec![visible(project)],
    }
}

fn is_reversed(query: &Query) -> Result<bool> {
    Ok(query.boolean("page_reverse")?.unwrap_or(false))
}

/// The query for a page of one source, without its limit. A reversed page is read backwards from the marker.
async fn select<R: Listed>(
    db: &mut Connection,
    source: Select<R>,
    project: Option<&str>,
    query: &Query,
) -> Result<Select<R>> {
    let (keys, reversed) = (query.all("sort_key").count(), is_reversed(query)?);
    if ![0, keys].contains(&query.all("sort_dir").count()) {
        return Err(Error::invalid("The number of sort_key and sort_dir parameters must be the same."));
    }
    let order = query.pairs().filter(|(name, _)| matches!(*name, "marker" | "sort_key" | "sort_dir"));
    let order = order.map(|(name, value)| match (name, value) {
        ("sort_dir", "asc") if reversed => (name.to_owned(), "desc".to_owned()),
        ("sort_dir", "desc") if reversed => (name.to_owned(), "asc".to_owned()),
        _ => (name.to_owned(), value.to_owned()),
    });
    let order = Query::new(order.collect());
    let columns = COMMON.iter().chain(R::FIELDS).filter(|field| R::COLUMNS.contains(&field.sql));
    let times = [Filter::integer("created_at"), Filter::integer("updated_at")];
    let sort_keys: Vec<Filter> = columns.map(Field::sort_key).chain(times).collect();
    order
        .ordered(Manner { down: reversed, ..KEYSTONE }, filtered(source, project, query)?, &sort_keys, db)
        .await
}

pub struct Page<R> {
    pub items: Vec<R>,
    pub limit: usize,
    pub has_next: bool,
    pub has_previous: bool,
}

/// At least 1.
pub fn page_size(query: &Query) -> Result<usize> {
    match query.one("limit")?.map(str::parse::<usize>) {
        None | Some(Ok(0)) => Ok(MAX_PAGE),
        Some(Ok(limit)) => Ok(limit.min(MAX_PAGE)),
        Some(Err(_)) => Err(Error::invalid("limit must be an integer of at least 0.")),
    }
}

pub async fn page<R: Listed>(db: &mut Connection, project: Option<&str>, query: &Query) -> Result<Page<R>> {
    let (limit, marker, reversed) = (page_size(query)?, query.one("marker")?, is_reversed(query)?);
    if let Some(marker) = marker {
        find::<R>(db, project, marker).await?;
    }
    let sources = sources::<R>(project, query);
    let (needs_merge, mut items) = (sources.len() > 1, Vec::new());
    for source in sources {
        items.extend(select(db, source, project, query).await?.limit(limit as i64 + 1).all(db).await?);
    }
    if needs_merge {
        items.sort_by(|a, b| a.id().cmp(b.id()));
        items.dedup_by(|a, b| a.id() == b.id());
        if reversed != (query.all("sort_dir").next() == Some("desc")) {
            items.reverse();
        }
    }
    let (has_more, has_marker) = (items.len() > limit, marker.is_some());
    items.truncate(limit);
    if reversed {
        items.reverse();
        return Ok(Page { items, limit, has_next: has_marker, has_previous: has_more });
    }
    Ok(Page { items, limit, has_next: has_more, has_previous: has_marker })
}

#[cfg(test)]
mod tests {
    use kodiak_service::db::Database;
    use kodiak_service::testing::on_each_database;

    use super::*;
    use crate::store::MIGRATIONS;

    fn query(text: &str) -> Query {
        let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
        Query::new(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    /// The plan of each query that a page runs.
    async fn plans<R: Listed>(database: &Database, project: Option<&str>, text: &str) -> Vec<String> {
        let (query, mut plans) = (query(text), Vec::new());
        for source in sources::<R>(project, &query) {
            let select = select(&mut database.read().await.unwrap(), source, project, &query).await.unwrap();
            plans.push(select.limit(100).plan(database).await.unwrap());
        }
        plans
    }

    #[tokio::test]
    async fn pages_of_shared_kinds_do_not_sort_the_projects_resources() {
        on_each_database(async |database| {
            database.migrate("network", MIGRATIONS).await.unwrap();
            for text in ["", "sort_key=id&sort_dir=desc"] {
                let mut all = plans::<Network>(&database, Some("p"), text).await;
                // The fourth source sorts the networks that RBAC policies share with the project.
                all.truncate(3);
                all.extend(plans::<SubnetPool>(&database, Some("p"), text).await);
                // The third source sorts the subnets of shared networks.
                all.extend(plans::<Subnet>(&database, Some("p"), text).await.into_iter().take(2));
                assert_eq!(all.len(), 7);
                for plan in all {
                    assert!(
                        ["SCAN", "TEMP B-TREE", "Sort"].iter().all(|step| !plan.contains(step)),
                        "{plan}"
                    );
                }
            }
            if !plans::<Port>(&database, None, "").await[0].contains("cost=") {
                let subnets = plans::<Subnet>(&database, Some("p"), "network_id=a").await;
                assert!(subnets.iter().all(|plan| plan.contains("network_id=?")), "{subnets:?}");
                let networks = plans::<Network>(&database, Some("p"), "name=a").await;
                assert!(networks[0].contains("name=?"), "{networks:?}");
                let own = plans::<Network>(&database, Some("p"), "shared=false&router:external=false").await;
                assert!(own[0].contains("project_id=?"), "{own:?}");
                let rules = plans::<SecurityRule>(&database, Some("p"), "security_group_id=a").await;
                assert!(rules[0].contains("security_group_id=?"), "{rules:?}");
            }
        })
        .await;
    }

    #[tokio::test]
    async fn pages_and_lookups_use_their_indexes() {
        on_each_database(async |database| {
            database.migrate("network", MIGRATIONS).await.unwrap();
            let mut db = database.write().await.unwrap();
            crate::manager::bootstrap(&mut db, &Default::default(), "p").await.unwrap();
            let marker = page::<Port>(&mut db, Some("p"), &query("")).await.unwrap().items[0].id.clone();
            db.commit().await.unwrap();
            let plan = async |project, text: &str| plans::<Port>(&database, project, text).await.remove(0);
            for project in [None, Some("p")] {
                for direction in ["", "&page_reverse=true"] {
                    let plan = plan(project, &format!("marker={marker}{direction}")).await;
                    let seeks = plan.contains("id>?") || plan.contains("id<?") || plan.contains("Index Cond");
                    assert!(seeks && !plan.contains("TEMP B-TREE") && !plan.contains("Sort"), "{plan}");
                }
                // PostgreSQL chooses between indexes by statistics, which these small tables lack.
                if plan(None, "").await.contains("cost=") {
                    continue;
                }
                for (text, index) in [
                    ("device_id=a&device_id=b", "network_ports_device"),
                    ("id=a&id=b", "(id=?)"),
                    ("network_id=a", "network_ports_network"),
                    ("network_id=a&fixed_ips=ip_address=10.0.0.1", "(id=?)"),
                    ("project_id=p&network_id=a&device_id=a&device_id=b", "network_ports_device"),
                    ("security_groups=a", "(id=?)"),
                    ("name=a", "network_ports_name"),
                    ("mac_address=a", "network_ports_mac"),
                ] {
                    let plan = plan(project, text).await;
                    assert!(plan.contains(index) && !plan.contains("SCAN"), "{text} for {project:?}: {plan}");
                }
                let plan = plans::<FloatingIp>(&database, project, "port_id=a&port_id=b").await.remove(0);
                assert!(plan.contains("network_floating_ips_port"), "{plan}");
            }
        })
        .await;
    }
}
