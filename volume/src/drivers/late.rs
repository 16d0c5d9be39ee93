//! A back end on other machines, or on disks that may be away when this process starts. It is opened when it is needed first,
//! and until it can be, whatever needs it fails: nothing else does.

use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use kodiak_service::Result;
use kodiak_service::chunks::Written;
use kodiak_service::nbd::Device;
use tokio::sync::OnceCell;

use super::{Disk, Driver, Kept, Room};

/// Opens the driver.
type Open = Box<dyn Fn() -> BoxFuture<'static, Result<Box<dyn Driver>>> + Send + Sync>;

/// A driver that is opened late.
pub struct Late {
    open: Open,
    driver: OnceCell<Box<dyn Driver>>,
}

impl Late {
    /// What `open` opens.
    pub fn new(open: Open) -> Late {
        Late { open, driver: OnceCell::new() }
    }

    async fn get(&self) -> Result<&dyn Driver> {
        Ok(&**self.driver.get_or_try_init(&self.open).await?)
    }
}

#[async_trait]
impl Driver for Late {
    async fn create(&self, disk: &Disk, size: u64) -> Result<()> {
        self.get().await?.create(disk, size).await
    }

    fn copies_aside(&self) -> bool {
        self.driver.get().is_some_and(|driver| driver.copies_aside())
    }

    async fn copy(&self, from: &Disk, to: &Disk, size: u64) -> Result<()> {
        self.get().await?.copy(from, to, size).await
    }

    async fn resize(&self, disk: &Disk, size: u64) -> Result<()> {
        self.get().await?.resize(disk, size).await
    }

    async fn delete(&self, disk: &Disk) -> Result<()> {
        self.get().await?.delete(disk).await
    }

    async fn open(&self, disk: &Disk) -> Result<Arc<dyn Device>> {
        self.get().await?.open(disk).await
    }

    async fn path(&self, disk: &Disk) -> Result<Option<PathBuf>> {
        self.get().await?.path(disk).await
    }

    async fn mark(&self, disk: &Disk) -> Result<Option<String>> {
        self.get().await?.mark(disk).await
    }

    /// None as well until it is open: a backup opens it first.
    fn kept(&self) -> Option<&dyn Kept> {
        self.driver.get()?.kept()
    }

    async fn keep_in_store(&self, disk: &Disk) -> Result<Option<Written>> {
        self.get().await?.keep_in_store(disk).await
    }

    async fn disks(&self) -> Result<Vec<(String, u64)>> {
        self.get().await?.disks().await
    }

    async fn adopt(&self, name: &str, disk: &Disk) -> Result<u64> {
        self.get().await?.adopt(name, disk).await
    }

    async fn part_with(&self, disk: &Disk, name: &str) -> Result<()> {
        self.get().await?.part_with(disk, name).await
    }

    async fn room(&self) -> Result<Room> {
        self.get().await?.room().await
    }
}
