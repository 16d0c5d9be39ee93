//! A configuration as a flat list of values, each with its source.

use std::fmt;
use std::path::PathBuf;

use toml::{Table, Value};

/// The names that lead to a value. An item of a named list counts as a table: `user`, `kodiak:admin`, `key`.
pub type Key = Vec<String>;

/// The fields that name an item, if the list at `key` is merged item by item.
pub fn naming_fields(key: &[String]) -> Option<&'static [&'static str]> {
    match key.join(".").as_str() {
        "user" => Some(&["account", "name"]),
        "storage.devices" => Some(&["name"]),
        _ => None,
    }
}

pub fn child(parent: &[String], name: &str) -> Key {
    [parent, &[name.to_owned()]].concat()
}

/// Whether `key` is one of the dotted `sections`, or inside one.
pub fn is_within(key: &[String], sections: &[&str]) -> bool {
    sections.iter().any(|section| key.starts_with(&section.split('.').map(str::to_owned).collect::<Key>()))
}

/// The key in TOML's syntax.
pub fn dotted(key: &[String]) -> String {
    key.iter().map(|name| toml_edit::Key::new(name.as_str()).to_string()).collect::<Vec<_>>().join(".")
}

/// Where a value comes from.
#[derive(Clone, Debug)]
pub enum Origin {
    Default,
    Line(PathBuf, usize),
    Variable(String),
    /// A revision of the shared settings.
    Shared(u64),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::Line(file, line) => write!(f, "{}, line {line}", file.display()),
            Origin::Variable(name) => write!(f, "variable {name}"),
            Origin::Shared(revision) => write!(f, "shared, revision {revision}"),
        }
    }
}

/// A scalar, a list, or an empty section.
#[derive(Clone)]
pub struct Entry {
    pub key: Key,
    pub value: Value,
    pub origin: Origin,
}

/// No key is a prefix of another.
#[derive(Clone, Default)]
pub struct Entries(pub Vec<Entry>);

impl Entries {
    pub fn of(table: Table) -> Entries {
        let mut entries = Entries::default();
        for (name, value) in table {
            entries.set(vec![name], value, &Origin::Default);
        }
        entries
    }

    pub fn get(&self, key: &[String]) -> Option<&Entry> {
        self.0.iter().find(|entry| entry.key == key)
    }

    pub fn value(&self, key: &[String]) -> Option<&Value> {
        self.get(key).map(|entry| &entry.value)
    }

    /// The last entry at or below `key`.
    pub fn within(&self, key: &[String]) -> Option<&Entry> {
        self.0.iter().rfind(|entry| entry.key.starts_with(key))
    }

    /// Merges tables and named lists. Any other value replaces the present one.
    pub fn set(&mut self, key: Key, value: Value, origin: &Origin) {
        match (value, naming_fields(&key)) {
            (Value::Table(table), _) if !table.is_empty() || self.within(&key).is_some() => {
                for (name, value) in table {
                    self.set(child(&key, &name), value, origin);
                }
            }
            (Value::Array(items), Some(fields)) if !items.is_empty() => {
                for item in items {
                    let names: Vec<&str> =
                        fields.iter().filter_map(|field| item.get(*field)?.as_str()).collect();
                    let key = child(&key, &names.join(":"));
                    self.set(key, item, origin);
                }
            }
            (value, _) => {
                let overlaps = |old: &Entry| old.key.starts_with(&key) || key.starts_with(&old.key);
                let position = self.0.iter().position(overlaps).unwrap_or(self.0.len());
                self.0.retain(|old| !overlaps(old));
                self.0.insert(position, Entry { key, value, origin: origin.clone() });
            }
        }
    }

    pub fn merge(&mut self, later: &Entries) {
        for entry in &later.0 {
            self.set(entry.key.clone(), entry.value.clone(), &entry.origin);
        }
    }

    /// The keys that are missing from one side, or have another value there.
    pub fn differences(&self, other: &Entries) -> Vec<Key> {
        let changed = self.0.iter().filter(|entry| other.value(&entry.key) != Some(&entry.value));
        let added = other.0.iter().filter(|entry| self.get(&entry.key).is_none());
        changed.chain(added).map(|entry| entry.key.clone()).collect()
    }

    pub fn table(&self) -> Table {
        self.children(&[]).into_iter().collect()
    }

    /// In the order of their first appearance, because the first user and the order of the devices matter.
    fn children(&self, parent: &[String]) -> Vec<(String, Value)> {
        let mut children: Vec<(String, Value)> = Vec::new();
        for name in self.0.iter().filter_map(|entry| entry.key.strip_prefix(parent)?.first()) {
            if children.iter().all(|(known, _)| known != name) {
                children.push((name.clone(), self.nested(&child(parent, name))));
            }
        }
        children
    }

    fn nested(&self, key: &[String]) -> Value {
        if let Some(value) = self.value(key) {
            return value.clone();
        }
        let children = self.children(key).into_iter();
        let Some(fields) = naming_fields(key) else { return Value::Table(children.collect()) };
        let named = |(name, mut item): (String, Value)| {
            if let Some(table) = item.as_table_mut().filter(|_| !name.is_empty()) {
                let parts: Vec<&str> = name.splitn(fields.len(), ':').collect();
                for (field, part) in fields.iter().zip(&parts).filter(|_| parts.len() == fields.len()) {
                    table.entry(*field).or_insert_with(|| Value::from(*part));
                }
            }
            item
        };
        Value::Array(children.map(named).collect())
    }
}
