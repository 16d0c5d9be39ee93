//! An editor's cache of its manifest, which says where each position is stored.

use std::collections::BTreeSet;
use std::sync::Arc;

use kodiak_sql::error::{Error, Result};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::sync::Mutex as Turn;

use super::changes::Changes;
use super::delta::{self, Place};
use super::editor::Disk;

/// Positions whose chunks are looked up at once, …
const PAGE: u64 = 256;
/// … and how often that is remembered.
const PAGES: usize = 1024;

pub(super) struct Places {
    /// Which chunks the store has, a page each.
    pages: Cache<u64, Arc<[Place]>>,
    /// Pages that were cached until a fold changed them.
    pub forgotten: Mutex<BTreeSet<u64>>,
    /// Lets the requests that miss the same page share one query.
    looking_up: Turn<()>,
}

impl Default for Places {
    fn default() -> Places {
        Places { pages: Cache::new(PAGES), forgotten: Mutex::default(), looking_up: Turn::new(()) }
    }
}

impl Disk {
    /// What the store has at a position. None: a flush has ended since there had been so many, so it may be
    /// another one by now.
    pub async fn stored(&self, position: u64, flushes: u64) -> Result<Option<Place>> {
        let page = position / PAGE;
        let places = match self.places.pages.get(&page) {
            Some(places) => places,
            None => {
                let _turn = self.places.looking_up.lock().await;
                let places = match self.places.pages.get(&page) {
                    Some(places) => places,
                    None => self.look_up(page).await?,
                };
                let changes = self.changes.lock();
                if changes.flushes() != flushes {
                    return Ok(None);
                }
                self.places.pages.insert(page, places.clone());
                places
            }
        };
        let place = usize::try_from(position % PAGE).map_err(Error::internal)?;
        Ok(Some(places[place].clone()))
    }

    async fn look_up(&self, page: u64) -> Result<Arc<[Place]>> {
        let positions = page * PAGE..(page + 1) * PAGE;
        Ok(delta::places(&mut *self.chunks.0.db.read().await?, &self.id, positions).await?.into())
    }

    /// Other chunks are at these positions now. Nothing else is looked up meanwhile: `changes` is locked.
    pub fn forget_places(&self, _: &Changes, positions: impl Iterator<Item = u64>) {
        let cached = positions.filter_map(|position| self.places.pages.remove(&(position / PAGE)));
        self.places.forgotten.lock().extend(cached.map(|(page, _)| page));
    }

    /// Caches the pages that folds have changed. Otherwise a database outage would stop reads of the parts in use.
    pub async fn reload_places(&self) -> Result<()> {
        loop {
            let Some(page) = self.places.forgotten.lock().first().copied() else { return Ok(()) };
            let flushes = {
                let changes = self.changes.lock();
                // The next fold is due, and would drop the pages again.
                if changes.are_many() {
                    return Ok(());
                }
                changes.flushes()
            };

            if self.stored(page * PAGE, flushes).await?.is_some() {
                self.places.forgotten.lock().remove(&page);
            }
        }
    }
}
