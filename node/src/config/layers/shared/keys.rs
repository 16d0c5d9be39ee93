//! Which settings can be shared, and how an operator's input becomes an [`Edit`].

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use toml::Value;

use super::history::{Edit, History};
use crate::config::layers::entries::{Entries, Entry, Key, Origin, dotted};
use crate::config::layers::environment::{expected_type, value_of};
use crate::config::layers::files;
use crate::config::layers::listing::{HIDDEN, is_secret};
use crate::config::settings::units::keys::matches;

/// What output shows in place of a file's content.
pub const A_FILE: &str = "(a file)";

/// Missing on purpose: what a node needs to start or to be reached, what differs between nodes, and the delays that keep
/// data from being deleted too early.
pub const SHARED: &[&str] = &[
    "log.level",
    "alerts.name",
    "alerts.severity",
    "alerts.delay",
    "alerts.mail.*",
    "alerts.webhook.*",
    "proxy.remote.*.*",
    "proxy.issuer.*.*",
    "proxy.webhook.*.*",
    "proxy.rate_limit.*.*",
    "proxy.token_life",
    "proxy.listing_rows",
    "proxy.s3.region",
    "proxy.s3.domains",
    "proxy.swift.storage_domains",
    "proxy.website.domains",
    "proxy.website.hosts.*",
    "proxy.roles.*",
    "proxy.encryption.always",
    "proxy.encryption.customer_keys_over_http",
    "proxy.lifecycle.rate",
    "proxy.reaper.rate",
    "storage.compaction_rate",
    "storage.repair.rate",
    "storage.repair.audit_rate",
    "storage.repair.reclaim_rate",
    "storage.repair.garbage_rate",
    "storage.repair.queue_rate",
    "audit.*",
    "checkpoint.*",
    "identity.token_life",
    "identity.password_policy.*",
    "image.max_size",
    "image.max_virtual_size",
    "image.import.*",
    "image.quotas.*",
    "volume_defaults.placement",
    "compute.cpu_allocation_ratio",
    "compute.ram_allocation_ratio",
    "compute.disk_allocation_ratio",
    "compute.keep_deleted",
];

pub fn is_shareable(key: &[String]) -> bool {
    let path = Vec::from_iter(key.iter().map(String::as_str));
    SHARED.iter().any(|pattern| matches(pattern, &path))
}

/// The section that a node's own files must have for `key` to apply. A shared setting never starts a service.
pub fn required_section(key: &[String]) -> Option<&'static str> {
    match key.first()?.as_str() {
        "identity" | "checkpoint" => Some("identity"),
        "image" => Some("image"),
        "compute" => Some("compute"),
        _ => None,
    }
}

/// Whether the shared value of `key` is the content of a file. Nodes have no paths in common.
pub fn holds_file(key: &[String]) -> bool {
    is_shareable(key) && key.last().is_some_and(|name| ["ca_file", "jwks_file"].contains(&name.as_str()))
}

pub fn parse(text: &str) -> Result<Key> {
    // The text is not quoted, because a value may have taken the place of a key.
    let names = toml_edit::Key::parse(text).ok();
    let names = names.context("expected KEY VALUE, with a key such as log.level")?;
    Ok(names.iter().map(|name| name.get().to_owned()).collect())
}

/// Checks only the syntax. An error names the line, and quotes no secret.
pub fn parse_document(file: &Path, text: &str) -> Result<toml::Table> {
    Ok(files::parse(file, text)?.table())
}

/// A value as it may be printed.
pub fn shown(key: &str, text: &str) -> String {
    let entry = parse(key).ok().zip(text.parse().ok());
    match entry.map(|(key, value)| Entry { key, value, origin: Origin::Default }) {
        Some(entry) if holds_file(&entry.key) => A_FILE.to_owned(),
        Some(entry) if !is_secret(&entry) => text.to_owned(),
        _ => HIDDEN.to_owned(),
    }
}

/// The values of a TOML document, and then those of `pairs`: a key, its value, the next key and so on.
pub fn entries(document: Option<&str>, pairs: &[String]) -> Result<Vec<(Key, Value)>> {
    let mut entries = files::parse(Path::new("the settings"), document.unwrap_or_default())?;
    for pair in pairs.chunks(2) {
        let [key, text] = pair else { bail!("each key needs a value: kodiak config set KEY VALUE") };
        let key = parse(key)?;
        let value = typed(&key, text)?;
        entries.set(key, value, &Origin::Default);
    }
    // Only an empty section is a table here. A named one, such as a remote, is incomplete.
    let is_heading = |entry: &Entry| {
        let prefix = format!("{}.", dotted(&entry.key));
        entry.value.is_table() && SHARED.iter().any(|pattern| pattern.starts_with(&prefix))
    };
    let values = entries.0.into_iter().filter(|entry| !is_heading(entry));
    Ok(values.map(|entry| (entry.key, entry.value)).collect())
}

fn typed(key: &[String], text: &str) -> Result<Value> {
    let expected = expected_type(key, &Entries::default());
    if holds_file(key) {
        return Ok(text.into());
    }
    if expected != "a sequence" || text.starts_with('[') {
        return value_of(text, &expected);
    }

    let has_numbers = key.last().is_some_and(|name| name == "ports");
    let item = |item: &str| item.parse::<i64>().ok().filter(|_| has_numbers).map_or(item.into(), Value::from);
    Ok(Value::Array(text.split([',', '\n']).map(str::trim).filter(|it| !it.is_empty()).map(item).collect()))
}

fn has_control_characters(value: &Value) -> bool {
    match value {
        Value::String(text) => text.contains(char::is_control),
        Value::Array(items) => items.iter().any(has_control_characters),
        _ => false,
    }
}

pub fn setting(entries: Vec<(Key, Value)>) -> Result<Edit> {
    ensure!(!entries.is_empty(), "no setting was given. Example: kodiak config set log.level debug");
    let mut edit = Edit::new();
    for (key, value) in entries {
        let name = dotted(&key);
        ensure!(!value.is_table(), "the section {name} has no settings");
        ensure!(is_shareable(&key), "{}", refusal(&name));
        ensure!(
            holds_file(&key) || !has_control_characters(&value),
            "the value of {name} has a line break or another control character"
        );
        ensure!(
            !name.starts_with("image.quotas.") || value.as_integer().is_none_or(|limit| limit >= -1),
            "{name} is negative: use -1 for no limit"
        );
        ensure!(
            !holds_file(&key) || value.as_str().is_some_and(|text| text.contains(['\n', '{'])),
            "{name} takes the content of the file, not its path. `kodiak config set` reads the file for you"
        );
        ensure!(value.as_str() != Some(HIDDEN), "the value of {name} is {HIDDEN}. Give the real one");
        edit.insert(name, Some(value.to_string()));
    }
    Ok(edit)
}

fn refusal(name: &str) -> String {
    if name.starts_with("proxy.website.hosts.") {
        return format!(
            "{name} needs quotes around the host name: 'proxy.website.hosts.\"www.example.com\"'"
        );
    }
    let similar = SHARED.iter().find(|key| strsim::damerau_levenshtein(key, name) <= 2);
    let hint = similar.map(|key| format!(" Did you mean {key}?")).unwrap_or_default();
    format!(
        "{name} is not a shared setting.{hint} `kodiak config set --help` lists those. Any other belongs in each node's \
         own files"
    )
}

/// Each of `names` is a key or a section.
pub fn unsetting(history: &History, names: &[String]) -> Result<Edit> {
    let mut edit = Edit::new();
    for name in names {
        let section = parse(name)?;
        let mut found = history.values();
        found.retain(|key, _| parse(key).is_ok_and(|key| key.starts_with(&section)));
        ensure!(
            !found.is_empty(),
            "{name} has no shared value. `kodiak config get {name}` shows where each node has it from"
        );
        edit.extend(found.into_keys().map(|key| (key.to_owned(), None)));
    }
    Ok(edit)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(words: &[&str]) -> Result<Edit> {
        setting(entries(None, &Vec::from_iter(words.iter().map(|word| (*word).to_owned())))?)
    }

    #[test]
    fn a_value_gets_the_type_of_its_key() {
        for (key, typed, stored) in [
            ("proxy.remote.old.secret_key", "1e5", "\"1e5\""),
            ("proxy.remote.old.read_only", "TRUE", "true"),
            ("proxy.remote.old.accounts", "AUTH_a, AUTH_b", "[\"AUTH_a\", \"AUTH_b\"]"),
            ("proxy.remote.old.accounts", "AUTH_a\r\n7", "[\"AUTH_a\", \"7\"]"),
            ("image.import.ports", "80,8080", "[80, 8080]"),
            ("proxy.token_life", "2h", "\"2h\""),
            ("image.quotas.image_count_total", "-1", "-1"),
            ("proxy.website.hosts.\"www.example.com\"", "7", "\"7\""),
        ] {
            assert_eq!(set(&[key, typed]).unwrap()[key].as_deref(), Some(stored));
        }
    }

    #[test]
    fn what_a_node_needs_to_start_or_to_keep_data_is_refused() {
        for key in [
            "cluster.placement_key",
            "proxy.listen",
            "proxy.encryption.root_key",
            "proxy.lifecycle.day",
            "storage.repair.reclaim_age",
            "database.url",
            "identity.master_key",
            "tls.certificate",
            "user.\"kodiak:admin\".key",
        ] {
            assert!(set(&[key, "1"]).unwrap_err().to_string().contains("is not a shared setting"), "{key}");
        }
    }

    #[test]
    fn a_misplaced_secret_is_not_quoted() {
        for words in [&["proxy.remote.old.secret_key=hunter2"][..], &["hunter2/+", "x"], &["hunter2"]] {
            assert!(!format!("{:#}", set(words).unwrap_err()).contains("hunter2"));
        }
    }
}
