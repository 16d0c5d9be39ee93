//! Checks that every numeric key and address is classified, so that it accepts units or host names.

use super::schema;
use crate::config::settings::units::keys::{self, KEYS, Kind};

/// The numeric keys that have no unit of size or time.
const COUNTS: &[&str] = &[
    "*.server.max_connections",
    "alerts.mail.port",
    "checkpoint.keep",
    "chunks.at_once",
    "compute.cpu_allocation_ratio",
    "compute.disk_allocation_ratio",
    "compute.hosts.max_connections",
    "compute.ram_allocation_ratio",
    "database.connections",
    "database.copies",
    "identity.directories.*.page_size",
    "identity.password_policy.lockout_attempts",
    "identity.password_policy.unique_last",
    "identity.passwords.at_once",
    "identity.passwords.passes",
    "image.import.ports",
    "image.quotas.image_count_total",
    "image.quotas.image_count_uploading",
    "image.uploads",
    "metrics.buckets",
    "network.physical_networks.*.mtu",
    "network.physical_networks.*.vlans.*",
    "network.switches.*.port",
    "network.vnis.*",
    "proxy.lifecycle.rate",
    "proxy.listing_rows",
    "proxy.rate_limit.*.requests_per_second",
    "proxy.reaper.rate",
    "proxy.remote.*.max_backlog",
    "proxy.webhook.*.max_backlog",
    "queue.limit",
    "storage.repair.garbage_rate",
    "storage.repair.queue_rate",
    "storage.repair.reclaim_rate",
];

fn names(path: &str) -> Vec<&str> {
    path.split('.').collect()
}

/// The type of a size or duration, as the reference names it.
pub fn documented_type(path: &str) -> Option<String> {
    match keys::kind(&names(path))? {
        Kind::Size(unit) => Some(format!("size ({})", unit.name)),
        Kind::Rate => Some("rate (bytes/s)".to_owned()),
        Kind::Duration(unit) => Some(format!("duration ({})", unit.name)),
        Kind::Address => None,
    }
}

#[test]
fn every_numeric_key_and_address_is_classified() {
    let mut wrong = Vec::new();
    for (path, key) in schema::keys() {
        let is_count = COUNTS.iter().any(|pattern| keys::matches(pattern, &names(&path)));
        let base_type = key.kind.trim_end_matches(" list");
        let is_right = match keys::kind(&names(&path)) {
            Some(Kind::Address) => base_type == "address",
            Some(_) => base_type == "integer" && !is_count,
            None => base_type != "address" && is_count == matches!(base_type, "integer" | "number"),
        };
        if !is_right {
            wrong.push(format!("{path} ({})", key.kind));
        }
    }
    assert!(wrong.is_empty(), "list these in either KEYS (settings/units/keys.rs) or COUNTS: {wrong:#?}");
}

#[test]
fn every_classified_key_exists() {
    let paths: Vec<String> = schema::keys().into_keys().collect();
    for pattern in KEYS.iter().map(|(pattern, _)| pattern).chain(COUNTS) {
        assert!(paths.iter().any(|path| keys::matches(pattern, &names(path))), "no key matches {pattern}");
    }
}
