//! Sends the chunks that the remote lacks, and reads back a share of the others.

use anyhow::{Context, Result};
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_service::chunks::{ListedChunk, Pins};
use kodiak_service::clock::Timestamp;

use super::index::Index;
use super::remote::chunk_name;
use super::scheduler::Checkpoints;
use super::snapshot::{Snapshot, at_once};

pub struct Upload<'a> {
    pub cloud: &'a Checkpoints,
    pub snapshot: &'a Snapshot,
    pub index: &'a Index,
    /// The times of the base and of this run.
    pub interval: [Timestamp; 2],
}

#[derive(Default)]
pub struct Totals {
    pub bytes: u64,
    pub sent: u64,
    pub repaired: u64,
    pub missing: u64,
}

enum Outcome {
    Reused,
    Sent(i64),
    Repaired,
    Missing(i64),
}

impl Upload<'_> {
    /// Resumes the deletion of chunks once it has pinned those that it may need.
    pub async fn run(&self, pins: &Pins, base: Timestamp) -> Result<Totals> {
        let (mut cursor, mut totals) = (-1, Totals::default());
        while let Some(page) = self.snapshot.page(&mut cursor).await? {
            totals.bytes += page.iter().map(ListedChunk::max_size).sum::<u64>();
            self.index.reuse(&page, base).await?;
            let ids: Vec<i64> = self.select(page).await?.iter().map(|(chunk, _)| chunk.id()).collect();
            pins.add(&ids).await?;
        }
        pins.hold_all(false).await?;
        cursor = -1;
        while let Some(page) = self.snapshot.page(&mut cursor).await? {
            let (at_once, mut sent) = (at_once(&page), Vec::new());
            let work = stream::iter(self.select(page).await?).map(|(chunk, name)| self.send(chunk, name));
            for outcome in work.buffer_unordered(at_once).try_collect::<Vec<_>>().await? {
                match outcome {
                    Outcome::Reused => {}
                    Outcome::Sent(chunk) => sent.push(chunk),
                    Outcome::Repaired => totals.repaired += 1,
                    Outcome::Missing(chunk) => {
                        self.snapshot.mark_missing(chunk).await?;
                        self.index.forget(chunk).await?;
                        totals.missing += 1;
                    }
                }
            }
            self.index.add(&sent).await?;
            totals.sent += sent.len() as u64;
        }
        Ok(totals)
    }

    /// The chunks to send, and those to verify with the names of their objects.
    async fn select(&self, page: Vec<ListedChunk>) -> Result<Vec<(ListedChunk, Option<String>)>> {
        let mut present = self.index.locate(&page).await?;
        let with_name = |chunk: ListedChunk| {
            let name = present.remove(&chunk.id());
            (name.is_none() || self.is_due(chunk.id())).then_some((chunk, name))
        };
        Ok(page.into_iter().filter_map(with_name).collect())
    }

    /// A chunk's random id gives it one moment in each period, which spreads the reads evenly.
    fn is_due(&self, chunk: i64) -> bool {
        let period = i128::from(self.cloud.settings.verify_every) * 1_000_000;
        let [last, this] =
            self.interval.map(|time| (i128::from(time.0) + i128::from(chunk)).checked_div(period));
        last != this
    }

    async fn send(&self, chunk: ListedChunk, existing: Option<String>) -> Result<Outcome> {
        let series = &self.cloud.series;
        let is_intact = match &existing {
            Some(name) => series.get(name, chunk.max_size()).await.map(|bytes| bytes.is_some()),
            None => Ok(false),
        };
        if matches!(is_intact, Ok(true)) {
            return Ok(Outcome::Reused);
        }
        match (self.cloud.chunks.export(&chunk).await.context("cannot read a chunk")?, existing) {
            // The remote may still have the only copy.
            (None, _) if is_intact.is_err() => Ok(Outcome::Reused),
            (None, _) => Ok(Outcome::Missing(chunk.id())),
            (Some(bytes), None) => series
                .put(&chunk_name(self.index.run, chunk.id()), bytes)
                .await
                .map(|()| Outcome::Sent(chunk.id())),
            // The same name repairs the earlier checkpoints too.
            (Some(bytes), Some(name)) => {
                tracing::warn!(name, "a checkpoint's object is damaged or unreadable; sending it again");
                series.put(&name, bytes).await.map(|()| Outcome::Repaired)
            }
        }
    }
}
