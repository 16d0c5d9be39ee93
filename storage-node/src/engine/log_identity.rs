//! Tells a device's own log segments and index from those of another device.
//!
//! Segments have the same names on every disk. With another disk's segments, a replay would index foreign records, and
//! compaction would delete them. With another disk's index, the device's own records would look like garbage.
//!
//! A log therefore has a random ID, which the device's folder, its folder of segments and its index each keep. The
//! device's folder also lists the salt of each segment, which exposes a single foreign file. The ID is not in a
//! segment's header, because releases up to 0.4.0 would take that header for damaged.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use kodiak_storage_api::{NodeError, checked_json};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::engine::fault::{self, StateFile};
use crate::engine::folder::{Folder, VOLUMES};
use crate::engine::index::{Family, Index, WriteBatch, encode};
use crate::engine::short_segments;
use crate::engine::volume::VolumeSet;
use crate::engine::writer::Shared;

/// A [`Manifest`], in the device's folder.
const MANIFEST: &str = "segments.json";
/// The [`LogId`], in the folder of segments.
const ID_FILE: &str = "log-id.json";
/// The key of the [`LogId`] in [`Family::Volumes`]. No release takes a key of this length for a segment's number.
const INDEX_KEY: &[u8] = b"log-id";

/// The random ID of one device's log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogId(u64);

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Manifest {
    id: LogId,
    /// By segment number. It can lack a segment that was created just before a crash.
    salts: BTreeMap<u32, u32>,
    /// Of the segments that are no longer written.
    #[serde(default)]
    lengths: BTreeMap<u32, u64>,
}

/// What a device knows of its own log.
pub struct LogIdentity {
    folder: Arc<Folder>,
    /// `None` if the disk has not taken the first write of an ID. The next start tries again.
    id: Option<LogId>,
    saved: Mutex<Option<Manifest>>,
    /// The segments that were missing or short at the start. They keep their listed salt and length.
    lacking: BTreeMap<u32, (u32, Option<u64>)>,
}

impl LogIdentity {
    /// Reads the ID, or creates it for a new device or one from an earlier release. Fails for a foreign folder of
    /// segments.
    pub fn open(folder: Arc<Folder>) -> io::Result<LogIdentity> {
        let id_file = format!("{VOLUMES}/{ID_FILE}");
        let manifest: Option<Manifest> = read(&folder, MANIFEST)?;
        let expected = manifest.as_ref().map(|manifest| manifest.id);

        let id = match read(&folder, &id_file)? {
            Some(found) if expected.is_some_and(|expected| expected != found) => {
                return Err(foreign(&folder, VOLUMES));
            }
            Some(found) => Some(found),
            None => expected,
        };
        Ok(LogIdentity { folder, id, saved: Mutex::new(manifest), lacking: BTreeMap::new() })
    }

    /// The number after the last listed segment. Reusing the number of a missing one would make its successor look
    /// foreign.
    pub fn first_unused_number(&self) -> u32 {
        let saved = self.saved.lock();
        let last = saved.as_ref().and_then(|manifest| manifest.salts.last_key_value());
        last.map_or(0, |(number, _)| number + 1)
    }

    /// Fails if a segment is another device's. Otherwise saves the ID if the device does not have it yet.
    pub fn claim(&mut self, volumes: &VolumeSet) -> io::Result<()> {
        let listed = self.saved.get_mut().as_ref().map(|manifest| &manifest.salts);
        for volume in volumes.all() {
            if listed.and_then(|salts| salts.get(&volume.number)).is_some_and(|salt| *salt != volume.salt.0) {
                return Err(foreign(&self.folder, &format!("{VOLUMES}/{:08x}.vol", volume.number)));
            }
        }

        let id_file = format!("{VOLUMES}/{ID_FILE}");
        if read::<LogId>(&self.folder, &id_file)?.is_none() {
            let id = self.id.unwrap_or_else(|| LogId(rand::random()));
            if write(&self.folder, &id_file, &id) {
                self.id = Some(id);
            }
        }
        Ok(())
    }

    /// Call it after the replay. Asks for a search for lost objects if the index refers to a part of a segment that has
    /// gone while the device was closed. A replicated device forgets such segments, because repair restores their data.
    pub fn review_lengths(&mut self, shared: &Shared, is_replicated: bool) {
        let Some(manifest) = self.saved.get_mut() else { return };
        let length = |number: u32| manifest.lengths.get(&number).copied();
        let short = short_segments::find(shared, manifest.salts.keys().map(|&it| (it, length(it))));

        if !short.is_empty() {
            self.folder.set_unchecked(true);
        }
        if !is_replicated {
            self.lacking = short.into_iter().map(|it| (it, (manifest.salts[&it], length(it)))).collect();
        }
    }

    /// See [`LogIdentity::review_lengths`].
    pub fn lacking(&self) -> impl Iterator<Item = u32> {
        self.lacking.keys().copied()
    }

    pub fn id(&self) -> Option<LogId> {
        self.id
    }

    /// Updates the list of segments. Those from `open` on can still grow. After a failure the next call tries again.
    pub fn list_segments(&self, volumes: &VolumeSet, open: u32) {
        let Some(id) = self.id else { return };
        let mut saved = self.saved.lock();
        let present =
            volumes.all().into_iter().filter(|it| !self.lacking.contains_key(&it.number)).map(|volume| {
                (volume.number, (volume.salt.0, (volume.number < open).then(|| volume.sealed_len())))
            });
        let mut manifest = Manifest { id, salts: BTreeMap::new(), lengths: BTreeMap::new() };
        for (number, (salt, length)) in present.chain(self.lacking.clone()) {
            manifest.salts.insert(number, salt);
            manifest.lengths.extend(length.map(|length| (number, length)));
        }

        if saved.as_ref() != Some(&manifest) && write(&self.folder, MANIFEST, &manifest) {
            *saved = Some(manifest);
        }
    }

    /// Whether the index was built from another log. A read error is left to the replay, which handles damage.
    pub fn is_foreign(&self, index: &Index) -> bool {
        let found = index.get_decoded::<LogId>(Family::Volumes, INDEX_KEY).ok().flatten();
        found.zip(self.id).is_some_and(|(found, own)| found != own)
    }

    /// Writes the ID into an index that has none.
    pub fn label(&self, index: &Index) -> Result<(), NodeError> {
        let Some(id) = self.id else { return Ok(()) };
        if index.get(Family::Volumes, INDEX_KEY)?.is_some() {
            return Ok(());
        }

        let mut batch = WriteBatch::default();
        batch.put_cf(index.family(Family::Volumes), INDEX_KEY, encode(&id));
        index.write(batch)
    }
}

/// A damaged file proves nothing, so it counts as missing.
fn read<T: DeserializeOwned>(folder: &Folder, name: &str) -> io::Result<Option<T>> {
    Ok(match fault::read_state(folder.disk.as_ref(), &folder.path.join(name))? {
        StateFile::Intact(value) => Some(value),
        StateFile::Missing | StateFile::Damaged(_) => None,
    })
}

/// Returns whether the file is on stable storage. A full disk must not keep a device from opening.
fn write(folder: &Folder, name: &str, value: &impl Serialize) -> bool {
    let file = folder.path.join(name);
    let content = checked_json::to_vec(value).map_err(io::Error::from);
    let written = content.and_then(|content| folder.disk.replace(&file, &content));
    written
        .inspect_err(
            |error| tracing::warn!(file = %file.display(), %error, "failed to save the log's identity"),
        )
        .is_ok()
}

fn foreign(folder: &Folder, name: &str) -> io::Error {
    let found = folder.path.join(name);
    let manifest = folder.path.join(MANIFEST);
    io::Error::other(format!(
        "{} and {} are from different disks. Put this disk's own files back. If the segments are its own, delete \
         {MANIFEST}",
        found.display(),
        manifest.display()
    ))
}
