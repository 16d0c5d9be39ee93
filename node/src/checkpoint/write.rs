//! Writes one checkpoint.
//!
//! A manifest always holds its disk as it was at one moment, because a fold is one transaction. So once every open disk has
//! been folded, a snapshot of the database is a checkpoint. All that remains is to keep its chunks until they are sent.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kodiak_service::chunks::{Pins, find_space};
use kodiak_service::clock::Timestamp;
use serde_json::json;

use super::expire::{self, Collector};
use super::index::Index;
use super::relocate;
use super::remote::{FORMAT, Head, Replica, head_name};
use super::scheduler::Checkpoints;
use super::snapshot::{Scratch, Snapshot};
use super::upload::Upload;
use crate::config::layers::shared::history::History;
use crate::s3_client::Target;
use crate::transfers::{Client, Kind, Report};

const REPLICAS_TIMEOUT: Duration = Duration::from_secs(30);

impl Checkpoints {
    /// Returns the head, and the outcome of deleting the expired checkpoints.
    pub(super) async fn write(
        &self,
        pins: &Pins,
        run: Timestamp,
        time: Timestamp,
    ) -> Result<(Head, Result<()>)> {
        let (series, scratch) = (&self.series, Scratch::new(self.scratch.clone())?);
        let (runs, previous) = series.checkpoints().await?;
        let base = runs.first().copied().unwrap_or_default();
        ensure!(
            base.0 < run.0 - 1,
            "{} has a checkpoint from the future, {base}: check the clock",
            series.remote.name
        );
        let (index_file, mut kept) = (scratch.0.join("index"), Vec::new());
        if let Some(previous) = &previous {
            if series.get_file(base, "index", previous.index_pieces, &index_file).await? {
                kept = expire::kept(&runs, self.settings.keep, &previous.preserved);
            } else {
                tracing::warn!(checkpoint = %base, "the last checkpoint is damaged; sending all chunks again");
            }
        }
        let index = Index::open(&index_file, run).await?;
        index.refresh(series, base).await?;
        // The bucket may be full. A remote that refuses deletions still gets its checkpoint, and fails at the end.
        let collector = Collector { series, index: &index, pins };
        if let Err(error) =
            collector.expire(&kept).await.and(collector.clear_failed_runs(base, &self.database).await)
        {
            tracing::warn!(%error, "failed to free space for a checkpoint");
            index.refresh(series, base).await?;
        }

        let (snapshot, stale) = self.take_snapshot(pins, &scratch).await?;
        let interval = [previous.as_ref().map_or(time, |it| it.time), time];
        let totals =
            Upload { cloud: self, snapshot: &snapshot, index: &index, interval }.run(pins, base).await?;
        let damaged = snapshot.damaged().await?;
        let preserved = expire::preserved(&runs, previous.as_ref(), &damaged);
        let (replicas, openrc) = previous.map(|it| (it.replicas, it.openrc)).unwrap_or_default();
        let head = Head {
            format: FORMAT,
            run,
            earlier: expire::kept(&runs, self.settings.keep - 1, &preserved),
            preserved,
            damaged,
            time,
            node: self.node.clone(),
            bytes: totals.bytes,
            sent_chunks: totals.sent,
            repaired_chunks: totals.repaired,
            missing_chunks: totals.missing + stale,
            contents: snapshot.contents().await?,
            uncovered: relocate::preview(&snapshot).await?,
            database_pieces: series.put_file(run, "database", &snapshot.0.close().await?).await?,
            index_pieces: series.put_file(run, "index", &index.file.close().await?).await?,
            // Not every node has a proxy.
            replicas: self.replicas().await.unwrap_or(replicas),
            openrc: self.openrc().await.ok().or(openrc),
            is_versioned: series.remote.is_versioned(),
            shared_settings: self.shared_settings().await?,
        };
        pins.renew().await?;
        series.put(&head_name(run), serde_json::to_vec(&head)?.into()).await?;
        pins.renew().await?;
        let index = Index::open(&index_file, run).await?;
        let expired =
            Collector { series, index: &index, pins }.expire(&[&[run], &head.earlier[..]].concat()).await;
        index.file.db.close().await;
        Ok((head, expired.context("cannot delete the expired checkpoints")))
    }

    async fn shared_settings(&self) -> Result<History> {
        let file = self.shared_file.clone();
        tokio::task::spawn_blocking(move || file.read()).await?
    }

    /// Leaves all deletions of chunks suspended. Also returns the number of volumes that lack flushed writes.
    async fn take_snapshot(&self, pins: &Pins, scratch: &Scratch) -> Result<(Snapshot, u64)> {
        ensure!(
            self.store.members_are_upgraded().await,
            "a node runs an older release, or the store has no quorum"
        );
        let (logs, settled) = match self.database.has_table("volume_services").await? {
            true => (self.write_logs()?, kodiak_volume::settle_disks(&self.database, &self.queue).await?),
            false => Default::default(),
        };
        // A fold deletes the log.
        let logged = logs.into_iter().filter(|(_, log)| log.exists()).map(|(manifest, _)| manifest).collect();
        pins.hold_all(true).await?;
        let snapshot = Snapshot::take(&self.database, &scratch.0.join("database")).await?;
        ensure!(
            find_space(&snapshot.0.db).await?.as_deref() == Some(self.chunks.space()),
            "the database was replaced"
        );
        let stale = snapshot.save_journals(&self.chunks, &settled, &logged).await?;
        Ok((snapshot, stale))
    }

    /// The last write log of each manifest on a single node, where flushed writes can be nowhere else.
    fn write_logs(&self) -> Result<HashMap<String, PathBuf>> {
        let folder = self.logs.as_ref().filter(|it| it.exists() && self.store.current_map().has_one_node());
        let Some(folder) = folder else { return Ok(HashMap::new()) };
        let mut logs = HashMap::new();
        for entry in std::fs::read_dir(folder)? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            if let Some((manifest, _)) = name.split_once('.').filter(|_| name.ends_with(".unflushed")) {
                let path = folder.join(&name);
                let last = logs.entry(manifest.to_owned()).or_insert_with(|| path.clone());
                *last = path.max(last.clone());
            }
        }
        Ok(logs)
    }

    async fn replicas(&self) -> Result<Vec<Replica>> {
        let client = Client::from(Target::local(&self.folder, REPLICAS_TIMEOUT));
        let reports: Vec<Report> =
            tokio::task::spawn_blocking(move || client.call("status", json!({}))).await??;
        let replica = |Report { account, bucket, remote, remote_bucket, .. }| Replica {
            account,
            bucket,
            remote,
            remote_bucket,
        };
        Ok(reports.into_iter().filter(|it| it.kind == Kind::Replication).map(replica).collect())
    }
}
