//! The OVN mechanism driver.
//!
//! `translate` maps a unit to rows. The driver remembers a digest of each row that it wrote, so that a change sends only
//! its own differences. Every transaction first asserts that the rows it builds on exist: if someone has deleted a port
//! group, the transaction fails instead of creating an unprotected port.

mod chassis;
mod client;
mod dhcp;
mod firewall;
mod gateways;
mod lan;
mod rows;
mod translate;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::Duration;

use async_trait::async_trait;
use kodiak_host::Host;
use kodiak_service::db::Database;
use kodiak_service::{Error, Result};
use serde_json::{Value, json};
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use self::chassis::Chassis;
use self::client::{Client, Schema};
use self::gateways::Gateways;
use self::rows::{Row, RowId, State, Table, elements};
use super::Mechanism;
use crate::Networks;
use crate::manager::leases;
use crate::model::{Key, PortId, Unit};
use crate::store::units;

/// How often the chassis are read.
const CHASSIS_INTERVAL: Duration = Duration::from_secs(3);
/// How often the chassis are asked for a sign of life. Each request makes ovn-northd recompute.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// Connects to the external OVN, or to the built-in one once the host runs.
pub async fn connect(service: &Networks) -> Result<Box<dyn Mechanism>> {
    let host = service.host.clone();
    let is_built_in = host.settings().ovn.is_none();
    if is_built_in {
        host.started().wait_for(|started| *started).await.map(drop).map_err(Error::internal)?;
        while !host.holds_ovn_lease() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
    // Without the chassis, the first comparison would take the gateways from all routers.
    let chassis = chassis::read(&host, &service.db).await.map_err(Error::internal)?;
    let gateways = choose_gateways(&host, &chassis);
    // After a failover, the probes must not count from below what a dead chassis has reported.
    let floor = chassis.iter().map(|it| it.sequence).max().unwrap_or(0).min(u32::MAX.into());
    let mut client = Client::connect(&host, Schema::Northbound).await.map_err(Error::internal)?;
    client.monitor_ports().await.map_err(Error::internal)?;
    let now = Instant::now();
    let watch = Watch { next_read: now, next_probe: now, sequence: 0, floor, is_failing: false };
    Ok(Box::new(Ovn {
        host,
        client,
        gateways,
        watch,
        rows: HashMap::new(),
        units: HashMap::new(),
        leases: leases::Tracker::default(),
    }))
}

fn choose_gateways(host: &Host, chassis: &[Chassis]) -> Gateways {
    let gateways = Gateways::new(chassis, host.settings().ovn.is_none().then(|| host.chassis()));
    if host.has_ovn_failover() { gateways.with_members(chassis, host.is_isolated()) } else { gateways }
}

/// The state of the periodic look at the chassis.
struct Watch {
    next_read: Instant,
    next_probe: Instant,
    /// The `nb_cfg` of the last probe, which each live chassis copies.
    sequence: i64,
    floor: i64,
    is_failing: bool,
}

struct Ovn {
    host: Host,
    client: Client,
    gateways: Gateways,
    watch: Watch,
    /// The rows in OVN.
    rows: HashMap<RowId, State>,
    /// The rows of each unit.
    units: HashMap<Key, Vec<RowId>>,
    leases: leases::Tracker,
}

impl Ovn {
    /// Asks the chassis for a sign of life, which also shows that the connection works.
    async fn probe(&mut self) -> Result<()> {
        let floor = self.watch.floor;
        let operations = vec![
            json!({"op": "update", "table": "NB_Global", "where": [["nb_cfg", "<", floor]], "row": {"nb_cfg": floor}}),
            json!({"op": "mutate", "table": "NB_Global", "where": [], "mutations": [["nb_cfg", "+=", 1]]}),
            json!({"op": "select", "table": "NB_Global", "where": [], "columns": ["nb_cfg"]}),
        ];
        let results = Value::from(self.client.transact(operations).await.map_err(Error::internal)?);
        self.watch.sequence = results[2]["rows"][0]["nb_cfg"].as_i64().unwrap_or_default();
        self.watch.next_probe = Instant::now() + PROBE_INTERVAL;
        Ok(())
    }

    /// Reads the chassis and records them as agents. A failure is only logged, because changes can do without both.
    async fn observe(&mut self, db: &Database) -> Option<Vec<Chassis>> {
        let found = chassis::read(&self.host, db).await.map_err(|error| error.to_string());
        let failure = match &found {
            Ok(found) => {
                chassis::record(db, found, self.watch.sequence).await.err().map(|it| format!("{it:?}"))
            }
            Err(error) => Some(error.clone()),
        };
        if let Some(error) = &failure
            && !self.watch.is_failing
        {
            tracing::warn!(error, "failed to update the agents from OVN's southbound database");
        }
        self.watch.is_failing = failure.is_some();
        self.watch.next_read = Instant::now() + if found.is_ok() { CHASSIS_INTERVAL } else { PROBE_INTERVAL };
        found.ok()
    }

    /// Reads all tables in one transaction.
    async fn read(&mut self) -> Result<HashMap<RowId, State>> {
        let select = |table: Table| json!({"op": "select", "table": table.schema().name, "where": [], "columns": table.columns()});
        let results = self.client.transact(Table::ALL.map(select).into()).await.map_err(Error::internal)?;
        let id = |table: Table, reference: &Value| table.of(reference[1].as_str().unwrap_or_default());
        let mut rows = HashMap::new();
        let mut links = Vec::new();
        for (table, result) in Table::ALL.into_iter().zip(results) {
            for row in result["rows"].as_array().into_iter().flatten() {
                consume_budget().await;
                let Some(columns) = row.as_object() else { continue };
                let parent = id(table, &row["_uuid"]);
                rows.insert(parent, State::new(table, columns, BTreeSet::new()));
                for &(column, child) in table.children() {
                    links.extend(
                        elements(&row[column]).iter().map(|reference| (id(child, reference), parent)),
                    );
                }
            }
        }
        for (child, parent) in links {
            rows.entry(child).and_modify(|state| state.parents.extend([parent]));
        }
        Ok(rows)
    }

    /// Whether OVN has all other rows that these depend on.
    fn can_write(&self, rows: &[Row]) -> bool {
        let mut needed = rows.iter().flat_map(|row| row.parents.iter().chain(&row.references));
        needed.all(|id| self.rows.contains_key(id) || rows.iter().any(|row| row.id == *id))
    }

    fn replace_unit(&mut self, plan: &mut Plan, key: &Key, rows: Vec<Row>) {
        let ids: Vec<RowId> = rows.iter().map(|row| row.id).collect();
        for id in self.units.remove(key).into_iter().flatten().filter(|id| !ids.contains(id)) {
            if let Some(old) = self.rows.remove(&id) {
                plan.remove(id, &old);
            }
        }
        for row in rows {
            let (id, old) = (row.id, self.rows.get(&row.id));
            self.rows.insert(id, plan.write(row, old));
        }
        if !ids.is_empty() {
            self.units.insert(key.clone(), ids);
        }
    }

    async fn commit(&mut self, plan: Plan) -> Result<()> {
        if plan.differences > 0 {
            self.client.transact(plan.operations()).await.map_err(Error::internal)?;
        }
        Ok(())
    }
}

#[async_trait]
impl Mechanism for Ovn {
    async fn replace_all(&mut self, units: &[Unit]) -> Result<usize> {
        let mut actual = self.read().await?;
        (self.rows, self.units) = Default::default();
        let mut plan = Plan::default();
        for unit in [None].into_iter().chain(units.iter().map(Some)) {
            let key = unit.map(Unit::key);
            let rows = unit.map_or_else(firewall::baseline, |unit| translate::rows(unit, &self.gateways));
            // A large cloud must not hold up the other tasks of this thread.
            consume_budget().await;
            self.units.extend(key.map(|key| (key, rows.iter().map(|row| row.id).collect())));
            // A unit that changed while the units were read stays as it is. The change log has it.
            if !self.can_write(&rows) {
                rows.iter().for_each(|row| self.rows.extend(actual.remove_entry(&row.id)));
                continue;
            }
            for row in rows {
                let (id, old) = (row.id, actual.remove(&row.id));
                self.rows.insert(id, plan.write(row, old.as_ref()));
            }
        }
        actual.iter().filter(|(_, old)| old.is_ours).for_each(|(id, old)| plan.remove(*id, old));
        let differences = plan.differences;
        self.commit(plan).await.map(|()| differences)
    }

    async fn apply(&mut self, units: &[Unit], deleted: &[Key]) -> Result<Vec<Key>> {
        let (mut plan, mut deferred) = (Plan::default(), Vec::new());
        for key in deleted {
            self.replace_unit(&mut plan, key, Vec::new());
        }
        for unit in units {
            let rows = translate::rows(unit, &self.gateways);
            match self.can_write(&rows) {
                true => self.replace_unit(&mut plan, &unit.key(), rows),
                false => deferred.push(unit.key()),
            }
        }
        self.commit(plan).await.map(|()| deferred)
    }

    async fn wait_for_link_states(&mut self) -> Result<()> {
        while self.client.link_states.is_empty() {
            self.client.receive().await.map_err(Error::internal)?;
        }
        Ok(())
    }

    fn take_link_states(&mut self) -> HashMap<PortId, bool> {
        std::mem::take(&mut self.client.link_states)
    }

    async fn maintain(&mut self, db: &Database) -> Result<()> {
        if !self.host.holds_ovn_lease() {
            return Err(Error::Unavailable("This node has lost the lease of the built-in OVN.".into()));
        }
        self.host.mark_northbound_current();
        let is_built_in = self.host.settings().ovn.is_none();
        // A single machine supervises its only chassis itself.
        if Instant::now() >= self.watch.next_probe && (!is_built_in || self.host.serves_southbound()) {
            self.probe().await?;
        }
        if Instant::now() < self.watch.next_read {
            return Ok(());
        }
        let Some(chassis) = self.observe(db).await else { return Ok(()) };
        self.leases.follow(db, chassis.iter().flat_map(|it| it.leases.clone()).collect()).await?;
        let gateways = choose_gateways(&self.host, &chassis);
        if gateways != self.gateways {
            self.gateways = gateways;
            let units = units::load(&mut *db.read().await?, None).await?;
            self.replace_all(&units).await?;
        }
        Ok(())
    }
}

/// One transaction.
#[derive(Default)]
struct Plan {
    /// The number of rows that change.
    differences: usize,
    writes: Vec<Value>,
    inserted: HashSet<RowId>,
    required: BTreeSet<RowId>,
    /// Rows to add to or remove from a parent's column. One operation serves all rows of a parent.
    mutations: BTreeMap<(RowId, &'static str, Table), Vec<Value>>,
}

impl Plan {
    fn write(&mut self, row: Row, old: Option<&State>) -> State {
        let new = row.state();
        if old == Some(&new) {
            return new;
        }
        self.differences += 1;
        let none = BTreeSet::new();
        let old_parents = old.map_or(&none, |old| &old.parents);
        old_parents.difference(&new.parents).for_each(|parent| self.mutate(*parent, "delete", row.id));
        new.parents.difference(old_parents).for_each(|parent| self.mutate(*parent, "insert", row.id));
        self.required.extend(new.parents.iter().chain(&row.references));
        let mut operation = if old.is_some() {
            self.required.insert(row.id);
            on_row("update", row.id)
        } else {
            self.inserted.insert(row.id);
            json!({"op": "insert", "table": row.id.table.schema().name, "uuid": row.id.uuid.to_string()})
        };
        operation["row"] = row.columns.into();
        self.writes.push(operation);
        new
    }

    fn remove(&mut self, id: RowId, old: &State) {
        self.differences += 1;
        old.parents.iter().for_each(|parent| self.mutate(*parent, "delete", id));
        if id.table.schema().is_root {
            self.writes.push(on_row("delete", id));
        }
    }

    fn mutate(&mut self, parent: RowId, mutator: &'static str, child: RowId) {
        self.mutations.entry((parent, mutator, child.table)).or_default().push(child.reference());
    }

    fn operations(self) -> Vec<Value> {
        let exists = |id: &RowId| {
            let condition = json!([["_uuid", "==", id.reference()]]);
            let table = id.table.schema().name;
            json!({"op": "wait", "table": table, "where": condition, "columns": ["_uuid"], "until": "!=", "rows": [], "timeout": 0})
        };
        let mut operations: Vec<Value> =
            self.required.iter().filter(|id| !self.inserted.contains(id)).map(exists).collect();
        operations.extend(self.writes);
        for ((parent, mutator, table), children) in self.mutations {
            let column =
                parent.table.children().iter().find(|(_, child)| *child == table).map(|(column, _)| column);
            let mut operation = on_row("mutate", parent);
            operation["mutations"] = json!([[column, mutator, ["set", children]]]);
            operations.push(operation);
        }
        operations
    }
}

fn on_row(operation: &str, id: RowId) -> Value {
    json!({"op": operation, "table": id.table.schema().name, "where": [["_uuid", "==", id.reference()]]})
}
