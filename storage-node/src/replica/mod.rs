//! Per-device replica state that repair works from: digests, complete partitions, audits and quarantine.

pub(crate) mod audit;
pub(crate) mod courtesy;
mod cuts;
pub(crate) mod digests;
pub(crate) mod forget;
pub(crate) mod held;
pub(crate) mod log_order;
pub(crate) mod position;
pub(crate) mod quarantine;
pub(crate) mod rollback;
pub(crate) mod trees;
mod usage;
