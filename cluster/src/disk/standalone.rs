//! Disk identities on a standalone node.
//!
//! A cluster member initializes each disk with a command. A standalone node takes its devices from the
//! configuration, and its disks may hold data from before identity files existed.

use std::collections::BTreeMap;
use std::path::Path;

use super::{DiskError, Disks, IDENTITY, Identity, Known, Owner, Slot};
use crate::{BootId, ClusterId, DiskId};

/// A device that holds data, but whose disk has not been seen since the device list was created.
const EXPECTED: Known = Known::new(DiskId([0; 16]), 0, BootId([0; 16]));

impl Slot {
    /// Whether a storage node has ever opened this folder. An unreadable folder counts as used.
    pub fn has_data(&self) -> bool {
        exists(&self.path.join("volumes"))
    }
}

fn exists(path: &Path) -> bool {
    path.try_exists().unwrap_or(true)
}

impl Disks {
    /// An empty device list that is never saved.
    pub fn in_memory(cluster: ClusterId, node: &str) -> Disks {
        Disks { path: None, cluster, node: node.to_owned(), known: BTreeMap::new() }
    }

    /// The names of all listed devices.
    pub fn devices(&self) -> impl Iterator<Item = &str> {
        self.known.keys().map(String::as_str)
    }

    /// Starts the device list of a store that already has data, so that an empty folder counts as a missing disk
    /// and not as a new one.
    ///
    /// # Errors
    /// When the device list cannot be saved.
    pub fn expect(&mut self, slots: &[Slot]) -> Result<(), DiskError> {
        self.known.extend(slots.iter().map(|slot| (slot.device.clone(), EXPECTED)));
        self.save()
    }

    /// Empties the list if the configuration has replaced every listed folder with a new, empty one. Unlike
    /// unmounted disks, that takes an operator's edit. The old folders are left as they are.
    pub fn forget_if_replaced(&mut self, slots: &[Slot]) {
        let folders: Vec<String> = slots.iter().map(|slot| self.folder_of(slot)).collect();
        let is_replaced = |known: &Known| known.folder.as_ref().is_some_and(|old| !folders.contains(old));
        let is_empty = |slot: &Slot| !slot.has_data() && !exists(&slot.path.join(IDENTITY));
        if self.known.values().all(is_replaced) && slots.iter().all(is_empty) {
            self.known.clear();
        }
    }

    /// Relative to the list where possible, so that moving the data folder changes nothing.
    fn folder_of(&self, slot: &Slot) -> String {
        let base = self.path.as_deref().and_then(Path::parent);
        base.and_then(|base| slot.path.strip_prefix(base).ok()).unwrap_or(&slot.path).display().to_string()
    }

    /// Lists the slot's disk unless it is listed already. Existing data is kept, and a new device is initialized.
    ///
    /// # Errors
    /// When an expected disk is missing, the disk belongs elsewhere, or a file cannot be written.
    pub fn adopt(&mut self, slot: &Slot) -> Result<(), DiskError> {
        self.list(slot)?;
        let folder = self.folder_of(slot);
        // Saved when the start is recorded.
        self.known.entry(slot.device.clone()).and_modify(|known| known.folder = Some(folder));
        Ok(())
    }

    fn list(&mut self, slot: &Slot) -> Result<(), DiskError> {
        let known = self.known.get(&slot.device);
        if known.is_some_and(|known| *known != EXPECTED) {
            return Ok(());
        }
        if exists(&slot.path.join(IDENTITY)) {
            let Identity { disk, generation, start, .. } = self.read_identity(slot)?;
            self.known.insert(slot.device.clone(), Known::new(disk, generation, start));
            return self.save();
        }
        if known.is_some() && !slot.has_data() {
            return Err(DiskError::Missing { device: slot.device.clone(), path: slot.path.clone() });
        }
        let created = std::fs::create_dir_all(&slot.path);
        created.map_err(|source| DiskError::Io { path: slot.path.clone(), source })?;
        self.begin(slot).map(drop)
    }

    /// Why a device could not be opened now, if there is a reason. Changes nothing.
    pub fn problem(&self, slot: &Slot) -> Option<DiskError> {
        match self.known.get(&slot.device) {
            Some(known) if *known != EXPECTED => self.check(slot).err(),
            _ if exists(&slot.path.join(IDENTITY)) => self.read_identity(slot).err(),
            Some(_) if !slot.has_data() => self.read_identity(slot).err(),
            _ => None,
        }
    }

    /// Replaces the list of `member` with these disks. No disk is written, so the standalone node still starts until
    /// the member has opened them.
    ///
    /// # Errors
    /// When the member's list cannot be saved.
    pub fn hand_over(&self, member: &mut Disks) -> Result<(), DiskError> {
        let owner = Owner { cluster: self.cluster, node: self.node.clone() };
        let handed =
            |known: &Known| Known { folder: None, previous_owner: Some(owner.clone()), ..known.clone() };
        member.known = self.known.iter().map(|(name, known)| (name.clone(), handed(known))).collect();
        member.save()
    }

    /// Removes a device from the list.
    ///
    /// # Errors
    /// When the device list cannot be saved.
    pub fn unlist(&mut self, device: &str) -> Result<(), DiskError> {
        self.known.remove(device);
        self.save()
    }
}
