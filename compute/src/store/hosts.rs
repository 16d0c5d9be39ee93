//! Hosts, services and aggregates.

use std::collections::HashMap;

use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Record, Select, Stored, Write};
use kodiak_service::{Error, Result};

use super::next_number;
use crate::model::guest::Inventory;
use crate::model::host::{Aggregate, Host, HostState, Resources, Role, Service};
use crate::model::{HostId, Metadata, ServiceId};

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
    select.first(db).await?.ok_or_else(|| Error::not_found("aggregate", id))
}

/// Every host that has a compute service.
pub async fn states(db: &mut Connection) -> Result<Vec<HostState>> {
    let services = Select::<Service>::new().equal("role", Role::Compute).all(db).await?;
    let mut services: HashMap<String, Service> =
        services.into_iter().map(|it| (it.host.clone(), it)).collect();
    let mut metadata: HashMap<String, Vec<Metadata>> = HashMap::new();
    for aggregate in aggregates(db).await? {
        for host in aggregate.hosts {
            metadata.entry(host).or_default().push(aggregate.metadata.0.clone());
        }
    }
    let hosts = Select::<Host>::new().order("number".into()).all(db).await?;
    let state = |host: Host| {
        let (service, aggregates) = (services.remove(&host.name)?, metadata.remove(&host.name));
        Some(HostState { host, service, aggregates: aggregates.unwrap_or_default() })
    };
    Ok(hosts.into_iter().filter_map(state).collect())
}

/// What a host says of itself with each heartbeat.
pub struct Report {
    pub host: String,
    pub zone: String,
    pub inventory: Inventory,
    pub capacity: Resources,
    pub started_at: Timestamp,
}

/// Registers the host and all of its roles, or updates them.
pub async fn record_heartbeat(db: &mut Write, report: &Report) -> Result<()> {
    let known = Select::<Host>::new().equal("name", &report.host).first(db).await?;
    let mut host = match known {
        Some(host) => host,
        None => register(db, &report.host).await?,
    };
    host.default_zone.clone_from(&report.zone);
    (host.inventory, host.capacity) = (Stored(report.inventory.clone()), Stored(report.capacity));
    host.started_at = report.started_at;
    host.update(db).await?;
    let known = Select::<Service>::new().equal("host", &report.host).all(db).await?;
    let updated_at = Timestamp::now();
    for role in Role::ALL.iter().copied() {
        if let Some(service) = known.iter().find(|service| service.role == role) {
            Service { updated_at, ..service.clone() }.update(db).await?;
            continue;
        }
        let (id, number, host) =
            (ServiceId::random(), next_number::<Service>(db).await?, report.host.clone());
        let (disabled, disabled_reason, forced_down) = (false, None, false);
        Service { id, number, host, role, disabled, disabled_reason, forced_down, updated_at }
            .insert(db)
            .await?;
    }
    Ok(())
}

async fn register(db: &mut Write, name: &str) -> Result<Host> {
    let host = Host {
        id: HostId::random(),
        number: next_number::<Host>(db).await?,
        name: name.into(),
        default_zone: String::new(),
        inventory: Stored::default(),
        capacity: Stored::default(),
        used_vcpus: 0,
        used_memory_mib: 0,
        used_disk_gib: 0,
        servers: 0,
        started_at: Timestamp::now(),
    };
    host.insert(db).await.map(|()| host)
}
