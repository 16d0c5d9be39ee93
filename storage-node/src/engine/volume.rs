//! Volumes: the append-only files of a device.
//!
//! | bytes | what |
//! | --- | --- |
//! | 0..8 | magic `KODIAKV2` |
//! | 8..12 | number of the volume |
//! | 12..16 | salt of its needles' checksums, random |
//! | 16..60 | zero |
//! | 60..64 | CRC-32 of bytes 0..60 |
//! | 64.. | needles (see [`crate::engine::needle`]) |

use std::collections::BTreeMap;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use kodiak_storage_api::NodeError;
use parking_lot::{Mutex, RwLock};
use rand::Rng;

use crate::engine::btrfs;
use crate::engine::disk::{Disk, DiskFile};
use crate::engine::fault::{self, Fault};
use crate::engine::needle::{ALIGN, Location, Salt};
use crate::engine::reserve::{Claim, Reserve};
use crate::engine::write_cache::WriteCache;

/// Offset of a volume's first needle.
pub const FIRST_NEEDLE: u64 = 64;

const MAGIC: [u8; 8] = *b"KODIAKV2";
/// What the magic of all versions begins with.
const FAMILY: &[u8] = b"KODIAKV";

/// Marks a log from which compaction has removed a record that it could not identify.
const INCOMPLETE: &str = "incomplete";

/// One volume, open.
pub struct Volume {
    /// Its number; later volumes have greater ones.
    pub number: u32,
    /// Salt of its needles.
    pub salt: Salt,
    /// The file.
    pub file: Arc<dyn DiskFile>,
    sealed_len: AtomicU64,
}

impl Volume {
    /// The length of a segment that is no longer written. Does not touch the disk.
    pub fn sealed_len(&self) -> u64 {
        self.sealed_len.load(Ordering::Acquire)
    }

    /// Drops everything after `len` bytes.
    pub fn truncate(&self, len: u64) -> io::Result<()> {
        assert!(len >= FIRST_NEEDLE && len.is_multiple_of(ALIGN), "a segment ends between two records");
        self.sealed_len.store(len, Ordering::Release);
        self.file.truncate(len)
    }
}

/// All volumes of a device.
pub struct VolumeSet {
    disk: Arc<dyn Disk>,
    folder: PathBuf,
    open: RwLock<BTreeMap<u32, Arc<Volume>>>,
    /// Number of the next volume. None is used twice, also not after its volume is gone: a checkpoint
    /// may name it.
    next: AtomicU32,
    /// Volumes that were set aside though there was something in them.
    pub lost: u64,
    /// See [`btrfs`].
    pub is_on_btrfs: bool,
    write_cache: Mutex<WriteCache>,
}

impl VolumeSet {
    /// Opens what is in the folder; new volumes get numbers from `first` on. A volume whose header is damaged was never acknowledged
    /// anything (the header is synced before the first needle) or is lost: it is set aside. A read error is no
    /// evidence of either, and is returned.
    pub fn open(disk: Arc<dyn Disk>, folder: &Path, first: u32) -> io::Result<VolumeSet> {
        let (mut open, mut lost) = (BTreeMap::new(), 0);
        for name in disk.list(folder)? {
            let Some(number) = name.strip_suffix(".vol").and_then(|n| u32::from_str_radix(n, 16).ok()) else {
                continue;
            };
            match open_volume(disk.as_ref(), &folder.join(&name), number) {
                Ok(volume) => {
                    open.insert(number, Arc::new(volume));
                }
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    lost += u64::from(disk.open(&folder.join(&name))?.size()? > FIRST_NEEDLE);
                    tracing::error!(folder = %folder.display(), volume = name, %error, "skipped a log segment with a damaged header");
                }
                Err(error) if error.kind() == io::ErrorKind::Unsupported => return Err(error),
                Err(error) => return Err(fault::at_path(&folder.join(&name), &error)),
            }
        }
        let next = open.last_key_value().map_or(1, |(last, _)| last + 1).max(first);
        Ok(VolumeSet {
            disk,
            folder: folder.to_owned(),
            open: RwLock::new(open),
            next: next.into(),
            lost,
            is_on_btrfs: btrfs::holds(folder)?,
            write_cache: Mutex::default(),
        })
    }

    /// A volume by number.
    pub fn get(&self, number: u32) -> Option<Arc<Volume>> {
        self.open.read().get(&number).cloned()
    }

    /// The segment and the offset at which the log continues from a position.
    pub fn seek(&self, (number, offset): (u32, u64)) -> Option<(Arc<Volume>, u64)> {
        let volume = self.open.read().range(number..).next()?.1.clone();
        let offset = if volume.number == number { offset.max(FIRST_NEEDLE) } else { FIRST_NEEDLE };
        Some((volume, offset))
    }

    /// All volumes, oldest first.
    pub fn all(&self) -> Vec<Arc<Volume>> {
        self.open.read().values().cloned().collect()
    }

    /// The volume of a location.
    pub fn of(&self, location: &Location) -> Result<Arc<Volume>, NodeError> {
        let missing = || NodeError::Corrupt(format!("log segment {:08x} is missing", location.volume));
        self.get(location.volume).ok_or_else(missing)
    }

    /// See [`WriteCache::record_read`].
    pub fn record_read(&self, block: &Location, len: usize) {
        self.write_cache.lock().record_read((block.volume, block.data_offset()), len);
    }

    /// Begins a new volume after all others. Its header is on stable storage.
    pub fn create(&self) -> io::Result<Arc<Volume>> {
        let mut number = self.next.fetch_add(1, Ordering::AcqRel);
        // A number whose file is there already is one that was set aside.
        while self.disk.open(&self.path(number)).is_ok() {
            number = self.next.fetch_add(1, Ordering::AcqRel);
        }
        let salt = Salt(rand::rng().next_u32());
        let file = self.disk.create(&self.path(number))?;
        let written = file
            .write_at(&mut [IoSlice::new(&header(number, salt))], 0)
            .and_then(|()| file.sync())
            .and_then(|()| self.disk.sync_folder(&self.folder));
        if let Err(error) = written {
            // Otherwise every write during the fault would leave an empty segment behind.
            let _ = self.disk.remove(&self.path(number));
            return Err(error);
        }
        let volume = Arc::new(Volume { number, salt, file, sealed_len: FIRST_NEEDLE.into() });
        let replaced = self.open.write().insert(number, volume.clone());
        assert!(replaced.is_none(), "no segment number is used twice");
        Ok(volume)
    }

    /// The path of the oldest or the newest segment, if its file was deleted from outside.
    pub fn vanished(&self) -> Option<PathBuf> {
        let ends = {
            let open = self.open.read();
            [open.keys().next().copied(), open.keys().next_back().copied()]
        };
        let is_gone = |number: &u32| {
            // Compaction forgets a segment before it deletes the file.
            self.disk.open(&self.path(*number)).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
                && self.get(*number).is_some()
        };
        ends.into_iter().flatten().find(is_gone).map(|number| self.path(number))
    }

    /// Every volume to come has at least this number.
    pub fn next_number(&self) -> u32 {
        self.next.load(Ordering::Acquire)
    }

    /// Deletes a volume; those who read it finish undisturbed.
    pub fn remove(&self, number: u32) -> io::Result<()> {
        self.open.write().remove(&number);
        self.disk.remove(&self.path(number))?;
        self.disk.sync_folder(&self.folder)
    }

    /// Makes the file system's free space show what has been written and freed. May block for a sync.
    pub fn settle_space(&self) {
        if self.is_on_btrfs {
            btrfs::commit(&self.folder);
        }
    }

    /// Records, durably, that a replay of the whole log would miss a record without noticing.
    pub fn mark_incomplete(&self) -> io::Result<()> {
        self.disk.replace(&self.folder.join(INCOMPLETE), b"")
    }

    /// See [`VolumeSet::mark_incomplete`].
    pub fn is_incomplete(&self) -> io::Result<bool> {
        self.folder.join(INCOMPLETE).try_exists()
    }

    /// The file of a segment.
    pub fn path(&self, number: u32) -> PathBuf {
        self.folder.join(format!("{number:08x}.vol"))
    }
}

fn header(number: u32, salt: Salt) -> [u8; FIRST_NEEDLE as usize] {
    let mut bytes = [0; FIRST_NEEDLE as usize];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&number.to_le_bytes());
    bytes[12..16].copy_from_slice(&salt.0.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..60]);
    bytes[60..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

fn open_volume(disk: &dyn Disk, path: &Path, number: u32) -> io::Result<Volume> {
    let file = disk.open(path)?;
    let mut bytes = [0; FIRST_NEEDLE as usize];
    let damaged = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    file.read_at(&mut bytes, 0).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => damaged("header is truncated"),
        _ => error,
    })?;
    if let Some(corrected) = correct_header(&bytes) {
        tracing::warn!(segment = ?path, "corrected a flipped bit in the header of a log segment");
        bytes = corrected;
    }
    let salt = Salt(u32::from_le_bytes([bytes[12], bytes[13], bytes[14], bytes[15]]));
    if bytes != header(number, salt) {
        let crc = crc32fast::hash(&bytes[..60]).to_le_bytes();
        if bytes.starts_with(FAMILY) && bytes[..8] != MAGIC && bytes[60..] == crc {
            return Err(other_version(path, &bytes[..8]));
        }
        return Err(damaged("header does not match its checksum"));
    }
    let sealed_len = file.size()?.into();
    Ok(Volume { number, salt, file, sealed_len })
}

/// The header with the one bit flipped that makes it match its checksum. No record can be read without the salt.
fn correct_header(bytes: &[u8; FIRST_NEEDLE as usize]) -> Option<[u8; FIRST_NEEDLE as usize]> {
    (0..bytes.len() * 8).find_map(|bit| {
        let mut candidate = *bytes;
        candidate[bit / 8] ^= 1 << (bit % 8);
        (candidate[60..] == crc32fast::hash(&candidate[..60]).to_le_bytes()).then_some(candidate)
    })
}

fn other_version(path: &Path, magic: &[u8]) -> io::Error {
    let (found, known) = (String::from_utf8_lossy(magic), String::from_utf8_lossy(&MAGIC));
    io::Error::new(
        io::ErrorKind::Unsupported,
        format!(
            "{} is in format {found}, but this version reads only {known}: run the version of kodiak that \
             wrote it, and copy the objects to a new store",
            path.display()
        ),
    )
}

/// Sizes of volumes and of the room kept free.
pub struct VolumeLimits {
    /// A volume that has reached this many bytes is sealed.
    pub volume_size: u64,
    /// Room is reserved in steps of at most this many bytes.
    pub allocate_step: u64,
    /// Decides what is written when little is free.
    pub reserve: Arc<Reserve>,
}

/// Where the next needle goes: owned by the device's writer.
pub struct Tail {
    set: Arc<VolumeSet>,
    limits: VolumeLimits,
    current: Option<Arc<Volume>>,
    position: u64,
    allocated: u64,
    /// Any record that ends before this offset leaves the reserve whole. Allocated space after it is part of the reserve.
    admitted: u64,
    /// The segment and offset up to which [`Tail::zero_ahead`] has written.
    zeroed: (u32, u64),
    /// How many of the latest groups in a row were small.
    small_groups: u32,
    /// Bytes written since the last [`VolumeSet::settle_space`].
    unsettled: u64,
}

/// Records other than new data allocate at most this far ahead, so that a device that only deletes does not grow.
const SMALL_STEP: u64 = 1 << 20;
/// Up to this size, a group's sync costs far more than writing its bytes twice.
const SMALL_GROUP: u64 = 16 << 10;
/// Space is zeroed after this many small groups in a row.
const SMALL_RUN: u32 = 32;
const ZERO_AHEAD: u64 = 128 << 10;

impl Tail {
    /// A tail that begins a new volume with the first needle. What a crash has left behind the last
    /// needle of the old one is never written over.
    pub fn new(set: Arc<VolumeSet>, limits: VolumeLimits) -> Tail {
        Tail {
            set,
            limits,
            current: None,
            position: 0,
            allocated: 0,
            admitted: 0,
            zeroed: (0, 0),
            small_groups: 0,
            unsettled: 0,
        }
    }

    /// Seals a full volume and begins another, where that is due.
    pub fn rotate(&mut self) -> io::Result<()> {
        if self.current.is_some() && self.position < self.limits.volume_size {
            return Ok(());
        }
        match self.rotate_early() {
            // The open segment may still have allocated space, which deletes can use.
            Err(error) if Fault::of(&error) == Fault::Full && self.current.is_some() => Ok(()),
            rotated => rotated,
        }
    }

    /// Continues in a new segment. If that cannot be created, the current one stays open.
    pub fn rotate_early(&mut self) -> io::Result<()> {
        let volume = self.set.create()?;
        self.seal();
        (self.position, self.allocated) = (FIRST_NEEDLE, FIRST_NEEDLE);
        self.admitted = FIRST_NEEDLE;
        self.current = Some(volume);
        Ok(())
    }

    /// Gives back what was reserved and not used; the next needle begins a new volume.
    pub fn seal(&mut self) {
        if let Some(volume) = self.current.take() {
            // Only room is at stake: a volume that keeps its reserved end is as good.
            if let Err(error) = volume.truncate(self.position) {
                tracing::warn!(%error, volume = volume.number, "failed to truncate a closed log segment");
            }
        }
    }

    /// The volume that is written; [`Tail::rotate`] comes first.
    pub fn volume(&self) -> Option<&Arc<Volume>> {
        self.current.as_ref()
    }

    /// Number and offset for the next needle.
    pub fn position(&self) -> (u32, u64) {
        (self.current.as_ref().map_or(0, |v| v.number), self.position)
    }

    /// Whether a small record of [`Claim::WriteBack`] would be admitted now.
    pub fn has_space_for_write_back(&self) -> Result<bool, NodeError> {
        let space = self.set.disk.space(&self.set.folder).map_err(|error| fault::response(&error))?;
        Ok(self.limits.reserve.has_space_for_write_back(space.available.saturating_add(self.preallocated())))
    }

    /// See [`Reserve::admits_copy`].
    pub fn has_space_for_copy(&self, len: u64) -> Result<bool, NodeError> {
        let mut space = self.set.disk.space(&self.set.folder).map_err(|error| fault::response(&error))?;
        space.available = space.available.saturating_add(self.preallocated());
        Ok(self.limits.reserve.admits_copy(len, space))
    }

    /// The bytes after the end of the log that the file system no longer counts as free.
    fn preallocated(&self) -> u64 {
        if self.current.is_none() || self.set.is_on_btrfs { 0 } else { self.allocated - self.position }
    }

    /// The free bytes of the file system. What they omit of this log's writes stays well within the reserve.
    fn available(&mut self) -> io::Result<u64> {
        let available = self.set.disk.space(&self.set.folder)?.available;
        let spare = available.saturating_sub(self.limits.reserve.size());
        if !self.set.is_on_btrfs || self.unsettled <= (spare / 4).max(available / 32) {
            return Ok(available);
        }

        self.set.settle_space();
        self.unsettled = 0;
        Ok(self.set.disk.space(&self.set.folder)?.available)
    }

    /// Allocates the space of a record, if its claim admits it.
    pub fn ensure(&mut self, record: &Location, claim: Claim) -> Result<(), NodeError> {
        let end = record.end();
        if end <= self.admitted {
            return Ok(());
        }
        let Some(volume) = self.current.clone() else {
            return Err(NodeError::Unavailable("no open log segment".into()));
        };

        let failed = |error: io::Error| fault::response(&error);
        let available = self.available().map_err(failed)?.saturating_add(self.preallocated());
        let free = available.checked_sub(end - self.position).ok_or(NodeError::Full)?;
        let spare = self.limits.reserve.admit(claim, record.padded_len(), free)?;
        let step = self.limits.allocate_step.min(spare / 4);
        let step = if claim == Claim::Data { step } else { step.min(SMALL_STEP) };
        let allocated = end.max(record.offset + step).next_multiple_of(4096);

        if self.set.is_on_btrfs {
            self.allocated = self.allocated.max(allocated);
        } else if allocated > self.allocated {
            match volume.file.allocate(self.allocated, allocated - self.allocated) {
                // Without `fallocate`, the check of the free space above has to suffice.
                Err(error) if !fault::is_unsupported(&error) => return Err(failed(error)),
                _ => self.allocated = allocated,
            }
        }
        self.admitted = allocated.min(end.saturating_add(spare));
        debug_assert!(end <= self.admitted && self.admitted <= self.allocated, "admitted space is allocated");
        Ok(())
    }

    /// During a run of small groups, writes zeros over the reserved space after the group that ends at `end`.
    ///
    /// The first write to a reserved block changes the file's extents, which a sync has to commit too. Later groups
    /// avoid that. The space already reads as zeros, so its content does not change.
    pub fn zero_ahead(&mut self, end: u64) -> io::Result<()> {
        if self.set.is_on_btrfs {
            return Ok(());
        }
        self.small_groups =
            if end - self.position <= SMALL_GROUP { self.small_groups.saturating_add(1) } else { 0 };
        let (Some(volume), len) = (&self.current, self.allocated.saturating_sub(end).min(ZERO_AHEAD)) else {
            return Ok(());
        };
        if self.small_groups < SMALL_RUN || (volume.number, end) <= self.zeroed || len == 0 {
            return Ok(());
        }
        self.zeroed = (volume.number, end + len);
        match volume.file.write_at(&mut [IoSlice::new(&vec![0; len as usize])], end) {
            // A copy-on-write file system may still have space for the group itself.
            Err(error) if fault::response(&error) == NodeError::Full => Ok(()),
            written => written,
        }
    }

    /// Whether new data at this offset of the open segment goes through the page cache.
    pub fn admit_to_cache(&self, offset: u64, len: usize) -> bool {
        let (segment, _) = self.position();
        self.set.write_cache.lock().admit((segment, offset), len)
    }

    /// Moves past what was written.
    pub fn advance(&mut self, end: u64) {
        debug_assert!(end.is_multiple_of(ALIGN));
        assert!(self.position <= end && end <= self.allocated, "the log only grows, into allocated space");
        self.unsettled += end - self.position;
        self.position = end;
    }
}
