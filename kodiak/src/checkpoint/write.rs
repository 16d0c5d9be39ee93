//! Writes one checkpoint.
//!
//! A manifest always holds its disk as it was at one moment, because a fold is one transaction. So once every open disk has
//! been folded, a snapshot of the database is a checkpoint. All that remains is to keep its chunks until they are sent.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_service::chunks::{ListedChunk, Pins, find_space};
use kodiak_service::clock::Timestamp;
use serde_json::json;

use super::index::Index;
use super::relocate;
use super::remote::{FORMAT, Head, Replica, chunk_name, head_name};
use super::scheduler::Checkpoints;
use super::snapshot::{Scratch, Snapshot, at_once, ids};
use crate::s3_client::Target;
use crate::transfers::{Client, Kind, Report};

const REPLICAS_TIMEOUT: Duration = Duration::from_secs(30);

impl Checkpoints {
    /// Returns the head, and the outcome of deleting the expired checkpoints.
    pub(super) async fn write(&self, pins: &Pins, run: Timestamp) -> Result<(Head, Result<()>)> {
        let (series, scratch) = (&self.series, Scratch::new(self.scratch.clone())?);
        let (mut earlier, previous) = series.checkpoints().await?;
        let base = earlier.first().copied().unwrap_or_default();
        ensure!(
            base.0 < run.0 - 1,
            "{} has a checkpoint from the future, {base}: check the clock",
            series.remote.name
        );
        earlier.truncate(self.settings.keep - 1);
        let index_file = scratch.0.join("index");
        if let Some(previous) = &previous
            && !series.get_file(base, "index", previous.index_pieces, &index_file).await?
        {
            tracing::warn!(checkpoint = %base, "the last checkpoint is damaged; sending all chunks again");
        }
        let index = Index::open(&index_file, run).await?;
        index.refresh(series, base).await?;

        let snapshot = self.take_snapshot(pins, &scratch).await?;
        let (mut cursor, mut bytes) = (-1, 0);
        while let Some(page) = snapshot.page(&mut cursor).await? {
            bytes += page.iter().map(ListedChunk::max_size).sum::<u64>();
            pins.add(&ids(&index.reuse(page, base).await?)).await?;
        }
        pins.hold_all(false).await?;
        let (sent_chunks, missing_chunks) = self.send_chunks(&snapshot, &index, run).await?;

        let (replicas, openrc) = previous.map(|it| (it.replicas, it.openrc)).unwrap_or_default();
        let head = Head {
            format: FORMAT,
            run,
            earlier,
            node: self.node.clone(),
            bytes,
            sent_chunks,
            missing_chunks,
            contents: snapshot.contents().await?,
            uncovered: relocate::preview(&snapshot).await?,
            database_pieces: series.put_file(run, "database", &snapshot.0.close().await?).await?,
            index_pieces: series.put_file(run, "index", &index.file.close().await?).await?,
            // Not every node has a proxy.
            replicas: self.replicas().await.unwrap_or(replicas),
            openrc: self.openrc().await.ok().or(openrc),
        };
        pins.renew().await?;
        series.put(&head_name(run), serde_json::to_vec(&head)?.into()).await?;
        pins.renew().await?;
        let index = Index::open(&index_file, run).await?;
        let expired =
            index.collect_garbage(series, &head).await.context("cannot delete the expired checkpoints");
        index.file.db.close().await;
        Ok((head, expired))
    }

    /// Leaves all deletions of chunks suspended.
    async fn take_snapshot(&self, pins: &Pins, scratch: &Scratch) -> Result<Snapshot> {
        ensure!(
            self.store.members_are_upgraded().await,
            "a node runs an older release, or the store has no quorum"
        );
        let settled = match self.database.has_table("volume_services").await? {
            true => kodiak_volume::settle_disks(&self.database, &self.queue).await?,
            false => Default::default(),
        };
        pins.hold_all(true).await?;
        let snapshot = Snapshot::take(&self.database, &scratch.0.join("database")).await?;
        ensure!(
            find_space(&snapshot.0.db).await?.as_deref() == Some(self.chunks.space()),
            "the database was replaced"
        );
        snapshot.save_journals(&self.chunks, &settled).await?;
        Ok(snapshot)
    }

    /// Returns the numbers of chunks that were sent, and that the store has lost.
    async fn send_chunks(&self, snapshot: &Snapshot, index: &Index, run: Timestamp) -> Result<(u64, u64)> {
        let (mut cursor, mut total, mut missing) = (-1, 0, 0);
        while let Some(mut page) = snapshot.page(&mut cursor).await? {
            let present = index.locate(&page).await?;
            page.retain(|chunk| !present.contains_key(&chunk.id()));
            let (wanted, at_once) = (page.len(), at_once(&page));
            let sending = stream::iter(page).map(|chunk| self.send(snapshot, chunk, run));
            let sent: Vec<Option<i64>> = sending.buffer_unordered(at_once).try_collect().await?;
            let sent: Vec<i64> = sent.into_iter().flatten().collect();
            index.add(&sent).await?;
            total += sent.len() as u64;
            missing += (wanted - sent.len()) as u64;
        }
        Ok((total, missing))
    }

    async fn send(&self, snapshot: &Snapshot, chunk: ListedChunk, run: Timestamp) -> Result<Option<i64>> {
        match self.chunks.export(&chunk).await.context("cannot read a chunk")? {
            Some(bytes) => {
                self.series.put(&chunk_name(run, chunk.id()), bytes).await.map(|()| Some(chunk.id()))
            }
            None => snapshot.mark_missing(chunk.id()).await.map(|()| None),
        }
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
