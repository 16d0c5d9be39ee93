//! The volume settings that the members of a cluster have in common.

use std::collections::BTreeMap;

use kodiak_volume::BackendSettings;

use crate::config::settings::Settings;

/// The capacity of a cluster's default back end, in GiB.
pub const SHARED_CAPACITY: u64 = 10_240;

pub(crate) fn is_shared(backend: &BackendSettings) -> bool {
    matches!(backend, BackendSettings::Object { .. })
}

/// The name for a back end in the object store, if there is none yet.
fn missing_name(own: &kodiak_volume::Settings) -> Option<&'static str> {
    let name = if own.backends.contains_key("store") { "cluster-store" } else { "store" };
    (!own.backends.values().any(is_shared)).then_some(name)
}

/// The name of the `object` back end that other members will have and this node lacks.
pub fn missing_shared_backend(settings: &Settings) -> Option<&'static str> {
    missing_name(settings.volume.as_ref()?)
}

/// What another member can copy of a node's settings: no local storage, and at least one back end in the object store.
pub fn cluster_wide(own: &kodiak_volume::Settings) -> kodiak_volume::Settings {
    let mut backends: BTreeMap<String, BackendSettings> = own.backends.clone();
    backends.retain(|_, backend| is_shared(backend));
    backends.extend(
        missing_name(own)
            .map(|name| (name.to_owned(), BackendSettings::Object { capacity: SHARED_CAPACITY })),
    );
    let kodiak_volume::Settings { host, exports, .. } = Default::default();
    kodiak_volume::Settings { host, exports, backends, iscsi: None, ..own.clone() }
}
