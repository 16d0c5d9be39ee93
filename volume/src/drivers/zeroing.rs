//! Keeps the data of deleted logical volumes out of new ones.
//!
//! LVM hands out extents as they are, so they are wiped before they join a thick volume. A thin pool clears blocks
//! itself, unless it was created with `-Z n`.

use std::ops::Range;

use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};

use super::FileDevice;
use super::commands::run;
use super::lvm::{Group, Volume, number, part};

/// Tags a volume that is wiped after it has grown: a thin one that a thick backend has adopted, or a thick one under an
/// older release. The offset of the new space follows.
const UNWIPED: &str = "kodiak-unwiped:";
/// The position in `lv_attr` that is `z` for a pool that zeroes new blocks.
const ZEROING_ATTRIBUTE: usize = 7;

impl Volume {
    /// Where the space begins that an interrupted resize did not wipe.
    pub(super) fn unwiped_from(&self) -> Option<u64> {
        self.lv_tags.split(',').find_map(|tag| tag.strip_prefix(UNWIPED)?.parse().ok())
    }

    fn zeroes_new_blocks(&self) -> bool {
        self.lv_attr.chars().nth(ZEROING_ATTRIBUTE) == Some('z')
    }
}

/// The fields of an LVM report, row after row.
async fn fields(command: &str, columns: &str, of: &str) -> Result<Vec<String>> {
    let report =
        run(command, &["--noheadings", "--separator", " ", "--units", "b", "--nosuffix", "-o", columns, of])
            .await?;
    Ok(String::from_utf8_lossy(&report).split_whitespace().map(ToOwned::to_owned).collect())
}

impl Group {
    /// Grows a volume onto extents that are already wiped, so it can be exported or copied at any moment, even after a crash.
    pub(super) async fn grow_thick(&self, volume: &Volume, added: Range<u64>) -> Result<()> {
        let (length, mut extents) = (added.end - added.start, Vec::new());
        if volume.lv_layout == "linear" {
            extents = self.wipe_free_extents(length, None).await?;
        } else {
            // Stripes and mirrors need space on several physical volumes.
            for row in fields("vgs", "pv_name,pv_free", &self.name).await?.as_chunks::<2>().0 {
                let length = length.min(number(&row[1])?);
                if length > 0 {
                    extents.extend(self.wipe_free_extents(length, Some(&row[0])).await?);
                }
            }
        }
        // Without a list, LVM would use any extents.
        if extents.is_empty() {
            return Err(Error::internal(format!("volume group {} has no free extents", self.name)));
        }
        let (size, name) = (format!("{}b", added.end), self.full(&volume.lv_name));
        let mut arguments = vec!["-qq", "-y", "--alloc", "normal", "-L", &size, &name];
        arguments.extend(extents.iter().map(String::as_str));
        run("lvresize", &arguments).await.map(drop)
    }

    /// Wipes free space through a temporary volume, and returns its extents as `DEVICE:FIRST-LAST`.
    async fn wipe_free_extents(&self, length: u64, on: Option<&str>) -> Result<Vec<String>> {
        let (part, size) = (part(), format!("{length}b"));
        let mut arguments = vec!["-qq", "-y", "-L", &size, "-n", &part, &self.name];
        arguments.extend(on);
        run("lvcreate", &arguments).await?;
        let wiped = self.wipe(&part, 0).await;
        let extents = fields("lvs", "seg_pe_ranges", &self.full(&part)).await;
        // Discarded blocks need not read as zeros.
        run("lvremove", &["-qq", "-y", "--config", "devices/issue_discards=0", &self.full(&part)]).await?;
        wiped.and(extents)
    }

    /// Writing zeros to a new volume would not be enough. Without pool zeroing, a small write to any unallocated or
    /// discarded block exposes the rest of that block.
    pub(super) async fn enable_pool_zeroing(&self) -> Result<()> {
        let Some(pool) = &self.pool else { return Ok(()) };
        if self.volume(pool).await?.is_some_and(|pool| pool.zeroes_new_blocks()) {
            return Ok(());
        }
        tracing::warn!(pool = self.full(pool), "enabling zeroing: the thin pool would expose deleted data");
        run("lvchange", &["-qq", "--zero", "y", &self.full(pool)]).await.map(drop)
    }

    /// Zeroes a volume from an offset to its end.
    pub(super) async fn wipe(&self, name: &str, from: u64) -> Result<()> {
        let device = FileDevice::open(&self.device(name)).await?;
        if from < device.size() {
            device.zero(from..device.size()).await?;
        }
        device.flush().await
    }

    pub(super) async fn unwiped_from(&self, name: &str) -> Result<Option<u64>> {
        Ok(self.volume(name).await?.and_then(|volume| volume.unwiped_from()))
    }

    /// Call before growing a volume. After a crash, its size no longer shows where the new space begins.
    pub(super) async fn mark_unwiped(&self, name: &str, from: u64) -> Result<()> {
        run("lvchange", &["-qq", "--addtag", &format!("{UNWIPED}{from}"), &self.full(name)]).await.map(drop)
    }

    /// Wipes the space marked by [`Group::mark_unwiped`] and removes the mark.
    pub(super) async fn finish_wipe(&self, name: &str, from: u64) -> Result<()> {
        self.wipe(name, from).await?;
        run("lvchange", &["-qq", "--deltag", &format!("{UNWIPED}{from}"), &self.full(name)]).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    //! In a virtual machine with a volume group: `make guest`.

    use bytes::Bytes;

    use super::super::lvm::{USUAL_POOL, name};
    use super::super::{Disk, Driver, LvmDriver};
    use super::*;

    const MIB: u64 = 1 << 20;

    async fn write(driver: &LvmDriver, disk: &Disk, at: u64, length: usize) {
        let device = driver.open(disk).await.unwrap();
        device.write(at, Bytes::from(vec![7; length])).await.unwrap();
        device.flush().await.unwrap();
    }

    async fn written_bytes(driver: &LvmDriver, disk: &Disk, at: u64) -> usize {
        let bytes = driver.open(disk).await.unwrap().read(at..at + MIB).await.unwrap().concat();
        bytes.iter().filter(|byte| **byte != 0).count()
    }

    #[tokio::test]
    #[ignore = "needs LVM and device-mapper: make guest"]
    async fn no_old_data_shows_in_a_pool_created_without_zeroing() {
        let driver = LvmDriver::of_guest(Some(USUAL_POOL)).await.unwrap();
        let disk = Disk::Volume("reused".into());
        driver.create(&disk, 4 * MIB).await.unwrap();
        write(&driver, &disk, 0, 1 << 20).await;
        driver.delete(&disk).await.unwrap();
        run("lvchange", &["-qq", "--zero", "n", &driver.group.full(USUAL_POOL)]).await.unwrap();
        let zeroes = async || driver.group.volume(USUAL_POOL).await.unwrap().unwrap().zeroes_new_blocks();
        assert!(!zeroes().await);

        driver.create(&disk, 4 * MIB).await.unwrap();
        assert!(zeroes().await);
        write(&driver, &disk, 0, 512).await;
        assert_eq!(written_bytes(&driver, &disk, 0).await, 512);
        driver.delete(&disk).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "needs LVM and device-mapper: make guest"]
    async fn no_old_data_shows_after_an_interrupted_resize() {
        let driver = LvmDriver::of_guest(None).await.unwrap();
        let disk = Disk::Volume("grown".into());
        driver.create(&disk, 4 * MIB).await.unwrap();
        write(&driver, &disk, 0, 512).await;
        // The state after a crash between `lvresize` and the wipe, with old data in the new space.
        driver.group.mark_unwiped(&name(&disk), 4 * MIB).await.unwrap();
        run("lvresize", &["-qq", "-y", "-L", "8m", &driver.group.full(&name(&disk))]).await.unwrap();
        write(&driver, &disk, 4 * MIB, 512).await;

        let driver = LvmDriver::of_guest(None).await.unwrap();
        assert_eq!(written_bytes(&driver, &disk, 4 * MIB).await, 0, "before the job runs again");
        driver.resize(&disk, 8 * MIB).await.unwrap();
        assert_eq!(written_bytes(&driver, &disk, 0).await, 512);
        assert_eq!(written_bytes(&driver, &disk, 4 * MIB).await, 0);
        write(&driver, &disk, 4 * MIB, 512).await;
        driver.resize(&disk, 8 * MIB).await.unwrap();
        assert_eq!(written_bytes(&driver, &disk, 4 * MIB).await, 512, "the wipe happens once");
        driver.delete(&disk).await.unwrap();
    }

    /// Fills the free space with old data, and then reads the new space from the moment it appears.
    async fn grow_over_old_data(driver: &LvmDriver, disk: &Disk) {
        let (old, free) = (Disk::Volume("old".into()), driver.room().await.unwrap().free);
        driver.create(&old, free).await.unwrap();
        write(driver, &old, 0, free.try_into().unwrap()).await;
        driver.delete(&old).await.unwrap();
        write(driver, disk, 0, 512).await;
        let read = async {
            while driver.open(disk).await.unwrap().size() < 8 * MIB {
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
            for at in (2..8).rev() {
                assert_eq!(written_bytes(driver, disk, at * MIB).await, 0);
            }
        };
        tokio::join!(async { driver.resize(disk, 8 * MIB).await.unwrap() }, read);
        assert!(driver.resize(disk, 64 * MIB).await.is_err());
        assert_eq!(written_bytes(driver, disk, 0).await, 512);
        assert_eq!(driver.room().await.unwrap().free, free - 6 * MIB);
        driver.delete(disk).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "needs LVM and device-mapper: make guest"]
    async fn no_old_data_shows_while_a_thick_volume_grows() {
        LvmDriver::of_guest(None).await.unwrap();
        // Two physical volumes, and neither can hold all the new space.
        let (driver, disk) = (LvmDriver::open("small", None).await.unwrap(), Disk::Volume("v".into()));
        for stripes in ["1", "2"] {
            run("lvcreate", &["-qq", "-y", "-i", stripes, "-L", "2m", "-n", &name(&disk), "small"])
                .await
                .unwrap();
            grow_over_old_data(&driver, &disk).await;
        }
    }
}
