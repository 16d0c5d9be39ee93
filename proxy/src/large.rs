//! Objects whose bytes are those of other objects: Swift's large objects, static (SLO) and dynamic (DLO),
//! and symlinks.

pub(crate) use kodiak_store::large::*;
pub use kodiak_store::large::{
    Access, DYNAMIC, Large, MAX_MANIFEST, ManifestEntry, STATIC, Segment, Segments, entries_etag,
    is_manifest, open, parse, symlink, whole,
};
