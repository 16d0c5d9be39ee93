//! Local files that hold entries until the store has them. Memory takes over if the folder cannot be written.
//!
//! A sealed segment never changes. Appends are not synced, because a segment usually lives for only a few seconds.

use std::collections::VecDeque;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

const MAX_BYTES: usize = 64 << 20;
/// The limit while new entries go to memory.
const MAX_MEMORY: usize = 4 << 20;
/// Small enough for a batch to be stored inside its object's record.
const SEGMENT_BYTES: usize = 192 << 10;
/// What each segment counts for besides its content.
const OVERHEAD: usize = 4096;
const EXTENSION: &str = "jsonl";

struct Segment {
    path: PathBuf,
    bytes: usize,
    /// The content, if there is no file.
    memory: Vec<u8>,
    is_synced: bool,
}

pub(super) struct Spool {
    folder: PathBuf,
    sealed: VecDeque<Segment>,
    open: Option<(Segment, Option<File>)>,
    bytes: usize,
    memory: usize,
    has_warned: bool,
}

impl Spool {
    /// Finds the segments of earlier processes. It writes nothing.
    pub(super) fn open(folder: PathBuf) -> Spool {
        let paths = fs::read_dir(&folder).into_iter().flatten().flatten().map(|file| file.path());
        let segment = |path: PathBuf| {
            let bytes = OVERHEAD + path.metadata().map_or(0, |file| file.len() as usize);
            Segment { path, bytes, memory: Vec::new(), is_synced: false }
        };
        let sealed: VecDeque<_> =
            paths.filter(|path| path.extension().is_some_and(|it| it == EXTENSION)).map(segment).collect();
        let bytes = sealed.iter().map(|segment| segment.bytes).sum();
        let mut spool = Spool { folder, sealed, open: None, bytes: 0, memory: 0, has_warned: false };
        spool.resize(bytes);
        spool
    }

    fn resize(&mut self, bytes: usize) {
        self.bytes = bytes;
        metrics::gauge!("kodiak_audit_spool_bytes").set(bytes as f64);
    }

    /// Returns false if the spool is full. Half of it is reserved for changes.
    pub(super) fn append(&mut self, line: &[u8], is_change: bool) -> bool {
        let share = if is_change { 1 } else { 2 };
        if self.bytes >= MAX_BYTES / share || self.memory >= MAX_MEMORY / share {
            return false;
        }
        if self.open.as_ref().is_some_and(|(segment, _)| segment.bytes >= SEGMENT_BYTES) {
            self.seal();
        }
        if let Err(error) = self.write(line) {
            if !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(%error, folder = %self.folder.display(), "cannot write the audit spool; using memory");
            }
            self.seal();
            self.begin(self.new_path(), None);
            return self.write(line).is_ok();
        }
        true
    }

    fn new_path(&self) -> PathBuf {
        self.folder.join(format!("{:016x}.{EXTENSION}", rand::random::<u64>()))
    }

    fn begin(&mut self, path: PathBuf, file: Option<File>) {
        self.open =
            Some((Segment { path, bytes: OVERHEAD, memory: Vec::new(), is_synced: file.is_none() }, file));
        self.resize(self.bytes + OVERHEAD);
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        if self.open.is_none() {
            // Creating the file reports any failure that matters.
            let _ = DirBuilder::new().mode(0o700).create(&self.folder);
            let path = self.new_path();
            let file = File::create_new(&path)?;
            self.begin(path, Some(file));
        }
        let Some((segment, file)) = &mut self.open else { return Ok(()) };
        match file {
            Some(file) => file.write_all(line)?,
            None => {
                segment.memory.extend(line);
                self.memory += line.len();
            }
        }
        segment.bytes += line.len();
        self.resize(self.bytes + line.len());
        Ok(())
    }

    /// Closes the open segment, and returns the number of segments.
    pub(super) fn seal(&mut self) -> usize {
        self.sealed.extend(self.open.take().map(|(segment, _)| segment));
        self.sealed.len()
    }

    /// Protects the sealed segments against power loss while the store is unavailable.
    pub(super) fn sync(&mut self) {
        let sync = |path: &Path| File::open(path).and_then(|file| file.sync_all()).is_ok();
        for segment in self.sealed.iter_mut().filter(|segment| !segment.is_synced) {
            segment.is_synced = sync(&segment.path) && sync(&self.folder);
        }
    }

    /// The path and content of the first sealed segment. One that cannot be read moves to the end.
    pub(super) fn oldest(&mut self) -> Option<(PathBuf, Vec<u8>)> {
        let Segment { path, memory, .. } = self.sealed.front()?;
        match if memory.is_empty() { fs::read(path) } else { Ok(memory.clone()) } {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                tracing::warn!(%error, file = %path.display(), "cannot read the audit spool");
                self.sealed.rotate_left(1);
                None
            }
            read => Some((path.clone(), read.unwrap_or_default())),
        }
    }

    pub(super) fn remove(&mut self, path: &Path) {
        let index = self.sealed.iter().position(|segment| segment.path == path);
        let Some(segment) = index.and_then(|index| self.sealed.remove(index)) else { return };
        // A file that stays is stored again by the next process, which adds no duplicates.
        let _ = fs::remove_file(path);
        self.memory -= segment.memory.len();
        self.resize(self.bytes - segment.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_bounded_on_disk_and_in_memory_and_reserves_half_for_changes() {
        let (root, line) = (tempfile::tempdir().unwrap(), vec![b'x'; 1 << 20]);
        for (folder, limit) in [("audit", MAX_BYTES), ("missing/audit", MAX_MEMORY)] {
            let mut spool = Spool::open(root.path().join(folder));
            for is_change in [false, true] {
                assert_eq!(
                    (0..100).filter(|_| spool.append(&line, is_change)).count(),
                    limit / 2 / line.len()
                );
            }
            for _ in 0..spool.seal() {
                let (path, content) = spool.oldest().unwrap();
                assert!(content == line);
                spool.remove(&path);
            }
            assert_eq!((spool.bytes, spool.memory), (0, 0));
        }
    }
}
