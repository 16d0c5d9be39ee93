//! Enrolment tokens: `kodiakhost1-`, then JSON in URL-safe base64.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Error, Result};
use serde::{Deserialize, Serialize};

const PREFIX: &str = "kodiakhost1-";

/// Lets one host find the control plane, verify it and join once. It is a secret until then.
#[derive(Clone, Serialize, Deserialize)]
pub struct HostToken {
    /// The name that the host gets.
    pub name: String,
    /// The gateways to try, as `HOST:PORT`.
    pub gateways: Vec<String>,
    /// When the control plane stops accepting it.
    pub expires_at: Timestamp,
    /// The digest of the authority's certificate.
    pub(super) authority: String,
    pub(super) secret: String,
}

impl HostToken {
    /// The text for `kodiak host join`.
    pub fn text(&self) -> String {
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).unwrap_or_default()))
    }
}

impl FromStr for HostToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<HostToken> {
        let bytes = text.trim().strip_prefix(PREFIX).and_then(|encoded| URL_SAFE_NO_PAD.decode(encoded).ok());
        let token = bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        token.ok_or_else(|| {
            Error::invalid("Invalid host token. Pass the complete token from `kodiak host token`.")
        })
    }
}

impl fmt::Debug for HostToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "token of host {}", self.name)
    }
}
