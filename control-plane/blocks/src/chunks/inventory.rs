//! Where the chunks of something are, written down beside them: for whoever has the store and not the database.

use std::collections::VecDeque;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use kodiak_sql::error::{Error, Result};
use serde::{Deserialize, Serialize};

use super::store::Chunk;
use super::{Chunks, Key, OWN, reader, store};

/// Positions whose chunks are looked up at once.
const PAGE: i64 = 4096;
/// Bytes of the longest one: that of a PiB.
const LONGEST: u64 = 1 << 37;
/// Chunks that are read before whoever reads has taken the ones before.
const READ_AHEAD: usize = 3;

/// What is written down.
#[derive(Serialize, Deserialize)]
struct Inventory {
    size: u64,
    chunk_size: u64,
    /// Positions, names of objects, and bytes of the chunks in them. Where there is none are zeros.
    chunks: Vec<(i64, String, i64)>,
}

impl Chunks {
    /// Writes down where the bytes of something are, in the store that has them; the name of that. It is of use for as long as
    /// they are there.
    pub async fn write_down(&self, id: &str) -> Result<String> {
        let mut db = self.0.db.read().await?;
        let (size, chunk_size) = store::manifest(&mut db, id).await?;
        let (number, mut chunks) = (|it: i64| u64::try_from(it).map_err(Error::internal), Vec::new());
        let positions = store::integer(number(size)?.div_ceil(number(chunk_size)?.max(1)))?;
        for first in (0..positions).step_by(usize::try_from(PAGE).map_err(Error::internal)?) {
            let found = store::chunks(&mut db, id, first..first + PAGE).await?;
            chunks.extend(found.into_iter().map(|(at, chunk)| (at, self.name(&chunk), chunk.size)));
        }
        let place = store::store_of(&mut db, id).await?;
        drop(db);
        let inventory = Inventory { size: number(size)?, chunk_size: number(chunk_size)?, chunks };
        let text = serde_json::to_vec(&inventory).map_err(Error::internal)?;
        let packed = zstd::bulk::compress(&text, 1).map_err(Error::internal)?;
        let name = self.inventory_name(id);
        self.objects(&place)?.put(&name, packed.into()).await?;
        Ok(name)
    }

    /// Deletes the inventories that deleted manifests of the cloud's own store may have.
    pub(super) async fn delete_inventories(&self, manifests: Vec<String>) -> Result<()> {
        for id in manifests {
            self.objects(OWN)?.delete(&self.inventory_name(&id)).await?;
        }
        Ok(())
    }

    fn inventory_name(&self, id: &str) -> String {
        format!("{}/inventories/{id}", self.0.space)
    }

    /// The bytes of something that was written down, by this database or another one.
    pub async fn read_written(
        &self,
        (place, name): (Option<&str>, &str),
        key: Option<Key>,
    ) -> Result<BoxStream<'static, Result<Bytes>>> {
        let place = place.unwrap_or(OWN).to_owned();
        let packed = self.objects(&place)?.get(name, 0..LONGEST).await?;
        let text = zstd::stream::decode_all(packed.as_ref()).map_err(Error::internal)?;
        let Inventory { size, chunk_size, chunks } =
            serde_json::from_slice(&text).map_err(Error::internal)?;
        let state = (0, VecDeque::from(chunks));
        let pieces = stream::try_unfold(state, move |(at, mut chunks)| async move {
            let begins = u64::try_from(at).map_err(Error::internal)? * chunk_size;
            if begins >= size {
                return Ok::<_, Error>(None);
            }
            let chunk = chunks.pop_front_if(|(position, ..)| *position == at);
            Ok(Some(((chunk, chunk_size.min(size - begins)), (at + 1, chunks))))
        });
        let (all, place) = (self.clone(), std::sync::Arc::<str>::from(place));
        let read = move |(chunk, length)| {
            let (all, place, key) = (all.clone(), place.clone(), key.clone());
            async move { all.piece(chunk, length, (&place, key.as_ref())).await }
        };
        Ok(pieces.map_ok(read).try_buffered(READ_AHEAD).boxed())
    }

    async fn piece(
        &self,
        chunk: Option<(i64, String, i64)>,
        length: u64,
        (place, key): (&str, Option<&Key>),
    ) -> Result<Bytes> {
        let length = usize::try_from(length).map_err(Error::internal)?;
        let Some((_, name, size)) = chunk else { return Ok(vec![0; length].into()) };
        let wrong = || Error::internal(format!("{name} is not a valid chunk name"));
        let digest = name.rsplit('/').next().and_then(|it| it.split('.').next()).ok_or_else(wrong)?;
        let chunk = Chunk { id: 0, digest: digest.into(), size, plain: false, store: place.into() };
        let bytes = reader::fetch_object(self, (&name, &chunk), key).await?;
        // The last one may have been shorter than its place when everything grew.
        if bytes.len() == length {
            return Ok(bytes);
        }
        let mut longer = bytes.to_vec();
        longer.resize(length, 0);
        Ok(longer.into())
    }
}
