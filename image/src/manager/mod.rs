//! What happens: checks and changes.

mod cache;
mod check;
mod data;
mod download;
mod images;
mod import;
mod locations;
mod members;
mod metadefs;
mod near;
mod protection;
mod quotas;
mod regions;
mod unpack;

use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kodiak_service::chunks::{Chunks, abandon, release};
use kodiak_service::clock::Timestamp;
use kodiak_service::db::{Database, Select, execute};
use kodiak_service::queue::{Queue, Worker};
use kodiak_service::vault::Vault;
use kodiak_service::{Error, Result, values};
use tokio::sync::{Semaphore, watch};
use tokio::time::MissedTickBehavior;

pub use cache::Entries;
pub use data::BARE;
pub(crate) use data::Drain;
pub use images::Change;
pub use import::{Asked, METHODS, Method, Stores};
pub use metadefs::Definitions;
pub use protection::{Deed, Rights};
pub use regions::Remote;
pub(crate) use unpack::Payload;

use crate::catalogue::Catalogue;
use crate::drivers::regions::Regions;
use crate::drivers::web::Web;
use crate::model::{Image, STORE, Status, WEB};
use crate::settings::Settings;
use crate::store::{self, MIGRATIONS};
use cache::{CACHE, Caching, shrink};
use import::Import;
use protection::Protection;

/// How often it is looked for uploads whose process has died.
const UPKEEP: Duration = Duration::from_secs(30);
/// Imports at once.
const IMPORTS: usize = 8;
/// Images that come into the cache at once.
const COMING: usize = 2;
/// The queue's topic.
const TOPIC: &str = "image";

/// Glance's state. Clones are the same one.
#[derive(Clone)]
pub struct Images(Arc<Parts>);

/// What the service works with.
pub struct Dependencies {
    /// The control plane's database.
    pub db: Database,
    /// Who does what takes longer than a request.
    pub queue: Queue,
    /// Where bytes are.
    pub chunks: Chunks,
    /// Seals tokens until what was asked for with them has been done.
    pub vault: Vault,
    /// Where images are imported from with such a token.
    pub regions: Regions,
}

/// What the managers share.
pub struct Parts {
    pub(crate) settings: Settings,
    pub(crate) db: Database,
    pub(crate) catalogue: OnceLock<Catalogue>,
    queue: Queue,
    chunks: Chunks,
    vault: Vault,
    regions: Regions,
    web: Web,
    uploads: Semaphore,
    protection: Protection,
}

impl Deref for Images {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.0
    }
}

impl Images {
    /// Opens it over the database of the control plane.
    pub async fn open(settings: Settings, dependencies: Dependencies) -> Result<Images> {
        let Dependencies { db, queue, chunks, vault, regions } = dependencies;
        if let Some(name) = [STORE, WEB].into_iter().find(|name| chunks.stores().contains_key(*name)) {
            return Err(Error::invalid(format!("The store name {name} is reserved. Choose another name.")));
        }
        let protection = Protection::new(&settings.protected)?;
        db.migrate("image", MIGRATIONS).await?;
        quotas::configure(&db, &settings.quotas).await?;
        let (web, uploads) = (Web::new(settings.import.clone()), Semaphore::new(settings.uploads.max(1)));
        let catalogue = OnceLock::new();
        let parts =
            Parts { settings, db, catalogue, queue, chunks, vault, regions, web, uploads, protection };
        Ok(Images(Arc::new(parts)))
    }

    /// Does imports, brings images into the cache, and lets images go whose upload has died, until `stop` changes.
    pub fn background(self, stop: watch::Receiver<bool>) -> BoxFuture<'static, ()> {
        Box::pin(self.work(stop))
    }

    async fn work(self, mut stop: watch::Receiver<bool>) {
        let worker = |topic| Worker::new(&self.queue, topic, Arc::new(self.clone()), stop.clone());
        let imports = worker(TOPIC).does::<Import>().at_once(IMPORTS).run();
        let coming = worker(CACHE).does::<Caching>().at_once(COMING);
        let cache = async {
            if self.settings.cache.size > 0 {
                coming.run().await;
            }
        };
        let upkeep = async {
            let mut turns = tokio::time::interval(UPKEEP);
            turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                tokio::select! {
                    _ = stop.changed() => return,
                    _ = turns.tick() => {}
                }
                if let Err(error) = self.look_after(Timestamp::now()).await {
                    tracing::warn!(%error, "image maintenance failed");
                }
            }
        };
        tokio::join!(imports, cache, upkeep);
    }

    /// Takes images back to `queued` whose bytes came to a process that has died, and forgets old tasks and what came of
    /// uploads that were cut off.
    pub async fn look_after(&self, now: Timestamp) -> Result<()> {
        let mut db = self.db.write().await?;
        let stale = Select::<Image>::new().and("busy_until < ?", values![now]).all(&mut db).await?;
        for mut image in stale {
            tracing::warn!(image = image.id, "image upload heartbeat timed out");
            for manifest in image.empty() {
                abandon(&mut db, &manifest).await?;
            }
            store::update(&mut db, &image).await?;
        }
        // Nobody goes on with them any more, or the image has got its bytes in another way.
        let over =
            "partial_until IS NOT NULL AND busy_until IS NULL AND (partial_until < ? OR status <> 'queued')";
        for mut image in Select::<Image>::new().and(over, values![now]).all(&mut db).await? {
            match image.begin_anew() {
                // In a newer copy of the database, the client may have finished the upload.
                Some(manifest) if image.status == Status::Queued => abandon(&mut db, &manifest).await?,
                Some(manifest) => release(&mut db, &manifest).await?,
                None => {}
            }
            store::update(&mut db, &image).await?;
        }
        execute(&mut db, "DELETE FROM image_tasks WHERE expires_at < $1", values![now]).await?;
        // The configuration may have another size now, or none.
        shrink(&mut db, self.settings.cache.size).await?;
        Ok(db.commit().await?)
    }
}

/// An image that is not where it should be.
fn transition(from: Status, to: Status) -> Error {
    let (from, to) = (from.word(), to.word());
    Error::Conflict(format!("Image status transition from {from} to {to} is not allowed."))
}
