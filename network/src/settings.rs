//! The `[network]` section of the configuration.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use kodiak_service::serve::ServerSettings;
use serde::{Deserialize, Serialize};

/// The `[network]` section.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// The address of the API. Default 127.0.0.1:9696.
    pub listen: SocketAddr,
    /// The URL that clients use, without `/v2.0`, if the API is behind a load balancer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_url: Option<String>,
    /// Seconds between full comparisons of OVN with the database, at least 1. Default 300.
    pub reconcile_every: std::num::NonZeroU32,
    /// Limits of the listener.
    pub server: ServerSettings,
    /// Overrides for the rules in `network/src/policy.toml`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub policy: BTreeMap<String, String>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            listen: (Ipv4Addr::LOCALHOST, 9696).into(),
            public_url: None,
            reconcile_every: std::num::NonZeroU32::MIN.saturating_add(299),
            server: ServerSettings::default(),
            policy: BTreeMap::new(),
        }
    }
}
