//! Rows of the northbound database, in a form that can be compared with what the database returns.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use serde_json::{Map, Value, json};
use uuid::Uuid;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Table {
    Switch,
    SwitchPort,
    Dhcp,
    PortGroup,
    Acl,
    Router,
    RouterPort,
    GatewayChassis,
    Route,
    Nat,
    Policy,
    Qos,
    Dns,
}

/// The columns that the driver writes, by OVSDB type. It leaves the others alone.
pub struct Schema {
    pub name: &'static str,
    /// A row of another table disappears with the last reference to it.
    pub is_root: bool,
    texts: &'static [&'static str],
    sets: &'static [&'static str],
    maps: &'static [&'static str],
}

impl Table {
    pub const ALL: [Table; 13] = {
        use Table::*;
        [
            Switch,
            SwitchPort,
            Dhcp,
            PortGroup,
            Acl,
            Router,
            RouterPort,
            GatewayChassis,
            Route,
            Nat,
            Policy,
            Qos,
            Dns,
        ]
    };

    pub fn schema(self) -> Schema {
        let root = |name, texts, sets, maps| Schema { name, is_root: true, texts, sets, maps };
        let child = |name, texts, sets, maps| Schema { name, is_root: false, texts, sets, maps };
        match self {
            Table::Switch => root("Logical_Switch", &["name"], &[], &[]),
            Table::SwitchPort => child(
                "Logical_Switch_Port",
                &["name", "type"],
                &["addresses", "port_security", "enabled", "tag_request", "dhcpv4_options", "dhcpv6_options"],
                &["options"],
            ),
            Table::Dhcp => root("DHCP_Options", &["cidr"], &[], &["options"]),
            Table::Dns => root("DNS", &[], &[], &["records"]),
            Table::PortGroup => root("Port_Group", &["name"], &[], &[]),
            Table::Acl => child("ACL", &["direction", "match", "action"], &["priority"], &[]),
            Table::Router => root("Logical_Router", &["name"], &["enabled"], &[]),
            Table::RouterPort => child(
                "Logical_Router_Port",
                &["name", "mac"],
                &["networks", "enabled"],
                &["options", "ipv6_ra_configs"],
            ),
            Table::GatewayChassis => child("Gateway_Chassis", &["name", "chassis_name"], &["priority"], &[]),
            Table::Route => child("Logical_Router_Static_Route", &["ip_prefix", "nexthop"], &[], &[]),
            Table::Policy => child("Logical_Router_Policy", &["match", "action"], &["priority"], &[]),
            Table::Qos => child("QoS", &["direction", "match"], &["priority"], &["action"]),
            Table::Nat => {
                child("NAT", &["type", "external_ip", "logical_ip"], &["logical_port", "external_mac"], &[])
            }
        }
    }

    /// The columns that list other rows.
    pub fn children(self) -> &'static [(&'static str, Table)] {
        match self {
            Table::Switch => &[
                ("ports", Table::SwitchPort),
                ("qos_rules", Table::Qos),
                ("dns_records", Table::Dns),
                ("acls", Table::Acl),
            ],
            Table::PortGroup => &[("ports", Table::SwitchPort), ("acls", Table::Acl)],
            Table::Router => &[
                ("ports", Table::RouterPort),
                ("static_routes", Table::Route),
                ("nat", Table::Nat),
                ("policies", Table::Policy),
            ],
            Table::RouterPort => &[("gateway_chassis", Table::GatewayChassis)],
            _ => &[],
        }
    }

    /// All columns that a comparison reads.
    pub fn columns(self) -> Vec<&'static str> {
        let Schema { texts, sets, maps, .. } = self.schema();
        let children = self.children().iter().map(|(column, _)| *column);
        [&["_uuid", "external_ids"], texts, sets, maps].concat().into_iter().chain(children).collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct RowId {
    pub table: Table,
    pub uuid: Uuid,
}

impl Table {
    /// The row for a resource. It has the resource's id.
    pub fn of(self, resource: &str) -> RowId {
        Uuid::try_parse(resource)
            .map_or_else(|_| self.derived(resource, ""), |uuid| RowId { table: self, uuid })
    }

    /// A further row for a resource. The same arguments always give the same id.
    pub fn derived(self, resource: &str, part: &str) -> RowId {
        let mut bytes = [0; 16];
        let name = format!("{} {resource} {part}", self.schema().name);
        blake3::Hasher::new().update(name.as_bytes()).finalize_xof().fill(&mut bytes);
        RowId { table: self, uuid: uuid::Builder::from_custom_bytes(bytes).into_uuid() }
    }
}

impl RowId {
    pub fn reference(self) -> Value {
        json!(["uuid", self.uuid.to_string()])
    }
}

/// Marks the rows that the driver may delete.
const OWNER: (&str, &str) = ("owner", "kodiak");

pub type Options = BTreeMap<&'static str, String>;

#[derive(Clone, Debug)]
pub struct Row {
    pub id: RowId,
    /// In OVSDB's notation.
    pub columns: Map<String, Value>,
    /// The rows that list this one.
    pub parents: BTreeSet<RowId>,
    /// The rows that this one refers to.
    pub references: Vec<RowId>,
}

impl Row {
    /// A row whose columns are empty.
    pub fn new(id: RowId) -> Row {
        let Schema { texts, sets, maps, .. } = id.table.schema();
        let kinds = [(texts, json!("")), (sets, json!(["set", []])), (maps, json!(["map", []]))];
        let empty = kinds
            .iter()
            .flat_map(|(names, empty)| names.iter().map(|name| ((*name).to_owned(), empty.clone())));
        let row = Row { id, columns: empty.collect(), parents: BTreeSet::new(), references: Vec::new() };
        row.map("external_ids", [(OWNER.0, OWNER.1.to_owned())].into())
    }

    pub fn with(mut self, column: &str, value: impl Into<Value>) -> Row {
        self.columns.insert(column.to_owned(), value.into());
        self
    }

    pub fn set(self, column: &str, values: impl IntoIterator<Item = String>) -> Row {
        self.with(column, json!(["set", values.into_iter().collect::<BTreeSet<_>>()]))
    }

    pub fn map(self, column: &str, options: Options) -> Row {
        self.with(column, json!(["map", options.into_iter().collect::<Vec<_>>()]))
    }

    pub fn refer(mut self, column: &str, other: RowId) -> Row {
        self.references.push(other);
        self.with(column, other.reference())
    }

    pub fn under(mut self, parent: RowId) -> Row {
        self.parents.insert(parent);
        self
    }

    pub fn state(&self) -> State {
        State::new(self.id.table, &self.columns, self.parents.clone())
    }
}

/// What the driver remembers of a row.
#[derive(Clone, PartialEq, Debug)]
pub struct State {
    pub digest: u64,
    pub parents: BTreeSet<RowId>,
    pub is_ours: bool,
}

impl State {
    pub fn new(table: Table, columns: &Map<String, Value>, parents: BTreeSet<RowId>) -> State {
        let Schema { texts, sets, maps, .. } = table.schema();
        let column = |name: &str| columns.get(name).map(elements).unwrap_or_default();
        let mut digest = DefaultHasher::new();
        for name in [texts, sets, maps].concat() {
            column(name).iter().map(Value::to_string).collect::<BTreeSet<_>>().hash(&mut digest);
        }
        let is_ours = column("external_ids").iter().any(|pair| pair[0] == OWNER.0 && pair[1] == OWNER.1);
        State { digest: digest.finish(), parents, is_ours }
    }
}

/// The members of a set or the pairs of a map. OVSDB writes a set with one member as just that member.
pub fn elements(value: &Value) -> &[Value] {
    match (value[0].as_str(), value[1].as_array()) {
        (Some("set" | "map"), Some(members)) => members,
        _ => std::slice::from_ref(value),
    }
}
