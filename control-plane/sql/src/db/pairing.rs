//! Tells whether an SQLite file and its write-ahead log belong together.
//!
//! SQLite applies any valid log to any file, so an older copy of either would silently damage the database. Transactions
//! therefore increment a *stamp* in the file's header, and a log must continue from the stamp that the file has.
//! The formats are those of SQLite's "Database File Format", sections 1.3 and 4.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sqlx::Executor;

use super::{AssertSqlSafe, Connection, row};
use crate::values;

/// A stamp costs three statements and a page of the log. A log that covers less time than this may have none.
const INTERVAL: Duration = Duration::from_millis(20);
/// A new database, or one from a release up to 0.4.0. The first stamp is random, which exposes another database's log.
const UNSTAMPED: i32 = 0;
/// Stamps are odd, so none is ever [`UNSTAMPED`].
const STEP: i32 = 2;
/// The offset of `PRAGMA user_version` in the first page.
const STAMP_OFFSET: usize = 60;
const LOG_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;
/// With the lowest bit set, the log's checksums read its words as big-endian.
const LOG_MAGIC: u32 = 0x377f_0682;

/// When a transaction of this process last incremented the stamp.
#[derive(Clone, Debug, Default)]
pub(super) struct Stamps(Arc<Mutex<Option<Instant>>>);

/// A transaction that increments the stamp if it changes a row.
pub(super) struct DueStamp {
    stamps: Stamps,
    changes_before: i64,
}

impl Stamps {
    /// Call it at the start of a transaction.
    pub(super) async fn begin(&self, db: &mut Connection) -> sqlx::Result<Option<DueStamp>> {
        if self.0.lock().is_some_and(|last| last.elapsed() < INTERVAL) {
            return Ok(None);
        }
        let found = row(db, "SELECT total_changes() AS changes", values![]).await?;
        let changes_before = found.ok_or(sqlx::Error::RowNotFound)?.get("changes")?;
        Ok(Some(DueStamp { stamps: self.clone(), changes_before }))
    }
}

impl DueStamp {
    /// Call it just before the commit.
    pub(super) async fn write(self, db: &mut Connection) -> sqlx::Result<()> {
        let sql = "SELECT total_changes() AS changes, user_version FROM pragma_user_version";
        let found = row(db, sql, values![]).await?.ok_or(sqlx::Error::RowNotFound)?;
        if found.get::<i64>("changes")? == self.changes_before {
            return Ok(());
        }

        let next = match found.get::<i64>("user_version")? as i32 {
            UNSTAMPED => rand::random::<i32>() | 1,
            stamp => stamp.wrapping_add(STEP),
        };
        // Without arguments, the statement takes no place in the cache of prepared ones.
        db.execute(AssertSqlSafe(format!("PRAGMA user_version = {next}"))).await?;
        *self.stamps.0.lock() = Some(Instant::now());
        Ok(())
    }
}

/// The stamps in a file, and in the first and the last committed copy of its header in the log.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Found {
    file: i32,
    first: i32,
    last: i32,
}

impl Found {
    /// A log begins only when the file has all earlier changes, and the file receives nothing but the log's.
    fn is_pair(self) -> bool {
        self.first.wrapping_sub(self.file) <= STEP && self.last.wrapping_sub(self.file) >= 0
    }
}

/// Call it before SQLite opens `file`, which is at `path`.
pub(super) fn check(file: &File, path: &Path) -> io::Result<()> {
    let mut log = path.to_owned().into_os_string();
    log.push("-wal");
    let log = PathBuf::from(log);

    // Another process may be changing both, so only a mismatch that stays the same is evidence.
    let Some(found) = read(file, &log).filter(|found| !found.is_pair()) else { return Ok(()) };
    if (0..2).any(|_| read(file, &log) != Some(found)) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "{} and {log} do not belong together: one is an older copy, is damaged or is another database's. Put both current \
         files back. To use the database without the changes in the log, delete {log}",
        path.display(),
        log = log.display()
    )))
}

/// `None` if there is nothing to compare. SQLite reports a file that cannot be read.
fn read(file: &File, log: &Path) -> Option<Found> {
    let mut stamp = [0; 4];
    file.read_exact_at(&mut stamp, STAMP_OFFSET as u64).ok()?;
    let (first, last) = stamps_in_log(BufReader::new(File::open(log).ok()?))?;
    Some(Found { file: i32::from_be_bytes(stamp), first, last }).filter(|found| found.file != UNSTAMPED)
}

fn word(bytes: &[u8], offset: usize) -> u32 {
    u32::from_be_bytes([bytes[offset], bytes[offset + 1], bytes[offset + 2], bytes[offset + 3]])
}

/// Reads the frames that SQLite would apply: those up to the last commit with a valid checksum.
fn stamps_in_log(mut log: impl Read) -> Option<(i32, i32)> {
    let mut header = [0; LOG_HEADER_BYTES];
    log.read_exact(&mut header).ok()?;
    let page_bytes = word(&header, 8) as usize;
    let mut checksum = Checksum { is_big_endian: word(&header, 0) & 1 == 1, sums: [0; 2] };
    checksum.add(&header[..24]);
    if word(&header, 0) & !1 != LOG_MAGIC
        || !checksum.matches(&header[24..])
        || !(512..=65_536).contains(&page_bytes)
    {
        return None;
    }

    let mut frame = vec![0; FRAME_HEADER_BYTES + page_bytes];
    let mut uncommitted = None;
    let mut stamps = None;
    while log.read_exact(&mut frame).is_ok() {
        let (head, page) = frame.split_at(FRAME_HEADER_BYTES);
        checksum.add(&head[..8]);
        checksum.add(page);
        let has_same_salts = head[8..16] == header[16..24];
        if !has_same_salts || !checksum.matches(&head[16..]) {
            break;
        }

        if word(head, 0) == 1 {
            uncommitted = Some(word(page, STAMP_OFFSET) as i32).filter(|stamp| *stamp != UNSTAMPED);
        }
        let is_commit = word(head, 4) != 0;
        if let Some(stamp) = uncommitted.take_if(|_| is_commit) {
            stamps = Some((stamps.map_or(stamp, |(first, _)| first), stamp));
        }
    }
    stamps
}

/// The running checksum of a log.
struct Checksum {
    is_big_endian: bool,
    sums: [u32; 2],
}

impl Checksum {
    fn add(&mut self, bytes: &[u8]) {
        for pair in bytes.as_chunks::<8>().0 {
            let words = [word(pair, 0), word(pair, 4)];
            let [left, right] = if self.is_big_endian { words } else { words.map(u32::swap_bytes) };
            self.sums[0] = self.sums[0].wrapping_add(left).wrapping_add(self.sums[1]);
            self.sums[1] = self.sums[1].wrapping_add(right).wrapping_add(self.sums[0]);
        }
    }

    fn matches(&self, stored: &[u8]) -> bool {
        self.sums == [word(stored, 0), word(stored, 4)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::{Database, DatabaseSettings, execute};

    /// The two files of a database that has crashed.
    struct Crash {
        file: Vec<u8>,
        log: Vec<u8>,
    }

    async fn insert(database: &Database) {
        *database.writers.stamps.0.lock() = None;
        let mut db = database.write().await.unwrap();
        execute(&mut db, "CREATE TABLE IF NOT EXISTS things (id INTEGER)", values![]).await.unwrap();
        execute(&mut db, "INSERT INTO things VALUES (1)", values![]).await.unwrap();
        db.commit().await.unwrap();
    }

    async fn checkpoint(database: &Database) {
        row(&mut database.read().await.unwrap(), "PRAGMA wal_checkpoint(RESTART)", values![]).await.unwrap();
    }

    fn settings(folder: &Path) -> DatabaseSettings {
        DatabaseSettings { file: folder.join("control.db"), ..DatabaseSettings::default() }
    }

    /// The states before and after each of three checkpoints, with two new rows before each.
    async fn history() -> Vec<Crash> {
        let folder = tempfile::tempdir().unwrap();
        let database = Database::open_unmigrated(&settings(folder.path())).await.unwrap();
        let read = |name: &str| std::fs::read(folder.path().join(name)).unwrap();
        let mut states = Vec::new();
        for _ in 0..3 {
            insert(&database).await;
            insert(&database).await;
            states.push(Crash { file: read("control.db"), log: read("control.db-wal") });
            checkpoint(&database).await;
            states.push(Crash { file: read("control.db"), log: read("control.db-wal") });
        }
        states
    }

    /// The number of rows after a start with these files. A refusal must leave both as they are.
    async fn rows_with(file: &[u8], log: &[u8]) -> Result<i64, String> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("control.db"), file).unwrap();
        std::fs::write(folder.path().join("control.db-wal"), log).unwrap();
        let database = Database::open_unmigrated(&settings(folder.path())).await.map_err(|error| {
            assert_eq!(std::fs::read(folder.path().join("control.db")).unwrap(), file);
            assert_eq!(std::fs::read(folder.path().join("control.db-wal")).unwrap(), log);
            error.to_string()
        })?;
        let mut db = database.read().await.unwrap();
        Ok(row(&mut db, "SELECT count(*) AS n FROM things", values![])
            .await
            .unwrap()
            .unwrap()
            .get("n")
            .unwrap())
    }

    #[tokio::test]
    async fn the_files_of_any_crash_open() {
        let states = history().await;
        for (state, rows) in states.iter().zip([2, 2, 4, 4, 6, 6]) {
            assert_eq!(rows_with(&state.file, &state.log).await, Ok(rows));
        }

        // A power cut has torn the stamp in the first frame of a new log.
        let mut torn = states[4].log.clone();
        torn[LOG_HEADER_BYTES + FRAME_HEADER_BYTES + STAMP_OFFSET] ^= 0x40;
        assert_eq!(rows_with(&states[4].file, &torn).await, Ok(4));
    }

    #[tokio::test]
    async fn an_older_or_foreign_file_or_log_is_refused_and_stays_untouched() {
        let states = history().await;
        let foreign = history().await;
        for (file, log) in [(&states[5], &states[2]), (&states[1], &states[5]), (&states[5], &foreign[5])] {
            let refusal = rows_with(&file.file, &log.log).await.unwrap_err();
            assert!(refusal.contains("control.db-wal do not belong together"), "{refusal}");
        }
    }

    #[tokio::test]
    async fn a_transaction_without_changes_writes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let database = Database::open_unmigrated(&settings(folder.path())).await.unwrap();
        insert(&database).await;
        let before = std::fs::read(folder.path().join("control.db-wal")).unwrap();

        *database.writers.stamps.0.lock() = None;
        database.write().await.unwrap().commit().await.unwrap();
        assert_eq!(std::fs::read(folder.path().join("control.db-wal")).unwrap(), before);
    }
}
