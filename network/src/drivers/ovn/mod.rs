//! The OVN mechanism driver.
//!
//! `translate` maps a unit to rows. The driver remembers a digest of each row that it wrote, so that a change sends only
//! its own differences. Every transaction first asserts that the rows it builds on exist: if someone has deleted a port
//! group, the transaction fails instead of creating an unprotected port.

mod client;
mod dhcp;
mod firewall;
mod rows;
mod translate;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::Path;

use async_trait::async_trait;
use kodiak_service::{Error, Result};
use serde_json::{Value, json};
use tokio::task::coop::consume_budget;

use self::client::Client;
use self::rows::{Row, RowId, State, Table, elements};
use super::Mechanism;
use crate::model::{Key, PortId, Unit};

pub struct Ovn {
    client: Client,
    /// The rows in OVN.
    rows: HashMap<RowId, State>,
    /// The rows of each unit.
    units: HashMap<Key, Vec<RowId>>,
}

impl Ovn {
    pub async fn connect(socket: &Path) -> Result<Ovn> {
        let client = Client::connect(socket).await.map_err(Error::internal)?;
        Ok(Ovn { client, rows: HashMap::new(), units: HashMap::new() })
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
            let (key, rows) = (unit.map(Unit::key), unit.map_or_else(firewall::baseline, translate::rows));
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
            let rows = translate::rows(unit);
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
