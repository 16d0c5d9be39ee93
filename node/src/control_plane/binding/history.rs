//! Keeps the database's [`Generation`] outside the database, and notices when the database falls behind it.
//!
//! The object store has one record for all nodes. Each node has another in a file, for the times when the store has no
//! quorum or no free space. Each record is a number that the database once had, so the larger one counts.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use kodiak_service::chunks::find_space;
use kodiak_service::db::Database;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, sleep, timeout};

use super::generation::{self, Generation};
use super::records::StoreRecord;
use super::refusal::OlderCopy;
use crate::config::data;
use crate::config::settings::Settings;

/// Beside the SQLite file, or where that would be.
pub(crate) const FILE: &str = "database.generation";
/// From one advance to the next. A generation is recorded only after it has lasted this long, so a PostgreSQL failover
/// that loses the last commits does not stop the control plane.
const INTERVAL: Duration = Duration::from_secs(30);
/// How soon a change to an SQLite database gets a generation. SQLite has no standby, so that is recorded at once.
const SQLITE_INTERVAL: Duration = Duration::from_secs(1);
/// The first pause after a failure. It doubles up to [`INTERVAL`].
const RETRY: Duration = Duration::from_secs(1);
/// The longest that an unresponsive store or database delays a shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// The records of one database.
pub(crate) struct History {
    settings: Settings,
    id: String,
    store: StoreRecord,
    /// The largest number in any record that this process has read or written.
    expected: AtomicI64,
    is_older: AtomicBool,
    /// Whether SQLite's file may lack the last advance.
    needs_checkpoint: AtomicBool,
    /// The last change to SQLite's log that has a generation.
    covered_change: Mutex<Option<SystemTime>>,
}

impl History {
    /// Reads only the node's record.
    pub(super) fn new(settings: &Settings, id: &str, store: StoreRecord) -> History {
        History {
            settings: settings.clone(),
            id: id.to_owned(),
            store,
            expected: read_node(settings, id).into(),
            is_older: AtomicBool::new(false),
            needs_checkpoint: AtomicBool::new(false),
            covered_change: Mutex::default(),
        }
    }

    /// Whether the last comparison has found an older copy.
    pub(super) fn is_older(&self) -> bool {
        self.is_older.load(Ordering::Acquire)
    }

    /// Compares the database with the known records, and writes nothing. Fails with [`OlderCopy`] if it is behind.
    pub(super) async fn compare(&self, database: &Database) -> Result<Generation> {
        let expected = self.expected.load(Ordering::Acquire);
        let found = Generation::read(database).await?;
        let is_older = found.is_older_than(expected);
        self.is_older.store(is_older, Ordering::Release);
        ensure!(!is_older, self.refusal());
        Ok(found)
    }

    /// Like [`History::compare`], for an SQLite file that is in use.
    pub(super) async fn compare_file(&self, database: &Database) -> Result<()> {
        self.compare(database).await?;
        if self.needs_checkpoint.swap(false, Ordering::AcqRel)
            && !generation::checkpoint(database).await.unwrap_or(false)
        {
            self.needs_checkpoint.store(true, Ordering::Release);
        }
        Ok(())
    }

    pub(super) fn refusal(&self) -> OlderCopy {
        OlderCopy::new(&self.settings, self.expected.load(Ordering::Acquire))
    }

    /// Advances and records the generation until it is dropped.
    pub(super) async fn follow(&self, database: &Database) {
        let mut previous = None;
        let mut retry = RETRY;
        loop {
            match self.step(database, previous).await {
                Ok(number) => {
                    previous = Some(number);
                    retry = RETRY;
                    self.wait_for_next_step(database).await;
                }
                // `kodiak status` reports each cause: an older copy, or a store or database that is down or full.
                Err(error) => {
                    tracing::debug!(
                        error = format!("{error:#}"),
                        "failed to advance the database's generation"
                    );
                    sleep(retry).await;
                    retry = (retry * 2).min(INTERVAL);
                }
            }
        }
    }

    /// Meanwhile follows each change to an SQLite database, so that a crash leaves no older copy that looks current.
    async fn wait_for_next_step(&self, database: &Database) {
        if self.settings.database.url.is_some() {
            return sleep(INTERVAL).await;
        }

        let end = Instant::now() + INTERVAL;
        while Instant::now() < end {
            sleep(SQLITE_INTERVAL).await;
            let covered = *self.covered_change.lock();
            if self.last_sqlite_change().await != covered
                && let Err(error) = self.cover_change(database).await
            {
                tracing::debug!(error = format!("{error:#}"), "failed to record the generation of a change");
            }
        }
    }

    async fn cover_change(&self, database: &Database) -> Result<()> {
        let number = self.advance(database).await?;
        let change = self.last_sqlite_change().await;
        *self.covered_change.lock() = change;
        self.compare_file(database).await?;
        // Only the store's record exposes an older copy of the whole data directory.
        self.record(number, 0).await
    }

    /// When SQLite last wrote to its log. A transaction that changes nothing does not count.
    async fn last_sqlite_change(&self) -> Option<SystemTime> {
        let mut log = self.settings.database.file.clone().into_os_string();
        log.push("-wal");
        tokio::fs::metadata(log).await.ok()?.modified().ok()
    }

    /// Call it after the last commit of this process. Every copy from before then becomes an older one.
    pub(crate) async fn close(&self, database: &Database) {
        let close = async {
            let in_store = self.read_store().await?;
            let number = self.advance(database).await?;
            self.record(number, in_store).await
        };
        if let Err(error) = timeout(CLOSE_TIMEOUT, close).await.unwrap_or_else(|elapsed| Err(elapsed.into()))
        {
            tracing::debug!(error = format!("{error:#}"), "failed to record the database's last generation");
        }
    }

    /// Records the number of the previous step, and returns the one for the next.
    async fn step(&self, database: &Database, previous: Option<i64>) -> Result<i64> {
        // Without the store's record, an advance could make an older copy look like the newest.
        let in_store = self.read_store().await?;
        let found = self.compare(database).await?;
        let previous = previous.unwrap_or(found.number);
        if previous <= found.number
            && !found.is_adopted
            && let Err(error) = self.record(previous, in_store).await
        {
            tracing::debug!(error = format!("{error:#}"), "failed to record the database's generation");
        }
        // In a cluster, another node may have advanced it.
        if found.number == previous || found.is_adopted {
            self.advance(database).await
        } else {
            Ok(found.number)
        }
    }

    /// Later comparisons also use the number that this returns.
    pub(super) async fn read_store(&self) -> Result<i64> {
        let number = self.store.read_generation(&self.id).await?;
        self.expected.fetch_max(number, Ordering::AcqRel);
        Ok(number)
    }

    async fn advance(&self, database: &Database) -> Result<i64> {
        let expected = self.expected.load(Ordering::Acquire);
        let number = generation::advance(database, expected).await?.with_context(|| self.refusal())?;
        self.needs_checkpoint.store(true, Ordering::Release);
        Ok(number)
    }

    /// Tries both records, even if one fails.
    async fn record(&self, number: i64, in_store: i64) -> Result<()> {
        let on_node = self.record_on_node(number).await;
        if number > in_store {
            self.store.write_generation(&self.id, number).await?;
        }
        on_node
    }

    /// The record never goes back.
    async fn record_on_node(&self, number: i64) -> Result<()> {
        let number = self.expected.fetch_max(number, Ordering::AcqRel).max(number);
        let path = path(&self.settings);
        let text = encode(&self.id, number);
        tokio::task::spawn_blocking(move || data::write_secret(&path, text.as_bytes())).await?
    }
}

/// For a command that has no access to the object store. Fails if the node's record shows that the database is older.
pub(crate) async fn compare_with_node(settings: &Settings) -> Result<()> {
    let database = Database::open_unmigrated(&settings.database).await.context("cannot open the database")?;
    let compare = async {
        let Some(id) = find_space(&database).await? else { return Ok(()) };
        let expected = read_node(settings, &id);
        ensure!(
            !Generation::read(&database).await?.is_older_than(expected),
            OlderCopy::new(settings, expected)
        );
        Ok(())
    };
    let compared = compare.await;
    database.close().await;
    compared
}

fn read_node(settings: &Settings, id: &str) -> i64 {
    decode(id, &std::fs::read_to_string(path(settings)).unwrap_or_default()).unwrap_or(0)
}

fn path(settings: &Settings) -> PathBuf {
    settings.database.file.with_file_name(FILE)
}

/// The checksum covers the database ID, so a damaged file and another cloud's are both ignored.
fn encode(id: &str, number: i64) -> String {
    let checksum = hex::encode(&Sha256::digest(format!("{id} {number}"))[..8]);
    format!("{number} {checksum}\n")
}

fn decode(id: &str, text: &str) -> Option<i64> {
    let number = text.split_once(' ')?.0.parse().ok()?;
    (text == encode(id, number)).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_or_foreign_file_is_no_evidence() {
        let text = encode("ours", 1_800_000_000_000_000);
        assert_eq!(decode("ours", &text), Some(1_800_000_000_000_000));
        assert_eq!(decode("theirs", &text), None);
        assert_eq!(decode("ours", &text.replacen("18", "19", 1)), None);
        assert_eq!(decode("ours", ""), None);
    }
}
