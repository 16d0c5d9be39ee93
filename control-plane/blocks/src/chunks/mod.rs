//! Large bytes in the object store: cut into chunks, each of which is there once, however many things have it.
//!
//! ```ignore
//! let mut writer = chunks.write().await?;
//! while let Some(piece) = body.next().await {
//!     writer.push(piece?).await?;
//! }
//! let written = writer.finish().await?;       // all of it is on stable storage, and nobody's yet
//! let mut db = database.write().await?;
//! image.manifest = Some(written.id.clone());
//! image.update(&mut db).await?;
//! written.keep(&mut db).await?;               // now it is the image's
//! db.commit().await?;
//!
//! let reader = chunks.read(&written.id).await?;
//! let bytes = reader.read(1000..2000);        // a stream; each chunk is verified
//! chunks::release(&mut db, &written.id).await?; // with the row that named it
//!
//! let disk = chunks.edit(&written.id).await?; // or changed in place, as a block device
//! disk.write(4096, bytes).await?;
//! disk.flush().await?;                        // now it is on stable storage
//! ```
//!
//! A *manifest* names the chunks of one such thing. Chunks of zeros are not named and take no room. Names are BLAKE3
//! digests, so equal content is found whoever has brought it.
//!
//! # Why no chunk in use goes, and none is left for ever
//!
//! - A chunk is named by a manifest before it is looked for in the store or uploaded, in one transaction; writers go one
//!   after the other.
//! - Who takes its last name away marks it as freed in the same transaction. A freed chunk is never named again: the same
//!   content gets a new one, with an id, and so an object, of its own. So nobody who deletes the old one can hurt it.
//! - A chunk that is there already is looked for in the store before anybody relies on it.
//! - A manifest that is being written has a time until which its writer has to say that it lives. One that is too late
//!   finds its manifest gone, and fails. Unless its own process saw that, the chunks stay for days: see `abandoned`.
//! - What was uploaded behind the back of a deletion has no row, and never will have. Neither has a chunk that is newer
//!   than a restored database, so the server only reports these. The operator deletes them with [`Chunks::audit`].
//! - What is changed in place ([`Editor`]) gets its new chunks under a manifest of the flush, as a writer does. They take
//!   the old ones' places, and these lose their names, in one transaction; only of whoever has opened it last.

mod abandoned;
mod audit;
mod changes;
mod check;
#[cfg(test)]
mod clone_tests;
mod codec;
mod delta;
mod editor;
#[cfg(test)]
mod editor_tests;
mod expected;
mod export;
mod flush;
#[cfg(test)]
mod full_tests;
mod inventory;
mod journal;
mod key;
mod left;
mod log;
#[cfg(test)]
mod loss_tests;
mod marks;
mod mounted;
mod names;
mod parent;
mod pins;
mod places;
mod policies;
#[cfg(test)]
mod power_tests;
mod random;
mod reader;
mod replica;
mod space;
mod store;
mod sweep;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kodiak_sql::clock::Timestamp;
use kodiak_sql::db::{Connection, Database, execute};
use kodiak_sql::error::{Error, Result};
use kodiak_sql::values;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use uuid::Uuid;

use crate::cache::{ByteCache, byte_cache};
use crate::elsewhere::{Elsewhere, StoreSettings};
use crate::objects::Objects;
use mounted::Mounted;
use names::Names;

pub use abandoned::abandon;
pub use editor::Editor;
pub use expected::Expected;
pub use export::ListedChunk;
pub use key::Key;
pub use marks::mark;
pub use pins::Pins;
pub use random::Random;
pub use reader::Reader;
pub use replica::DatabaseReplica;
pub use space::{ensure_space, find_space, has_own_chunks};
pub use sweep::BackupRequest;
pub use writer::{Gather, Writer, Written};

/// How bytes are kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ChunkSettings {
    /// Bytes of a chunk of what is written from now on, 4 KiB to 64 MiB. Default 1 MiB: larger ones are no
    /// faster, and whoever changes a little keeps more.
    pub size: usize,
    /// Whether chunks are compressed (zstd) that become an eighth smaller at least. Default false.
    pub compress: bool,
    /// Chunks that are on their way into the store at once, of all writers together. Default 32.
    pub at_once: usize,
    /// Bytes of chunks that are kept in memory for those who read here and there. Default 256 MiB.
    pub memory: u64,
    /// Seconds for which freed chunks are kept for those who are still reading them. Default 900.
    pub free_after: u64,
    /// Stores elsewhere, by the names that users call them by.
    #[serde(rename = "store", skip_serializing_if = "BTreeMap::is_empty")]
    pub stores: BTreeMap<String, StoreSettings>,
}

/// The cloud's own store among them.
const OWN: &str = "";

impl Default for ChunkSettings {
    fn default() -> ChunkSettings {
        ChunkSettings {
            size: 1 << 20,
            compress: false,
            at_once: 32,
            memory: 256 << 20,
            free_after: 900,
            stores: BTreeMap::new(),
        }
    }
}

/// Makes something longer, or as long as it was before that: the bytes behind its old end are zeros.
pub async fn resize(db: &mut Connection, id: &str, size: u64) -> Result<()> {
    let sql = "UPDATE manifests SET size = $1 WHERE id = $2 AND until IS NULL";
    match execute(db, sql, values![store::integer(size)?, id]).await? {
        0 => Err(Error::not_found("manifest", id)),
        _ => Ok(()),
    }
}

/// Bytes of a chunk.
const SIZES: std::ops::RangeInclusive<usize> = 4 << 10..=64 << 20;
/// A writer that has not shown itself for so long counts as dead.
const LEASE: Duration = Duration::from_secs(900);

/// The chunks of all services of a cloud. Clones are the same ones.
#[derive(Clone)]
pub struct Chunks(
    Arc<Parts>,
    /// See [`Chunks::in_policy`].
    Option<u16>,
);

struct Parts {
    db: Database,
    /// By name.
    stores: BTreeMap<String, Arc<dyn Objects>>,
    /// The places in storage policies that were used so far, by index.
    policies: parking_lot::Mutex<BTreeMap<u16, Option<Arc<dyn Objects>>>>,
    settings: ChunkSettings,
    /// What the names of all objects begin with.
    space: String,
    /// Chunks that may be under way.
    places: Arc<Semaphore>,
    /// A permit for each reader that may read far ahead.
    far_readers: Arc<Semaphore>,
    /// A permit for each volume that may buffer more small writes.
    loans: Arc<Semaphore>,
    /// Whole chunks, by their ids.
    kept: ByteCache<i64>,
    /// Small reads of chunks that are not in `kept`, by chunk id and range. Clones of an image repeat each other's.
    small_reads: ByteCache<(i64, Range<u64>)>,
    names: Names,
    /// See [`Chunks::set_older_release`].
    has_older_release: AtomicBool,
    replica: OnceLock<Arc<dyn DatabaseReplica>>,
    witness: abandoned::Witness,
}

/// Lets go of something, in the transaction that takes away what named it. Who reads it may go on for a while.
pub async fn release(db: &mut Connection, id: &str) -> Result<()> {
    execute(db, "UPDATE manifests SET until = 0 WHERE id = $1", values![id]).await?;
    Ok(())
}

impl Chunks {
    /// Those of a database, in the cloud's own store and in those of the settings. [`Chunks::background`] has to run as well.
    pub async fn open(settings: ChunkSettings, db: Database, objects: Arc<dyn Objects>) -> Result<Chunks> {
        if !SIZES.contains(&settings.size) || settings.at_once == 0 {
            let message = "chunks.size must be 4 KiB to 64 MiB, and chunks.at_once must be at least 1";
            return Err(Error::invalid(message));
        }
        let space = ensure_space(&db).await?;
        let mut stores = BTreeMap::from([(OWN.to_owned(), objects)]);
        for (name, store) in &settings.stores {
            let inner = Elsewhere::open(store)?;
            let objects: Arc<dyn Objects> = match store {
                StoreSettings::S3(_) => Arc::new(inner),
                StoreSettings::Folder { path } => Arc::new(Mounted {
                    inner,
                    name: name.clone(),
                    chunk_folder: path.join(&space),
                    db: db.clone(),
                }),
            };
            stores.insert(name.clone(), objects);
        }
        let places = Arc::new(Semaphore::new(settings.at_once));
        let loans = changes::loans(settings.memory);
        let far_readers = Arc::new(Semaphore::new(reader::far_readers(&settings)));
        let kept = byte_cache(settings.memory, settings.size as u64);
        let small_reads = byte_cache(settings.memory / 16, 16 << 10);
        let names = Names::start(db.clone());
        let parts = Parts {
            db,
            stores,
            policies: Default::default(),
            settings,
            space,
            places,
            far_readers,
            loans,
            kept,
            small_reads,
            names,
            has_older_release: false.into(),
            replica: OnceLock::new(),
            witness: Default::default(),
        };
        Ok(Chunks(Arc::new(parts), None))
    }

    /// Begins to write bytes.
    pub async fn write(&self) -> Result<Writer> {
        Writer::begin(self.clone(), OWN, None).await
    }

    /// Begins to write bytes to a store elsewhere, or sealed, or both.
    pub async fn write_to(&self, store: Option<&str>, key: Option<Key>) -> Result<Writer> {
        let store = store.unwrap_or(OWN);
        self.objects(store)?;
        Writer::begin(self.clone(), store, key).await
    }

    /// The same for what has some ranges in common with something else, whose chunks are sealed with the same key. Each of them
    /// begins with a chunk, and ends with one or at the end. Whoever writes passes over them as if there were zeros. None: nothing
    /// can be shared, because the other one is gone, or not whole, or its chunks are elsewhere or of another size.
    pub async fn write_with(
        &self,
        (other, ranges): (&str, &[Range<u64>]),
        (store, key): (Option<&str>, Option<Key>),
    ) -> Result<Option<Writer>> {
        let store = store.unwrap_or(OWN);
        self.objects(store)?;
        match Writer::begin_with(self.clone(), (store, key), (other, ranges)).await {
            Err(Error::NotFound { .. }) => Ok(None),
            begun => begun,
        }
    }

    /// What the names of all objects begin with: no other database's do.
    pub fn space(&self) -> &str {
        &self.0.space
    }

    /// The stores elsewhere, by their names.
    pub fn stores(&self) -> &BTreeMap<String, StoreSettings> {
        &self.0.settings.stores
    }

    /// The objects of an external store, for data other than chunks. A folder that is not mounted is unavailable.
    pub fn external_store(&self, name: &str) -> Result<Arc<dyn Objects>> {
        self.objects(name)
    }

    fn objects(&self, store: &str) -> Result<Arc<dyn Objects>> {
        let missing = || Error::Unavailable(format!("Store {store} is not configured on this node."));
        self.0.stores.get(store).cloned().or_else(|| self.policy_objects(store)).ok_or_else(missing)
    }

    /// What is there under this id, ready to be read.
    pub async fn read(&self, id: &str) -> Result<Reader> {
        Reader::open(self.clone(), id).await
    }

    /// So many zeros, in chunks of a size of their own: to be kept, and then changed.
    pub async fn blank(&self, size: u64, chunk_size: u64) -> Result<Written> {
        if !SIZES.contains(&usize::try_from(chunk_size).unwrap_or(0)) {
            return Err(Error::invalid("chunk size must be 4 KiB to 64 MiB"));
        }
        self.register_home().await?;
        Ok(Written { id: self.begin(chunk_size, &self.home()).await?, size })
    }

    /// Opens what is there under this id, to be changed in place. Whoever had it open before can change it no longer.
    pub async fn edit(&self, id: &str) -> Result<Editor> {
        Editor::open(self.clone(), id, None).await
    }

    /// The same for clients that may outlive this process. This folder, which nobody else may enter, has what they were told and
    /// the store does not have yet, once [`Device::keep_unflushed`](crate::nbd::Device::keep_unflushed) was called: whoever opens
    /// it so the next time finds it.
    pub async fn edit_with_log(&self, id: &str, folder: &Path) -> Result<Editor> {
        Editor::open(self.clone(), id, Some(folder)).await
    }

    /// The same bytes under an id of its own. None are moved. Nobody may change them meanwhile.
    pub async fn copy(&self, id: &str) -> Result<Written> {
        let mut db = self.0.db.read().await?;
        let (size, chunk_size) = store::manifest(&mut db, id).await?;
        let store = store::store_of(&mut db, id).await?;
        drop(db);
        let copy = self.begin(u64::try_from(chunk_size).map_err(Error::internal)?, &store).await?;
        let mut next = Some(i64::MIN);
        while let Some(first) = next {
            let some = (id.to_owned(), copy.clone(), first);
            let copied = self.0.db.group(some, |(from, to, first), db| {
                Box::pin(async move { store::copy_names(db, (from, to), *first, Chunks::until()).await })
            });
            next = copied.await?;
        }
        Ok(Written { id: copy, size: u64::try_from(size).map_err(Error::internal)? })
    }

    /// A manifest to write under, until its lease ends or somebody keeps it.
    async fn begin(&self, chunk_size: u64, store: &str) -> Result<String> {
        let id = Uuid::new_v4().simple().to_string();
        let data = (id.clone(), store::integer(chunk_size)?, store.to_owned());
        let reconnects = self.0.db.reconnects();
        let begun = self.0.db.group(data, |(id, chunk_size, store), db| {
            Box::pin(async move { store::begin(db, id, (*chunk_size, store), Chunks::until()).await })
        });
        begun.await?;
        self.0.witness.note_begun(&id, reconnects);
        Ok(id)
    }

    /// Bytes of a chunk. Pieces of this size are written without being copied.
    pub fn size(&self) -> usize {
        self.0.settings.size
    }

    /// What this process has just written, as it is, to be looked at before anybody keeps it.
    pub fn peek(&self, written: &Written) -> Reader {
        Reader::new(self.clone(), &written.id, (written.size, self.0.settings.size as u64))
    }

    /// Bytes of the chunks that are in the cloud's own store, each counted once and as long as it is without compression.
    pub async fn stored(&self) -> Result<u64> {
        self.stored_in(&self.home()).await
    }

    /// The same of a store elsewhere.
    pub async fn stored_in(&self, store: &str) -> Result<u64> {
        store::stored(&mut *self.0.db.read().await?, store).await
    }

    /// Whether the store has a chunk.
    async fn holds(&self, chunk: &store::Chunk) -> Result<bool> {
        match self.objects(&chunk.store)?.get(&self.name(chunk), 0..0).await {
            Ok(_) => Ok(true),
            Err(Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The name of a chunk's object.
    fn name(&self, chunk: &store::Chunk) -> String {
        format!("{}/{}.{:016x}", self.0.space, chunk.digest, chunk.id)
    }

    fn until() -> Timestamp {
        Timestamp::now().after(LEASE)
    }
}
