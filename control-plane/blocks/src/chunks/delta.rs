//! Small changes that are stored beside their chunk, so that a scattered write does not cost a whole one.
//!
//! Position `p` can have a *delta*: an ordinary chunk in row `-1 - p` of the manifest. It lies over the position's chunk, or
//! else over the parent or zeros. It is a series of pieces, each a big-endian 32-bit offset and length, and then the bytes.
//!
//! A large fold replaces a delta by one with the new changes too, until that is too large and the chunk is rewritten. Small folds
//! always rewrite, and a quiet disk uses them to merge its deltas. Only an [`Editor`](super::Editor) reads deltas. They are
//! written only once older releases refuse the database.
//!
//! # Lost chunks
//!
//! A fold never drops what it cannot read, because that may return with a disk. Over a lost chunk, the delta grows until it covers
//! the position. Over a lost delta, another one is stacked, [`LAYER`] rows lower. Only reads of the bytes that show through fail.

use std::ops::Range;
use std::sync::atomic::Ordering;

use bytes::{Buf, BufMut, Bytes};
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_sql::db::{Connection, rows};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;

use super::changes::Patch;
use super::editor::{Disk, padded};
use super::store::{self, Chunk};
use super::writer::store_chunk;
use super::{Chunks, codec, reader};

/// A fold of more positions writes deltas.
pub const SMALL_FOLD: usize = if cfg!(test) { 2 } else { 256 };
/// A delta has at most one of so many parts of a chunk. Random 4 KiB writes then cost the fewest bytes, about 44 KiB each.
const PARTS: u64 = if cfg!(test) { 1 } else { 5 };
/// Positions that are merged in one transaction.
const PAGE: u64 = 256;
const AT_ONCE: usize = 16;
/// More than any disk has positions.
const LAYER: i64 = 1 << 48;

/// What the store has of one position.
#[derive(Clone, Default)]
pub(super) struct Place {
    pub chunk: Option<Chunk>,
    /// Oldest first.
    pub deltas: Box<[Chunk]>,
}

/// The deltas of a place, from the newest down to the first that is lost.
#[derive(Default)]
pub(super) struct Deltas {
    pub patch: Patch,
    /// How many are not in `patch`.
    pub unread: usize,
    pub loss: Option<Error>,
}

/// Whether a failed read concerns that data only, and is no outage.
pub fn is_loss(error: &Error) -> bool {
    !error.is_store_unavailable() && !error.is_database_unavailable()
}

/// The row of a position's delta that lies over `level` others.
pub fn delta_row(position: i64, level: usize) -> Result<i64> {
    Ok(mirror(position) - LAYER * i64::from(i16::try_from(level).map_err(Error::internal)?))
}

/// The rows of the stacked deltas at some positions.
pub(super) async fn stacked_rows(db: &mut Connection, manifest: &str, positions: &[i64]) -> Result<Vec<i64>> {
    let sql = "SELECT position FROM manifest_chunks WHERE manifest = $1 AND position < $2";
    let found = rows(db, sql, values![manifest, -LAYER]).await?;
    let mut found: Vec<i64> = found.iter().map(|row| row.get("position")).collect::<Result<_, _>>()?;
    found.retain(|row| positions.contains(&(mirror(*row) % LAYER)));
    Ok(found)
}

/// The row of a position's delta, and the other way round.
pub fn mirror(position: i64) -> i64 {
    -1 - position
}

/// One statement reads all kinds of rows, so that a fold cannot come between them.
pub(super) async fn places(db: &mut Connection, manifest: &str, positions: Range<u64>) -> Result<Vec<Place>> {
    let (first, end) = (store::integer(positions.start)?, store::integer(positions.end)?);
    let sql = "SELECT position, id, digest, size, stored, store FROM manifest_chunks JOIN chunks ON chunks.id = chunk
               WHERE manifest = $1 AND position >= $2 AND position < $3 UNION ALL
               SELECT position, id, digest, size, stored, store FROM manifest_chunks JOIN chunks ON chunks.id = chunk
               WHERE manifest = $1 AND position <= $4 AND position > $5 UNION ALL
               SELECT position, id, digest, size, stored, store FROM manifest_chunks JOIN chunks ON chunks.id = chunk
               WHERE manifest = $1 AND position < $6 ORDER BY position DESC";
    let mut places = vec![Place::default(); positions.count()];
    for row in rows(db, sql, values![manifest, first, end, mirror(first), mirror(end), -LAYER]).await? {
        match (row.get::<i64>("position")?, Chunk::read(&row)?) {
            (at @ 0.., chunk) => places[(at - first) as usize].chunk = Some(chunk),
            (at, delta) if (first..end).contains(&(mirror(at) % LAYER)) => {
                let deltas = &mut places[(mirror(at) % LAYER - first) as usize].deltas;
                *deltas = std::mem::take(deltas).into_iter().chain([delta]).collect();
            }
            _ => {}
        }
    }
    store::check_whole(db, manifest).await?;
    Ok(places)
}

pub(super) fn encode(patch: &Patch) -> Option<Bytes> {
    let pieces = patch.pieces()?;
    let mut bytes = Vec::with_capacity(pieces.values().map(|piece| 8 + piece.len()).sum());
    for (at, piece) in pieces {
        bytes.put_u32(*at as u32);
        bytes.put_u32(piece.len() as u32);
        bytes.put_slice(piece);
    }
    Some(bytes.into())
}

fn decode(mut bytes: Bytes) -> Option<Patch> {
    let mut patch = Patch::default();
    while !bytes.is_empty() {
        let (at, length) = (bytes.try_get_u32().ok()? as usize, bytes.try_get_u32().ok()? as usize);
        patch.write(at, (length <= bytes.len()).then(|| bytes.split_to(length))?);
    }
    Some(patch)
}

impl Disk {
    /// The first positions from `from` on that have a delta.
    pub async fn with_deltas(&self, manifest: &str, from: u64, limit: usize) -> Result<Vec<u64>> {
        let sql =
            "SELECT position FROM manifest_chunks WHERE manifest = $1 AND position <= $2 AND position >= $4
                   ORDER BY position DESC LIMIT $3";
        let values = values![manifest, mirror(store::integer(from)?), store::integer(limit as u64)?, -LAYER];
        let found = rows(&mut *self.chunks.0.db.read().await?, sql, values).await?;
        found.iter().map(|row| Ok(mirror(row.get("position")?).cast_unsigned())).collect()
    }

    /// Fails only in an outage.
    pub async fn read_deltas(&self, place: &Place) -> Result<Deltas> {
        let mut patch = Patch::default();
        for (level, delta) in place.deltas.iter().enumerate().rev() {
            match self.read_delta(delta).await {
                Ok(older) => {
                    let newer = std::mem::replace(&mut patch, older);
                    patch.add(newer);
                }
                Err(error) if is_loss(&error) => {
                    return Ok(Deltas { patch, unread: level + 1, loss: Some(error) });
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Deltas { patch, ..Deltas::default() })
    }

    async fn read_delta(&self, delta: &Chunk) -> Result<Patch> {
        // A copy, because a small object can be a slice of a large buffer.
        let fetch =
            async { reader::fetch(&self.chunks, delta, None).await.map(|it| Bytes::copy_from_slice(&it)) };
        let bytes = self.chunks.0.kept.get_or_insert_async(&delta.id, fetch).await?;
        decode(bytes).ok_or_else(|| Error::internal(format!("chunk {} is not a delta", delta.digest)))
    }

    /// `None` if the chunk must be rewritten instead.
    pub fn as_delta(&self, patch: &Patch) -> Option<Bytes> {
        encode(patch).filter(|bytes| (1..=self.chunk_size / PARTS).contains(&(bytes.len() as u64)))
    }

    /// The place's chunk under its deltas. Its digest is verified, so that damage never gets a valid one.
    pub async fn merge(
        &self,
        position: u64,
        place: &Place,
        patch: &Patch,
        loss: Option<Error>,
    ) -> Result<Bytes> {
        let length = self.length(position)?;
        if let Some(known) = patch.whole(length).map(Ok).or(loss.map(Err)) {
            return known;
        }
        let under = match &place.chunk {
            None => self.inherited_bytes(position, &(0..length)).await?,
            Some(chunk) => match self.chunks.0.kept.get(&chunk.id) {
                Some(bytes) if codec::digest(&bytes, None) == chunk.digest => bytes,
                _ => reader::fetch(&self.chunks, chunk, None).await?,
            },
        };
        Ok(patch.over(padded(&under, length)))
    }

    /// Has the next fold merge some deltas, if it stays small. They take turns, since a lost one stays.
    pub async fn plan_merges(&self) -> Result<()> {
        let spare = (SMALL_FOLD * 3 / 4).saturating_sub(self.changes.lock().positions());
        let from = self.next_merge.load(Ordering::Relaxed);
        let mut found = self.with_deltas(&self.id, from, spare).await?;
        if found.is_empty() && from > 0 {
            found = self.with_deltas(&self.id, 0, spare).await?;
        }
        for position in found {
            self.next_merge.store(position + 1, Ordering::Relaxed);
            self.changes.lock().add(position, Patch::default());
        }
        Ok(())
    }

    /// Merges all deltas of an unkept copy of this disk.
    pub async fn merge_copy(&self, copy: &str) -> Result<()> {
        let database = &self.chunks.0.db;
        while let [first] = self.with_deltas(copy, 0, 1).await?[..] {
            let stage = self.chunks.begin(self.chunk_size, &self.chunks.home()).await?;
            let page = places(&mut *database.read().await?, copy, first..first + PAGE).await?;
            let page: Vec<_> = (first..).zip(page).filter(|(_, place)| !place.deltas.is_empty()).collect();
            let positions: Vec<_> =
                page.iter().map(|(at, _)| at.cast_signed()).flat_map(|at| [at, mirror(at)]).collect();
            let merged = stream::iter(page).map(|(at, place)| self.store_merged(&stage, at, place));
            let stored: Vec<_> = merged.buffer_unordered(AT_ONCE).try_collect().await?;
            let stored: Vec<_> = stored.into_iter().flatten().collect();
            let mut db = database.write().await?;
            store::renew(&mut db, copy, Chunks::until()).await?;
            store::replace(&mut db, (copy, &stage), &positions, &stored).await?;
            db.commit().await?;
        }
        Ok(())
    }

    async fn store_merged(&self, stage: &str, position: u64, place: Place) -> Result<Option<(i64, bool)>> {
        let Deltas { patch, loss, .. } = self.read_deltas(&place).await?;
        let bytes = self.merge(position, &place, &patch, loss).await?;
        let (id, news) =
            store_chunk(&self.chunks, (stage.to_owned(), position.cast_signed()), (bytes, None)).await?;
        Ok(news.map(|plain| (id, plain)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_format_stays_and_a_cut_delta_is_refused() {
        let mut patch = Patch::piece(258, "bc".into());
        patch.write(1, "a".into());
        let bytes = encode(&patch).unwrap();
        assert_eq!(hex::encode(&bytes), "00000001000000016100000102000000026263");
        assert_eq!(decode(bytes.clone()).unwrap().pieces(), patch.pieces());
        assert!((10..bytes.len()).all(|end| decode(bytes.slice(..end)).is_none()));
        assert!(encode(&Patch::zeros()).is_none());
    }
}
