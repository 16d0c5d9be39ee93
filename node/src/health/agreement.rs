//! Whether the members of a cluster agree on their shared settings, and together have every role.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};
use kodiak_compute::ProcessRole;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::Facts;
use crate::config::roles::Role;
use crate::config::settings::Settings;
use crate::config::shared_address;
use crate::finding::{Code, Finding};
use crate::placement;

/// Keys that may differ inside a shared section.
const LOCAL_KEYS: [&str; 7] =
    ["listen", "public_url", "at_once", "master_key", "ca_file", "jwks_file", "tls_cacertfile"];

/// A digest of each shared setting that this node uses. Reads the key files.
pub fn digests(settings: &Settings) -> Result<BTreeMap<String, String>> {
    if settings.cluster.folder.is_none() {
        return Ok(BTreeMap::new());
    }

    let key = placement::key_bytes(settings)?;
    let values = shared(settings)?.into_iter().map(|(name, value)| (name.to_owned(), value));
    // Clients of the shared address keep their port when it moves.
    let ports = shared_address::listeners(settings).into_iter();
    let ports =
        ports.map(|(section, listen)| (format!("the port of {section}.listen"), json!(listen.port())));
    Ok(values.chain(ports).map(|(name, value)| (name, digest(key, &value))).collect())
}

/// The digest of `identity.key`, if other nodes can share it.
pub fn identity_key(settings: &Settings) -> Option<String> {
    let identity = settings.identity.as_ref().filter(|_| settings.database.url.is_some())?;
    Some(digest(placement::key_bytes(settings).ok()?, &json!(read_keys(&identity.master_key).ok()?)))
}

/// Without the placement key, a digest cannot be used to guess a password.
fn digest(placement_key: [u8; 32], value: &Value) -> String {
    let digest = Sha256::new().chain_update("shared setting").chain_update(placement_key);
    hex::encode(&digest.chain_update(value.to_string()).finalize()[..8])
}

/// The settings that make a result depend on which node serves the request or runs the job.
fn shared(settings: &Settings) -> Result<Vec<(&'static str, Value)>> {
    let proxy = &settings.proxy;
    let root_keys = proxy.encryption.root_key.as_deref().map(read_keys).transpose()?;
    let mut values = vec![
        ("the root key (proxy.encryption.root_key)", json!(root_keys)),
        ("proxy.encryption.always", json!(proxy.encryption.always)),
        ("proxy.s3.region", json!(proxy.s3.region)),
        ("proxy.s3.bucket_names", json!(proxy.s3.bucket_names)),
        ("proxy.lifecycle.day", json!(proxy.lifecycle.day)),
        ("[proxy.remote]", portable(json!(proxy.remotes))),
        ("[proxy.webhook]", portable(json!(proxy.webhooks))),
        ("[alerts]", portable(json!(settings.alerts))),
        ("storage.repair.reclaim_age", json!(settings.storage.repair.reclaim_age)),
    ];
    if settings.roles.has(Role::Proxy) {
        let users: BTreeSet<String> = settings.users.iter().map(|user| json!(user).to_string()).collect();
        values.extend([
            ("cluster.address", json!(settings.cluster.address)),
            ("[[user]]", json!(users)),
            ("[proxy.issuer]", portable(json!(proxy.issuers))),
            ("[proxy.keystone]", json!(proxy.keystone.as_ref().map(|keystone| &keystone.url))),
            ("[proxy.roles]", json!(proxy.roles)),
            ("proxy.token_life", json!(proxy.token_life)),
            ("proxy.s3.check_region", json!(proxy.s3.check_region)),
            ("proxy.encryption.customer_keys_over_http", json!(proxy.encryption.customer_keys_over_http)),
        ]);
    }
    if settings.database.url.is_some() && settings.uses_database() {
        if let Some(identity) = &settings.identity {
            let mut section = portable(json!(identity));
            section["server"] = Value::Null;
            values.push(("[identity]", section));
        }
        if settings.runs_volume_worker() {
            values.push(("[volume_storage_policy]", json!(settings.volume_storage_policy)));
        }
        if settings.runs_services() {
            values.push(("[chunks.store]", portable(json!(settings.chunks.stores))));
        }
    }
    Ok(values)
}

fn portable(value: Value) -> Value {
    let Value::Object(entries) = value else { return value };
    let shared =
        entries.into_iter().filter(|(key, value)| value.is_object() || !LOCAL_KEYS.contains(&key.as_str()));
    Value::Object(shared.map(|(key, value)| (key, portable(value))).collect())
}

/// The keys in a file, regardless of their order and of comments.
fn read_keys(file: &Path) -> Result<BTreeSet<String>> {
    let text = std::fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
    let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
    Ok(lines.filter(|line| !line.is_empty() && !line.starts_with('#')).map(str::to_lowercase).collect())
}

/// Compares only nodes of the same release, because a release can add keys to a section.
pub fn differences(nodes: &BTreeMap<String, Facts>) -> Vec<Finding> {
    let mut settings: BTreeMap<_, BTreeMap<&String, Vec<&str>>> = BTreeMap::new();
    for (node, facts) in nodes {
        for (name, digest) in &facts.settings {
            settings.entry((name, &facts.version)).or_default().entry(digest).or_default().push(node);
        }
    }

    let awaits_restart =
        nodes.values().flat_map(|facts| &facts.findings).any(|it| it.is(Code::RESTART_NEEDED));
    let advice = match awaits_restart {
        true => "Restart the nodes that need it first",
        false => "Correct kodiak.toml, or the file that it names, so that they are the same",
    };
    let mut findings = Vec::new();
    for ((name, _), groups) in settings.into_iter().filter(|(_, groups)| groups.len() > 1) {
        let mut groups: Vec<String> = groups.values().map(|nodes| nodes.join(", ")).collect();
        groups.sort();
        findings.push(
            Code::SETTINGS_DIFFER
                .finding(format!(
                    "Nodes disagree on {name}: one value on {}. {advice}.",
                    groups.join("; another on ")
                ))
                .about(name),
        );
    }
    findings
}

/// See [`Facts::roles`].
pub fn roles(settings: &Settings) -> BTreeMap<String, bool> {
    let mut roles = BTreeMap::new();
    if settings.cluster.folder.is_none() {
        return roles;
    }

    roles.insert("`proxy` in `roles`".into(), settings.roles.has(Role::Proxy));
    if settings.has_services() {
        roles.insert("`api` in `roles`".into(), settings.roles.has(Role::Api));
    }
    if settings.volume.is_some() {
        roles.insert("`volume` in `roles`".into(), settings.runs_volume_worker());
    }
    if settings.compute.is_some() {
        // Hypervisors are not listed, because they need not be members.
        use ProcessRole::{Api, Cert, Conductor, Consoleauth, Scheduler};
        for role in [Api, Scheduler, Conductor, Consoleauth, Cert] {
            roles
                .insert(format!("`{role:?}` in `compute.roles`").to_lowercase(), settings.runs_compute(role));
        }
    }
    roles
}

/// `nodes` must have every member.
pub fn missing_roles(nodes: &BTreeMap<String, Facts>) -> Vec<Finding> {
    let mut roles: BTreeMap<&String, bool> = BTreeMap::new();
    for (role, is_present) in nodes.values().flat_map(|facts| &facts.roles) {
        *roles.entry(role).or_default() |= *is_present;
    }
    roles.retain(|_, is_present| !*is_present);
    roles
        .keys()
        .map(|role| {
            Code::ROLE_MISSING.finding(format!("No node has {role}. Add it to one node.")).about(*role)
        })
        .collect()
}
