//! Certificates that have expired, or will soon.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result};
use kodiak_listener::Tls;
use time::{Duration, OffsetDateTime};
use x509_parser::pem::Pem;

use crate::config::settings::Settings;
use crate::finding::{Code, Finding};

/// Two weeks leave time to repair a renewal that has failed.
const HTTPS_WARNING: Duration = Duration::days(14);
/// A node renews its cluster certificate ten days before it expires.
const NODE_WARNING: Duration = Duration::days(7);
/// A new authority must reach every node or client.
const AUTHORITY_WARNING: Duration = Duration::days(90);

/// The findings of this node. Reads files.
pub fn check(settings: &Settings, tls: Option<&Tls>) -> Vec<Finding> {
    let mut files = Vec::new();
    if let Some(home) = &settings.cluster.folder {
        files.push(("its saved cluster certificate", home.join("node.pem"), NODE_WARNING));
        files.push(("the cluster's certificate authority", home.join("ca.pem"), AUTHORITY_WARNING));
    }
    let local_authority = settings.tls.as_ref().filter(|tls| tls.ca_key.is_some());
    if let Some(file) = local_authority.and_then(|tls| tls.ca_file.clone()) {
        files.push(("its HTTPS certificate authority", file, AUTHORITY_WARNING));
    }

    let mut findings = Vec::from_iter(tls.and_then(|tls| check_https(settings, tls)));
    for (name, file, period) in files {
        findings.extend(match read_validity(&file) {
            Ok(validity) => warning(name, validity.end, period),
            Err(error) => {
                Some(Code::STATE_UNKNOWN.finding(format!("cannot read {}: {error:#}", file.display())))
            }
        });
    }
    findings
}

/// Checks the certificate that clients get, which is not the file until the node has reloaded it.
fn check_https(settings: &Settings, tls: &Tls) -> Option<Finding> {
    let expiry = OffsetDateTime::from_unix_timestamp(tls.expires()).ok()?;
    // A short-lived certificate is usually renewed when a third of its life is left.
    let validity = read_validity(&settings.tls.as_ref()?.certificate);
    let period = validity.map_or(HTTPS_WARNING, |it| HTTPS_WARNING.min((it.end - it.start) / 4_u32));
    let finding = warning("its HTTPS certificate", expiry, period)?;
    let has_expired = expiry < OffsetDateTime::now_utc();
    Some(if has_expired { Code::CERTIFICATE_EXPIRED.finding(finding.message) } else { finding })
}

fn warning(name: &str, expiry: OffsetDateTime, period: Duration) -> Option<Finding> {
    let left = expiry - OffsetDateTime::now_utc();
    let verb = if left.is_negative() { "expired" } else { "expires" };
    (left < period).then(|| {
        Code::CERTIFICATE_EXPIRING
            .finding(format!("{name} {verb} on {}. Renew it", expiry.date()))
            .about(name)
    })
}

fn read_validity(file: &Path) -> Result<Range<OffsetDateTime>> {
    let bytes = std::fs::read(file)?;
    let pem = Pem::iter_from_buffer(&bytes).next().context("it has no certificate")??;
    let validity = pem.parse_x509()?.validity().clone();
    Ok(validity.not_before.to_datetime()..validity.not_after.to_datetime())
}
