//! The `[proxy.website]` section.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use kodiak_proxy::s3::WebsiteSettings;
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};

use super::Settings;

/// The keys of [`WebsiteSettings`], and the custom host names.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct WebsiteSection {
    /// A bucket's website is served at `BUCKET.DOMAIN` for each of these.
    pub domains: Vec<String>,
    /// The bucket that each custom host name serves.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub hosts: BTreeMap<String, String>,
}

impl Default for WebsiteSection {
    fn default() -> WebsiteSection {
        WebsiteSection { domains: WebsiteSettings::default().domains, hosts: BTreeMap::new() }
    }
}

impl WebsiteSection {
    /// The settings of the S3 front end.
    pub fn front(&self) -> WebsiteSettings {
        WebsiteSettings { domains: self.domains.clone() }
    }
}

pub(super) fn check(settings: &Settings) -> Result<()> {
    let proxy = &settings.proxy;
    if let Err(why) = proxy.website.front().check(&proxy.s3.domains) {
        bail!("proxy.website.domains: {why}");
    }
    for (host, bucket) in &proxy.website.hosts {
        let is_name = matches!(ServerName::try_from(host.as_str()), Ok(ServerName::DnsName(_)));
        ensure!(
            is_name && *host == host.trim_end_matches('.').to_lowercase(),
            "proxy.website.hosts: {host:?} is not a lowercase host name without a scheme or port"
        );
        ensure!(
            !bucket.is_empty() && !bucket.contains('/'),
            "proxy.website.hosts: {host:?} must map to a bucket name, not {bucket:?}"
        );
        ensure!(
            !is_own_name(settings, host),
            "proxy.website.hosts: {host:?} is one of Kodiak's own names. Give the website a separate host name"
        );
    }
    Ok(())
}

/// A website under such a name would hide an API, or share cookies with the dashboard.
fn is_own_name(settings: &Settings, host: &str) -> bool {
    let proxy = &settings.proxy;
    let mut domains =
        proxy.s3.domains.iter().chain(&proxy.swift.storage_domains).chain(&proxy.website.domains);
    let mut peers = settings.cluster.peers.values().filter_map(|address| address.rsplit_once(':'));
    crate::config::tls_names::wanted(settings).contains(host)
        || domains.any(|domain| host.ends_with(&format!(".{}", domain.trim_matches('.').to_lowercase())))
        || peers.any(|(peer, _)| peer.eq_ignore_ascii_case(host))
}
