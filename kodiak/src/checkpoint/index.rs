//! The chunk objects of a series, each with the last checkpoint that uses it. It is an SQLite file, to bound memory.
//!
//! # Why no writer damages a checkpoint
//!
//! The remote has no locks, and a writer can stall between any two requests.
//!
//! - An object's name has the run that wrote it, so a name that was deleted is never written again.
//! - A run's *base* is the newest checkpoint at its start. It reuses only the objects that the base uses, and those that an
//!   interrupted run has written after the base.
//! - A run deletes only objects that are older than itself and that no kept checkpoint uses. It starts to do so only if it
//!   still has the lease after writing its head. Every later run therefore has it or a successor as its base, and cannot
//!   reuse what it deletes, however late the deletions arrive.
//! - A head that arrives after its successor's is void, because the successor does not list it.

use std::collections::HashMap;
use std::path::Path;

use anyhow::Result;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_service::chunks::ListedChunk;
use kodiak_service::clock::Timestamp;
use kodiak_service::values;
use serde_json::json;

use super::remote::{Head, Series, chunk_name, run_of};
use super::snapshot::{Sqlite, ids};

const DELETES_AT_ONCE: usize = 16;

pub struct Index {
    pub file: Sqlite,
    run: Timestamp,
}

impl Index {
    /// Creates the file if it is missing.
    pub async fn open(path: &Path, run: Timestamp) -> Result<Index> {
        let file = Sqlite::open(path).await?;
        let sql = "CREATE TABLE IF NOT EXISTS objects (chunk BIGINT, run BIGINT, used BIGINT, listed BIGINT,
                   PRIMARY KEY (chunk, run)) WITHOUT ROWID";
        file.query(sql, values![]).await?;
        Ok(Index { file, run })
    }

    /// Makes the rows agree with the remote's listing, so that a lost object is sent again.
    pub async fn refresh(&self, series: &Series, base: Timestamp) -> Result<()> {
        // An unknown object expires with the base, whose index may have been lost, but does not count as used by it.
        let sql =
            "INSERT INTO objects SELECT value ->> 0, value ->> 1, $1 + 1, $2 FROM json_each($3) WHERE true
                   ON CONFLICT DO UPDATE SET listed = $2";
        let mut cursor = String::new();
        while let Some(names) = series.page("data", &mut cursor).await? {
            let parse = |name: &String| {
                let (run, chunk) = (run_of(name)?, name.rsplit_once('.')?.1.parse().ok()?);
                (chunk_name(run, chunk) == *name).then_some([chunk, run.0])
            };
            let objects = json!(names.iter().filter_map(parse).collect::<Vec<_>>()).to_string();
            self.file.query(sql, values![base, self.run, objects]).await?;
        }
        self.file.query("DELETE FROM objects WHERE listed <> $1", values![self.run]).await.map(drop)
    }

    /// Claims the objects that this run can reuse, and returns the other chunks.
    pub async fn reuse(&self, mut chunks: Vec<ListedChunk>, base: Timestamp) -> Result<Vec<ListedChunk>> {
        let sql = "UPDATE objects SET used = $1 WHERE (used = $2 OR run > $2) AND chunk IN (SELECT value FROM json_each($3))";
        self.file.query(sql, values![self.run, base, json!(ids(&chunks)).to_string()]).await?;
        let present = self.locate(&chunks).await?;
        chunks.retain(|chunk| !present.contains_key(&chunk.id()));
        Ok(chunks)
    }

    /// The names of this checkpoint's objects, by chunk.
    pub async fn locate(&self, chunks: &[ListedChunk]) -> Result<HashMap<i64, String>> {
        let sql =
            "SELECT chunk, run FROM objects WHERE used = $1 AND chunk IN (SELECT value FROM json_each($2))";
        let rows = self.file.query(sql, values![self.run, json!(ids(chunks)).to_string()]).await?;
        rows.iter()
            .map(|row| Ok((row.get("chunk")?, chunk_name(row.get("run")?, row.get("chunk")?))))
            .collect()
    }

    /// Records the chunks that this run has sent.
    pub async fn add(&self, chunks: &[i64]) -> Result<()> {
        let sql = "INSERT INTO objects SELECT value, $1, $1, $1 FROM json_each($2)";
        self.file.query(sql, values![self.run, json!(chunks).to_string()]).await.map(drop)
    }

    /// Deletes what neither this checkpoint nor the earlier ones that it keeps use.
    pub async fn collect_garbage(&self, series: &Series, head: &Head) -> Result<()> {
        let delete = |names: Vec<String>| {
            stream::iter(names)
                .map(|name| series.delete(name))
                .buffer_unordered(DELETES_AT_ONCE)
                .try_collect::<()>()
        };
        for subfolder in ["heads", "files"] {
            let mut cursor = String::new();
            while let Some(mut names) = series.page(subfolder, &mut cursor).await? {
                names.retain(|name| {
                    run_of(name).is_some_and(|run| run < head.run && !head.earlier.contains(&run))
                });
                delete(names).await?;
            }
        }
        let sql = "SELECT chunk, run FROM objects WHERE used < $1 AND run < $2 AND chunk > $3 ORDER BY chunk LIMIT 1000";
        let (oldest, mut after) = (head.earlier.last().unwrap_or(&head.run), -1_i64);
        loop {
            let mut names = Vec::new();
            for row in self.file.query(sql, values![oldest, head.run, after]).await? {
                after = row.get("chunk")?;
                names.push(chunk_name(row.get("run")?, after));
            }
            if names.is_empty() {
                return Ok(());
            }
            delete(names).await?;
        }
    }
}
