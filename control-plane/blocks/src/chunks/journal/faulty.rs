//! An object store whose requests are slow, fail, or take effect long after they have failed.

use std::ops::Range;

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_sql::error::{Error, Result};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::objects::Objects;
use crate::testing::MemoryObjects;

pub struct Faulty {
    pub inner: MemoryObjects,
    /// The chance of a failure before a request takes effect, and again after it.
    pub rate: Mutex<f64>,
    random: Mutex<StdRng>,
    late: Mutex<Vec<(String, Bytes)>>,
}

impl Faulty {
    pub fn new(seed: u64) -> Faulty {
        let random = Mutex::new(StdRng::seed_from_u64(seed));
        Faulty { inner: MemoryObjects::default(), rate: 0.0.into(), random, late: Mutex::default() }
    }

    pub fn deliver_late_writes(&self) {
        self.late.lock().drain(..).for_each(|(name, bytes)| self.inner.damage(&name, bytes));
    }

    async fn travel(&self) -> Result<()> {
        let delay = 1 << self.random.lock().random_range(0..7);
        for _ in 0..delay {
            tokio::task::yield_now().await;
        }
        let fails = self.random.lock().random_bool(*self.rate.lock());
        if fails { Err(Error::store_unavailable("no quorum")) } else { Ok(()) }
    }
}

#[async_trait]
impl Objects for Faulty {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        self.travel().await.inspect_err(|_| self.late.lock().push((name.to_owned(), bytes.clone())))?;
        self.inner.put(name, bytes).await?;
        self.travel().await
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        self.travel().await?;
        let found = self.inner.get(name, range).await;
        self.travel().await.and(found)
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.travel().await?;
        self.inner.delete(name).await?;
        self.travel().await
    }

    async fn list(&self, prefix: &str, after: &str, limit: usize) -> Result<Vec<String>> {
        self.inner.list(prefix, after, limit).await
    }

    async fn supports_journals(&self) -> bool {
        true
    }
}
