//! The store's side of imports and replication. `kodiak-transfer` has the jobs.
//!
//! `marks` tells which buckets and records take part. `description`, `incoming` and `offer` describe versions from
//! another store. Reads and writes reach the jobs only through [`TransferHooks`].

mod description;
mod digest;
mod hooks;
mod incoming;
mod marks;
mod offer;
mod protection;

pub use description::{Description, ENCRYPTED, EXACT_TIME, PARTS, field, part_sizes, set, tags};
pub(crate) use digest::own_digest;
pub use digest::{Check, Digest, adds_up, digest, etag_parts};
pub(super) use hooks::new_hooks;
pub use hooks::{Boxed, Change, HooksFactory, TransferHooks, not_running};
pub(crate) use incoming::forget_origin;
pub use incoming::{IMPORT, Incoming, Listed, ORIGIN, REPLICA, original_time};
pub(crate) use marks::needs_versions;
pub use marks::{
    ACCOUNT, CHECKED, FINGERPRINT, IMPORT_SETTING, REPLICATION_SETTING, ROLE, STUB, has_replication,
    is_imported, is_importing, is_replica, is_stub, may_be_imported, optional, refuse_on_replica,
};
pub(crate) use offer::date_edit;
pub use offer::{EDITED, Offer, Outcome, REVISION, SENDER, entry_name, parse_entry, revision_of};
pub use protection::Protection;
