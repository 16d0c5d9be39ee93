//! The typed object API: what Swift and S3 have in common.
//!
//! A write is an [`Upload`] (bytes in, nothing visible) and then [`Store::commit`]. A read is
//! [`Store::open`] and then [`OpenObject::read`]. Accounts and containers are directories.

mod accounts;
mod affinity;
mod blocks;
mod buckets;
mod commit;
mod directories;
mod download;
pub mod encryption;
mod erasure;
mod error;
mod events;
mod fence;
#[cfg(any(test, feature = "testing"))]
pub mod fixture;
mod free;
mod garbage;
mod handoff;
mod hedge;
mod iam;
mod integrity;
mod internal;
mod lifecycle;
mod listing;
mod locks;
mod md5;
mod missing_record;
mod moves;
mod names;
mod nearest;
mod object_lock;
mod open;
mod pair;
mod partial;
mod quorum;
pub mod quota;
mod readers;
mod reaper;
mod records;
mod register;
mod reserve;
mod rows;
mod settings;
mod shards;
mod slow;
pub mod transfer;
mod upgrade;
mod upload;
pub(crate) mod usage;
mod versions;
mod workers;
mod write_path;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::stream::BoxStream;
use kodiak_storage_api::fair::{FairSemaphore, cpu};
use kodiak_storage_api::{Clock, Map, ObjectRecord, Policies, PolicyIndex, Timestamp};
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

pub use accounts::{PARTS, UPLOADS};
pub use affinity::{ReadAffinity, WriteAffinity};
pub use buckets::has_policy;
pub use commit::written_at;
pub use encryption::{EncryptionSettings, KeyError, KeyVersion};
pub use error::StoreError;
pub use events::{
    Announced, ChangeError, Changed, DEFAULT_BACKLOG, DeliveryError, DestinationKind, Effect, EventAction,
    EventOrigin, EventRule, EventRules, EventSender, Notifications, Webhook,
};
pub use garbage::{COMPLETING, CleanupHold, CleanupHost, Collector, GarbageCursor, Orphans, PeerState};
#[doc(hidden)]
pub use iam::ADMIN_KEYS_RECORD;
pub use integrity::{Finding, Inspection};
pub use internal::AUDIT_ACCOUNT;
pub use kodiak_storage_api::{Nodes, Placement, PlacementError};
pub use lifecycle::LifecycleSettings;
pub use listing::go_on_after;
pub use moves::{
    Amount, DataLocation, MovePlan, MoveReport, Moves, Outcome as MoveOutcome, SERVICES_ACCOUNT, Stored,
    Target, Throttle, data_policy, is_movable_service_container,
};
pub use names::{AdoptError, BucketNames, NameCollision, is_user_account, valid_bucket_name};
pub use object_lock::{
    Bypass, DefaultRetention, LockChange, LockConfiguration, LockMode, ObjectLock, Period, Retention,
    has_object_lock, refuse_marker_type, refuse_suspension,
};
pub use open::{OpenObject, Payload};
pub use reaper::ReaperSettings;
pub use records::{LEASE, OUTLAST};
pub use settings::BucketSetting;
pub use shards::Whose;
pub use slow::SlowDevice;
pub use upgrade::Peer;
pub use upload::{Staged, Upload};
pub(crate) use versions::Removal;
pub use versions::{
    DELETE_MARKER, Deletion, ENABLED, Edited, HID_NOTHING, KeyState, LISTED_MODIFIED, LOCATION,
    LOCATION_MODE, Location, MAX_RETAINED, MODIFIED, Mode, Noncurrent, VersionEntry, VersionMarker,
    VersionPage, VersionQuery, VersionRow, Versioning, WhichVersion, Written, is_delete_marker, is_null,
    is_null_row, restored_at,
};
pub use workers::Waits;
pub use write_path::{Actor, Api, Internal, Prepared, Remove, Write, WriteError};

use accounts::Living;
use download::DownloadMemory;
use locks::KeyLocks;
use md5::Hashers;
use partial::UploadMemory;
use readers::Readers;
use records::Records;
use settings::SettingsCache;
use shards::Shards;
use upload::DataIds;

/// How long a request waits for a map that other nodes have already.
const MAP_PATIENCE: Duration = Duration::from_secs(2);
/// The maps that one step may try. A change of the policies makes several within milliseconds.
const MAP_ATTEMPTS: usize = 8;

/// What S3 appends to the ETag of a Swift large object. S3 clients take an ETag without a dash for the MD5
/// of the content.
pub const LARGE_ETAG_SUFFIX: &str = "-N";

/// What must hold of the current version for a write to happen; checked atomically with it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Precondition {
    /// Nothing.
    #[default]
    None,
    /// `If-None-Match: *`: there is no object.
    Absent,
    /// `If-Match`: there is an object with one of these ETags (`*`: any).
    Matches(Vec<String>),
    /// `If-None-Match` with ETags: there is no object with one of these.
    MatchesNone(Vec<String>),
    /// The newest version is exactly this one (the expirer's delete).
    Is(Timestamp),
}

impl Precondition {
    /// Whether it holds of what is there now; an expired object counts as absent but for [`Self::Is`].
    fn holds(&self, current: Option<&ObjectRecord>, now: u64) -> bool {
        let visible = current.filter(|record| !record.expired(now));
        let is = |etags: &[String]| {
            visible.is_some_and(|record| etags.iter().any(|etag| etag == "*" || has_etag(record, etag)))
        };
        match self {
            Precondition::None => true,
            Precondition::Absent => visible.is_none(),
            Precondition::Matches(etags) => is(etags),
            Precondition::MatchesNone(etags) => !is(etags),
            Precondition::Is(timestamp) => current.is_some_and(|record| record.timestamp == *timestamp),
        }
    }
}

/// Whether a client may know the object by this ETag. A static large object has its manifest's ETag and
/// that of its segments, which S3 shows with a suffix.
fn has_etag(record: &ObjectRecord, etag: &str) -> bool {
    // The listing fields, unlike the headers, are also in the link to a current version.
    let of_segments = record.listing.iter().find(|(name, _)| name == "slo_etag");
    let bare = etag.strip_suffix(LARGE_ETAG_SUFFIX).unwrap_or(etag);
    record.etag == etag || of_segments.is_some_and(|(_, quoted)| quoted.trim_matches('"') == bare)
}

/// Everything of a new object but its bytes.
#[derive(Clone, Debug, Default)]
pub struct NewObject {
    /// `Content-Type`.
    pub content_type: String,
    /// Stored headers (see [`ObjectRecord::headers`]).
    pub headers: Vec<(String, String)>,
    /// Extra fields of the listing row.
    pub listing: Vec<(String, String)>,
    /// Seconds since 1970 at which it ends.
    pub expires_at: Option<u64>,
    /// ETag to answer in place of the content's MD5 (S3 multipart).
    pub etag: Option<String>,
    /// When given (Swift's `X-Timestamp` of trusted callers); else the store's clock.
    pub timestamp: Option<Timestamp>,
}

impl NewObject {
    /// An internal record that deletes depend on, and that a full device therefore accepts.
    #[doc(hidden)]
    pub fn reserved() -> NewObject {
        NewObject { listing: vec![(ObjectRecord::RESERVED.into(), "true".into())], ..NewObject::default() }
    }
}

/// The coordinator of all reads and writes.
pub struct Store {
    /// Replaced as a whole when a ring changes.
    map: ArcSwap<Map>,
    /// Wakes those who wait for the next one.
    map_changed: Notify,
    clock: Arc<Clock>,
    locks: KeyLocks,
    /// Queues this process's changes of a versioned key, so that they do not conflict with each other.
    version_locks: KeyLocks,
    folds: versions::DeferredFolds,
    names: names::Names,
    records: Records,
    settings: SettingsCache,
    upgrade: upgrade::Gate,
    upload_memory: UploadMemory,
    download_memory: DownloadMemory,
    read_faults: Arc<erasure::ReadFaults>,
    slow_devices: parking_lot::Mutex<Vec<SlowDevice>>,
    encryption: encryption::EncryptionState,
    /// Their threads begin with the first upload that needs them.
    hashers: OnceLock<Hashers>,
    /// The threads that compute parity. More than one for each core would only take CPU time from other requests.
    encoders: FairSemaphore,
    readers: Arc<Readers>,
    recently_full: register::RecentlyFull,
    turns: register::Turns,
    shards: Shards,
    living: Living,
    events: events::Events,
    transfers: Option<Arc<dyn transfer::TransferHooks>>,
    moves: moves::Shared,
    brake: garbage::Brake,
    pub(crate) bucket_logs: crate::logging::Buffer,
    unlimited: quota::Unlimited,
    reaper: ArcSwap<ReaperSettings>,
    reaper_pace: reaper::Pace,
    lifecycle: ArcSwap<LifecycleSettings>,
    /// Stray containers are emptied one at a time.
    strays: Arc<Semaphore>,
    write_affinity: ArcSwap<WriteAffinity>,
    data_ids: DataIds,
    max_upload: Duration,
    weakness: Weakness,
}

/// What a store leaves out on purpose, to show that the simulation notices. Nothing but tests can set it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Weakness {
    /// Nothing.
    #[default]
    None,
    /// Half of the replicas pass for a majority.
    SmallQuorum,
    /// What is read is not written back.
    NoWriteBack,
    /// A refused write is tried again without finding out what has become of it.
    NoFence,
    /// A conditional write is not prepared.
    NoPrepare,
    /// A container counts as deleted where any replica has deleted it.
    MinorityDeletes,
    /// A listing's new bounds are not given to a majority before anybody goes by them.
    NoInstall,
    /// The rows of a listing's new part pass for moved before they are.
    EarlyArrival,
    /// A change of a container is acknowledged while others may still go by the old record.
    ShortLeases,
    /// A change of a container that has an older time than the record is acknowledged.
    LostChanges,
    /// The garbage collector does not ask for the objects that may have taken over the blocks of parts.
    NoHeirs,
}

/// What a test makes of a store.
#[derive(Clone, Copy, Debug)]
pub struct Testing {
    /// What it leaves out.
    pub weakness: Weakness,
    /// Its uploads have the identities that follow from this number.
    pub seed: Option<u64>,
    /// Uploads that take longer are refused.
    pub max_upload: Duration,
}

impl Default for Testing {
    fn default() -> Testing {
        Testing { weakness: Weakness::None, seed: None, max_upload: garbage::MAX_UPLOAD }
    }
}

/// A store to share.
pub type SharedStore = Arc<Store>;

/// A stream of an object's bytes; ends with an error rather than with wrong bytes.
pub type ByteStream = BoxStream<'static, Result<bytes::Bytes, StoreError>>;

impl Store {
    /// A store over these nodes. Its background workers begin with [`Store::run_workers`].
    pub fn new(
        placement: Placement,
        nodes: &Nodes,
        clock: Arc<Clock>,
    ) -> Result<SharedStore, PlacementError> {
        Store::build(placement, nodes, clock, Testing::default())
    }

    /// A store as a test wants it.
    #[cfg(feature = "testing")]
    pub fn for_test(
        placement: Placement,
        nodes: &Nodes,
        clock: Arc<Clock>,
        testing: Testing,
    ) -> Result<SharedStore, PlacementError> {
        Store::build(placement, nodes, clock, testing)
    }

    fn build(
        placement: Placement,
        nodes: &Nodes,
        clock: Arc<Clock>,
        testing: Testing,
    ) -> Result<SharedStore, PlacementError> {
        Ok(Arc::new(Store {
            map: ArcSwap::from_pointee(Map::new(placement, nodes)?),
            map_changed: Notify::new(),
            clock,
            locks: KeyLocks::new(),
            version_locks: KeyLocks::new(),
            folds: versions::DeferredFolds::default(),
            names: names::Names::default(),
            records: Records::new(),
            settings: SettingsCache::default(),
            upgrade: upgrade::Gate::default(),
            upload_memory: UploadMemory::default(),
            download_memory: DownloadMemory::default(),
            read_faults: Arc::default(),
            slow_devices: Default::default(),
            encryption: Default::default(),
            hashers: OnceLock::new(),
            encoders: FairSemaphore::new(cpu::cores()),
            readers: Arc::new(Readers::default()),
            recently_full: register::RecentlyFull::default(),
            turns: register::Turns::default(),
            shards: Shards::new(),
            living: Living::default(),
            events: events::Events::default(),
            transfers: transfer::new_hooks(),
            moves: Default::default(),
            brake: garbage::Brake::default(),
            bucket_logs: Default::default(),
            unlimited: quota::Unlimited::default(),
            reaper: ArcSwap::default(),
            reaper_pace: reaper::Pace::default(),
            lifecycle: ArcSwap::default(),
            strays: Arc::new(Semaphore::new(1)),
            write_affinity: ArcSwap::default(),
            data_ids: DataIds::new(testing.seed),
            max_upload: testing.max_upload,
            weakness: testing.weakness,
        }))
    }

    /// Goes on with other rings; what has begun with the old ones ends with them.
    pub fn set_placement(&self, placement: Placement, nodes: &Nodes) -> Result<(), PlacementError> {
        self.map.store(Arc::new(Map::new(placement, nodes)?));
        self.map_changed.notify_waiters();
        Ok(())
    }

    /// Waits until there is another map than `old`: nodes have refused what was placed by it, and with that this machine has
    /// heard of the newer one.
    async fn newer_map(&self, old: &Arc<Map>) -> Result<(), StoreError> {
        let come = async {
            loop {
                // Before the look, so that no change comes between.
                let changed = self.map_changed.notified();
                if !Arc::ptr_eq(&self.map.load(), old) {
                    return;
                }
                changed.await;
            }
        };
        timeout(MAP_PATIENCE, come).await.map_err(|_| StoreError::OldMap)
    }

    /// Runs a step that can be repeated, and runs it again with each newer map if nodes refuse the one that it used.
    async fn by_newest_map<T, A>(&self, act: impl Fn() -> A) -> Result<T, StoreError>
    where
        A: Future<Output = Result<T, StoreError>>,
    {
        for _ in 0..MAP_ATTEMPTS {
            let map = self.map.load_full();
            match act().await {
                Err(StoreError::OldMap) => self.newer_map(&map).await?,
                done => return done,
            }
        }
        Err(StoreError::OldMap)
    }

    /// The map that is in force.
    pub fn current_map(&self) -> Arc<Map> {
        self.map.load_full()
    }

    /// Whether the policy's mode is `available`.
    pub fn is_available(&self, policy: PolicyIndex) -> bool {
        self.map().mode(policy).is_ok_and(|mode| mode == kodiak_storage_api::Mode::Available)
    }

    /// The storage policies.
    pub fn policies(&self) -> Arc<Policies> {
        self.map().policies().clone()
    }

    fn map(&self) -> arc_swap::Guard<Arc<Map>> {
        self.map.load()
    }

    /// The clock that orders this store's writes, to share.
    pub fn shared_clock(&self) -> Arc<Clock> {
        self.clock.clone()
    }

    /// The clock that orders this store's writes.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Seconds since 1970 now.
    pub fn now(&self) -> u64 {
        self.clock.wall_micros() / 1_000_000
    }

    /// Seconds since 1970 that have certainly passed, for deletions. It is 0 while the time is unconfirmed.
    #[doc(hidden)]
    pub fn confirmed_now(&self) -> u64 {
        self.clock.confirmed_micros() / 1_000_000
    }

    /// The time from which a relative expiry counts. A clock that may be slow must not shorten it.
    #[doc(hidden)]
    pub fn latest_now(&self) -> u64 {
        if self.confirmed_now() > 0 { self.now() } else { self.now().max(self.clock.last().seconds()) }
    }

    /// The time by which expired objects are hidden.
    pub(crate) fn expiry_now(&self) -> u64 {
        Some(self.confirmed_now()).filter(|now| *now > 0).unwrap_or_else(|| self.now())
    }
}
