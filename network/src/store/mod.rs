//! All SQL. [`insert`], [`save`] and [`remove`] also record the change for the mechanism driver.

pub mod backend;
pub mod changes;
pub mod listing;
mod lookups;
pub mod names;
pub mod ports;
mod quotas;
pub mod switches;
pub mod units;

use async_trait::async_trait;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Connection, Migration, Record, Select, execute};
use kodiak_service::{Result, audit, values};

pub use lookups::*;
pub use quotas::{QUOTAS, projects_with_quotas};

use crate::model::{
    FloatingIp, Key, Kind, Network, Port, RbacPolicy, Resource, Router, SecurityGroup, SecurityRule, Subnet,
    SubnetPool,
};

pub const MIGRATIONS: &[Migration] = &[
    Migration { version: 1, sql: include_str!("../../migrations/0001.sql") },
    Migration { version: 2, sql: include_str!("../../migrations/0002.sql") },
    Migration { version: 3, sql: include_str!("../../migrations/0003.sql") },
    Migration { version: 4, sql: include_str!("../../migrations/0004.sql") },
    Migration { version: 5, sql: include_str!("../../migrations/0005.sql") },
];

const OWN: &str = "project_id = ?";
const GRANTED_NETWORK: &str = "id IN (SELECT network_id FROM network_rbac_policies WHERE target_project = ?)";
const ON_GRANTED_NETWORK: &str =
    "network_id IN (SELECT network_id FROM network_rbac_policies WHERE target_project = ?)";

/// What is about to happen to a resource's row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Edit {
    Insert,
    Update,
    Delete,
}

/// How a resource is stored.
#[async_trait]
pub trait Persistent: Resource {
    /// A project sees the resource if any of these conditions holds. Each `?` is the project's id.
    const VISIBLE: &'static [&'static str] = &[OWN];

    /// The unit that the mechanism driver must apply again after a change.
    fn unit(&self) -> Option<Key>;

    /// Updates the tables that index the resource's JSON columns.
    async fn index(&self, _db: &mut Connection, _is_new: bool) -> Result<()> {
        Ok(())
    }

    /// Logs the other units that a change affects. It runs before the row is written.
    async fn record_dependents(&self, _db: &mut Connection, _edit: Edit) -> Result<()> {
        Ok(())
    }
}

impl Persistent for Network {
    const VISIBLE: &'static [&'static str] = &[OWN, "shared = 1", "is_external = 1", GRANTED_NETWORK];

    fn unit(&self) -> Option<Key> {
        Some(Key::new(Kind::Network, &self.id))
    }
}

#[async_trait]
impl Persistent for Subnet {
    const VISIBLE: &'static [&'static str] = &[
        OWN,
        "network_project_id = ?",
        "network_id IN (SELECT id FROM networks WHERE shared = 1)",
        ON_GRANTED_NETWORK,
    ];

    fn unit(&self) -> Option<Key> {
        Some(Key::new(Kind::Network, &self.network_id))
    }

    async fn index(&self, db: &mut Connection, is_new: bool) -> Result<()> {
        if is_new {
            let sql = "UPDATE network_subnets
                SET network_project_id = (SELECT project_id FROM networks WHERE networks.id = network_id) WHERE id = $1";
            execute(db, sql, values![self.id]).await?;
        }
        Ok(())
    }
}

impl Persistent for RbacPolicy {
    fn unit(&self) -> Option<Key> {
        None
    }
}

impl Persistent for SubnetPool {
    const VISIBLE: &'static [&'static str] = &[OWN, "shared = 1"];

    fn unit(&self) -> Option<Key> {
        None
    }
}

#[async_trait]
impl Persistent for Port {
    fn unit(&self) -> Option<Key> {
        Some(Key::new(Kind::Port, &self.id))
    }

    async fn index(&self, db: &mut Connection, is_new: bool) -> Result<()> {
        ports::index(db, self, is_new).await
    }

    async fn record_dependents(&self, db: &mut Connection, edit: Edit) -> Result<()> {
        let old = if edit == Edit::Insert { None } else { Port::get(db, &self.id).await? };
        ports::record_virtual_ips(db, old.as_ref(), self).await?;
        names::record_port(db, old.as_ref(), (edit != Edit::Delete).then_some(self)).await
    }
}

impl Persistent for Router {
    fn unit(&self) -> Option<Key> {
        Some(Key::new(Kind::Router, &self.id))
    }
}

impl Persistent for FloatingIp {
    fn unit(&self) -> Option<Key> {
        Some(Key::new(Kind::FloatingIp, &self.id))
    }
}

impl Persistent for SecurityGroup {
    fn unit(&self) -> Option<Key> {
        Some(Key::new(Kind::SecurityGroup, &self.id))
    }
}

impl Persistent for SecurityRule {
    fn unit(&self) -> Option<Key> {
        Some(Key::new(Kind::SecurityGroup, &self.security_group_id))
    }
}

/// The resources that `project` sees, or all of them.
fn visible<R: Persistent>(project: Option<&str>) -> Select<R> {
    let Some(project) = project else { return Select::new() };
    visible_by(&R::VISIBLE.join(" OR "), project)
}

fn visible_by<R: Persistent>(condition: &str, project: &str) -> Select<R> {
    Select::new().and(condition, condition.matches('?').flat_map(|_| values![project]).collect())
}

/// The resource with this id, or a 404 if it does not exist or `project` does not see it.
pub async fn find<R: Persistent>(db: &mut Connection, project: Option<&str>, id: &str) -> Result<R> {
    let resource = visible::<R>(project).equal("id", id).first(db).await?.ok_or_else(|| R::not_found(id))?;
    if project.is_some() {
        audit::name_resource(id, &resource.meta().name);
    }
    Ok(resource)
}

/// The resource with this id in any project.
pub async fn get<R: Persistent>(db: &mut Connection, id: &str) -> Result<R> {
    find(db, None, id).await
}

pub async fn insert<R: Persistent>(db: &mut Connection, resource: &R) -> Result<()> {
    resource.record_dependents(db, Edit::Insert).await?;
    resource.insert(db).await?;
    resource.index(db, true).await?;
    quotas::count(db, resource.project(), R::NAMES.singular, 1).await?;
    changes::record(db, resource.unit()).await
}

/// Stores the resource as its next revision.
pub async fn save<R: Persistent>(db: &mut Connection, resource: &mut R) -> Result<()> {
    let meta = resource.meta_mut();
    meta.revision_number += 1;
    meta.updated_at = Timestamp::now();
    resource.record_dependents(db, Edit::Update).await?;
    resource.update(db).await?;
    resource.index(db, false).await?;
    changes::record(db, resource.unit()).await
}

/// Starts a new revision of a resource whose children changed.
pub async fn touch<R: Persistent>(db: &mut Connection, id: &str) -> Result<()> {
    let mut resource: R = get(db, id).await?;
    save(db, &mut resource).await
}

pub async fn remove<R: Persistent>(db: &mut Connection, resource: &R) -> Result<()> {
    resource.record_dependents(db, Edit::Delete).await?;
    if R::delete(db, resource.id()).await? {
        quotas::count(db, resource.project(), R::NAMES.singular, -1).await?;
    }
    changes::record(db, resource.unit()).await
}

/// Records a one-time step. Returns false if it has already run.
pub async fn reach_milestone(db: &mut Connection, name: &str) -> Result<bool> {
    let sql = "INSERT INTO network_milestones (name) VALUES ($1) ON CONFLICT DO NOTHING";
    Ok(execute(db, sql, values![name]).await? > 0)
}

pub async fn heartbeat(db: &mut Connection, host: &str, started_at: Timestamp) -> Result<()> {
    let sql = "INSERT INTO network_agents (id, host, created_at, started_at, heartbeat_at) VALUES ($1, $2, $3, $3, $4)
        ON CONFLICT (host) DO UPDATE SET started_at = $3, heartbeat_at = $4";
    execute(db, sql, values![crate::model::AgentId::random(), host, started_at, Timestamp::now()]).await?;
    Ok(())
}

pub async fn agents(db: &mut Connection) -> Result<Vec<crate::model::Agent>> {
    Ok(Select::new().all(db).await?)
}

/// The rows whose `column` has one of the values, oldest first.
async fn having<R: Record>(db: &mut Connection, column: &'static str, values: &[&str]) -> Result<Vec<R>> {
    let mut found = Vec::new();
    for chunk in values.chunks(500) {
        let select = Select::new().one_of(column, chunk.iter().copied()).order("created_at, id".into());
        found.extend(select.all(db).await?);
    }
    Ok(found)
}
