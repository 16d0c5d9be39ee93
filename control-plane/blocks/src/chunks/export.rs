//! Moves single chunks and journals out of the cloud's own store, and chunks into another cloud's.

use std::ops::Range;

use bytes::Bytes;
use kodiak_sql::db::Row;
use kodiak_sql::error::{Error, Result};
use parking_lot::Mutex;

use super::changes::{Change, MOST, MOST_WITH_LOAN};
use super::journal::Position;
use super::store::Chunk;
use super::{Chunks, codec, key};

/// A chunk of the cloud's own store, as a copy of the database lists it.
pub struct ListedChunk {
    chunk: Chunk,
    /// Its digest needs its owner's key, so it travels as it is stored.
    is_encrypted: bool,
}

impl ListedChunk {
    /// From a row of the table `chunks`.
    pub fn new(row: &Row, is_encrypted: bool) -> Result<ListedChunk> {
        Ok(ListedChunk { chunk: Chunk::read(row)?, is_encrypted })
    }

    /// Random, and never used for other data.
    pub fn id(&self) -> i64 {
        self.chunk.id
    }

    /// The most bytes that [`Chunks::export`] returns for it.
    pub fn max_size(&self) -> u64 {
        self.chunk.size.unsigned_abs() + key::MORE
    }

    fn verify(&self, bytes: Bytes) -> Option<Bytes> {
        match self.is_encrypted {
            true => Some(bytes),
            false => codec::unpack(bytes, self.chunk.size as usize, (&self.chunk.digest, None)).ok(),
        }
    }
}

impl Chunks {
    /// The data of a chunk. `None` if it is missing or corrupt.
    pub async fn export(&self, listed: &ListedChunk) -> Result<Option<Bytes>> {
        match self
            .objects(&listed.chunk.store)?
            .get_immutable(&self.name(&listed.chunk), 0..listed.max_size())
            .await
        {
            Err(Error::NotFound { .. }) => Ok(None),
            Err(error) if error.is_corrupt() => Ok(None),
            object => Ok(listed.verify(object?)),
        }
    }

    /// Stores what [`Chunks::export`] has returned. False if it does not match the digest.
    pub async fn import(&self, listed: &ListedChunk, bytes: Bytes) -> Result<bool> {
        let Some(bytes) = listed.verify(bytes) else { return Ok(false) };
        let object = if listed.is_encrypted || listed.chunk.plain { bytes } else { codec::pack(bytes) };
        self.objects(&listed.chunk.store)?.put(&self.name(&listed.chunk), object).await.map(|()| true)
    }

    /// The flushed writes that a manifest lacks, in order, given its column `editor`. A range without bytes is zeros.
    /// `None` if the disk has no journal. Its writer is not fenced.
    pub async fn export_journal(&self, editor: &str) -> Result<Option<Vec<(Range<u64>, Bytes)>>> {
        let Some(position) = Position::find(editor)? else { return Ok(None) };
        let found = Mutex::new((Vec::new(), 0));
        let collect = |change: Change| {
            let (writes, total) = &mut *found.lock();
            *total += change.payload().max(512) as u64;
            if *total > MOST_WITH_LOAN + 2 * MOST {
                return Err(Error::Unavailable(
                    "A volume's journal grows faster than it can be read.".into(),
                ));
            }
            writes.push((
                change.range(),
                if let Change::Write(_, bytes) = change { bytes } else { Bytes::new() },
            ));
            Ok(())
        };
        position.read(self, true, collect).await?;
        Ok(Some(found.into_inner().0))
    }
}
