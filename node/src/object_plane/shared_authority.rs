//! Passes the local certificate authority of HTTPS to a joining node, so that clients trust one for the whole cluster.

use std::path::Path;

use anyhow::Result;
use kodiak_auth::Secret;
use serde::{Deserialize, Serialize};

use crate::config::settings::{Settings, TlsSettings};
use crate::config::{data, key_file};

const CERTIFICATE: &str = "tls/ca.crt";
const KEY: &str = "tls/ca.key";

#[derive(Serialize, Deserialize)]
pub struct SharedAuthority {
    certificate: String,
    key: Secret,
    names: Vec<String>,
    handshake_timeout: u64,
}

impl SharedAuthority {
    /// `None` unless Kodiak issues this node's certificate.
    pub fn of(settings: &Settings) -> Option<SharedAuthority> {
        let tls = settings.tls.as_ref()?;
        Some(SharedAuthority {
            certificate: std::fs::read_to_string(tls.ca_file.as_ref()?).ok()?,
            key: Secret::new(std::fs::read_to_string(tls.ca_key.as_ref()?).ok()?),
            names: tls.names.clone(),
            handshake_timeout: tls.handshake_timeout,
        })
    }

    /// Writes its files, and adds the `[tls]` section with which the new member issues its own certificate.
    pub fn adopt(self, folder: &Path, settings: &mut Settings) -> Result<()> {
        data::make_folder(&folder.join("tls"))?;
        key_file::adopt(&folder.join(KEY), self.key.expose())?;
        key_file::adopt(&folder.join(CERTIFICATE), &self.certificate)?;

        settings.tls = Some(TlsSettings {
            certificate: "tls/server.crt".into(),
            key: "tls/server.key".into(),
            ca_file: Some(CERTIFICATE.into()),
            ca_key: Some(KEY.into()),
            names: self.names,
            handshake_timeout: self.handshake_timeout,
        });
        Ok(())
    }
}
