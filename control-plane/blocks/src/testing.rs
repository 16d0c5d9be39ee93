//! An object store in memory, whose user can die at any moment.

use std::collections::BTreeMap;
use std::future::Future;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use kodiak_sql::error::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::objects::{Containers, Objects};

/// Objects in memory.
#[derive(Default)]
pub struct MemoryObjects {
    objects: Mutex<BTreeMap<String, Bytes>>,
    /// Moments until the end of whoever uses it; none if it is not above zero.
    left: AtomicI64,
    dying: Notify,
    /// Whether projects' containers are out of reach.
    refuses: AtomicBool,
    is_here: AtomicBool,
    journals: AtomicBool,
    fails_puts: AtomicBool,
    is_full: AtomicBool,
    is_cut_off: AtomicBool,
}

impl MemoryObjects {
    /// Names of all objects.
    pub fn names(&self) -> Vec<String> {
        self.objects.lock().keys().cloned().collect()
    }

    /// Changes an object's bytes behind everybody's back.
    pub fn damage(&self, name: &str, bytes: Bytes) {
        self.objects.lock().insert(name.to_owned(), bytes);
    }

    /// Has projects' containers be out of reach, or no longer.
    pub fn refuse(&self, refuses: bool) {
        self.refuses.store(refuses, Ordering::Relaxed);
    }

    /// While this is set, [`Objects::put`] stores nothing and fails.
    pub fn fail_puts(&self, fails: bool) {
        self.fails_puts.store(fails, Ordering::Relaxed);
    }

    /// While this is set, every write fails with [`Error::Full`].
    pub fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::Relaxed);
    }

    /// Has it pass for a store of this machine only, or no longer.
    pub fn set_here(&self, is_here: bool) {
        self.is_here.store(is_here, Ordering::Relaxed);
    }

    /// Turns [`Objects::supports_journals`] on.
    pub fn allow_journals(&self) {
        self.journals.store(true, Ordering::Relaxed);
    }

    /// Sets what [`Objects::is_reachable`] returns.
    pub fn set_reachable(&self, is_reachable: bool) {
        self.is_cut_off.store(!is_reachable, Ordering::Relaxed);
    }

    fn check(&self) -> Result<()> {
        match self.refuses.load(Ordering::Relaxed) {
            true => Err(Error::Unavailable("The store is away.".into())),
            false => Ok(()),
        }
    }

    /// A moment at which a process may die: then this never returns.
    pub async fn moment(&self) {
        if self.left.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.dying.notify_one();
            std::future::pending::<()>().await;
        }
    }

    /// Does something up to this moment, counted from 1: what came of it, if it was done before.
    pub async fn killed_at<T>(&self, moment: i64, work: impl Future<Output = T>) -> Option<T> {
        self.left.store(moment, Ordering::Relaxed);
        let done = tokio::select! {
            done = work => Some(done),
            () = self.dying.notified() => None,
        };
        self.left.store(0, Ordering::Relaxed);
        done
    }
}

#[async_trait]
impl Objects for MemoryObjects {
    async fn put(&self, name: &str, bytes: Bytes) -> Result<()> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(Error::Full("in the object store"));
        }
        if self.fails_puts.load(Ordering::Relaxed) {
            return Err(Error::Unavailable("The store refuses writes.".into()));
        }
        self.moment().await;
        self.objects.lock().insert(name.to_owned(), bytes);
        self.moment().await;
        Ok(())
    }

    async fn get(&self, name: &str, range: Range<u64>) -> Result<Bytes> {
        let bytes = self.objects.lock().get(name).cloned().ok_or_else(|| Error::not_found("object", name))?;
        let at = |place: u64| usize::try_from(place).unwrap_or(usize::MAX).min(bytes.len());
        Ok(bytes.slice(at(range.start)..at(range.end)))
    }

    async fn get_part(&self, name: &str, range: Range<u64>, size: u64) -> Result<Option<Bytes>> {
        let has_size = self.objects.lock().get(name).is_some_and(|bytes| bytes.len() as u64 == size);
        Ok(has_size.then_some(self.get(name, range).await?))
    }

    async fn delete(&self, name: &str) -> Result<()> {
        self.moment().await;
        self.objects.lock().remove(name);
        self.moment().await;
        Ok(())
    }

    async fn list(&self, prefix: &str, after: &str, limit: usize) -> Result<Vec<String>> {
        let objects = self.objects.lock();
        let names = objects.keys().filter(|name| name.starts_with(prefix) && name.as_str() > after);
        Ok(names.take(limit).cloned().collect())
    }

    async fn supports_journals(&self) -> bool {
        self.journals.load(Ordering::Relaxed)
    }

    async fn is_reachable(&self) -> bool {
        !self.is_cut_off.load(Ordering::Relaxed)
    }

    fn is_here(&self) -> bool {
        self.is_here.load(Ordering::Relaxed)
    }
}

/// An object is called `PROJECT/CONTAINER/NAME`.
#[async_trait]
impl Containers for MemoryObjects {
    async fn put(&self, (project, container): (&str, &str), name: &str, bytes: Bytes) -> Result<()> {
        self.check()?;
        Objects::put(self, &format!("{project}/{container}/{name}"), bytes).await
    }

    async fn delete(&self, (project, container): (&str, &str), name: &str) -> Result<()> {
        self.check()?;
        Objects::delete(self, &format!("{project}/{container}/{name}")).await
    }
}
