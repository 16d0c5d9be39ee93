//! The `[proxy.issuer.NAME]` sections.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// One `[proxy.issuer.NAME]` section.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerSettings {
    /// The `iss` claim of its tokens.
    pub url: String,
    /// PEM certificates to trust in place of the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    /// The public keys, for an issuer that the node cannot or should not contact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub jwks_file: Option<PathBuf>,
    /// The storage accounts whose roles may trust the issuer. Empty allows all.
    #[serde(default)]
    pub accounts: Vec<String>,
}
