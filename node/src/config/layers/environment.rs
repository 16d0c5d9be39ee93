//! Settings from environment variables.
//!
//! An operator's shell lacks the variables of a systemd unit. The server therefore saves its own for commands to read.
//! A server never reads them back.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, anyhow, ensure};
use serde::Deserialize;
use serde_json::json;
use toml::Value;

use super::entries::{Entries, Key, Origin, child, naming_fields};
use crate::config::data::write_secret;
use crate::config::settings::Settings;

/// Two underscores, because Kubernetes sets `KODIAK_PORT` and others for a Service named `kodiak`.
pub(super) const PREFIX: &str = "KODIAK__";
pub const FOLDERS: &str = "KODIAK_CONFIG_DIRS";
const SAVED: &str = "environment.json";
/// The keys that decide which other keys their table has.
const TAGS: [&str; 2] = ["driver", "kind"];

static IS_SERVER: AtomicBool = AtomicBool::new(false);

/// A process that will serve calls this before it reads any settings.
pub fn ignore_saved_environment() {
    IS_SERVER.store(true, Ordering::Relaxed);
}

/// The variables that carry settings.
#[derive(Clone, Default)]
pub struct Environment(BTreeMap<String, String>);

impl Environment {
    /// `config` is the path of `kodiak.toml`.
    pub fn read(config: &Path) -> Result<Environment> {
        let mut variables = if IS_SERVER.load(Ordering::Relaxed) { BTreeMap::new() } else { saved(config)? };
        for (name, value) in std::env::vars_os() {
            let Some(name) = name.to_str().filter(|name| name.starts_with(PREFIX) || *name == FOLDERS) else {
                continue;
            };
            let value = value.to_str().with_context(|| format!("{name} is not valid UTF-8"))?.trim();
            if name == FOLDERS {
                let folders = value.split(':').filter_map(|folder| std::path::absolute(folder).ok());
                variables.insert(name.into(), std::env::join_paths(folders)?.to_string_lossy().into_owned());
            } else if !is_service_link(name, value) {
                // Compose turns a missing variable into an empty one, which must not erase a password.
                ensure!(!value.is_empty(), "{name} is empty. Remove it, or write \"\" for an empty string");
                variables.insert(name.into(), value.into());
            }
        }
        Ok(Environment(variables))
    }

    pub fn folders(&self) -> Vec<PathBuf> {
        let names = self.0.get(FOLDERS).into_iter().flat_map(|list| list.split(':'));
        names.filter(|name| !name.is_empty()).map(PathBuf::from).collect()
    }

    pub fn unsaved(&self, config: &Path) -> Vec<String> {
        let saved = saved(config).unwrap_or_default();
        self.0.keys().filter(|name| saved.get(*name) != self.0.get(*name)).cloned().collect()
    }

    pub fn save(&self, config: &Path) -> Result<()> {
        let before = saved(config).ok();
        if before.as_ref() == Some(&self.0) {
            return Ok(());
        }
        for name in before.iter().flat_map(BTreeMap::keys).filter(|name| !self.0.contains_key(*name)) {
            tracing::warn!("{name} was set at the previous start, and no longer applies");
        }
        write_secret(&config.with_file_name(SAVED), &serde_json::to_vec_pretty(&self.0)?)
    }

    /// `known` holds the files' values.
    pub fn entries(&self, mut known: Entries) -> Result<Entries> {
        let mut variables: Vec<_> = self.0.iter().filter(|(name, _)| name.starts_with(PREFIX)).collect();
        // A table comes before its keys, and a tag before the others.
        variables.sort_by_key(|(name, _)| {
            (name.matches("__").count(), !TAGS.iter().any(|tag| name.to_lowercase().ends_with(tag)))
        });

        let mut entries = Entries::default();
        for (name, text) in variables {
            let origin = Origin::Variable(name.clone());
            let key = key_of(name, &known)?;
            let value = value_of(text, &expected_type(&key, &known)).with_context(|| origin.to_string())?;
            known.set(key.clone(), value.clone(), &origin);
            entries.set(key, value, &origin);
        }
        Ok(entries)
    }
}

fn saved(config: &Path) -> Result<BTreeMap<String, String>> {
    let file = config.with_file_name(SAVED);
    match std::fs::read(&file) {
        Ok(text) => serde_json::from_slice(&text)
            .map_err(|_| anyhow!("{} is damaged. Restart the node, or delete the file", file.display())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", file.display())),
    }
}

/// Whether Kubernetes has set the variable for a Service such as `kodiak--test`.
pub(super) fn is_service_link(name: &str, value: &str) -> bool {
    let last = name.rsplit("__").next().unwrap_or(name);
    ["_SERVICE_HOST", "_SERVICE_PORT"].iter().any(|part| last.contains(part))
        || last.ends_with("_PORT") && value.contains("://")
        || last.contains("_PORT_") && ["_TCP", "_UDP", "_SCTP"].iter().any(|part| last.contains(part))
}

/// A variable's name cannot spell `old-site`, so `OLD_SITE` also matches such a name in the files.
fn key_of(variable: &str, known: &Entries) -> Result<Key> {
    let spelling = |name: &str| name.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "_");
    let mut key = Key::new();
    for part in variable[PREFIX.len()..].split("__") {
        ensure!(!part.is_empty(), "{variable} names no setting: use {PREFIX}SECTION__KEY");
        let names = known.0.iter().filter_map(|entry| entry.key.strip_prefix(key.as_slice())?.first());
        let mut matching: Vec<&String> = names.filter(|name| spelling(name) == spelling(part)).collect();
        matching.dedup();
        ensure!(matching.len() < 2, "{variable} matches several names, {matching:?}: rename one");
        key.push(matching.pop().cloned().unwrap_or_else(|| part.to_lowercase()));
    }
    Ok(key)
}

/// What serde expects at `key`, such as "a boolean". It has no reflection, so this reads its error for a wrong value.
pub(super) fn expected_type(key: &[String], known: &Entries) -> String {
    let probe = |mut value: serde_json::Value| {
        for (depth, name) in key.iter().enumerate().rev() {
            if naming_fields(&key[..depth]).is_some() {
                value = json!([value]);
                continue;
            }
            value = json!({ name.as_str(): value });
            for tag in TAGS.into_iter().filter(|tag| *tag != name.as_str()) {
                if let Some(variant) = known.value(&child(&key[..depth], tag)) {
                    value[tag] = json!(variant);
                }
            }
        }
        let error = Settings::deserialize(value).err()?.to_string();
        Some(error.strip_prefix("invalid type")?.split_once(", expected ")?.1.to_owned())
    };
    probe(json!(true)).or_else(|| probe(json!(0.5))).unwrap_or_default()
}

/// Text stays text wherever the key takes it, so that a secret such as `1e5` or `true` is not changed.
pub(super) fn value_of(text: &str, expected: &str) -> Result<Value> {
    let literal = text.parse::<Value>().ok();
    if text == "\"\"" {
        Ok("".into())
    } else if expected.ends_with("string") || expected.ends_with("address") {
        Ok(text.into())
    } else if text.starts_with(['[', '{']) {
        literal.context("invalid TOML: write a list as [\"a\", \"b\"], and a table as { key = \"value\" }")
    } else if expected == "a sequence" {
        Ok(text.split(',').map(str::trim).filter(|item| !item.is_empty()).collect::<Vec<_>>().into())
    } else if let Ok(flag) = text.to_lowercase().parse::<bool>() {
        Ok(flag.into())
    } else {
        Ok(literal.unwrap_or_else(|| text.into()))
    }
}
