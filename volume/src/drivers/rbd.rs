//! Volumes as images in a pool of Ceph's. Copies are there at once and share what neither has changed.
//!
//! An image that others were copied from can be deleted only after these. So a deleted one loses its name at once, and
//! goes when it can.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::commands::{Turns, ended, run, said};
use super::qemu::{Opened, QemuDevice};
use super::{Disk, Driver, Room};
use crate::model::GIB;

/// Names of what is not finished yet. What a process that was killed leaves is removed at the next start.
const PART: &str = "kodiak-part-";
/// Names of what is deleted, and of which others were copied.
const GONE: &str = "kodiak-gone-";
/// With which `rbd` ends if there is no such image.
const MISSING: i32 = 2;

/// A pool.
pub struct RbdDriver(Arc<Pool>, Turns);

struct Pool {
    name: String,
    conf: PathBuf,
    user: String,
    sockets: Arc<Path>,
}

/// What `rbd ls` says of an image, or of a snapshot of one.
#[derive(Deserialize)]
struct Image {
    image: String,
    snapshot: Option<String>,
}

#[derive(Deserialize)]
struct Info {
    size: u64,
}

#[derive(Deserialize)]
struct Usage {
    pools: Vec<PoolUsage>,
}

#[derive(Deserialize)]
struct PoolUsage {
    name: String,
    stats: Stats,
}

#[derive(Deserialize)]
struct Stats {
    stored: u64,
    max_avail: u64,
}

fn parse<T: DeserializeOwned>(said: &[u8]) -> Result<T> {
    serde_json::from_slice(said).map_err(Error::internal)
}

fn gone() -> Error {
    Error::Conflict("The volume data is missing.".into())
}

impl Pool {
    fn as_whom(&self) -> [String; 4] {
        ["--conf".into(), self.conf.display().to_string(), "--id".into(), self.user.clone()]
    }

    async fn rbd(&self, arguments: &[&str]) -> Result<Vec<u8>> {
        let who = self.as_whom();
        run("rbd", &[&who.each_ref().map(String::as_str), arguments].concat()).await
    }

    fn full(&self, name: &str) -> String {
        format!("{}/{name}", self.name)
    }

    /// Bytes of an image, if there is one.
    async fn size(&self, name: &str) -> Result<Option<u64>> {
        let (who, full) = (self.as_whom(), self.full(name));
        let info = [&who.each_ref().map(String::as_str)[..], &["info", "--format", "json", &full]].concat();
        let output = ended("rbd", &info).await?;
        // The status is ENOENT, which does not say what is missing. A listing fails if it is the pool or the keyring.
        if output.status.code() == Some(MISSING) && !self.images().await?.iter().any(|image| image == name) {
            return Ok(None);
        }
        Ok(Some(parse::<Info>(&said("rbd", output)?)?.size))
    }

    async fn images(&self) -> Result<Vec<String>> {
        parse(&self.rbd(&["ls", "--format", "json", &self.name]).await?)
    }

    async fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.rbd(&["rename", &self.full(from), &self.full(to)]).await.map(drop)
    }

    async fn create(&self, name: &str, size: u64) -> Result<()> {
        if self.size(name).await?.is_some() {
            return Ok(());
        }
        let size = format!("{size}B");
        // Without locks: a machine that has died would keep one.
        let create = ["create", "--size", &size, "--image-feature", "layering", &self.full(name)];
        self.rbd(&create).await.map(drop)
    }

    async fn copy(&self, from: &str, to: &str, size: u64) -> Result<()> {
        let before = self.size(from).await?.ok_or_else(gone)?;
        let part = format!("{PART}{}", uuid::Uuid::new_v4());
        let moment = format!("{}@{part}", self.full(from));
        self.rbd(&["snap", "create", "--no-progress", &moment]).await?;
        let clone = ["clone", "--rbd-default-clone-format", "2", "--image-feature", "layering"];
        let cloned = self.rbd(&[&clone[..], &[&moment, &self.full(&part)]].concat()).await;
        // What was copied from it stays until the copy goes.
        self.rbd(&["snap", "rm", "--no-progress", &moment]).await?;
        cloned?;
        if size > before {
            self.resize(&part, size).await?;
        }
        self.delete(to).await?;
        self.rename(&part, to).await
    }

    async fn resize(&self, name: &str, size: u64) -> Result<()> {
        // It takes that for a mistake.
        if self.size(name).await?.ok_or_else(gone)? == size {
            return Ok(());
        }
        let size = format!("{size}B");
        let resize = ["resize", "--no-progress", "--allow-shrink", "--size", &size, &self.full(name)];
        self.rbd(&resize).await.map(drop)
    }

    async fn delete(&self, name: &str) -> Result<()> {
        match self.size(name).await? {
            Some(_) => self.rename(name, &format!("{GONE}{}", uuid::Uuid::new_v4())).await,
            None => Ok(()),
        }
    }

    /// Removes what has no name any more. What others still need stays for another time.
    async fn sweep(&self) -> Result<()> {
        for image in self.images().await?.into_iter().filter(|image| image.starts_with(GONE)) {
            if let Err(why) = self.rbd(&["rm", "--no-progress", &self.full(&image)]).await {
                tracing::debug!(image, ?why, "cannot purge deleted RBD image yet");
            }
        }
        Ok(())
    }

    /// Takes away what a process that was killed has left half done.
    async fn tidy(&self) -> Result<()> {
        let all: Vec<Image> = parse(&self.rbd(&["ls", "--long", "--format", "json", &self.name]).await?)?;
        for Image { image, snapshot } in all {
            match snapshot {
                Some(moment) if moment.starts_with(PART) => {
                    let moment = format!("{}@{moment}", self.full(&image));
                    self.rbd(&["snap", "rm", "--no-progress", &moment]).await?;
                }
                None if image.starts_with(PART) => self.delete(&image).await?,
                _ => {}
            }
        }
        self.sweep().await
    }

    async fn adopt(&self, found: &str, name: &str) -> Result<u64> {
        if self.size(name).await?.is_none() {
            let is_ours = found.starts_with(PART) || found.starts_with(GONE);
            if is_ours || self.size(found).await?.is_none() {
                return Err(Error::not_found("disk", found));
            }
            self.rename(found, name).await?;
        }
        let before = self.size(name).await?.ok_or_else(gone)?;
        let size = before.max(1).next_multiple_of(GIB);
        if size != before {
            self.resize(name, size).await?;
        }
        Ok(size)
    }
}

impl RbdDriver {
    /// Opens a pool that is there. No other process may use images whose names begin with `kodiak-`, `volume-` or `snapshot-`.
    pub async fn open((pool, conf, user): (&str, &Path, &str), sockets: &Path) -> Result<RbdDriver> {
        let pool = Pool {
            name: pool.to_owned(),
            conf: conf.to_owned(),
            user: user.to_owned(),
            sockets: sockets.into(),
        };
        pool.tidy().await?;
        Ok(RbdDriver(Arc::new(pool), Turns::default()))
    }
}

#[async_trait]
impl Driver for RbdDriver {
    async fn create(&self, disk: &Disk, size: u64) -> Result<()> {
        let (pool, name) = (self.0.clone(), disk.to_string());
        self.1.alone(async move { pool.create(&name, size).await }).await
    }

    fn copies_aside(&self) -> bool {
        true
    }

    async fn copy(&self, from: &Disk, to: &Disk, size: u64) -> Result<()> {
        let (pool, from, to) = (self.0.clone(), from.to_string(), to.to_string());
        self.1.alone(async move { pool.copy(&from, &to, size).await }).await
    }

    async fn resize(&self, disk: &Disk, size: u64) -> Result<()> {
        let (pool, name) = (self.0.clone(), disk.to_string());
        self.1.alone(async move { pool.resize(&name, size).await }).await
    }

    async fn delete(&self, disk: &Disk) -> Result<()> {
        let (pool, name) = (self.0.clone(), disk.to_string());
        self.1.alone(async move { pool.delete(&name).await }).await?;
        let pool = self.0.clone();
        // Large ones take minutes.
        tokio::spawn(async move {
            if let Err(error) = pool.sweep().await {
                tracing::warn!(?error, "failed to purge deleted RBD images");
            }
        });
        Ok(())
    }

    async fn open(&self, disk: &Disk) -> Result<Arc<dyn Device>> {
        let Pool { name, conf, user, sockets } = &*self.0;
        let disk = disk.to_string();
        self.0.size(&disk).await?.ok_or_else(gone)?;
        let opened = Opened::by("rbd").with("pool", name).with("image", &disk).with("user", user);
        let opened = opened.with("conf", &conf.to_string_lossy());
        Ok(Arc::new(QemuDevice::open(opened, sockets).await?))
    }

    /// Whoever has it open would have to learn of each copy, and cannot while they stand still.
    async fn path(&self, _: &Disk) -> Result<Option<PathBuf>> {
        Ok(None)
    }

    async fn disks(&self) -> Result<Vec<(String, u64)>> {
        let mut disks = Vec::new();
        for image in self.0.images().await? {
            // One may go meanwhile.
            if !image.starts_with(PART)
                && !image.starts_with(GONE)
                && let Some(size) = self.0.size(&image).await?
            {
                disks.push((image, size));
            }
        }
        Ok(disks)
    }

    async fn adopt(&self, found: &str, disk: &Disk) -> Result<u64> {
        let (pool, found, name) = (self.0.clone(), found.to_owned(), disk.to_string());
        self.1.alone(async move { pool.adopt(&found, &name).await }).await
    }

    async fn part_with(&self, disk: &Disk, found: &str) -> Result<()> {
        let (pool, found, name) = (self.0.clone(), found.to_owned(), disk.to_string());
        let part = async move {
            let there = pool.size(&name).await?.is_some() && pool.size(&found).await?.is_none();
            if there { pool.rename(&name, &found).await } else { Ok(()) }
        };
        self.1.alone(part).await
    }

    async fn room(&self) -> Result<Room> {
        let who = self.0.as_whom();
        let df = [&who.each_ref().map(String::as_str)[..], &["df", "--format", "json"]].concat();
        let usage: Usage = parse(&run("ceph", &df).await?)?;
        let pool = usage.pools.into_iter().find(|pool| pool.name == self.0.name);
        let Stats { stored, max_avail } = pool.ok_or_else(|| Error::internal("Ceph pool not found"))?.stats;
        Ok(Room { total: stored + max_avail, free: max_avail })
    }
}

#[cfg(test)]
mod tests {
    use super::super::contract;
    use super::*;

    #[tokio::test]
    #[ignore = "needs a Ceph, $KODIAK_CEPH: make backends"]
    async fn images_in_a_pool() {
        let conf = PathBuf::from(std::env::var("KODIAK_CEPH").unwrap());
        let sockets = tempfile::tempdir().unwrap();
        let driver = RbdDriver::open(("kodiak", &conf, "admin"), sockets.path()).await.unwrap();
        contract::holds(&driver, true).await;
        let disk = Disk::Volume("found".into());
        driver.0.create("somebody's", 5 << 20).await.unwrap();
        assert_eq!(driver.disks().await.unwrap(), [("somebody's".into(), 5 << 20)]);
        for _ in 0..2 {
            assert_eq!(driver.adopt("somebody's", &disk).await.unwrap(), GIB);
        }
        driver.part_with(&disk, "somebody's").await.unwrap();
        assert!(driver.adopt("nobody's", &disk).await.is_err());
        driver.0.delete("somebody's").await.unwrap();
        while !driver.0.images().await.unwrap().is_empty() {
            driver.0.sweep().await.unwrap();
        }
        // As after a crash in the middle of a copy.
        driver.0.create(&format!("{PART}x"), 5 << 20).await.unwrap();
        drop(RbdDriver::open(("kodiak", &conf, "admin"), sockets.path()).await.unwrap());
        assert!(driver.0.images().await.unwrap().is_empty());
        assert!(RbdDriver::open(("nowhere", &conf, "admin"), sockets.path()).await.is_err());
    }
}
