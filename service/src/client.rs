//! Asking others over HTTP.

use std::path::Path;
use std::time::Duration;

use crate::error::{Error, Result};

/// How long another service has for one answer.
const PATIENCE: Duration = Duration::from_secs(10);

/// A client that trusts the authorities in a PEM file, or those that the system trusts.
pub fn client(authorities: Option<&Path>) -> Result<reqwest::Client> {
    // Whoever was first has installed the same.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = || {
        reqwest::Client::builder()
            .timeout(PATIENCE)
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("kodiak/", env!("CARGO_PKG_VERSION")))
    };
    let client = match authorities {
        // A system without certificates, as small containers are, still asks others over plain HTTP.
        None => builder().build().or_else(|error| {
            tracing::warn!(%error, "outgoing HTTPS is unavailable: failed to load system CA certificates");
            builder().tls_certs_only([]).build()
        }),
        Some(file) => {
            let unusable = |error: &dyn std::fmt::Display| {
                Error::internal(format!("cannot use the certificates in {}: {error}", file.display()))
            };
            let pem = std::fs::read(file).map_err(|error| unusable(&error))?;
            let trusted = reqwest::Certificate::from_pem_bundle(&pem).map_err(|error| unusable(&error))?;
            builder().tls_certs_only(trusted).build()
        }
    };
    client.map_err(Error::internal)
}
