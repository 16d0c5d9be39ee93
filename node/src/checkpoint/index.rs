//! The chunk objects of a series, each with the last checkpoint that uses it. It is an SQLite file, to bound memory.

use std::collections::HashMap;
use std::path::Path;

use anyhow::Result;
use kodiak_service::chunks::ListedChunk;
use kodiak_service::clock::Timestamp;
use kodiak_service::values;
use serde_json::json;

use super::remote::{Series, chunk_name, run_of};
use super::snapshot::{Sqlite, ids};

pub struct Index {
    pub file: Sqlite,
    pub run: Timestamp,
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

    /// Claims the objects that this run can reuse.
    pub async fn reuse(&self, chunks: &[ListedChunk], base: Timestamp) -> Result<()> {
        let sql = "UPDATE objects SET used = $1 WHERE (used = $2 OR run > $2) AND chunk IN (SELECT value FROM json_each($3))";
        self.file.query(sql, values![self.run, base, json!(ids(chunks)).to_string()]).await.map(drop)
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

    /// Leaves a damaged object out of this checkpoint.
    pub async fn forget(&self, chunk: i64) -> Result<()> {
        self.file
            .query("DELETE FROM objects WHERE chunk = $1 AND used = $2", values![chunk, self.run])
            .await
            .map(drop)
    }
}
