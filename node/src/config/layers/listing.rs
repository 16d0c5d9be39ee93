//! The effective settings as `kodiak config` prints them.

use anyhow::Result;
use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::Layers;
use super::entries::{Entries, Entry, Origin, dotted};
use crate::config::settings::Settings;
use crate::config::settings::units::keys::matches;

pub(super) const HIDDEN: &str = "(hidden)";
/// Secrets whose names do not show it. A Cinder driver's options can have any name.
const SECRETS: [&str; 6] = [
    "user.*.key",
    "database.url",
    "proxy.webhook.*.url",
    "alerts.webhook.url",
    "volume.backend.*.options",
    "volume.backend.*.options.*",
];

/// One setting. It holds no secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct Row {
    pub key: String,
    pub value: Value,
    pub source: String,
}

/// Every value of `settings`, including the defaults that are left out of a new `kodiak.toml`.
pub(crate) fn values(settings: &Settings) -> Result<Entries> {
    let proxy = &settings.proxy;
    let mut omitted = vec![
        ("roles".to_owned(), Value::try_from(&settings.roles)?),
        ("audit".into(), Value::try_from(&settings.audit)?),
        ("forwarding".into(), Value::try_from(&settings.forwarding)?),
        ("log.level".into(), settings.log.level.as_deref().unwrap_or("info").into()),
        ("volume_defaults.placement".into(), Value::try_from(settings.volume_defaults.placement)?),
        ("host.backend".into(), Value::try_from(settings.host.backend)?),
        ("cluster.ovn_failover".into(), settings.cluster.ovn_failover.into()),
        ("proxy.encryption".into(), Value::try_from(&proxy.encryption)?),
        ("proxy.lifecycle".into(), Value::try_from(proxy.lifecycle)?),
        ("proxy.s3.bucket_names".into(), Value::try_from(proxy.s3.bucket_names)?),
        ("proxy.s3.check_region".into(), proxy.s3.check_region.into()),
    ];
    for (name, remote) in &proxy.remotes {
        omitted.push((format!("proxy.remote.{name}.read_only"), remote.read_only.into()));
    }
    if let Some(compute) = &settings.compute {
        omitted.push(("compute.roles".into(), Value::try_from(&compute.roles)?));
    }

    let mut entries = Entries::of(Table::try_from(settings)?);
    for (key, value) in omitted {
        entries.set(key.split('.').map(str::to_owned).collect(), value, &Origin::Default);
    }
    entries.0.retain(|entry| !entry.value.is_table());
    Ok(entries)
}

impl Layers {
    /// Sorted by key. A value appears as it was written, with its unit.
    pub fn rows(&self) -> Result<Vec<Row>> {
        let mut entries = values(&self.settings()?)?;
        entries.merge(&self.merged());
        entries.0.sort_by(|first, second| first.key.cmp(&second.key));
        let row = |entry: &Entry| Row {
            key: dotted(&entry.key),
            value: if is_secret(entry) { HIDDEN.into() } else { entry.value.clone() },
            source: entry.origin.to_string(),
        };
        Ok(entries.0.iter().map(row).collect())
    }
}

pub(super) fn is_secret(entry: &Entry) -> bool {
    let path: Vec<&str> = entry.key.iter().map(String::as_str).collect();
    let name = path.last().copied().unwrap_or_default();
    let has_credentials = |text: &str| text.contains("://") && text.contains(['@', '?']);
    name.contains("secret")
        || ["password", "token"].contains(&name)
        || SECRETS.iter().any(|pattern| matches(pattern, &path))
        || has_credentials(&entry.value.to_string())
}
