//! What was written and is not in the store yet, where the next process finds it.
//!
//! Clients of a device may outlive the process that serves it, and go on with what they were told. So each change is in a
//! file of this machine before it is answered: what a process has written to a file stays when it dies. After
//! [`Log::sync`] it stays when the machine loses its power, too.
//!
//! Changes are noted in the order in which they take effect, and those that come at once share a write; syncs that are asked
//! for at once share one. A flush to the store begins a new file, and deletes those before when the store has what is in
//! them. The next process reads them ([`super::left`]), syncs them, and goes on in files of its own: it need not wait for the store.
//!
//! # Why changes can be made again
//!
//! A file is called by the number of changes that were noted before it. The transaction by which the store gets changes also
//! says up to which number it has them (`manifests.editor`), and no file has some on both sides of that. So whatever dies,
//! the files from that number on have nothing that the store has, or has in a newer form, and those before are of no use, should
//! they still be there, or be there again after a loss of power.
//!
//! A change that could not be written to a file is missing there, and so is everything behind it in that file. Each of them is
//! answered after a flush to the store. Nothing counts as synced while any is missing that the store does not have.
//!
//! # The files
//!
//! `MANIFEST.EDITOR.NUMBER.unflushed`, to be read in the order of their numbers, each up to what is damaged. The first line is
//! `kodiak log 2 EDITOR STORED`: the store had so many changes at least, in 16 hexadecimal digits. If the database knows of fewer, it
//! was restored from a copy, and what is here does not fit what it has. Changes follow, numbers with their greatest byte first:
//!
//! | bytes | |
//! | --- | --- |
//! | 4 | CRC-32 of everything behind |
//! | 1 | 1: bytes are written; 0: zeros |
//! | 8 | where |
//! | 8 | how many |
//! | | the bytes, but for zeros |

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use kodiak_sql::error::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::{Mutex as Turn, OwnedMutexGuard};
use tokio::task::spawn_blocking;

use super::changes::Change;

/// Changes are copied together up to this size. Larger ones are written as they are.
const PIECE: usize = 128 << 10;
/// How names end.
pub(super) const ENDING: &str = ".unflushed";
/// Bytes before those of a change.
const HEAD: usize = 21;

/// The changes of one editor, numbered from 0.
pub(super) struct Log {
    noted: Mutex<Noted>,
    files: Arc<Turn<Files>>,
    /// How many are on stable storage. Who waits for it finds that somebody else has seen to theirs.
    synced: Turn<u64>,
}

/// Changes that are in no file yet.
#[derive(Default)]
struct Noted {
    parts: Vec<Part>,
    /// Of all that there ever were.
    count: u64,
    /// The file of the next one.
    file: u64,
}

/// Some that go into one file.
struct Part {
    file: u64,
    changes: Vec<Change>,
    /// The number of the next one behind them.
    end: u64,
}

struct Files {
    folder: PathBuf,
    /// What their names begin with.
    name: String,
    editor: String,
    /// Those that are there, by their numbers.
    there: BTreeMap<u64, Written>,
    /// How many changes were dealt with, …
    written: u64,
    /// … up to which some are missing, …
    missing: u64,
    /// … and up to which the store has all.
    stored: u64,
}

struct Written {
    file: Arc<File>,
    length: u64,
    /// Bytes on stable storage; its name is there as well if it is any.
    synced: u64,
}

impl Change {
    pub(super) fn add_to(&self, bytes: &mut Vec<u8>) {
        let data = self.add_head(bytes);
        bytes.extend_from_slice(data);
    }

    /// Returns the bytes that must follow.
    fn add_head(&self, bytes: &mut Vec<u8>) -> &[u8] {
        let (kind, data) = match self {
            Change::Write(_, data) => (1, data.as_ref()),
            Change::Zero(_) => (0, [].as_slice()),
        };
        let (range, begin, mut sum) = (self.range(), bytes.len(), crc32fast::Hasher::new());
        bytes.extend([0, 0, 0, 0, kind]);
        bytes.extend(range.start.to_be_bytes());
        bytes.extend((range.end - range.start).to_be_bytes());
        sum.update(&bytes[begin + 4..]);
        sum.update(data);
        bytes[begin..begin + 4].copy_from_slice(&sum.finalize().to_be_bytes());
        data
    }
}

/// The bytes of changes. They end where one is damaged.
pub(super) struct Changes(pub Bytes);

impl Iterator for Changes {
    type Item = Change;

    fn next(&mut self) -> Option<Change> {
        let mut head = self.0.get(..HEAD)?;
        let (sum, is_write) = (head.get_u32(), head.get_u8() == 1);
        let (at, length) = (head.get_u64(), head.get_u64());
        let data = if is_write { usize::try_from(length).ok()? } else { 0 };
        let end = HEAD.checked_add(data)?;
        if crc32fast::hash(self.0.get(4..end)?) != sum {
            return None;
        }
        let whole = self.0.split_to(end);
        // A copy: one that stays in memory for long would have all of the file stay.
        let data = || Bytes::copy_from_slice(&whole[HEAD..]);
        Some(if is_write { Change::Write(at, data()) } else { Change::Zero(at..at.checked_add(length)?) })
    }
}

impl Log {
    /// Of an editor of a manifest, in a folder that nobody else may enter. There is no file before there is a change.
    pub fn new(folder: &Path, (manifest, editor): (&str, &str)) -> Log {
        let files = Files {
            folder: folder.to_owned(),
            name: format!("{manifest}.{editor}"),
            editor: editor.to_owned(),
            there: BTreeMap::new(),
            written: 0,
            missing: 0,
            stored: 0,
        };
        Log { noted: Mutex::default(), files: Arc::new(Turn::new(files)), synced: Turn::new(0) }
    }

    /// Takes a change in: its number. They have to come in the order in which they take effect.
    pub fn note(&self, change: Change) -> u64 {
        let mut noted = self.noted.lock();
        let Noted { parts, count, file } = &mut *noted;
        *count += 1;
        match parts.last_mut().filter(|part| part.file == *file) {
            Some(part) => {
                part.changes.push(change);
                part.end = *count;
            }
            None => parts.push(Part { file: *file, changes: vec![change], end: *count }),
        }
        *count - 1
    }

    /// Has later changes begin a new file: its number.
    pub fn turn(&self) -> u64 {
        let mut noted = self.noted.lock();
        noted.file = noted.count;
        noted.file
    }

    /// Puts into files what is in none, at least all that has been noted by now. None: this process ends.
    async fn put(&self) -> Option<OwnedMutexGuard<Files>> {
        let noted = self.noted.lock().count;
        let mut files = self.files.clone().lock_owned().await;
        if files.written >= noted {
            // Somebody before us has seen to it.
            return Some(files);
        }
        let (parts, count) = {
            let mut noted = self.noted.lock();
            (std::mem::take(&mut noted.parts), noted.count)
        };
        // It goes on if nobody waits any more, and keeps the files until it is done.
        let written = spawn_blocking(move || {
            files.write(parts, count);
            files
        });
        written.await.ok()
    }

    /// Whether a change outlives this process now. If not, everything has to be flushed to the store: a disk is full, or broken.
    pub async fn write(&self, change: u64) -> bool {
        let Some(files) = self.put().await else { return false };
        files.missing <= change || files.stored > change
    }

    /// Whether everything that has been noted outlives a loss of power now. If not, it has to be flushed to the store.
    pub async fn sync(&self) -> bool {
        let noted = self.noted.lock().count;
        let mut synced = self.synced.lock().await;
        if *synced >= noted {
            return true;
        }
        let Some(files) = self.put().await else { return false };
        if files.missing > files.stored {
            return false;
        }
        let (written, unsynced, folder) = (files.written, files.unsynced(), files.folder.clone());
        // Others write on meanwhile.
        drop(files);
        let (done, unsynced) = match spawn_blocking(move || (sync(&unsynced, &folder), unsynced)).await {
            Ok(done) => done,
            Err(_) => return false,
        };
        let mut files = self.files.lock().await;
        if let Err(error) = done {
            tracing::warn!(%error, "failed to sync the volume write log; flushing to the object store instead");
            // Nobody knows what has become of them, and another sync would not tell.
            files.missing = files.written;
            return false;
        }
        for (number, before) in unsynced {
            if let Some(file) = files.there.get_mut(&number) {
                file.synced = before.length;
            }
        }
        *synced = written;
        true
    }

    /// Deletes the files before this one: the store has what is in them.
    pub async fn forget(&self, next: u64) -> Result<()> {
        let mut files = self.files.clone().lock_owned().await;
        files.stored = files.stored.max(next);
        if files.there.is_empty() { Ok(()) } else { work(move || files.forget()).await }
    }

    /// Bytes of each file that are on stable storage.
    #[cfg(test)]
    pub async fn lasting(&self) -> Vec<(PathBuf, u64)> {
        let files = self.files.lock().await;
        files.there.iter().map(|(number, written)| (files.path(*number), written.synced)).collect()
    }
}

/// The names of new files are synced with the folder.
fn sync(files: &[(u64, Written)], folder: &Path) -> io::Result<()> {
    files.iter().try_for_each(|(_, written)| written.file.sync_data())?;
    match files.iter().any(|(_, written)| written.synced == 0) {
        true => File::open(folder)?.sync_all(),
        false => Ok(()),
    }
}

impl Files {
    fn path(&self, number: u64) -> PathBuf {
        self.folder.join(format!("{}.{number:016x}{ENDING}", self.name))
    }

    fn write(&mut self, parts: Vec<Part>, count: u64) {
        let stored = self.stored;
        // The store has those of older files by now.
        for part in parts.into_iter().filter(|part| part.file >= stored) {
            // Nobody would read what comes behind a change that is there in part.
            let is_whole = self.missing <= part.file;
            if !is_whole || !self.append(&part) {
                self.missing = part.end;
            }
        }
        self.written = count;
    }

    fn append(&mut self, part: &Part) -> bool {
        let appended = self.try_append(part);
        if let Err(error) = &appended {
            tracing::warn!(%error, "failed to append to the volume write log; flushing to the object store instead");
        }
        appended.is_ok()
    }

    fn try_append(&mut self, part: &Part) -> io::Result<()> {
        if !self.there.contains_key(&part.file) {
            self.begin(part.file)?;
        }
        let mut bytes = Vec::new();
        for change in &part.changes {
            let data = change.add_head(&mut bytes);
            if bytes.len() + data.len() < PIECE {
                bytes.extend_from_slice(data);
            } else {
                self.put(part.file, &bytes)?;
                self.put(part.file, data)?;
                bytes.clear();
            }
        }
        self.put(part.file, &bytes)
    }

    fn begin(&mut self, number: u64) -> io::Result<()> {
        let mut new = OpenOptions::new();
        let file = new.write(true).create_new(true).mode(0o600).open(self.path(number))?;
        self.there.insert(number, Written { file: Arc::new(file), length: 0, synced: 0 });
        self.put(number, header(&self.editor, self.stored).as_bytes())
    }

    fn put(&mut self, number: u64, bytes: &[u8]) -> io::Result<()> {
        if let Some(written) = self.there.get_mut(&number) {
            (&*written.file).write_all(bytes)?;
            written.length += bytes.len() as u64;
        }
        Ok(())
    }

    /// Files as they are now that are not on stable storage.
    fn unsynced(&self) -> Vec<(u64, Written)> {
        let unsynced = self.there.iter().filter(|(_, written)| written.synced < written.length);
        let copy = |Written { file, length, synced }: &Written| Written {
            file: file.clone(),
            length: *length,
            synced: *synced,
        };
        unsynced.map(|(number, written)| (*number, copy(written))).collect()
    }

    fn forget(&mut self) -> io::Result<()> {
        let stored = self.stored;
        for later in self.there.range(stored..).map(|(_, written)| written) {
            later.file.write_all_at(header(&self.editor, stored).as_bytes(), 0)?;
        }
        while let Some(first) =
            self.there.first_key_value().map(|(number, _)| *number).filter(|it| *it < stored)
        {
            remove(&self.path(first))?;
            self.there.remove(&first);
        }
        Ok(())
    }
}

/// The first line of files that are written now.
fn header(editor: &str, stored: u64) -> String {
    format!("kodiak log 2 {editor} {stored:016x}\n")
}

/// Deletes a file, if it is there.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Does what waits for disks.
pub(super) async fn work<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T> {
    spawn_blocking(work).await.map_err(Error::internal)?.map_err(Error::of_disk)
}

#[cfg(test)]
mod tests {
    use super::super::left::Left;
    use super::*;

    fn changes() -> Vec<Change> {
        vec![
            Change::Write(5, Bytes::from_static(b"told")),
            Change::Zero(4096..8192),
            Change::Write(7, Bytes::new()),
        ]
    }

    /// The process that reads a log may be a newer version than the one that wrote it.
    #[test]
    fn changes_are_written_as_they_always_were() {
        let mut bytes = Vec::new();
        changes()[..2].iter().for_each(|change| change.add_to(&mut bytes));
        let told = "123069fa0100000000000000050000000000000004746f6c64";
        let zeros = "a48362040000000000000010000000000000001000";
        assert_eq!(hex::encode(bytes), format!("{told}{zeros}"));
    }

    #[tokio::test]
    async fn whose_change_is_missing_is_told_so_until_the_store_has_it() {
        let folder = tempfile::tempdir().unwrap();
        let logs = folder.path().join("logs");
        let log = Log::new(&logs, ("manifest", "editor"));
        assert!(log.sync().await, "there is nothing");
        assert!(!log.write(log.note(Change::Zero(0..1))).await);
        fs::create_dir(&logs).unwrap();
        // What comes behind it in the same file is not believed either.
        assert!(!log.write(log.note(Change::Zero(1..2))).await);
        let next = log.turn();
        assert!(log.write(log.note(Change::Zero(2..3))).await);
        assert!(!log.write(0).await && !log.sync().await);
        log.forget(next).await.unwrap();
        assert!(log.write(0).await && log.sync().await);
        let left = Left::find(&logs, "manifest").await.unwrap();
        let (there, stays) = left[0].read(("editor", 2)).await.unwrap().unwrap();
        assert_eq!((left.len(), there.collect(), stays), (1, vec![Change::Zero(2..3)], true));
        // And not what the store has by now.
        log.note(Change::Zero(3..4));
        log.forget(log.turn()).await.unwrap();
        assert!(log.sync().await);
        assert_eq!(fs::read_dir(&logs).unwrap().count(), 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn who_shares_a_sync_finds_theirs_on_stable_storage() {
        let folder = tempfile::tempdir().unwrap();
        let log = Arc::new(Log::new(folder.path(), ("manifest", "editor")));
        let clients = (0..16).map(|_| {
            let log = log.clone();
            tokio::spawn(async move {
                for _ in 0..20 {
                    let number = log.note(Change::Zero(0..1));
                    assert!(log.write(number).await && log.sync().await);
                    let [(_, synced)] = log.lasting().await[..] else { panic!("there is one file") };
                    assert!(synced >= header("editor", 0).len() as u64 + (number + 1) * HEAD as u64);
                }
            })
        });
        for client in clients.collect::<Vec<_>>() {
            client.await.unwrap();
        }
    }

    #[test]
    fn what_is_damaged_ends_a_file() {
        let (mut bytes, mut ends) = (Vec::new(), Vec::new());
        for change in changes() {
            change.add_to(&mut bytes);
            ends.push(bytes.len());
        }
        for end in 0..=bytes.len() {
            let whole = ends.iter().filter(|it| **it <= end).count();
            assert_eq!(
                Changes(Bytes::copy_from_slice(&bytes[..end])).collect::<Vec<_>>(),
                changes()[..whole],
                "{end}"
            );
        }
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            let whole = ends.iter().filter(|it| **it <= at).count();
            assert_eq!(Changes(damaged.into()).collect::<Vec<_>>(), changes()[..whole], "{at}");
        }
    }
}
