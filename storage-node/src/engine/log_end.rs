//! Notices that the part of the log which a start must replay has lost acknowledged records.
//!
//! An older copy of the open segment looks like a log that simply ends earlier. A replay would then serve outdated
//! objects, and compaction would later take the restored records for garbage. The device therefore notes the ends of
//! the segments after its checkpoint, several times a second. The note follows the log's sync, so it never claims too
//! much, and needs no sync of its own.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kodiak_storage_api::checked_json;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::engine::folder::Folder;
use crate::engine::log_identity::LogId;
use crate::engine::recover::Checkpoint;
use crate::engine::scan;
use crate::engine::volume::{FIRST_NEEDLE, VolumeSet};
use crate::engine::writer::Shared;

/// A [`Note`], in the device's folder.
const FILE: &str = "log-end.json";

#[derive(PartialEq, Serialize, Deserialize)]
struct Note {
    log: LogId,
    /// By segment number. Compaction cuts only segments before the checkpoint, which are left out.
    ends: BTreeMap<u32, u64>,
}

/// How far a device's log is known to reach.
pub struct LogEnd {
    folder: Arc<Folder>,
    saved: Mutex<Option<Note>>,
    is_failing: AtomicBool,
}

impl LogEnd {
    /// A note that is unreadable or another log's proves nothing, so it counts as missing.
    pub fn open(folder: Arc<Folder>, log: Option<LogId>) -> LogEnd {
        let content = std::fs::read(folder.path.join(FILE)).unwrap_or_default();
        let note = checked_json::from_slice::<Note>(&content).ok().filter(|note| Some(note.log) == log);
        LogEnd { folder, saved: Mutex::new(note), is_failing: false.into() }
    }

    /// The number after the last noted segment.
    pub fn first_unused_number(&self) -> u32 {
        let saved = self.saved.lock();
        saved.as_ref().and_then(|note| note.ends.last_key_value()).map_or(0, |(number, _)| number + 1)
    }

    /// The first segment that lacks noted records after the checkpoint. Read errors are left to the replay.
    pub fn short_segment(&self, volumes: &VolumeSet, checkpoint: Checkpoint) -> Option<PathBuf> {
        let is_short = |number: u32, end: u64| {
            let Some(start) = checkpoint.start_in(number).filter(|start| *start < end) else { return false };
            let Some(volume) = volumes.get(number) else { return true };
            scan::walk(&volume, start, false, |_, _| ControlFlow::Continue(()))
                .is_ok_and(|walked| walked.end < end)
        };
        let saved = self.saved.lock();
        let short = saved.as_ref()?.ends.iter().find(|(number, end)| is_short(**number, **end));
        short.map(|(number, _)| volumes.path(*number))
    }

    /// The error of a device that stays closed, because nothing else could restore the records of `segment`.
    pub fn refusal(&self, segment: &std::path::Path) -> io::Error {
        io::Error::other(format!(
            "{} is missing, or lacks acknowledged writes. Put the current file back. To give those writes up, delete {}",
            segment.display(),
            self.folder.path.join(FILE).display()
        ))
    }

    /// Notes the present ends, if they have changed. After a failure the earlier note is still true.
    pub fn update(&self, shared: &Shared, log: Option<LogId>) {
        let Some(log) = log else { return };
        let mut saved = self.saved.lock();
        let first = shared.checkpoint.lock().volume;
        let (open, end) = *shared.applied.lock();
        let volumes = &shared.applier.volumes;
        let sealed = (first..open).filter_map(|number| Some((number, volumes.get(number)?.sealed_len())));
        let ends = sealed.chain([(open, end)]).filter(|(_, end)| *end > FIRST_NEEDLE).collect();

        let note = Note { log, ends };
        if saved.as_ref() == Some(&note) {
            return;
        }
        let written = self.write(&note);
        let was_failing = self.is_failing.swap(written.is_err(), Ordering::Relaxed);
        match written {
            Ok(()) => *saved = Some(note),
            Err(_) if was_failing => {}
            Err(error) => tracing::warn!(device = shared.name, %error, "failed to write {FILE}"),
        }
    }

    /// Overwrites the file in place. ext4 would flush one that was replaced or emptied first.
    fn write(&self, note: &Note) -> io::Result<()> {
        let _operation = self.folder.health.deadline.operations.begin();
        let content = checked_json::to_vec(note)?;
        let mut options = OpenOptions::new();
        let file =
            options.write(true).create(true).truncate(false).mode(0o600).open(self.folder.path.join(FILE))?;
        file.write_all_at(&content, 0)?;
        file.set_len(content.len() as u64)
    }
}
