//! Takes over the journal of an earlier editor.

use futures_util::{StreamExt, TryStreamExt, stream};
use kodiak_sql::error::{Error, Result};
use serde::{Deserialize, Serialize};

use super::ring::Entry;
use crate::chunks::Chunks;
use crate::chunks::changes::Change;

/// Entries that are read at once.
const AT_ONCE: usize = 8;

/// Which changes a manifest lacks, and where they are.
///
/// It is the last word of `manifests.editor`, as JSON. A release without journals overwrites that column when it opens the
/// manifest, so a stale journal is never replayed over its writes.
#[derive(Serialize, Deserialize)]
pub struct Position {
    /// The editor whose changes the numbers count.
    pub editor: String,
    /// The first change that the manifest lacks.
    pub folded: u64,
    /// Set by a successor: the first change that its replay did not find.
    pub end: Option<u64>,
    /// The id of each ring and the first entry to read, oldest first.
    pub rings: Vec<(String, u64)>,
}

impl Position {
    /// The position in a value of `manifests.editor`.
    pub fn find(editors: &str) -> Result<Option<Position>> {
        let word = editors.split(' ').find(|word| word.starts_with('{'));
        word.map(serde_json::from_str).transpose().map_err(Error::internal)
    }

    /// Completes a value of `manifests.editor`.
    pub fn append(position: Option<&Position>, editors: String) -> Result<String> {
        let Some(position) = position else { return Ok(editors) };
        Ok(format!("{editors} {}", serde_json::to_string(position).map_err(Error::internal)?))
    }

    /// Fences the writer, and applies its changes in order. Returns the position to record, unless there were none.
    pub async fn replay(
        self,
        chunks: &Chunks,
        apply: impl Fn(Change) -> Result<()>,
    ) -> Result<Option<Position>> {
        for (ring, _) in &self.rings {
            chunks.home_objects()?.delete(&chunks.lease_name(ring)).await?;
        }
        self.read(chunks, false, apply).await
    }

    /// Like [`Position::replay`], without the fence. With `is_live`, it fails if the writer has reused a slot meanwhile.
    pub async fn read(
        self,
        chunks: &Chunks,
        is_live: bool,
        apply: impl Fn(Change) -> Result<()>,
    ) -> Result<Option<Position>> {
        let (mut next, end) = (self.folded, self.end.unwrap_or(u64::MAX));
        for (ring, from) in &self.rings {
            let mut entries =
                stream::iter(*from..).map(|number| read(chunks, ring, number, is_live)).buffered(AT_ONCE);
            while let Some(entry) = entries.try_next().await?.flatten().filter(|entry| entry.first <= next) {
                for (number, change) in (entry.first..end).zip(entry.changes) {
                    if number == next {
                        apply(change)?;
                        next += 1;
                    }
                }
            }
        }
        if self.end.is_some_and(|end| next < end) {
            tracing::error!(rings = ?self.rings, "a volume's journal is incomplete; the database may be an old copy");
        }
        Ok((next > self.folded).then_some(Position { end: Some(next), ..self }))
    }
}

/// `None` if the slot is empty or holds another entry.
async fn read(chunks: &Chunks, ring: &str, number: u64, is_live: bool) -> Result<Option<Entry>> {
    let name = chunks.entry_name(ring, number);
    let bytes = match chunks.home_objects()?.get(&name, 0..u64::MAX).await {
        Err(Error::NotFound { .. }) => return Ok(None),
        bytes => bytes?,
    };
    let entry =
        Entry::decode(&bytes).ok_or_else(|| Error::corrupt(format!("journal entry {name} is corrupt")))?;
    if is_live && entry.number > number {
        return Err(Error::Unavailable("A volume's journal was overwritten before it could be read.".into()));
    }
    Ok(Some(entry).filter(|entry| entry.number == number))
}
