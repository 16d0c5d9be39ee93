//! Deletes expired checkpoints, and what failed runs have left.
//!
//! # Why no writer damages a checkpoint
//!
//! The remote has no locks, and a writer can stall between any two requests.
//!
//! - An object's name has the run that wrote it. Only a repair writes a name again, with the same content.
//! - A run's *base* is the newest checkpoint at its start. It reuses only the objects that the base uses, and those that an
//!   interrupted run has written after the base.
//! - A run deletes objects that are older than the newest checkpoint, if no kept checkpoint uses them. It does so only if it
//!   still has the lease after seeing that checkpoint's head. Every later run therefore has that or a successor as its base,
//!   and cannot reuse what is deleted, however late the deletions arrive.
//! - A run renews its lease between its index and its head. So an earlier run without an index never writes a head. Its files
//!   can go, and so can those of its chunks that the cloud has freed, which no later run needs.
//! - A head that arrives after its successor's is void, because the successor does not list it.

use std::collections::HashSet;

use anyhow::Result;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_service::chunks::Pins;
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, Row, row};
use kodiak_service::values;
use serde_json::json;

use super::index::Index;
use super::remote::{Head, Series, chunk_name, run_of};

const DELETES_AT_ONCE: usize = 16;
const MAX_PRESERVED: usize = 10;

/// The newest `count` checkpoints of `runs`, and the preserved ones.
pub fn kept(runs: &[Timestamp], count: usize, preserved: &[Timestamp]) -> Vec<Timestamp> {
    runs.iter()
        .enumerate()
        .filter(|(at, run)| *at < count || preserved.contains(run))
        .map(|(_, run)| *run)
        .collect()
}

/// The checkpoints of `runs` that may have the last intact copy of what is `damaged` in a new one.
pub fn preserved(runs: &[Timestamp], base: Option<&Head>, damaged: &HashSet<String>) -> Vec<Timestamp> {
    match base {
        _ if damaged.is_empty() => Vec::new(),
        None => runs.to_vec(),
        Some(base) if !damaged.is_subset(&base.damaged) && base.preserved.len() < MAX_PRESERVED => {
            [&[base.run], &base.preserved[..]].concat()
        }
        Some(base) => base.preserved.clone(),
    }
}

pub struct Collector<'a> {
    pub series: &'a Series,
    pub index: &'a Index,
    pub pins: &'a Pins,
}

impl Collector<'_> {
    /// Deletes what is older than the first of `kept`, unless one of them uses it.
    pub async fn expire(&self, kept: &[Timestamp]) -> Result<()> {
        let Some(newest) = kept.first() else { return Ok(()) };
        for subfolder in ["heads", "files"] {
            self.delete_runs(subfolder, |run| run < *newest && !kept.contains(&run)).await?;
        }
        let sql = "SELECT chunk, run FROM objects WHERE run < $1 AND chunk >= $2
                   AND NOT EXISTS (SELECT 1 FROM json_each($3) WHERE value BETWEEN run AND used) ORDER BY chunk LIMIT 1000";
        let (kept, mut from) = (json!(kept.iter().map(|run| run.0).collect::<Vec<_>>()).to_string(), 0_i64);
        loop {
            let page = self.index.file.query(sql, values![newest, from, kept]).await?;
            let Some(last) = page.last() else { return Ok(()) };
            from = last.get("chunk")?;
            self.delete_chunks(page).await?;
        }
    }

    /// Deletes what runs after `base` have sent and no run can use.
    pub async fn clear_failed_runs(&self, base: Timestamp, cloud: &Database) -> Result<()> {
        // The last run whose head can still arrive.
        let (mut last, mut cursor) = (base, String::new());
        while let Some(names) = self.series.page("files", &mut cursor).await? {
            last = names
                .iter()
                .filter(|name| name.contains(".index."))
                .filter_map(|name| run_of(name))
                .fold(last, Ord::max);
        }
        self.delete_runs("files", |run| last < run && run < self.index.run).await?;
        let sql = "SELECT chunk, run FROM objects WHERE run > $1 AND chunk > $2 ORDER BY chunk LIMIT 1000";
        let (in_use, mut after) = ("SELECT id FROM chunks WHERE id = $1 AND freed IS NULL", -1_i64);
        loop {
            let (page, mut freed) = (self.index.file.query(sql, values![last, after]).await?, Vec::new());
            if page.is_empty() {
                return Ok(());
            }
            for object in page {
                after = object.get("chunk")?;
                if row(&mut *cloud.read().await?, in_use, values![after]).await?.is_none() {
                    freed.push(object);
                }
            }
            self.delete_chunks(freed).await?;
        }
    }

    async fn delete_runs(&self, subfolder: &str, is_garbage: impl Fn(Timestamp) -> bool) -> Result<()> {
        let mut cursor = String::new();
        while let Some(mut names) = self.series.page(subfolder, &mut cursor).await? {
            names.retain(|name| run_of(name).is_some_and(&is_garbage));
            self.delete(names).await?;
        }
        Ok(())
    }

    /// Deletes rows of the index, and their objects.
    async fn delete_chunks(&self, rows: Vec<Row>) -> Result<()> {
        let keys = rows
            .into_iter()
            .map(|row| Ok([row.get("chunk")?, row.get("run")?]))
            .collect::<Result<Vec<[i64; 2]>>>()?;
        let sql =
            "DELETE FROM objects WHERE (chunk, run) IN (SELECT value ->> 0, value ->> 1 FROM json_each($1))";
        self.index.file.query(sql, values![json!(keys).to_string()]).await?;
        self.delete(keys.into_iter().map(|[chunk, run]| chunk_name(Timestamp(run), chunk)).collect()).await
    }

    async fn delete(&self, names: Vec<String>) -> Result<()> {
        self.pins.renew().await?;
        stream::iter(names)
            .map(|name| self.series.delete(name))
            .buffer_unordered(DELETES_AT_ONCE)
            .try_collect()
            .await
    }
}
