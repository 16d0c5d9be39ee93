//! How far a device's index has caught up with the logs of the node's other devices.
//!
//! An object's log record also carries its listing entry, and the container may be on another device. That
//! device's index then depends on a foreign log, its *source*. Each device records this in
//! `listing-sources.json`, so that devices can checkpoint, fail and return independently:
//!
//! | field of a source | meaning |
//! | --- | --- |
//! | `position` | The flushed index has the entries before this position in the source's log. |
//! | `entries` | `none`: a rebuild needs none. `flushed`: all are flushed. `unflushed`: some may not be. |
//!
//! `unflushed` is durable before an entry is acknowledged. If such a source cannot be replayed, the device
//! knows that its container listings may be incomplete, and does not serve them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use kodiak_storage_api::{NodeError, checked_json};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};

use crate::engine::fault::{self, StateFile};
use crate::engine::folder::Folder;
use crate::engine::log_identity::LogId;
use crate::engine::recover::Checkpoint;

const FILE: &str = "listing-sources.json";
const FORMAT: u32 = 1;

/// The file does not say `unflushed`, so the next entry must update it first.
const CLEAN: u8 = 0;
/// No entry has arrived since a flush began.
const FLUSHING: u8 = 1;
const DIRTY: u8 = 2;

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Entries {
    None,
    Flushed,
    Unflushed,
}

#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq)]
struct Source {
    position: Checkpoint,
    entries: Entries,
}

#[derive(Serialize, Deserialize, Clone, PartialEq, Eq)]
struct Stored {
    format: u32,
    /// This device's log. Releases up to 0.4.0 leave it out.
    #[serde(default)]
    log: Option<LogId>,
    /// By device name. Devices that are no longer configured stay, in case they return.
    sources: BTreeMap<String, Source>,
}

/// What is kept in memory about one other device.
struct Peer {
    name: String,
    /// [`CLEAN`], [`FLUSHING`] or [`DIRTY`].
    flush: AtomicU8,
    /// Its log was not replayed into this index since the index was opened.
    pending: AtomicBool,
}

impl Peer {
    fn is_awaited(&self) -> bool {
        self.pending.load(Ordering::Acquire) && self.flush.load(Ordering::Acquire) != CLEAN
    }
}

struct State {
    current: Stored,
    saved: Option<Stored>,
    /// The entries have been copied to the device's own log since it was opened, or that was tried.
    has_copied: bool,
    /// An entry has arrived since that copy began.
    has_received: bool,
}

/// What a device was like when it was opened.
pub struct Opened {
    /// It has no log segments, so it holds no containers.
    pub is_empty: bool,
    /// Its index is being built from the start of the log.
    pub is_rebuilt: bool,
    /// The ID of its log.
    pub log: Option<LogId>,
}

/// The sources of one device.
pub struct Sources {
    folder: Arc<Folder>,
    /// By device index. The device's own place is `None`, and so are those of detached devices.
    peers: RwLock<Vec<Option<Arc<Peer>>>>,
    state: Mutex<State>,
    is_rebuilt: bool,
    /// The device has only been used by versions that always checkpointed all devices together.
    is_legacy: bool,
}

impl Sources {
    /// Reads the file of a device. `names` are those of all configured devices.
    pub fn open(folder: Arc<Folder>, names: &[Option<String>], opened: &Opened) -> io::Result<Sources> {
        let read = fault::read_state::<Stored>(folder.disk.as_ref(), &folder.path.join(FILE))?;
        let is_legacy = matches!(read, StateFile::Missing) && !opened.is_empty;
        let is_own = |stored: &Stored| stored.log.zip(opened.log).is_none_or(|(found, own)| found == own);
        let (saved, unlisted) = match read {
            StateFile::Intact(stored) if stored.format == FORMAT && is_own(&stored) => {
                (Some(stored), Entries::None)
            }
            StateFile::Missing if opened.is_empty => (None, Entries::None),
            StateFile::Missing => (None, Entries::Flushed),
            StateFile::Intact(_) | StateFile::Damaged(_) => {
                tracing::error!(
                    device = folder.name,
                    "{FILE} is damaged or another disk's: replaying the other devices' logs"
                );
                (None, Entries::Unflushed)
            }
        };
        let mut sources = saved.clone().map(|stored| stored.sources).unwrap_or_default();
        for name in names.iter().flatten().filter(|name| **name != folder.name) {
            sources.entry(name.clone()).or_insert(Source { position: Checkpoint::START, entries: unlisted });
        }
        if opened.is_rebuilt {
            for source in sources.values_mut().filter(|source| source.entries != Entries::None) {
                *source = Source { position: Checkpoint::START, entries: Entries::Unflushed };
            }
        }

        let state = Mutex::new(State {
            current: Stored { format: FORMAT, log: opened.log, sources },
            saved,
            has_copied: false,
            has_received: false,
        });
        let sources =
            Sources { folder, peers: RwLock::default(), state, is_rebuilt: opened.is_rebuilt, is_legacy };
        sources.follow(|| names.to_vec());
        Ok(sources)
    }

    /// Takes note of devices that were attached or detached. The log of a new one counts as not replayed.
    pub fn follow(&self, names: impl FnOnce() -> Vec<Option<String>>) {
        let mut state = self.state.lock();
        let peer = |(index, name): (usize, &Option<String>)| {
            let name = name.clone().filter(|name| *name != self.folder.name)?;
            let new = Source { position: Checkpoint::START, entries: Entries::None };
            let source = state.current.sources.entry(name.clone()).or_insert(new);
            let flush = if source.entries == Entries::Unflushed { DIRTY } else { CLEAN };
            self.peer(index)
                .or_else(|| Some(Arc::new(Peer { name, flush: flush.into(), pending: true.into() })))
        };
        let peers = names().iter().enumerate().map(peer).collect();
        *self.peers.write() = peers;
    }

    fn is_replicated(&self) -> bool {
        self.folder.health.deadline.is_replicated.load(Ordering::Relaxed)
    }

    fn peer(&self, source: usize) -> Option<Arc<Peer>> {
        self.peers.read().get(source)?.clone()
    }

    /// Decides where the replay of a source's log begins. `None` if it has been replayed already. `theirs` and
    /// `checkpoint` belong to the source. `has_listings` says whether this device has any account or container.
    /// [`Sources::save`] must follow before either device accepts writes.
    pub fn plan(
        &self,
        source: usize,
        theirs: &Sources,
        checkpoint: Checkpoint,
        has_listings: bool,
    ) -> Option<Checkpoint> {
        let peer = self.peer(source).filter(|peer| peer.pending.load(Ordering::Acquire))?;
        // The file may be an older copy, so `none` shortens the replay only where no entry can have arrived since.
        let expects_none = !has_listings || self.is_replicated();
        let mut state = self.state.lock();
        let source = state.current.sources.get_mut(&peer.name)?;
        // A source whose checkpoint has moved back may have been rolled back, and its log may have deleted entries.
        let is_independent = source.entries == Entries::None && !self.is_rebuilt;
        let earliest = if is_independent { source.position } else { Checkpoint::START };
        source.position = if self.is_rebuilt {
            Checkpoint::START
        } else if source.entries == Entries::None && expects_none || self.is_legacy && theirs.is_legacy {
            checkpoint
        } else {
            // The source's checkpoint is the earlier one if the source was wiped.
            source.position.min(checkpoint)
        };
        Some(source.position.max(earliest))
    }

    /// Records that the index has the entries of a source's log, in memory at least.
    pub fn replayed(&self, source: usize) {
        if let Some(peer) = self.peer(source) {
            peer.pending.store(false, Ordering::Release);
        }
    }

    /// Records that a replay has put entries from a source's log. An older copy of the file does not know of them.
    /// A replicated device has such entries in its own log too, so they make it depend on no other.
    pub fn recovered(&self, source: usize) {
        let Some(peer) = self.peer(source).filter(|_| !self.is_rebuilt && !self.is_replicated()) else {
            return;
        };
        if let Some(source) = self.state.lock().current.sources.get_mut(&peer.name) {
            source.entries = Entries::Unflushed;
            peer.flush.store(DIRTY, Ordering::Release);
        }
    }

    /// Records that a source's log is unreadable. That matters only if it holds entries that are not flushed.
    pub fn unreadable(&self, source: usize) {
        if self.peer(source).is_some_and(|peer| peer.flush.load(Ordering::Acquire) == CLEAN) {
            self.replayed(source);
        }
    }

    /// Whether the index may lack acknowledged entries from a source's log.
    pub fn awaits(&self, source: usize) -> bool {
        self.peer(source).is_some_and(|peer| peer.is_awaited())
    }

    /// Whether the index has ever taken entries from a device's log that its own log lacks.
    pub fn depends_on(&self, device: &str) -> bool {
        self.state.lock().current.sources.get(device).is_some_and(|source| source.entries != Entries::None)
    }

    /// Fails if acknowledged listing entries may be only in a log that could not be replayed.
    pub fn ensure_complete(&self) -> Result<(), NodeError> {
        match self.peers.read().iter().flatten().find(|peer| peer.is_awaited()) {
            None => Ok(()),
            Some(peer) => Err(NodeError::Unavailable(format!(
                "container listings on device {} need the log of device {}: restore or replace that device",
                self.folder.name, peer.name
            ))),
        }
    }

    /// Records that the index has unflushed entries from a source. The source's writer calls this after it has
    /// put the entries and before it acknowledges them. Only the first call after a quiet flush writes the file.
    pub fn received(&self, source: usize) -> io::Result<()> {
        let Some(peer) = self.peer(source) else { return Ok(()) };
        if self.received_in_memory(source) {
            return Ok(());
        }
        let mut state = self.state.lock();
        state.has_received = true;
        if let Some(source) = state.current.sources.get_mut(&peer.name) {
            source.entries = Entries::Unflushed;
        }
        self.store(&mut state).map(|()| peer.flush.store(DIRTY, Ordering::Release))
    }

    /// Does the work of [`Sources::received`] and returns true, unless that needs the disk.
    pub fn received_in_memory(&self, source: usize) -> bool {
        let dirty = |flush| (flush != CLEAN).then_some(DIRTY);
        self.peer(source)
            .is_none_or(|peer| peer.flush.try_update(Ordering::AcqRel, Ordering::Acquire, dirty).is_ok())
    }

    /// Call before the index is flushed. Returns the sources that the flush will cover.
    pub fn begin_flush(&self) -> Vec<usize> {
        let mut covered = Vec::new();
        for (index, peer) in self.peers.read().iter().enumerate() {
            let Some(peer) = peer.as_ref().filter(|peer| !peer.pending.load(Ordering::Acquire)) else {
                continue;
            };
            let _ = peer.flush.compare_exchange(DIRTY, FLUSHING, Ordering::AcqRel, Ordering::Acquire);
            covered.push(index);
        }
        covered
    }

    /// Call after the index is flushed. `applied` has, by device index, the position that each open device had
    /// reached before the flush.
    pub fn end_flush(&self, covered: &[usize], applied: &[Option<Checkpoint>]) -> io::Result<()> {
        let mut state = self.state.lock();
        for index in covered {
            let Some(peer) = self.peer(*index) else { continue };
            let Some(source) = state.current.sources.get_mut(&peer.name) else { continue };
            source.position = applied.get(*index).copied().flatten().unwrap_or(source.position);
            let _ = peer.flush.compare_exchange(FLUSHING, CLEAN, Ordering::AcqRel, Ordering::Acquire);
            if source.entries == Entries::Unflushed && peer.flush.load(Ordering::Acquire) == CLEAN {
                source.entries = Entries::Flushed;
            }
        }
        self.store(&mut state)
    }

    /// Whether a rebuild of the index would need another log, and a copy of the entries may end that.
    pub fn needs_copy(&self) -> bool {
        let is_complete = self.ensure_complete().is_ok();
        let state = self.state.lock();
        let is_needed = |peer: &Arc<Peer>| {
            state.current.sources.get(&peer.name).is_some_and(|it| it.entries != Entries::None)
        };
        is_complete && !state.has_copied && self.peers.read().iter().flatten().any(is_needed)
    }

    /// Call before the index's entries are copied to the device's own log. Returns false while some are unflushed,
    /// because [`Sources::received`] would not notice further ones.
    pub fn begin_copy(&self) -> bool {
        let mut state = self.state.lock();
        state.has_received = false;
        state.has_copied =
            self.peers.read().iter().flatten().all(|it| it.flush.load(Ordering::Acquire) == CLEAN);
        state.has_copied
    }

    /// Call when the copy is durable.
    pub fn end_copy(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.has_received {
            return Ok(());
        }
        for source in state.current.sources.values_mut().filter(|it| it.entries == Entries::Flushed) {
            source.entries = Entries::None;
        }
        self.store(&mut state)
    }

    /// Writes the file if it is out of date.
    pub fn save(&self) -> io::Result<()> {
        self.store(&mut self.state.lock())
    }

    fn store(&self, state: &mut State) -> io::Result<()> {
        if state.saved.as_ref() != Some(&state.current) {
            // After a failure the file may have either content.
            state.saved = None;
            self.folder.disk.replace(&self.folder.path.join(FILE), &checked_json::to_vec(&state.current)?)?;
            state.saved = Some(state.current.clone());
        }
        Ok(())
    }
}
