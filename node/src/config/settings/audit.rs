//! The `[audit]` section.

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

const DAY: u64 = 86_400;

/// The `[audit]` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditSettings {
    /// Whether this node records entries. Bucket logging does not depend on it.
    pub enabled: bool,
    /// Seconds for which new entries are kept.
    pub retention: u64,
    /// Seconds between deliveries of bucket logs.
    pub bucket_log_interval: u64,
}

impl Default for AuditSettings {
    fn default() -> AuditSettings {
        AuditSettings { enabled: true, retention: 90 * DAY, bucket_log_interval: 60 }
    }
}

impl AuditSettings {
    pub fn is_default(&self) -> bool {
        *self == AuditSettings::default()
    }

    pub fn check(&self) -> Result<()> {
        ensure!(
            (1..=36_500 * DAY).contains(&self.retention),
            "audit.retention must be between 1 second and 36500 days"
        );
        ensure!(
            (1..=DAY).contains(&self.bucket_log_interval),
            "audit.bucket_log_interval must be between 1 second and 1 day"
        );
        Ok(())
    }
}
