//! Which disk is in which slot.
//!
//! Each device's folder has a file `identity` that says whose it is. Each start gets a random number, which is noted on the
//! disk and in the node's own folder: a disk that knows another last start was put back from a backup, or was started
//! somewhere else meanwhile.

mod hang;
mod standalone;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use kodiak_storage_api::checked_json;
use serde::{Deserialize, Serialize};

use crate::{BootId, ClusterId, DiskId, file};
pub use hang::unless_hung;

/// Name of the file in a device's folder.
pub const IDENTITY: &str = "identity";
const FORMAT: u32 = 1;

/// What a disk says of itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Identity {
    /// Version of this file.
    pub format: u32,
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its node.
    pub node: String,
    /// Its device.
    pub device: String,
    /// Itself.
    pub disk: DiskId,
    /// Starts of the node with it.
    pub generation: u64,
    /// The last of them.
    pub start: BootId,
    /// The one before it.
    pub before: BootId,
}

/// A device's slot.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Slot {
    /// Its name in the rings.
    pub device: String,
    /// Its folder.
    pub path: PathBuf,
}

impl Slot {
    /// Creates the folder if it does not exist.
    ///
    /// # Errors
    /// When it cannot be created, or is not empty.
    pub fn create_empty(&self) -> Result<(), DiskError> {
        let io = |source| DiskError::Io { path: self.path.clone(), source };
        std::fs::create_dir_all(&self.path).map_err(io)?;
        if contents(&self.path).map_err(io)?.next().is_some() {
            return Err(DiskError::NotEmpty { device: self.device.clone(), path: self.path.clone() });
        }
        Ok(())
    }
}

/// Why a disk is not used.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The system refuses.
    #[error("{path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// What it says.
        source: std::io::Error,
    },
    /// The folder has no identity.
    #[error(
        "device {device}: {path} has no disk identity file. Is it mounted? If the disk is elsewhere, correct \
         storage.devices in kodiak.toml. If the disk is new, run `kodiak device replace {device}`"
    )]
    Missing {
        /// The slot.
        device: String,
        /// Its folder.
        path: PathBuf,
    },
    /// The identity cannot be read.
    #[error(
        "device {device}: cannot parse {path} ({problem}). Keep this disk, which may hold the only copy of \
         some data, and mount an empty one for `kodiak device replace {device}`"
    )]
    Damaged {
        /// The slot.
        device: String,
        /// The file.
        path: PathBuf,
        /// What is wrong.
        problem: String,
    },
    /// The disk is of another cluster.
    #[error(
        "device {device}: the disk at {path} belongs to cluster {found}, but this node belongs to {own}. \
         Mount the correct disk, or restore the placement.key and kodiak.toml that this one was written \
         with (`kodiak recovery extract` takes them from the kit). It may hold the only copy of that data. If this node's disk is gone, mount an empty one for \
         `kodiak device replace {device}`"
    )]
    OtherCluster {
        /// The slot.
        device: String,
        /// Its folder.
        path: PathBuf,
        /// The disk's cluster.
        found: ClusterId,
        /// This one.
        own: ClusterId,
    },
    /// The disk is of another machine or slot.
    #[error(
        "device {device}: the disk at {path} is {found_device} of node {found_node}. Mount each disk at \
         its original path, or undo a change of cluster.node or storage.devices in kodiak.toml. If the disk of \
         {device} is gone, mount an empty one for `kodiak device replace {device}`"
    )]
    OtherSlot {
        /// The slot.
        device: String,
        /// Its folder.
        path: PathBuf,
        /// The disk's device.
        found_device: String,
        /// The disk's node.
        found_node: String,
    },
    /// Another disk was in the slot.
    #[error(
        "device {device}: the disk at {path} has been swapped (found {found}, expected {known}). Mount the \
         original disk, or an empty one for `kodiak device replace {device}`. If the disk is the right one, put this \
         node's list of disks (devices.json or devices-*.json) back"
    )]
    OtherDisk {
        /// The slot.
        device: String,
        /// Its folder.
        path: PathBuf,
        /// The disk.
        found: DiskId,
        /// The disk that was there.
        known: DiskId,
    },
    /// The disk has forgotten what it had acknowledged.
    #[error(
        "device {device}: the disk at {path} was rolled back or used on another node: its start history \
         (starts: {found}) does not match this node's ({known}). A disk restored from a backup is missing \
         acknowledged writes. Mount the current disk, or an empty one for `kodiak device replace {device}`. To \
         erase and reuse this one, stop the node and run `kodiak device reset {device}`"
    )]
    Past {
        /// The slot.
        device: String,
        /// Its folder.
        path: PathBuf,
        /// Starts that the disk knows.
        found: u64,
        /// Starts that the machine knows.
        known: u64,
    },
    /// Something else is there.
    #[error("device {device}: {path} is not empty: use an empty directory")]
    NotEmpty {
        /// The slot.
        device: String,
        /// Its folder.
        path: PathBuf,
    },
    /// The slot was never set up.
    #[error(
        "device {device} is configured but not initialized: correct its name in storage.devices in kodiak.toml. \
         If it is new, remove it there and run `kodiak device add`"
    )]
    Unknown {
        /// The slot.
        device: String,
    },
}

impl DiskError {
    /// Whether the disk is missing or unreadable, as opposed to being the wrong disk.
    pub fn is_unavailable(&self) -> bool {
        matches!(self, DiskError::Io { .. } | DiskError::Missing { .. } | DiskError::Damaged { .. })
    }

    /// Whether the node must not start on its other disks either. A disk with more starts than the node knows shows
    /// that the node's own folder was rolled back, and so was any disk that still matches it.
    pub fn stops_node(&self) -> bool {
        match self {
            DiskError::Past { found, known, .. } => found > known,
            DiskError::Unknown { .. } => true,
            _ => false,
        }
    }

    fn is_disk_full(&self) -> bool {
        use std::io::ErrorKind::{QuotaExceeded, StorageFull};
        matches!(self, DiskError::Io { source, .. } if matches!(source.kind(), StorageFull | QuotaExceeded))
    }
}

/// What the machine knows of the disk in a slot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Known {
    disk: DiskId,
    generation: u64,
    start: BootId,
    /// The configured folder at a standalone node's last start. Cluster members do not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    folder: Option<String>,
    /// The standalone node that the disk's identity file may still name. The next start rewrites the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    previous_owner: Option<Owner>,
}

impl Known {
    const fn new(disk: DiskId, generation: u64, start: BootId) -> Known {
        Known { disk, generation, start, folder: None, previous_owner: None }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Owner {
    cluster: ClusterId,
    node: String,
}

/// The disks of this machine, noted outside of them.
#[derive(Debug)]
pub struct Disks {
    /// None if the list is kept only in memory.
    path: Option<PathBuf>,
    cluster: ClusterId,
    node: String,
    known: BTreeMap<String, Known>,
}

impl Disks {
    /// Reads the notes at `path`; there are none yet if it does not exist.
    ///
    /// # Errors
    /// When they cannot be read.
    pub fn load(path: &Path, cluster: ClusterId, node: &str) -> Result<Disks, DiskError> {
        let io = |source| DiskError::Io { path: path.to_owned(), source };
        let known = match std::fs::read(path) {
            Ok(text) => checked_json::from_slice(&text)
                .map_err(|error| io(std::io::Error::new(std::io::ErrorKind::InvalidData, error)))?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(io(error)),
        };
        Ok(Disks { path: Some(path.to_owned()), cluster, node: node.to_owned(), known })
    }

    /// Takes an empty folder into use; it is made if it is not there.
    ///
    /// # Errors
    /// When there is something in it.
    pub fn set_up(&mut self, slot: &Slot) -> Result<DiskId, DiskError> {
        slot.create_empty()?;
        self.begin(slot)
    }

    /// Whether a slot holds the disk that was set up in it.
    pub fn holds(&self, slot: &Slot) -> bool {
        self.check(slot).is_ok()
    }

    /// For a device list that was restored from a copy: accepts the listed disk even if it has had later starts.
    ///
    /// # Errors
    /// When the slot holds another disk or an older state, or the list cannot be saved.
    pub fn catch_up(&mut self, slot: &Slot) -> Result<(), DiskError> {
        let Identity { disk, generation, start, .. } = self.read_identity(slot)?;
        let known = self.known.entry(slot.device.clone()).or_insert(Known::new(disk, generation, start));
        if known.disk == disk && known.generation < generation {
            (known.generation, known.start) = (generation, start);
        }
        self.check(slot)?;
        self.save()
    }

    /// Empties a slot's folder and takes it into use as a new disk.
    ///
    /// # Errors
    /// When something in it cannot be deleted.
    pub fn reset(&mut self, slot: &Slot) -> Result<DiskId, DiskError> {
        let io = |source| DiskError::Io { path: slot.path.clone(), source };
        std::fs::create_dir_all(&slot.path).map_err(io)?;
        // The identity goes first: whatever happens now, the rest is not taken for a disk any more.
        match std::fs::remove_file(slot.path.join(IDENTITY)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(io(error)),
            _ => std::fs::File::open(&slot.path).and_then(|folder| folder.sync_all()).map_err(io)?,
        }
        for entry in contents(&slot.path).map_err(io)? {
            let removed =
                if entry.is_dir() { std::fs::remove_dir_all(&entry) } else { std::fs::remove_file(&entry) };
            removed.map_err(|source| DiskError::Io { path: entry, source })?;
        }
        self.begin(slot)
    }

    fn begin(&mut self, slot: &Slot) -> Result<DiskId, DiskError> {
        let known = Known::new(DiskId::random(), 0, BootId::random());
        self.write(slot, &known, known.start)?;
        let disk = known.disk;
        self.known.insert(slot.device.clone(), known);
        self.save()?;
        Ok(disk)
    }

    /// Checks the disks in all slots, and notes this start. In the order of `slots`.
    ///
    /// # Errors
    /// When a disk is not the one that belongs there.
    pub fn open(&mut self, slots: &[Slot]) -> Result<Vec<DiskId>, DiskError> {
        slots.iter().try_for_each(|slot| self.check(slot).map(drop))?;
        self.open_available(slots)?.into_iter().collect()
    }

    /// Like [`Disks::open`], but a missing or unreadable disk is an error only in its own position.
    ///
    /// # Errors
    /// When a slot holds the wrong disk, or the device list cannot be saved.
    pub fn open_available(&mut self, slots: &[Slot]) -> Result<Vec<Result<DiskId, DiskError>>, DiskError> {
        self.open_unless(slots, |error| !error.is_unavailable())
    }

    /// Like [`Disks::open_available`], but a wrong disk is an error only in its own position too. Nothing is written to
    /// it, and the list keeps the disk that belongs there.
    ///
    /// # Errors
    /// When an error [stops the node](DiskError::stops_node), or the device list cannot be saved.
    pub fn open_matching(&mut self, slots: &[Slot]) -> Result<Vec<Result<DiskId, DiskError>>, DiskError> {
        self.open_unless(slots, DiskError::stops_node)
    }

    fn open_unless(
        &mut self,
        slots: &[Slot],
        is_fatal: fn(&DiskError) -> bool,
    ) -> Result<Vec<Result<DiskId, DiskError>>, DiskError> {
        let mut checked = Vec::new();
        for slot in slots {
            match self.check(slot) {
                Err(error) if is_fatal(&error) => return Err(error),
                identity => checked.push(identity),
            }
        }
        let started = slots.iter().zip(checked).map(|(slot, identity)| self.record_start(slot, &identity?));
        let disks = started.collect();
        match self.save() {
            Err(error) if !error.is_disk_full() => Err(error),
            _ => Ok(disks),
        }
    }

    /// Writes the disk before the device list. `before` keeps the start that the list has, so the disk still
    /// matches if the list is never saved.
    fn record_start(&mut self, slot: &Slot, identity: &Identity) -> Result<DiskId, DiskError> {
        let listed = self.known.get(&slot.device);
        let before = listed.map_or(identity.start, |known| known.start);
        let known = Known {
            folder: listed.and_then(|known| known.folder.clone()),
            ..Known::new(identity.disk, identity.generation + 1, BootId::random())
        };
        match self.write(slot, &known, before) {
            Ok(()) => _ = self.known.insert(slot.device.clone(), known),
            // A full disk must start, or nothing could be deleted from it.
            Err(error) if error.is_disk_full() => {}
            Err(error) => return Err(error),
        }
        Ok(identity.disk)
    }

    /// Takes this start off the list, for a disk that has turned out to be an older copy. The original then still
    /// matches if the operator puts it back, and so does the copy.
    ///
    /// # Errors
    /// When the slot holds another disk, or the list cannot be saved.
    pub fn forget_start(&mut self, slot: &Slot) -> Result<(), DiskError> {
        let before = self.check(slot)?.before;
        self.known.entry(slot.device.clone()).and_modify(|known| known.start = before);
        self.save()
    }

    fn check(&self, slot: &Slot) -> Result<Identity, DiskError> {
        let (device, path) = (slot.device.clone(), slot.path.clone());
        let Some(known) = self.known.get(&device) else { return Err(DiskError::Unknown { device }) };
        let identity = self.read_identity(slot)?;
        if identity.disk != known.disk {
            return Err(DiskError::OtherDisk { device, path, found: identity.disk, known: known.disk });
        }
        if known.start != identity.start && known.start != identity.before {
            let (found, known) = (identity.generation, known.generation);
            return Err(DiskError::Past { device, path, found, known });
        }
        Ok(identity)
    }

    /// Reads a slot's identity file and checks that it names this cluster, node and device.
    fn read_identity(&self, slot: &Slot) -> Result<Identity, DiskError> {
        let (device, path) = (slot.device.clone(), slot.path.clone());
        let file = path.join(IDENTITY);
        let own = file.clone();
        let text = match unless_hung(&path, move || std::fs::read(own)) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                return Err(DiskError::Missing { device, path });
            }
            Err(source) => return Err(DiskError::Io { path: file, source }),
        };
        let identity: Identity = match checked_json::from_slice(&text) {
            Ok(identity) => identity,
            Err(error) => return Err(DiskError::Damaged { device, path: file, problem: error.to_string() }),
        };
        if identity.format != FORMAT {
            let problem = format!("unsupported format {}, expected {FORMAT}", identity.format);
            return Err(DiskError::Damaged { device, path: file, problem });
        }
        let previous = self.known.get(&device).and_then(|known| known.previous_owner.as_ref());
        let (cluster, node) = match previous {
            Some(owner) if owner.cluster == identity.cluster => (owner.cluster, &owner.node),
            _ => (self.cluster, &self.node),
        };
        if identity.cluster != cluster {
            return Err(DiskError::OtherCluster { device, path, found: identity.cluster, own: self.cluster });
        }
        if identity.node != *node || identity.device != device {
            let (found_device, found_node) = (identity.device, identity.node);
            return Err(DiskError::OtherSlot { device, path, found_device, found_node });
        }
        Ok(identity)
    }

    fn write(&self, slot: &Slot, known: &Known, before: BootId) -> Result<(), DiskError> {
        let identity = Identity {
            format: FORMAT,
            cluster: self.cluster,
            node: self.node.clone(),
            device: slot.device.clone(),
            disk: known.disk,
            generation: known.generation,
            start: known.start,
            before,
        };
        let path = slot.path.join(IDENTITY);
        let text = serde_json::to_vec_pretty(&identity).map_err(std::io::Error::other);
        let own = path.clone();
        let written =
            unless_hung(&slot.path, move || file::replace(&own, &checked_json::with_checksum(text?)));
        written.map_err(|source| DiskError::Io { path, source })
    }

    fn save(&self) -> Result<(), DiskError> {
        self.path.as_ref().map_or(Ok(()), |path| save_json(path, &self.known))
    }
}

fn save_json(path: &Path, value: &impl Serialize) -> Result<(), DiskError> {
    let text = serde_json::to_vec_pretty(value).map_err(std::io::Error::other);
    let written = text.and_then(|text| file::replace(path, &checked_json::with_checksum(text)));
    written.map_err(|source| DiskError::Io { path: path.to_owned(), source })
}

/// Everything in a folder but what the file system itself puts there.
fn contents(folder: &Path) -> std::io::Result<impl Iterator<Item = PathBuf>> {
    let entries = std::fs::read_dir(folder)?;
    let entries: std::io::Result<Vec<PathBuf>> = entries.map(|entry| entry.map(|e| e.path())).collect();
    Ok(entries?.into_iter().filter(|path| path.file_name().is_none_or(|name| name != "lost+found")))
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Machine {
        _folder: tempfile::TempDir,
        notes: PathBuf,
        cluster: ClusterId,
        slots: Vec<Slot>,
    }

    fn machine() -> Machine {
        let folder = tempfile::tempdir().unwrap();
        let slot = |name: &str| Slot { device: name.into(), path: folder.path().join(name) };
        let (slots, notes) = (vec![slot("d1"), slot("d2")], folder.path().join("devices.json"));
        let cluster = ClusterId::random();
        let mut disks = Disks::load(&notes, cluster, "n1").unwrap();
        for slot in &slots {
            disks.set_up(slot).unwrap();
        }
        Machine { _folder: folder, notes, cluster, slots }
    }

    impl Machine {
        fn disks(&self) -> Disks {
            Disks::load(&self.notes, self.cluster, "n1").unwrap()
        }

        fn refused(&self) -> String {
            self.disks().open(&self.slots).unwrap_err().to_string()
        }
    }

    #[test]
    fn disks_in_their_slots_are_opened_again_and_again() {
        let machine = machine();
        let first = machine.disks().open(&machine.slots).unwrap();
        assert_eq!(machine.disks().open(&machine.slots).unwrap(), first);
        assert_ne!(first[0], first[1]);
    }

    #[test]
    fn swapped_disks_are_refused_by_name() {
        let machine = machine();
        let (a, b) = (&machine.slots[0].path, &machine.slots[1].path);
        let aside = a.with_file_name("aside");
        for (from, to) in [(a, &aside), (b, a), (&aside, b)] {
            std::fs::rename(from, to).unwrap();
        }
        let text = machine.refused();
        assert!(text.contains("is d2 of node n1") && text.contains("its original path"), "{text}");
    }

    #[test]
    fn a_disk_of_another_cluster_node_or_backup_is_refused() {
        let machine = machine();
        let mut disks = machine.disks();
        let before = std::fs::read(machine.slots[0].path.join(IDENTITY)).unwrap();
        disks.open(&machine.slots).unwrap();
        std::fs::write(machine.slots[0].path.join(IDENTITY), &before).unwrap();
        let text = machine.refused();
        assert!(text.contains("was rolled back") && text.contains("kodiak device reset d1"), "{text}");

        disks.reset(&machine.slots[0]).unwrap();
        machine.disks().open(&machine.slots).unwrap();
        let identity = machine.slots[0].path.join(IDENTITY);
        let whole: Identity = serde_json::from_slice(&std::fs::read(&identity).unwrap()).unwrap();
        let with = |changed: Identity| {
            std::fs::write(&identity, serde_json::to_vec(&changed).unwrap()).unwrap();
            machine.refused()
        };
        let text = with(Identity { cluster: ClusterId([9; 16]), ..whole.clone() });
        assert!(text.contains("belongs to cluster 0909"), "{text}");
        let text = with(Identity { node: "n9".into(), ..whole.clone() });
        assert!(text.contains("of node n9"), "{text}");
        let text = with(Identity { disk: DiskId([9; 16]), ..whole.clone() });
        assert!(text.contains("has been swapped"), "{text}");
        std::fs::remove_file(&identity).unwrap();
        let text = machine.refused();
        assert!(text.contains("Is it mounted?"), "{text}");
    }

    #[test]
    fn a_copy_that_was_started_elsewhere_is_refused_though_it_knows_as_many_starts() {
        let machine = machine();
        let (notes, identity) =
            (std::fs::read(&machine.notes).unwrap(), machine.slots[0].path.join(IDENTITY));
        let before = std::fs::read(&identity).unwrap();
        machine.disks().open(&machine.slots[..1]).unwrap();
        let elsewhere = std::fs::read(&identity).unwrap();
        std::fs::write(&machine.notes, notes).unwrap();
        std::fs::write(&identity, before).unwrap();
        machine.disks().open(&machine.slots[..1]).unwrap();
        std::fs::write(&identity, elsewhere).unwrap();
        let text = machine.refused();
        assert!(text.contains("(starts: 1) does not match this node's (1)"), "{text}");
    }

    #[test]
    fn a_damaged_identity_costs_at_most_its_own_disk() {
        let machine = machine();
        let identity = machine.slots[0].path.join(IDENTITY);
        let damage = |from: &str, to: &str| {
            let text = std::fs::read_to_string(&identity).unwrap();
            std::fs::write(&identity, text.replace(from, to)).unwrap();
            machine.disks().open_available(&machine.slots).unwrap()
        };

        assert!(damage("\"n1\"", "\"n3\"").iter().all(Result::is_ok), "one bit is corrected");
        let opened = damage("\"n1\"", "\"n2\"");
        assert!(matches!(opened[..], [Err(DiskError::Damaged { .. }), Ok(_)]), "{opened:?}");
    }

    #[test]
    fn a_crash_between_the_two_notes_is_no_backup() {
        let machine = machine();
        let notes = std::fs::read(&machine.notes).unwrap();
        machine.disks().open(&machine.slots).unwrap();
        std::fs::write(&machine.notes, notes).unwrap();
        machine.disks().open(&machine.slots).unwrap();
    }

    #[test]
    fn disks_that_are_handed_over_belong_to_the_first_owner_until_the_second_opens_them() {
        let machine = machine();
        let (list, cluster) = (machine.notes.with_file_name("member.json"), ClusterId::random());
        let member = || Disks::load(&list, cluster, "n2").unwrap();
        machine.disks().hand_over(&mut member()).unwrap();
        let ids = machine.disks().open(&machine.slots).unwrap();

        machine.disks().hand_over(&mut member()).unwrap();
        let before_start = std::fs::read(&list).unwrap();
        member().open(&machine.slots[..1]).unwrap();
        // The start was killed after it had rewritten one identity file.
        std::fs::write(&list, before_start).unwrap();
        assert_eq!(member().open(&machine.slots).unwrap(), ids);
        assert!(machine.refused().contains("belongs to cluster"));
        assert!(!std::fs::read_to_string(&list).unwrap().contains("previous_owner"));
    }

    #[test]
    fn a_reset_empties_the_folder_and_a_used_one_is_not_set_up() {
        let machine = machine();
        std::fs::write(machine.slots[0].path.join("volume"), "data").unwrap();
        let mut disks = machine.disks();
        assert!(matches!(disks.set_up(&machine.slots[0]), Err(DiskError::NotEmpty { .. })));
        let disk = disks.reset(&machine.slots[0]).unwrap();
        assert!(!machine.slots[0].path.join("volume").exists());
        assert_eq!(machine.disks().open(&machine.slots).unwrap()[0], disk);
    }
}
