//! The settings of the lifecycle job, and the choice of the node that scans a bucket.

use std::sync::Arc;

use kodiak_storage_api::Health;
use serde::{Deserialize, Serialize};

use super::Store;

/// Settings of the job that applies lifecycle rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LifecycleSettings {
    /// Seconds that count as one day in lifecycle rules. Shorten it only for tests. Default 86,400.
    pub day: u64,
    /// Versions and uploads that this node checks or deletes per second. Default 500.
    pub rate: u64,
}

impl Default for LifecycleSettings {
    fn default() -> LifecycleSettings {
        LifecycleSettings { day: 24 * 3600, rate: 500 }
    }
}

impl LifecycleSettings {
    /// Whether the section can be left out of a configuration file.
    pub fn is_default(&self) -> bool {
        *self == LifecycleSettings::default()
    }
}

impl Store {
    /// Sets the length of a day and the rate limit. Call it before the lifecycle job starts.
    pub fn set_lifecycle(&self, settings: LifecycleSettings) {
        self.lifecycle.store(Arc::new(LifecycleSettings { day: settings.day.max(1), ..settings }));
    }

    #[doc(hidden)]
    pub fn lifecycle_settings(&self) -> LifecycleSettings {
        **self.lifecycle.load()
    }

    /// A bucket is scanned by the first live node that holds its record. Two scans at once only duplicate work.
    #[doc(hidden)]
    pub fn scans(&self, bucket: &str) -> bool {
        let map = self.map();
        let replicas = map.container_replicas(map.container(bucket));
        let live =
            replicas.iter().map(|replica| replica.node.health()).find(|health| *health != Health::Down);
        live == Some(Health::Local)
    }
}
