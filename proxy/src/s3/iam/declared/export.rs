//! An account's IAM records in the form of the file, without secrets.

use kodiak_iam::accounts::damaged;
use kodiak_iam::records::{Record, Records};
use kodiak_iam::wire::date;
use serde_json::{Map, Value, json};

use super::entities::Attribute;
use super::parts::Part;
use super::{SECTIONS, Snapshot, declared_name, label};
use crate::s3::iam::Result;

type Section = (&'static str, Map<String, Value>);

impl Snapshot {
    /// The names that the file declares, by section.
    pub(in crate::s3) fn declared_names(&self) -> Value {
        let mut names = json!({"keys": Vec::from_iter(self.ledger().keys.keys())});
        for (section, kind) in SECTIONS {
            let declared =
                self.0.records.all(kind).filter(|record| self.ledger().entities.contains_key(&record.id));
            let mut declared: Vec<&str> = declared.map(declared_name).collect();
            declared.sort_unstable();
            names[section] = declared.into();
        }
        names
    }

    /// Adds to `omitted` what a file cannot declare.
    pub(in crate::s3) fn export(&self, omitted: &mut Vec<String>) -> Result<Vec<Section>> {
        let records = &self.0.records;
        let mut sections = Vec::new();
        for (section, kind) in SECTIONS {
            let mut entities = Map::new();
            for record in records.all(kind).filter(|record| !record.is_built_in()) {
                let mut fields = entity(records, record)?;
                let keys = keys(record, omitted)?;
                if !keys.is_empty() {
                    fields["keys"] = keys.into();
                }
                entities.insert(declared_name(record).to_owned(), fields);
            }
            sections.push((section, entities));
        }
        Ok(sections)
    }
}

fn parse(stored: &str) -> Result<Value> {
    serde_json::from_str(stored).map_err(damaged)
}

fn entity(records: &Records, record: &Record) -> Result<Value> {
    let mut fields = json!({});
    for attribute in Attribute::of(record.kind) {
        let stored = attribute.stored(record);
        if attribute.default_value().as_ref() != Some(&stored) {
            let is_text = matches!(attribute, Attribute::Path | Attribute::Description);
            fields[attribute.field()] = if is_text { stored.into() } else { parse(&stored)? };
        }
    }
    for part in Part::of(record.kind) {
        let mut names = Vec::new();
        for (key, value) in part.stored(record) {
            match part {
                Part::Inline => fields[part.field()][key] = parse(&value)?,
                Part::Tags => fields[part.field()][key] = value.into(),
                Part::ClientIds => names.push(key),
                Part::Policies | Part::Groups => {
                    names.extend(records.get(&key).map(|it| reference(records, it)))
                }
            }
        }
        if !names.is_empty() {
            names.sort();
            fields[part.field()] = names.into();
        }
    }
    Ok(fields)
}

/// An account's own policy hides a built-in one of the same name.
fn reference(records: &Records, target: &Record) -> String {
    let is_hidden = target.is_built_in() && records.named(target.kind, &target.name).is_some();
    if is_hidden { records.arn(target) } else { target.name.clone() }
}

fn keys(user: &Record, omitted: &mut Vec<String>) -> Result<Vec<Value>> {
    let mut keys = Vec::new();
    for (id, key) in &user.keys {
        let Some(imported) = &key.imported else {
            omitted.push(format!("the generated key {id} of the {}", label(user)));
            continue;
        };
        let mut fields = json!({"access_key": id});
        if !key.active {
            fields["active"] = false.into();
        }
        if let Some(expires) = imported.expires {
            fields["expires"] = date(expires).into();
        }
        if let Some(policy) = &imported.policy {
            fields["policy"] = parse(policy)?;
        }
        keys.push(fields);
    }
    Ok(keys)
}
