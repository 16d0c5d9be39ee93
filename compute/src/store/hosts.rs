//! Hosts, services and aggregates.

use std::collections::HashMap;
use std::time::Duration;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{AssertSqlSafe, Bind, Connection, Record, Select, Stored, Write, execute, rows};
use kodiak_service::{Error, Result, values};

use super::next_number;
use crate::model::host::{Aggregate, Host, HostState, Report, Resources, Role, Service};
use crate::model::{HostId, Metadata, ServiceId};

/// A heartbeat of this age shows its service as down.
const STALE: Duration = Duration::from_secs(61);
const NAMES_PER_QUERY: usize = 500;

pub async fn services(db: &mut Connection) -> Result<Vec<Service>> {
    Ok(Select::new().order("number".into()).all(db).await?)
}

pub async fn aggregates(db: &mut Connection) -> Result<Vec<Aggregate>> {
    Ok(Select::new().order("number".into()).all(db).await?)
}

/// The aggregate with this integer id or UUID.
pub async fn aggregate(db: &mut Connection, id: &str) -> Result<Aggregate> {
    let select = match id.parse::<i64>() {
        Ok(number) => Select::new().equal("number", number),
        Err(_) => Select::new().equal("id", id),
    };
    let aggregate: Aggregate = select.first(db).await?.ok_or_else(|| Error::not_found("aggregate", id))?;
    kodiak_service::audit::name_resource(id, &aggregate.name);
    Ok(aggregate)
}

/// Every host that has a compute service.
pub async fn states(db: &mut Connection) -> Result<Vec<HostState>> {
    let aggregates = aggregates(db).await?;
    load_states(db, Select::new(), Select::new(), &aggregates).await
}

/// The host with this name, if it has a compute service.
pub async fn state(db: &mut Connection, name: &str) -> Result<Option<HostState>> {
    let aggregates = aggregates(db).await?;
    Ok(states_of(db, &[name], &aggregates).await?.pop())
}

/// Those of the named hosts that have a compute service.
pub async fn states_of(
    db: &mut Connection,
    names: &[&str],
    aggregates: &[Aggregate],
) -> Result<Vec<HostState>> {
    if names.is_empty() {
        return Ok(Vec::new());
    }
    load_states(db, Select::new().one_of("name", names), Select::new().one_of("host", names), aggregates)
        .await
}

async fn load_states(
    db: &mut Connection,
    hosts: Select<Host>,
    services: Select<Service>,
    aggregates: &[Aggregate],
) -> Result<Vec<HostState>> {
    let services = services.equal("role", Role::Compute).all(db).await?;
    let mut services: HashMap<String, Service> =
        services.into_iter().map(|it| (it.host.clone(), it)).collect();
    let mut metadata = metadata_by_host(aggregates);
    let hosts = hosts.order("number".into()).all(db).await?;
    let state = |host: Host| {
        let service = services.remove(&host.name)?;
        let aggregates = metadata.remove(host.name.as_str()).into_iter().flatten().cloned().collect();
        Some(HostState { host, service, aggregates })
    };
    Ok(hosts.into_iter().filter_map(state).collect())
}

/// The metadata of each host's aggregates.
pub fn metadata_by_host(aggregates: &[Aggregate]) -> HashMap<&str, Vec<&Metadata>> {
    let mut metadata: HashMap<&str, Vec<&Metadata>> = HashMap::new();
    for aggregate in aggregates {
        for host in &aggregate.hosts {
            metadata.entry(host).or_default().push(&aggregate.metadata.0);
        }
    }
    metadata
}

/// A host that takes new servers.
pub struct Available {
    pub name: String,
    pub default_zone: String,
}

/// An availability zone, with the hosts that aggregates put into it.
pub struct Zone<'a> {
    name: &'a str,
    members: Vec<&'a str>,
}

impl<'a> Zone<'a> {
    /// `None` if the zone has too many members to name in a query.
    pub fn new(name: &'a str, aggregates: &'a [Aggregate]) -> Option<Zone<'a>> {
        let own = aggregates.iter().filter(|aggregate| aggregate.zone() == Some(name));
        let members: Vec<&str> = own.flat_map(|aggregate| &aggregate.hosts).map(String::as_str).collect();
        (members.len() <= NAMES_PER_QUERY).then_some(Zone { name, members })
    }
}

/// The hosts that are connected, up and enabled and have `needed` free. The most free memory comes first.
///
/// With `zone`, hosts that cannot be in it are left out.
pub async fn available(
    db: &mut Connection,
    needed: Resources,
    zone: Option<&Zone<'_>>,
    limit: i64,
) -> Result<Vec<Available>> {
    let Resources { vcpus, memory_mib, disk_gib } = needed;
    let mut values =
        values![memory_mib, vcpus, disk_gib, Role::Compute, Timestamp::now().before(STALE), limit];
    let mut in_zone = String::new();
    if let Some(Zone { name, members }) = zone {
        let places: String = (8..8 + members.len()).map(|number| format!(", ${number}")).collect();
        in_zone = format!("AND (default_zone = $7 OR name IN (NULL{places}))");
        values.extend([name].into_iter().chain(members).map(|text| text.bind()));
    }
    let sql = AssertSqlSafe(format!(
        "SELECT name, default_zone FROM compute_hosts
        WHERE capacity_memory_mib - used_memory_mib >= $1 AND capacity_vcpus - used_vcpus >= $2
            AND capacity_disk_gib - used_disk_gib >= $3 AND connected = 1 {in_zone}
            AND (SELECT updated_at FROM compute_services
                WHERE host = name AND role = $4 AND disabled = 0 AND forced_down = 0) > $5
        ORDER BY capacity_memory_mib - used_memory_mib DESC, number DESC LIMIT $6"
    ));
    let mut hosts = Vec::new();
    for row in rows(db, sql, values).await? {
        hosts.push(Available { name: row.get("name")?, default_zone: row.get("default_zone")? });
    }
    Ok(hosts)
}

/// When a host was last heard from.
pub struct Contact {
    pub heartbeat: Timestamp,
    pub connected: bool,
    pub forced_down: bool,
}

/// The contacts of those of the named hosts that exist.
pub async fn contacts(db: &mut Connection, names: &[&str]) -> Result<HashMap<String, Contact>> {
    let mut contacts = HashMap::new();
    for names in names.chunks(NAMES_PER_QUERY) {
        let places: Vec<String> = (2..names.len() + 2).map(|number| format!("${number}")).collect();
        let sql = format!(
            "SELECT name, connected, forced_down, updated_at FROM compute_hosts
            JOIN compute_services ON host = name AND role = $1 WHERE name IN ({})",
            places.join(", ")
        );
        let values = [Role::Compute.bind()].into_iter().chain(names.iter().map(|name| name.bind())).collect();
        for row in rows(db, AssertSqlSafe(sql), values).await? {
            let (connected, forced_down) = (row.get("connected")?, row.get("forced_down")?);
            contacts.insert(
                row.get("name")?,
                Contact { heartbeat: row.get("updated_at")?, connected, forced_down },
            );
        }
    }
    Ok(contacts)
}

/// Registers a hypervisor and its compute service, or updates them. `node` is set for that of a control node.
pub async fn record_report(db: &mut Write, name: &str, node: Option<&str>, report: &Report) -> Result<()> {
    let sql = "UPDATE compute_hosts SET default_zone = $2, inventory = $3, capacity_vcpus = $4,
        capacity_memory_mib = $5, capacity_disk_gib = $6, started_at = $7, address = $8, connected = 1
        WHERE name = $1";
    let Resources { vcpus, memory_mib, disk_gib } = report.allocation.capacity(&report.inventory);
    let (inventory, address) = (Stored(report.inventory.clone()), report.address.map(|it| it.to_string()));
    let values =
        || values![name, report.zone, inventory, vcpus, memory_mib, disk_gib, report.started_at, address];
    if execute(db, sql, values()).await? == 0 {
        register(db, name).await?;
        execute(db, sql, values()).await?;
    }
    record_heartbeat(db, name, node, Role::Compute).await
}

/// Registers a service, or notes that it is up.
pub async fn record_heartbeat(db: &mut Write, host: &str, node: Option<&str>, role: Role) -> Result<()> {
    let sql = "UPDATE compute_services SET updated_at = $3, upgraded_heartbeat = $3, node = $4
        WHERE host = $1 AND role = $2";
    let updated_at = Timestamp::now();
    if execute(db, sql, values![host, role, updated_at, node]).await? > 0 {
        return Ok(());
    }
    let service = Service {
        id: ServiceId::random(),
        number: next_number::<Service>(db).await?,
        host: host.into(),
        role,
        node: node.map(str::to_owned),
        disabled: false,
        disabled_reason: None,
        forced_down: false,
        updated_at,
    };
    service.insert(db).await?;
    execute(db, sql, values![host, role, updated_at, node]).await?;
    Ok(())
}

/// The `compute.host` of a running control node that has release 0.3.0 or older.
pub async fn old_control_node(db: &mut Connection) -> Result<Option<String>> {
    let is_old = "node IS NOT NULL AND upgraded_heartbeat < updated_at AND updated_at > ?";
    let old = Select::<Service>::new().and(is_old, values![Timestamp::now().before(STALE)]);
    Ok(old.first(db).await?.map(|service| service.host))
}

async fn register(db: &mut Write, name: &str) -> Result<()> {
    let host = Host {
        id: HostId::random(),
        number: next_number::<Host>(db).await?,
        name: name.into(),
        default_zone: String::new(),
        inventory: Stored::default(),
        capacity_vcpus: 0,
        capacity_memory_mib: 0,
        capacity_disk_gib: 0,
        used_vcpus: 0,
        used_memory_mib: 0,
        used_disk_gib: 0,
        servers: 0,
        started_at: Timestamp::now(),
        connected: true,
        address: None,
    };
    host.insert(db).await
}

/// The services that run under a host's name.
pub async fn services_on(db: &mut Connection, host: &str) -> Result<Vec<Service>> {
    Ok(Select::new().equal("host", host).all(db).await?)
}

/// Refuses a name for a joined host if a control node uses it.
pub async fn check_name_is_free(db: &mut Connection, name: &str) -> Result<()> {
    match services_on(db, name).await?.into_iter().find_map(|service| service.node) {
        Some(node) => {
            let owner = format!("the control node {node}");
            let message = format!("The name {name} is the compute.host of {}.", owner.trim_end());
            Err(Error::Conflict(format!("{message} Choose another name.")))
        }
        None => Ok(()),
    }
}

/// Notes that a joined host's session has ended. The host is up until its last heartbeat expires.
pub async fn end_session(db: &mut Write, name: &str) -> Result<()> {
    execute(db, "UPDATE compute_hosts SET connected = 0 WHERE name = $1", values![name]).await?;
    Ok(())
}

/// Shows a host as down at once, because it cannot connect any more.
pub async fn disconnect(db: &mut Write, name: &str) -> Result<()> {
    let sql = "UPDATE compute_services SET updated_at = $2 WHERE host = $1 AND updated_at > $2";
    execute(db, sql, values![name, Timestamp::now().before(STALE)]).await?;
    end_session(db, name).await
}

/// Removes a host that has no servers, with its compute service and its memberships of aggregates.
pub async fn forget(db: &mut Write, name: &str) -> Result<()> {
    let host = Select::<Host>::new().equal("name", name).first(db).await?;
    if let Some(Host { servers: servers @ 1.., .. }) = host {
        return Err(Error::Conflict(format!(
            "Host {name} still has {servers} servers. Migrate, evacuate or delete them first."
        )));
    }
    execute(db, "DELETE FROM compute_hosts WHERE name = $1", values![name]).await?;
    execute(db, "DELETE FROM compute_services WHERE host = $1 AND role = $2", values![name, Role::Compute])
        .await?;
    for mut aggregate in aggregates(db).await? {
        if aggregate.hosts.iter().any(|host| host == name) {
            aggregate.hosts.retain(|host| host != name);
            aggregate.updated_at = Some(Timestamp::now());
            aggregate.update(db).await?;
        }
    }
    Ok(())
}
