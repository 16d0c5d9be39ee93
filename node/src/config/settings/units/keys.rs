//! The keys that are sizes, durations or addresses, with the unit of each.

use super::quantity::{BYTES, DAYS, GIB, KIB, MIB, MILLISECONDS, SECONDS, Unit};

/// What a key's value means.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Size(Unit),
    /// Bytes per second.
    Rate,
    Duration(Unit),
    Address,
}

/// `*` stands for any one name. A test fails if a numeric key is neither here nor in its list of counts.
pub const KEYS: &[(&str, Kind)] = &[
    ("*.listen", Kind::Address),
    ("*.server.drain", Kind::Duration(SECONDS)),
    ("*.server.header_timeout", Kind::Duration(SECONDS)),
    ("*.server.max_body", Kind::Size(BYTES)),
    ("*.server.request_timeout", Kind::Duration(SECONDS)),
    ("admin_key.overlap", Kind::Duration(SECONDS)),
    ("alerts.delay", Kind::Duration(SECONDS)),
    ("audit.bucket_log_interval", Kind::Duration(SECONDS)),
    ("audit.retention", Kind::Duration(SECONDS)),
    ("checkpoint.every", Kind::Duration(SECONDS)),
    ("checkpoint.verify_every", Kind::Duration(SECONDS)),
    ("chunks.free_after", Kind::Duration(SECONDS)),
    ("chunks.memory", Kind::Size(BYTES)),
    ("chunks.size", Kind::Size(BYTES)),
    ("cluster.catch_up_timeout", Kind::Duration(SECONDS)),
    ("cluster.shutdown_delay", Kind::Duration(SECONDS)),
    ("compute.console.listen", Kind::Address),
    ("compute.console.token_lifetime", Kind::Duration(SECONDS)),
    ("compute.host_timeout", Kind::Duration(SECONDS)),
    ("compute.hosts.listen", Kind::Address),
    ("compute.keep_deleted", Kind::Duration(DAYS)),
    ("compute.reserved_memory", Kind::Size(MIB)),
    ("dashboard.part_size", Kind::Size(BYTES)),
    ("database.copy_every", Kind::Duration(SECONDS)),
    ("host.openflow.controller", Kind::Address),
    ("identity.directories.*.refresh", Kind::Duration(SECONDS)),
    ("identity.key_life", Kind::Duration(SECONDS)),
    ("identity.password_policy.expires_days", Kind::Duration(DAYS)),
    ("identity.password_policy.inactive_days", Kind::Duration(DAYS)),
    ("identity.password_policy.lockout_duration", Kind::Duration(SECONDS)),
    ("identity.password_policy.minimum_age_days", Kind::Duration(DAYS)),
    ("identity.passwords.memory", Kind::Size(KIB)),
    ("identity.token_life", Kind::Duration(SECONDS)),
    ("image.cache.size", Kind::Size(BYTES)),
    ("image.max_size", Kind::Size(BYTES)),
    ("image.max_virtual_size", Kind::Size(BYTES)),
    ("image.nbd", Kind::Address),
    ("image.quotas.image_size_total", Kind::Size(MIB)),
    ("image.quotas.image_stage_total", Kind::Size(MIB)),
    ("network.reconcile_every", Kind::Duration(SECONDS)),
    ("proxy.keystone.remember", Kind::Duration(SECONDS)),
    ("proxy.lifecycle.day", Kind::Duration(SECONDS)),
    ("proxy.rate_limit.*.bytes_per_second", Kind::Rate),
    ("proxy.reaper.delay", Kind::Duration(SECONDS)),
    ("proxy.reaper.recent", Kind::Duration(SECONDS)),
    ("proxy.server.body_timeout", Kind::Duration(SECONDS)),
    ("proxy.server.slow_request_ms", Kind::Duration(MILLISECONDS)),
    ("proxy.token_life", Kind::Duration(SECONDS)),
    ("queue.keep", Kind::Duration(DAYS)),
    ("queue.lease", Kind::Duration(SECONDS)),
    ("storage.allocate_step", Kind::Size(BYTES)),
    ("storage.checkpoint_bytes", Kind::Size(BYTES)),
    ("storage.compaction_interval", Kind::Duration(SECONDS)),
    ("storage.compaction_rate", Kind::Rate),
    ("storage.index_buffers", Kind::Size(BYTES)),
    ("storage.index_cache", Kind::Size(BYTES)),
    ("storage.repair.audit_rate", Kind::Rate),
    ("storage.repair.free_after", Kind::Duration(SECONDS)),
    ("storage.repair.interval", Kind::Duration(SECONDS)),
    ("storage.repair.quiet", Kind::Duration(SECONDS)),
    ("storage.repair.rate", Kind::Rate),
    ("storage.repair.reclaim_age", Kind::Duration(SECONDS)),
    ("storage.reserve", Kind::Size(BYTES)),
    ("storage.volume_size", Kind::Size(BYTES)),
    ("tls.handshake_timeout", Kind::Duration(SECONDS)),
    ("volume.backend.*.capacity", Kind::Size(GIB)),
];

/// The kind of the key at `path`; `None` for counts, names, paths and unknown keys.
pub fn kind(path: &[&str]) -> Option<Kind> {
    KEYS.iter().find(|(pattern, _)| matches(pattern, path)).map(|(_, kind)| *kind)
}

/// Whether a dotted pattern of [`KEYS`] describes `path`.
pub fn matches(pattern: &str, path: &[&str]) -> bool {
    pattern.split('.').count() == path.len()
        && pattern.split('.').zip(path).all(|(expected, name)| expected == "*" || expected == *name)
}
