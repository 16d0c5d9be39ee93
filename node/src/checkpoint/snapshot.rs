//! A checkpoint's copy of the database. It has every service's tables, and three of its own:
//!
//! - `checkpoint_journal`: flushed writes that no running node could fold into their manifests.
//! - `checkpoint_damaged`: manifests that lack a chunk.
//! - `checkpoint_stale`: volumes that are consistent, but lack flushed writes.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use kodiak_service::chunks::{Chunks, ListedChunk};
use kodiak_service::db::{Database, DatabaseSettings, Row, Value, execute, rows};
use kodiak_service::nbd::Device;
use kodiak_service::values;

use crate::change_log::stop_capture;
use crate::control_plane::control::truncate_wal;
use crate::control_plane::descriptor::MIGRATIONS;
use crate::text::count;

/// Leaves only finished manifests, their parents and their chunks.
const PREPARE: &str = "
    DELETE FROM manifests WHERE until IS NOT NULL
        AND NOT EXISTS (SELECT 1 FROM manifests child WHERE child.parent = manifests.id AND child.until IS NULL);
    DELETE FROM manifest_chunks WHERE manifest NOT IN (SELECT id FROM manifests);
    DELETE FROM chunks WHERE NOT EXISTS (SELECT 1 FROM manifest_chunks WHERE chunk = chunks.id);
    DROP TABLE IF EXISTS checkpoint_restored;
    CREATE TABLE checkpoint_journal (manifest TEXT, start BIGINT, stop BIGINT, data TEXT);
    CREATE TABLE checkpoint_stale (volume TEXT PRIMARY KEY);
    CREATE TABLE checkpoint_damaged (manifest TEXT PRIMARY KEY)";
/// Bytes of a write in one row of `checkpoint_journal`.
const JOURNAL_ROW: usize = 256 << 10;
/// Bytes of the chunks that travel at once.
const IN_FLIGHT: u64 = 32 << 20;

/// A folder that is removed when this is dropped, or else by its next use.
pub struct Scratch(pub PathBuf);

impl Scratch {
    pub fn new(path: PathBuf) -> Result<Scratch> {
        if path.exists() {
            std::fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
        crate::config::data::make_folder(&path).map(|()| Scratch(path))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A temporary SQLite file.
pub struct Sqlite {
    pub db: Database,
    pub path: PathBuf,
}

fn settings(path: &Path) -> DatabaseSettings {
    DatabaseSettings { file: path.to_owned(), ..Default::default() }
}

impl Sqlite {
    pub async fn open(path: &Path) -> Result<Sqlite> {
        Ok(Sqlite { db: Database::open_unmigrated(&settings(path)).await?, path: path.to_owned() })
    }

    pub async fn query(&self, sql: &'static str, values: Vec<Value>) -> Result<Vec<Row>> {
        let found = rows(&mut *self.db.read().await?, sql, values).await;
        found.with_context(|| format!("cannot use {}", self.path.display()))
    }

    /// Afterwards the file is complete without its write-ahead log.
    pub async fn close(self) -> Result<PathBuf> {
        truncate_wal(&self.db).await.with_context(|| format!("cannot close {}", self.path.display()))?;
        self.db.close().await;
        Ok(self.path)
    }
}

pub fn ids(chunks: &[ListedChunk]) -> Vec<i64> {
    chunks.iter().map(ListedChunk::id).collect()
}

/// How many of these chunks may travel at once.
pub fn at_once(chunks: &[ListedChunk]) -> usize {
    (IN_FLIGHT / chunks.iter().map(ListedChunk::max_size).max().unwrap_or(1)).clamp(1, 16) as usize
}

pub struct Snapshot(pub Sqlite);

impl Snapshot {
    pub async fn take(database: &Database, path: &Path) -> Result<Snapshot> {
        database.snapshot_to(path, &MIGRATIONS).await.context("cannot copy the database")?;
        let snapshot = Snapshot::open(path).await?;
        stop_capture(&snapshot.0.db).await?;
        snapshot.0.query(PREPARE, values![]).await?;
        Ok(snapshot)
    }

    /// Upgrades the file to this release's schema.
    pub async fn open(path: &Path) -> Result<Snapshot> {
        let db = Database::open(&settings(path)).await?;
        for (service, migrations) in MIGRATIONS {
            db.migrate_copy(service, migrations).await?;
        }
        Ok(Snapshot(Sqlite { db, path: path.to_owned() }))
    }

    /// The next chunks of the cloud's own store. `cursor` starts at -1.
    pub async fn page(&self, cursor: &mut i64) -> Result<Option<Vec<ListedChunk>>> {
        // The manifests that share a chunk have the same key, so one of them tells.
        let sql = "SELECT *, (SELECT manifest FROM manifest_chunks WHERE chunk = chunks.id LIMIT 1) IN
                       (SELECT manifest FROM volume_backups WHERE seal IS NOT NULL AND manifest IS NOT NULL) AS is_encrypted
                   FROM chunks WHERE id > $1 AND (store = '' OR store LIKE 'policy:%') ORDER BY id LIMIT 1000";
        let mut page = Vec::new();
        for row in self.0.query(sql, values![*cursor]).await? {
            *cursor = row.get("id")?;
            page.push(ListedChunk::new(&row, row.get("is_encrypted")?)?);
        }
        Ok(Some(page).filter(|page| !page.is_empty()))
    }

    pub async fn mark_missing(&self, chunk: i64) -> Result<()> {
        let sql = "INSERT OR IGNORE INTO checkpoint_damaged SELECT m.id FROM manifest_chunks
                   JOIN manifests m ON m.id = manifest OR m.parent = manifest WHERE chunk = $1";
        self.0.query(sql, values![chunk]).await.map(drop)
    }

    /// Names the first few resources that need a chunk.
    pub async fn users_of(&self, chunk: i64) -> Result<String> {
        const MAX_NAMED: usize = 5;
        let sql = "SELECT kind, id, COALESCE(name, '') AS name FROM (
                       SELECT 'image' AS kind, id, name, manifest FROM images
                       UNION ALL SELECT 'backup', id, name, manifest FROM volume_backups
                       UNION ALL SELECT kind, id, name, manifest FROM (
                           SELECT 'volume' AS kind, id, name, host FROM volumes
                           UNION ALL SELECT 'snapshot', id, name, host FROM volume_snapshots
                       ) JOIN volume_objects ON disk = substr(host, instr(host, '#') + 1) || '/' || kind || '-' || id
                   ) WHERE manifest IN (SELECT m.id FROM manifest_chunks c
                       JOIN manifests m ON m.id = c.manifest OR m.parent = c.manifest WHERE chunk = $1)
                   ORDER BY kind, id LIMIT $2";
        let mut names = Vec::new();
        for row in self.0.query(sql, values![chunk, MAX_NAMED as i64 + 1]).await? {
            let [kind, id, name] = ["kind", "id", "name"].map(|column| row.get::<String>(column));
            names.push(format!("{} {} {:?}", kind?, id?, format!("{:.64}", name?)));
        }
        if let Some(last) = names.get_mut(MAX_NAMED) {
            *last = "and others".into();
        }
        Ok(if names.is_empty() { "an internal copy of an image or disk".into() } else { names.join(", ") })
    }

    /// The ids of up to 100,000 manifests and volumes that lack data.
    pub async fn damaged(&self) -> Result<HashSet<String>> {
        let sql = "SELECT manifest AS id FROM checkpoint_damaged UNION SELECT volume FROM checkpoint_stale LIMIT 100000";
        self.0.query(sql, values![]).await?.iter().map(|row| Ok(row.get("id")?)).collect()
    }

    /// A summary for the operator.
    pub async fn contents(&self) -> Result<String> {
        let sql = "SELECT 'user' AS noun, COUNT(*) AS number FROM users UNION ALL SELECT 'network', COUNT(*) FROM networks
                   UNION ALL SELECT 'image', COUNT(*) FROM images UNION ALL SELECT 'volume', COUNT(*) FROM volumes
                   UNION ALL SELECT 'backup', COUNT(*) FROM volume_backups
                   UNION ALL SELECT 'server', COUNT(*) FROM compute_servers WHERE deleted = 0";
        let mut parts = Vec::new();
        for row in self.0.query(sql, values![]).await? {
            parts.push(count(row.get::<i64>("number")? as usize, &row.get::<String>("noun")?));
        }
        Ok(parts.join(", "))
    }

    /// Copies the journals of all disks but the `settled` ones, such as those of a node that is down.
    /// Returns the number of stale volumes: those with a corrupt journal, or with none and a `logged` manifest.
    pub async fn save_journals(
        &self,
        chunks: &Chunks,
        settled: &HashSet<String>,
        logged: &HashSet<String>,
    ) -> Result<u64> {
        let mut stale = 0;
        let disks = "SELECT disk, manifest, editor, store FROM volume_objects JOIN manifests ON id = manifest
                     WHERE disk > $1 AND editor IS NOT NULL ORDER BY disk LIMIT 1";
        let (insert, mut disk) = ("INSERT INTO checkpoint_journal VALUES ($1, $2, $3, $4)", String::new());
        while let Some(row) = self.0.query(disks, values![disk]).await?.pop() {
            disk = row.get("disk")?;
            if settled.contains(&disk) {
                continue;
            }
            let (manifest, editor): (String, String) = (row.get("manifest")?, row.get("editor")?);
            let volume = disk.rsplit_once("/volume-").unwrap_or_default().1;
            let writes = match chunks.in_store(&row.get::<String>("store")?).export_journal(&editor).await {
                Ok(Some(writes)) => writes,
                Ok(None) if !logged.contains(&manifest) => continue,
                Err(error) if !error.is_corrupt() => {
                    return Err(error).context(format!("cannot read the journal of {disk}"));
                }
                _ => {
                    let sql =
                        "REPLACE INTO checkpoint_stale SELECT id FROM volumes WHERE id = $1 RETURNING volume";
                    stale += self.0.query(sql, values![volume]).await?.len() as u64;
                    continue;
                }
            };
            let mut db = self.0.db.write().await?;
            for (range, mut bytes) in writes {
                let (mut start, end) = (range.start as i64, range.end as i64);
                while start < end {
                    let piece = bytes.split_to(bytes.len().min(JOURNAL_ROW));
                    let stop = if piece.is_empty() { end } else { start + piece.len() as i64 };
                    execute(&mut db, insert, values![manifest, start, stop, hex::encode(piece)]).await?;
                    start = stop;
                }
            }
            db.commit().await?;
        }
        self.0.query("UPDATE manifests SET editor = NULL; DELETE FROM journal_rings", values![]).await?;
        Ok(stale)
    }

    /// Applies the saved journals. `chunks` belongs to this file.
    pub async fn replay_journals(&self, chunks: &Chunks) -> Result<()> {
        let disks = "SELECT manifest, MIN(rowid) AS first, MAX(rowid) AS last FROM checkpoint_journal
                     WHERE manifest NOT IN checkpoint_damaged GROUP BY manifest";
        for journal in self.0.query(disks, values![]).await? {
            let disk = chunks.edit(&journal.get::<String>("manifest")?).await?;
            for number in journal.get::<i64>("first")?..=journal.get("last")? {
                for row in
                    self.0.query("SELECT * FROM checkpoint_journal WHERE rowid = $1", values![number]).await?
                {
                    let offset = |name| row.get::<i64>(name).map(|it| it.unsigned_abs().min(disk.size()));
                    let (range, mut bytes) =
                        (offset("start")?..offset("stop")?, hex::decode(row.get::<String>("data")?)?);
                    bytes.truncate((range.end - range.start) as usize);
                    if bytes.is_empty() {
                        disk.zero(range).await?
                    } else {
                        disk.write(range.start, bytes.into()).await?
                    }
                }
            }
            disk.settle().await?;
        }
        Ok(())
    }
}
