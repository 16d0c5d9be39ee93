//! The typed object API: what Swift and S3 have in common.

pub(crate) use kodiak_store::store::*;
pub use kodiak_store::store::{
    AdoptError, Amount, BucketNames, ByteStream, CleanupHold, CleanupHost, Collector, DEFAULT_BACKLOG,
    DELETE_MARKER, Deletion, DeliveryError, ENABLED, EncryptionSettings, EventSender, Finding, GarbageCursor,
    Inspection, KeyError, KeyVersion, LOCATION, LOCATION_MODE, LifecycleSettings, Location, Mode, MovePlan,
    MoveReport, NameCollision, NewObject, Nodes, OpenObject, Orphans, PARTS, Peer, PeerState, Placement,
    PlacementError, Precondition, ReadAffinity, ReaperSettings, SharedStore, SlowDevice, Staged, Store,
    StoreError, Testing, UPLOADS, Upload, VersionEntry, VersionMarker, VersionPage, VersionQuery, VersionRow,
    Versioning, Waits, Weakness, Webhook, Whose, WriteAffinity, Written, is_delete_marker, is_null,
    is_null_row,
};
