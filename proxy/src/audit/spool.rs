//! Local files that hold entries until the store has them. Memory takes over if the folder cannot be written.
//!
//! A sealed segment never changes. An append survives a power loss only after [`Spool::sync`].

use std::collections::{HashMap, VecDeque};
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

#[derive(Default)]
struct Segment {
    path: PathBuf,
    bytes: usize,
    /// The content, if there is no file.
    memory: Vec<u8>,
    /// Bytes of each tenant. It is empty for a segment of an earlier process.
    shares: HashMap<String, usize>,
    /// The value of `bytes` at the last sync.
    synced: usize,
}

pub(super) struct Spool {
    folder: PathBuf,
    sealed: VecDeque<Segment>,
    open: Option<(Segment, Option<File>)>,
    bytes: usize,
    memory: usize,
    shares: HashMap<String, usize>,
    has_warned: bool,
}

impl Spool {
    /// Finds the segments of earlier processes. It writes nothing.
    pub(super) fn open(folder: PathBuf) -> Spool {
        let paths = fs::read_dir(&folder).into_iter().flatten().flatten().map(|file| file.path());
        let segment = |path: PathBuf| {
            let bytes = OVERHEAD + path.metadata().map_or(0, |file| file.len() as usize);
            Segment { path, bytes, ..Segment::default() }
        };
        let sealed: VecDeque<_> =
            paths.filter(|path| path.extension().is_some_and(|it| it == EXTENSION)).map(segment).collect();
        let bytes = sealed.iter().map(|segment| segment.bytes).sum();
        let mut spool = Spool {
            folder,
            sealed,
            open: None,
            bytes: 0,
            memory: 0,
            shares: HashMap::new(),
            has_warned: false,
        };
        spool.resize(bytes);
        spool
    }

    fn resize(&mut self, bytes: usize) {
        self.bytes = bytes;
        metrics::gauge!("kodiak_audit_spool_bytes").set(bytes as f64);
    }

    /// Returns false if the spool is full. A quarter of it is reserved for changes, and a tenant can hold only as much
    /// as it leaves free.
    pub(super) fn append(&mut self, line: &[u8], tenant: &str, is_change: bool) -> bool {
        let (held, quarters) = (self.shares.get(tenant).copied().unwrap_or(0), if is_change { 4 } else { 3 });
        let is_full = |used: usize, limit: usize| used + held.min(used) >= limit / 4 * quarters;
        if is_full(self.bytes, MAX_BYTES) || is_full(self.memory, MAX_MEMORY) {
            return false;
        }
        if self.open.as_ref().is_some_and(|(segment, _)| segment.bytes >= SEGMENT_BYTES) {
            self.seal();
        }
        if let Err(error) = self.write(line, tenant) {
            if !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!(%error, folder = %self.folder.display(), "cannot write the audit spool; using memory");
            }
            self.seal();
            self.begin(self.new_path(), None);
            return self.write(line, tenant).is_ok();
        }
        true
    }

    fn new_path(&self) -> PathBuf {
        self.folder.join(format!("{:016x}.{EXTENSION}", rand::random::<u64>()))
    }

    fn begin(&mut self, path: PathBuf, file: Option<File>) {
        self.open = Some((Segment { path, bytes: OVERHEAD, ..Segment::default() }, file));
        self.resize(self.bytes + OVERHEAD);
    }

    fn write(&mut self, line: &[u8], tenant: &str) -> io::Result<()> {
        if self.open.is_none() {
            // Creating the file reports any failure that matters.
            let _ = DirBuilder::new()
                .mode(0o700)
                .create(&self.folder)
                .and_then(|()| sync(&self.folder.join("..")));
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
        for shares in [&mut segment.shares, &mut self.shares] {
            *shares.entry(tenant.into()).or_default() += line.len();
        }
        self.resize(self.bytes + line.len());
        Ok(())
    }

    /// Closes the open segment, and returns the number of segments.
    pub(super) fn seal(&mut self) -> usize {
        self.sealed.extend(self.open.take().map(|(segment, _)| segment));
        self.sealed.len()
    }

    /// Protects every file against power loss. A failure is not retried, because the kernel reports it only once.
    pub(super) fn sync(&mut self) {
        let segments = self.sealed.iter_mut().chain(self.open.as_mut().map(|(segment, _)| segment));
        for segment in segments.filter(|segment| segment.memory.is_empty() && segment.synced < segment.bytes)
        {
            let is_new = std::mem::replace(&mut segment.synced, segment.bytes) == 0;
            if let Err(error) =
                sync(&segment.path).and_then(|()| if is_new { sync(&self.folder) } else { Ok(()) })
            {
                tracing::warn!(%error, file = %segment.path.display(), "cannot sync the audit spool");
            }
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
        for (tenant, bytes) in segment.shares {
            if let Some(held) = self.shares.remove(&tenant).filter(|held| *held > bytes) {
                self.shares.insert(tenant, held - bytes);
            }
        }
        self.resize(self.bytes - segment.bytes);
    }
}

fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_bounded_on_disk_and_in_memory_and_reserves_space_for_changes_and_other_tenants() {
        let (root, line) = (tempfile::tempdir().unwrap(), vec![b'x'; 1 << 19]);
        for (folder, limit) in [("audit", MAX_BYTES), ("missing/audit", MAX_MEMORY)] {
            let mut spool = Spool::open(root.path().join(folder));
            for (tenant, is_change, eighths) in
                [("a", false, 3), ("a", true, 1), ("b", false, 1), ("b", true, 1)]
            {
                let accepted = (0..100).filter(|_| spool.append(&line, tenant, is_change)).count();
                assert_eq!(accepted * line.len(), limit / 8 * eighths);
            }
            let others = (0..100).filter(|tenant| spool.append(&line, &tenant.to_string(), true)).count();
            assert!((1..=limit / 4 / line.len()).contains(&others));
            for _ in 0..spool.seal() {
                let (path, content) = spool.oldest().unwrap();
                assert!(content == line);
                spool.remove(&path);
            }
            assert_eq!((spool.bytes, spool.memory, spool.shares.len()), (0, 0, 0));
        }
    }
}
