//! Disks that start as another manifest, such as an image, without a copy of its data or its rows.
//!
//! A position without a row reads from the parent, so zeros over the parent's data need a chunk. A parent never changes and has
//! no parent itself. If it is released, it stays until its last child is gone. Only an [`Editor`](super::Editor) reads a child.

use std::ops::Range;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_sql::db::{Connection, execute, row};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;
use uuid::Uuid;

use super::editor::{Disk, padded};
use super::writer::store_chunk;
use super::{Chunks, OWN, Random, Reader, SIZES, Written, codec, store};

/// Positions that are flattened between two renewals of the copy's lease.
const PAGE: i64 = 256;
const AT_ONCE: usize = 16;

impl Chunks {
    /// A disk that begins with the bytes of `parent`, to be kept and then edited. `parent` is the id or the mark of an
    /// unencrypted manifest. Returns `None` if that is gone, too long or in an external store.
    ///
    /// Requires [`Chunks::supports_journals`].
    pub async fn derive(
        db: &mut Connection,
        parent: &str,
        (size, chunk_size): (u64, u64),
    ) -> Result<Option<Written>> {
        if !SIZES.contains(&usize::try_from(chunk_size).unwrap_or(0)) {
            return Err(Error::invalid("chunk size must be 4 KiB to 64 MiB"));
        }
        let id = Uuid::new_v4().simple().to_string();
        let sql = "INSERT INTO manifests (id, size, chunk_size, until, store, parent)
                   SELECT $1, 0, $2, $3, store, id FROM manifests WHERE (id = $4 OR mark = $4)
                   AND COALESCE(until, 0) = 0 AND size <= $5 AND (store = $6 OR store LIKE 'policy:%')
                   AND parent IS NULL LIMIT 1";
        let values =
            values![id, store::integer(chunk_size)?, Chunks::until(), parent, store::integer(size)?, OWN];
        if execute(db, sql, values).await? == 0 {
            return Ok(None);
        }
        // An older release would read zeros for the parent's data, so it must refuse this database from now on.
        store::refuse_older_releases(db).await?;
        Ok(Some(Written { id, size }))
    }

    pub(super) async fn parent_of(&self, id: &str) -> Result<Option<Random>> {
        let sql =
            "SELECT p.id, p.size, p.chunk_size FROM manifests m LEFT JOIN manifests p ON p.id = m.parent
                   WHERE m.id = $1 AND m.parent IS NOT NULL";
        let Some(row) = row(&mut *self.0.db.read().await?, sql, values![id]).await? else { return Ok(None) };
        let sizes = (row.get::<i64>("size")?.cast_unsigned(), row.get::<i64>("chunk_size")?.cast_unsigned());
        Reader::new(self.clone(), &row.get::<String>("id")?, sizes).random().await.map(Some)
    }
}

impl Disk {
    /// Whether the parent may have other bytes than zeros at a position.
    pub async fn inherits(&self, position: u64) -> Result<bool> {
        let Some(parent) = &self.parent else { return Ok(false) };
        parent.has_data(position * self.chunk_size..(position + 1) * self.chunk_size).await
    }

    /// Gives an unkept copy of this disk its own chunks for what it inherits. All such copies share them.
    pub async fn flatten(&self, copy: &str) -> Result<()> {
        let Some(parent) = &self.parent else { return Ok(()) };
        let (database, end) = (&self.chunks.0.db, store::integer(parent.size().div_ceil(self.chunk_size))?);
        for first in (0..end).step_by(PAGE as usize) {
            let page = first..end.min(first + PAGE);
            let own = store::chunks(&mut *database.read().await?, copy, page.clone()).await?;
            let missing: Vec<i64> =
                page.filter(|position| own.iter().all(|(at, _)| at != position)).collect();
            let copied = stream::iter(missing).map(|position| self.copy_up(copy, position));
            let stored: Vec<_> = copied.buffer_unordered(AT_ONCE).try_collect().await?;
            let mut db = database.write().await?;
            store::set_all_stored(&mut db, &stored.into_iter().flatten().collect::<Vec<_>>()).await?;
            store::renew(&mut db, copy, Chunks::until()).await?;
            db.commit().await?;
        }
        let mut db = database.write().await?;
        execute(&mut db, "UPDATE manifests SET parent = NULL WHERE id = $1", values![copy]).await?;
        Ok(db.commit().await?)
    }

    async fn copy_up(&self, copy: &str, position: i64) -> Result<Option<(i64, bool)>> {
        let at = position.cast_unsigned();
        let bytes = self.inherited_bytes(at, &(0..self.length(at)?)).await?;
        if codec::is_zero(&bytes) {
            return Ok(None);
        }
        let (id, news) = store_chunk(&self.chunks, (copy.to_owned(), position), (bytes, None)).await?;
        Ok(news.map(|plain| (id, plain)))
    }

    /// A part of a position that has no chunk.
    pub async fn inherited_bytes(&self, position: u64, within: &Range<usize>) -> Result<Bytes> {
        let Some(parent) = &self.parent else { return Ok(vec![0; within.len()].into()) };
        let start = position * self.chunk_size + within.start as u64;
        Ok(match &parent.read(start..start + within.len() as u64).await?[..] {
            [whole] if whole.len() == within.len() => whole.clone(),
            pieces => padded(&pieces.concat(), within.len()).into(),
        })
    }
}
