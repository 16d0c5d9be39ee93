//! Refuses shared values that would break a service on every node at once.
//!
//! A node's own files may have them, because a configuration that a release accepted must keep loading.

use std::net::IpAddr;

use anyhow::{Result, bail, ensure};

use crate::config::settings::Settings;
use crate::config::{public_name, tls_names};

const TOKEN_LIFETIMES: std::ops::RangeInclusive<u64> = 60..=366 * 86_400;
const MAX_REGION: usize = 64;

/// Checks the value of `key` in `settings`. `own` are the node's settings without the shared ones.
pub(super) fn check(key: &str, settings: &Settings, own: &Settings) -> Result<()> {
    let Settings { proxy, storage, .. } = settings;
    let repair = &storage.repair;
    let positive = |rate: u64| {
        ensure!(rate > 0, "{key} must be positive");
        Ok(())
    };
    match key {
        "proxy.token_life" => check_lifetime(key, proxy.token_life),
        "identity.token_life" => {
            settings.identity.iter().try_for_each(|it| check_lifetime(key, it.token_life))
        }
        "proxy.s3.region" => check_region(&proxy.s3.region),
        "proxy.s3.domains" => check_domains(key, &proxy.s3.domains, own),
        "proxy.swift.storage_domains" => check_domains(key, &proxy.swift.storage_domains, own),
        "proxy.website.domains" => check_domains(key, &proxy.website.domains, own),
        "proxy.reaper.rate" => positive(proxy.reaper.rate),
        "storage.repair.rate" => positive(repair.rate),
        "storage.repair.audit_rate" => positive(repair.audit_rate),
        "storage.repair.reclaim_rate" => positive(repair.reclaim_rate),
        "storage.repair.garbage_rate" => positive(repair.garbage_rate),
        "storage.repair.queue_rate" => positive(repair.queue_rate),
        _ => Ok(()),
    }
}

fn check_lifetime(key: &str, seconds: u64) -> Result<()> {
    ensure!(TOKEN_LIFETIMES.contains(&seconds), "{key} is {seconds} seconds: use one minute to one year");
    Ok(())
}

fn check_region(region: &str) -> Result<()> {
    let is_plain = region.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    ensure!(
        is_plain && (1..=MAX_REGION).contains(&region.len()),
        "proxy.s3.region is {region:?}: use 1 to {MAX_REGION} letters, digits, '-', '_' or '.'"
    );
    Ok(())
}

fn check_domains(key: &str, domains: &[String], own: &Settings) -> Result<()> {
    let names = tls_names::wanted(own);
    let proxy = &own.proxy;
    let own_domains =
        proxy.s3.domains.iter().chain(&proxy.swift.storage_domains).chain(&proxy.website.domains);
    let is_host =
        |name: &&String| !name.starts_with('*') && !own_domains.clone().any(|domain| domain == *name);
    for domain in domains {
        let parsed = public_name::parse(domain.trim_matches('.')).ok();
        let Some(parsed) = parsed.filter(|name| name.parse::<IpAddr>().is_err()) else {
            bail!(
                "{key} has {domain:?}: use a domain such as s3.example.com, without a scheme, port or wildcard"
            );
        };
        if let Some(name) = names.iter().filter(is_host).find(|name| name.ends_with(&format!(".{parsed}"))) {
            bail!(
                "{key} has {domain:?}, so requests for this node's name {name} would go to a bucket. Use another domain"
            );
        }
    }
    Ok(())
}
