//! Finds what a new store would refuse in an export, by planning the export for an empty account.

use serde_json::{Value, json};

use super::node::{Node, line_of};
use super::plan::Planner;
use super::run::Trigger;
use super::{ApplyReport, Declaration, Result, yaml};
use crate::s3::S3Front;
use crate::s3::call::Call;
use crate::s3::iam::declared::Snapshot;

/// Each refusal takes another plan of the whole file.
const MAX_REFUSALS: usize = 20;

impl S3Front {
    /// One sentence for each thing in `content` that would not work on a new store as it does here.
    pub(super) async fn portability_notes(&self, call: &Call, mut content: Value) -> Result<Vec<String>> {
        let mut notes = needs(&content);
        add_secrets(&mut content);
        for _ in 0..MAX_REFUSALS {
            let text = yaml::render(&content).join("\n") + "\nend: true";
            let file =
                match Declaration::parse(text.as_bytes(), &|_| Ok(hex::encode(rand::random::<[u8; 16]>()))) {
                    Ok(file) => file,
                    Err(error) => return Ok(with(notes, format!("A new store refuses this file: {error}"))),
                };
            let Err(error) = Box::pin(self.plan_for_new_store(call, &file)).await else { return Ok(notes) };
            let Some((line, why)) = line_of(&error) else { return Err(error) };
            let Some(path) = path_at(&file.root, line) else {
                return Ok(with(notes, format!("A new store refuses this file: {why}")));
            };
            notes.push(format!("A new store refuses {}: {why}", path.join(".")));
            neutralize(&mut content, &path);
        }
        Ok(with(notes, "A new store may refuse more of this file.".into()))
    }

    async fn plan_for_new_store(&self, call: &Call, file: &Declaration) -> Result {
        let empty = Snapshot::empty();
        let mut report = ApplyReport::default();
        let iam = Box::pin(self.plan_iam(&call.principal, file, &empty, empty.ledger().clone(), &mut report))
            .await?;
        let mut planner =
            Planner { front: self, iam: &iam, report: &mut report, trigger: Trigger::NewStore, prune: false };
        Box::pin(planner.plan(call, file.root.map("buckets")?)).await.map(drop)
    }
}

fn with(mut notes: Vec<String>, last: String) -> Vec<String> {
    notes.push(last);
    notes
}

/// What depends on the settings of the other store's nodes, and what a new bucket cannot have.
fn needs(content: &Value) -> Vec<String> {
    let mut notes = Vec::new();
    for (name, bucket) in entries(&content["buckets"]) {
        let needs = [
            ("storage_class", "the same storage policy"),
            ("notification", "the same webhooks"),
            ("replication", "the same remote, and a destination of its own"),
        ];
        for (_, need) in needs.iter().filter(|(field, _)| bucket.get(field).is_some()) {
            notes.push(format!("On another store, the bucket {name} needs {need}."));
        }
        if bucket["encryption"].to_string().contains("KMSMasterKeyID") {
            notes.push(format!("On another store, the bucket {name} needs its master key."));
        }
        if bucket["versioning"] == false {
            notes.push(format!(
                "The versioning of the bucket {name} is suspended. A new store creates it unversioned."
            ));
        }
    }
    for (url, _) in entries(&content["providers"]) {
        notes.push(format!("On another store, the provider {url} needs the same issuer."));
    }
    notes
}

fn entries(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

/// The operator adds the secrets, as the manual says.
fn add_secrets(content: &mut Value) {
    let users =
        content.get_mut("users").and_then(Value::as_object_mut).into_iter().flat_map(|it| it.values_mut());
    for key in users.filter_map(|user| user.get_mut("keys")?.as_array_mut()).flatten() {
        key["secret_key"] = json!({"env": "SECRET"});
    }
}

/// The section, the name and, unless the line is that of the name, the field.
fn path_at(root: &Node, line: usize) -> Option<Vec<String>> {
    let mut path = Vec::new();
    let mut node = root;
    while path.len() < 3
        && let Some((name, value)) = node.entries().ok()?.iter().rfind(|(_, value)| value.line <= line)
    {
        path.push(name.clone());
        node = value;
    }
    (path.len() > 1).then_some(path)
}

/// Removes the refused part, so that the next plan gets further.
fn neutralize(content: &mut Value, path: &[String]) {
    let [section, name, field @ ..] = path else { return };
    let item = &mut content[section][name];
    match (section.as_str(), field) {
        // Users refer to it.
        ("policies", _) => {
            let statement = json!({"Effect": "Deny", "Action": "s3:*", "Resource": "*"});
            *item = json!({"document": {"Version": "2012-10-17", "Statement": [statement]}});
        }
        (_, [field]) if field != "trust" => drop(item.as_object_mut().map(|fields| fields.remove(field))),
        _ => drop(content[section].as_object_mut().map(|items| items.remove(name))),
    }
}
