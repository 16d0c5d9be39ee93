//! Volumes as logical volumes of LVM: thin ones in a pool, whose snapshots are there at once, or thick ones.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use kodiak_service::nbd::Device;
use kodiak_service::{Error, Result};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::commands::{Turns, run};
use super::thin::{KEPT, KeptSnapshots, kept};
use super::{Disk, Driver, FileDevice, Kept, Room};
use crate::model::GIB;

/// Names of our volumes begin with it: `snapshot` alone is a word of LVM's.
const PREFIX: &str = "kodiak-";
/// … and of what is not finished yet. What a process that was killed leaves is removed at the next start.
const PART: &str = "kodiak-part-";
/// Bytes that are copied at once between thick volumes.
const STEP: u64 = 4 << 20;
/// The volume group that Cinder uses if it is not told another one.
pub const USUAL_GROUP: &str = "cinder-volumes";
/// The thin pool that it makes there.
pub const USUAL_POOL: &str = "cinder-volumes-pool";
/// A tag of a group: behind it is the folder of the cloud that has taken it.
const TAKEN: &str = "kodiak:";

/// A volume group.
pub struct LvmDriver {
    pub(super) group: Arc<Group>,
    turns: Turns,
    pub(super) kept: Option<KeptSnapshots>,
    /// The volumes that had unwiped space when the driver was opened.
    interrupted: Vec<String>,
}

/// What is done in one.
pub(super) struct Group {
    pub(super) name: String,
    /// The thin pool; none: thick volumes.
    pub(super) pool: Option<String>,
}

/// What is asked of volumes.
const COLUMNS: &str =
    "lv_name,lv_attr,lv_layout,lv_size,lv_tags,pool_lv,data_percent,metadata_percent,vg_extent_size";

/// What `lvs` and `vgs` say, in bytes.
#[derive(Deserialize)]
struct Said<T> {
    report: [T; 1],
}

#[derive(Deserialize)]
struct SaidVolumes {
    lv: Vec<Volume>,
}

#[derive(Deserialize)]
pub(super) struct Volume {
    pub(super) lv_name: String,
    /// One letter for each of several properties: see lvs(8).
    pub(super) lv_attr: String,
    /// `linear`, unless the volume is thin or was adopted.
    pub(super) lv_layout: String,
    lv_size: String,
    /// With commas between them.
    pub(super) lv_tags: String,
    /// Where it is, if it is thin.
    pub(super) pool_lv: String,
    /// How much of a pool is used …
    data_percent: String,
    /// … and of what has to know where it is.
    metadata_percent: String,
    /// Its group's: sizes are multiples of it.
    vg_extent_size: String,
}

#[derive(Deserialize)]
struct SaidGroups {
    vg: [Sizes; 1],
}

#[derive(Deserialize)]
struct Sizes {
    vg_size: String,
    vg_free: String,
    /// With commas between them.
    vg_tags: String,
}

pub(super) fn number(text: &str) -> Result<u64> {
    text.parse().map_err(|_| Error::internal(format!("expected a number from LVM, got {text:?}")))
}

async fn say<T: DeserializeOwned>(command: &str, columns: &str, group: &str) -> Result<T> {
    let as_json = ["--reportformat", "json", "--units", "b", "--nosuffix", "-o", columns, group];
    let said: Said<T> = serde_json::from_slice(&run(command, &as_json).await?).map_err(Error::internal)?;
    let [first] = said.report;
    Ok(first)
}

pub(super) fn part() -> String {
    format!("{PART}{}", uuid::Uuid::new_v4())
}

impl Group {
    pub(super) async fn volumes(&self) -> Result<Vec<Volume>> {
        Ok(say::<SaidVolumes>("lvs", COLUMNS, &self.name).await?.lv)
    }

    pub(super) async fn volume(&self, name: &str) -> Result<Option<Volume>> {
        Ok(self.volumes().await?.into_iter().find(|volume| volume.lv_name == name))
    }

    async fn sizes(&self) -> Result<Sizes> {
        let [sizes] = say::<SaidGroups>("vgs", "vg_size,vg_free,vg_tags", &self.name).await?.vg;
        Ok(sizes)
    }

    pub(super) fn device(&self, name: &str) -> PathBuf {
        Path::new("/dev").join(&self.name).join(name)
    }

    pub(super) fn full(&self, name: &str) -> String {
        format!("{}/{name}", self.name)
    }

    async fn remove(&self, name: &str) -> Result<()> {
        run("lvremove", &["-qq", "-y", &self.full(name)]).await.map(drop)
    }

    pub(super) async fn remove_if_there(&self, names: &[String]) -> Result<()> {
        for there in self.volumes().await?.iter().filter(|volume| names.contains(&volume.lv_name)) {
            self.remove(&there.lv_name).await?;
        }
        Ok(())
    }

    /// Gives what is finished its name, in the place of what has it.
    pub(super) async fn show(&self, part: &str, name: &str) -> Result<()> {
        if self.volume(name).await?.is_some() {
            self.remove(name).await?;
        }
        run("lvrename", &["-qq", &self.name, part, name]).await.map(drop)
    }

    async fn create(&self, name: &str, size: u64) -> Result<()> {
        if self.volume(name).await?.is_some() {
            return Ok(());
        }
        let bytes = format!("{size}b");
        if let Some(pool) = &self.pool {
            self.enable_pool_zeroing().await?;
            let thin = ["-qq", "-y", "-V", &bytes, "--thinpool", pool, "-n", name, &self.name];
            return run("lvcreate", &thin).await.map(drop);
        }
        let part = part();
        self.create_thick(&part, size).await?;
        self.show(&part, name).await
    }

    /// What others left on the disk is not to be read by anybody.
    async fn create_thick(&self, name: &str, size: u64) -> Result<()> {
        let bytes = format!("{size}b");
        run("lvcreate", &["-qq", "-y", "-L", &bytes, "-n", name, &self.name]).await?;
        self.wipe(name, 0).await
    }

    /// Something that is there, by its own name or as [`LvmDriver::disks`] shows it.
    async fn found(&self, name: &str) -> Result<Option<Volume>> {
        let ours = format!("{PREFIX}{name}");
        let is_it = |volume: &Volume| volume.lv_name == name || volume.lv_name == ours;
        Ok(self.volumes().await?.into_iter().filter(|volume| self.is_disk(volume)).find(is_it))
    }

    fn is_disk(&self, volume: &Volume) -> bool {
        Some(&volume.lv_name) != self.pool.as_ref() && !volume.lv_name.starts_with(KEPT)
    }

    async fn adopt(&self, found: &str, name: &str) -> Result<u64> {
        if self.volume(name).await?.is_none() {
            let gone = || Error::not_found("disk", found);
            let found = self.found(found).await?.ok_or_else(gone)?;
            run("lvrename", &["-qq", &self.name, &found.lv_name, name]).await?;
        }
        let size = FileDevice::open(&self.device(name)).await?.size().next_multiple_of(GIB);
        self.resize(name, size).await?;
        Ok(size)
    }

    async fn copy(&self, from: &str, to: &str, size: u64) -> Result<()> {
        let (source, part) = (FileDevice::open(&self.device(from)).await?, part());
        // What was written to it may still be in memory.
        source.flush().await?;
        if self.pool.is_some() {
            run("lvcreate", &["-qq", "-y", "-s", "-kn", "-n", &part, &self.full(from)]).await?;
            self.resize(&part, size.max(source.size())).await?;
        } else {
            self.create_thick(&part, size.max(source.size())).await?;
            let copy = FileDevice::open(&self.device(&part)).await?;
            let mut at = 0;
            while at < source.size() {
                let end = source.size().min(at + STEP);
                copy.write(at, source.read(at..end).await?.concat().into()).await?;
                at = end;
            }
            copy.flush().await?;
        }
        self.show(&part, to).await
    }

    async fn resize(&self, name: &str, size: u64) -> Result<()> {
        let gone = || Error::Conflict("The volume data is missing.".into());
        let volume = self.volume(name).await?.ok_or_else(gone)?;
        let (before, extent) = (number(&volume.lv_size)?, number(&volume.vg_extent_size)?);
        let after = size.next_multiple_of(extent.max(1));
        let mut unwiped = volume.unwiped_from();
        if after > before && volume.pool_lv.is_empty() && unwiped.is_none() {
            return self.grow_thick(&volume, before..after).await;
        }
        if self.pool.is_none() && after > before && unwiped.is_none() {
            self.mark_unwiped(name, before).await?;
            unwiped = Some(before);
        }
        if self.pool.is_some() && after < before {
            // A pool keeps what is cut off, and would show it when the volume grows again.
            self.wipe(name, after).await?;
        }
        if after != before {
            run("lvresize", &["-qq", "-y", "-f", "-L", &format!("{size}b"), &self.full(name)]).await?;
        }
        match unwiped {
            Some(from) => self.finish_wipe(name, from).await,
            None => Ok(()),
        }
    }
}

impl LvmDriver {
    /// Opens a volume group that is there. No other process may use what begins with `kodiak-` in it.
    pub async fn open(group: &str, pool: Option<&str>) -> Result<LvmDriver> {
        let group = Group { name: group.to_owned(), pool: pool.map(ToOwned::to_owned) };
        let volumes = group.volumes().await?;
        if let Some(pool) = pool
            && !volumes.iter().any(|volume| volume.lv_name == pool)
        {
            let text = format!("There is no thin pool {pool} in the volume group {}.", group.name);
            return Err(Error::invalid(text));
        }
        // Existing volumes stay usable. Creating one fails until this succeeds.
        if let Err(error) = group.enable_pool_zeroing().await {
            tracing::error!(?error, group = group.name, "failed to enable zeroing in the thin pool");
        }
        let (group, turns) = (Arc::new(group), Turns::default());
        let kept = KeptSnapshots::open(&group, &turns).await;
        // What was kept goes as well when nobody can compare it any more.
        let is_left = |name: &str| name.starts_with(PART) || kept.is_none() && name.starts_with(KEPT);
        for left in volumes.iter().filter(|volume| is_left(&volume.lv_name)) {
            group.remove(&left.lv_name).await?;
        }
        let tagged = volumes.into_iter().filter(|volume| volume.unwiped_from().is_some());
        let interrupted = tagged.map(|volume| volume.lv_name).collect();
        Ok(LvmDriver { group, turns, kept, interrupted })
    }

    /// A disk's name, once any space that an interrupted resize left in it is wiped.
    async fn wiped(&self, disk: &Disk) -> Result<String> {
        let (group, volume) = (self.group.clone(), name(disk));
        if self.interrupted.contains(&volume) && group.unwiped_from(&volume).await?.is_some() {
            let wipe = async move {
                let Some(from) = group.unwiped_from(&volume).await? else { return Ok(()) };
                group.finish_wipe(&volume, from).await
            };
            self.turns.alone(wipe).await?;
        }
        Ok(name(disk))
    }

    /// That of a guest, which says that its volume group is there for tests: they do with it what they like.
    #[cfg(test)]
    pub async fn of_guest(pool: Option<&str>) -> Result<LvmDriver> {
        assert!(std::env::var_os("KODIAK_TEST_LVM").is_some(), "this would change the disks of this machine");
        LvmDriver::open(USUAL_GROUP, pool).await
    }
}

/// Takes the volume group of the usual name for the new cloud in a folder, which is an absolute path: the group, and its thin
/// pool if it has one; none: there is no such group. An error says why one that is there is not used. Two clouds would take
/// each other's unfinished copies away, so the group gets a tag, which counts as long as that cloud's folder is there.
pub async fn take_usual_group(folder: &Path) -> Result<Option<(String, Option<String>)>> {
    let group = Group { name: USUAL_GROUP.into(), pool: None };
    let groups = match group.sizes().await {
        Ok(groups) => groups,
        // Who may not ask for groups still sees the devices of one.
        Err(_) if Path::new("/dev").join(USUAL_GROUP).exists() => {
            return Err(Error::Refused("LVM requires root privileges".into()));
        }
        Err(_) => return Ok(None),
    };
    // Groups are found without device-mapper, but nothing in them can be used.
    let usable = run("dmsetup", &["version"]).await;
    usable.map_err(|_| Error::Refused("device-mapper is unavailable".into()))?;
    let is_there = |other: &&str| Path::new(other) != folder && Path::new(other).try_exists().unwrap_or(true);
    if let Some(other) = groups.vg_tags.split(',').filter_map(|tag| tag.strip_prefix(TAKEN)).find(is_there) {
        return Err(Error::Conflict(format!("the volume group is used by the deployment in {other}")));
    }
    run("vgchange", &["-qq", "--addtag", &format!("{TAKEN}{}", folder.display()), USUAL_GROUP]).await?;
    let pool = group.volume(USUAL_POOL).await?.map(|pool| pool.lv_name);
    Ok(Some((group.name, pool)))
}

/// Undoes [`take_usual_group`] for this folder. Does nothing if the group lacks that folder's tag.
pub async fn release_usual_group(folder: &Path) -> Result<()> {
    let tag = format!("{TAKEN}{}", folder.display());
    let group = Group { name: USUAL_GROUP.into(), pool: None };
    if group.sizes().await.is_ok_and(|group| group.vg_tags.split(',').any(|other| other == tag)) {
        run("vgchange", &["-qq", "--deltag", &tag, USUAL_GROUP]).await?;
    }
    Ok(())
}

/// That of a disk.
pub(super) fn name(disk: &Disk) -> String {
    format!("{PREFIX}{disk}")
}

#[async_trait]
impl Driver for LvmDriver {
    async fn create(&self, disk: &Disk, size: u64) -> Result<()> {
        let (group, name) = (self.group.clone(), name(disk));
        self.turns.alone(async move { group.create(&name, size).await }).await
    }

    fn copies_aside(&self) -> bool {
        true
    }

    async fn copy(&self, from: &Disk, to: &Disk, size: u64) -> Result<()> {
        let (group, from, to) = (self.group.clone(), self.wiped(from).await?, name(to));
        self.turns.alone(async move { group.copy(&from, &to, size).await }).await
    }

    async fn resize(&self, disk: &Disk, size: u64) -> Result<()> {
        let (group, name) = (self.group.clone(), name(disk));
        self.turns.alone(async move { group.resize(&name, size).await }).await
    }

    async fn delete(&self, disk: &Disk) -> Result<()> {
        let (group, mut names) = (self.group.clone(), vec![name(disk)]);
        if let Disk::Volume(volume) = disk {
            names.push(kept(volume));
        }
        self.turns.alone(async move { group.remove_if_there(&names).await }).await
    }

    async fn open(&self, disk: &Disk) -> Result<Arc<dyn Device>> {
        Ok(Arc::new(FileDevice::open(&self.group.device(&self.wiped(disk).await?)).await?))
    }

    async fn path(&self, disk: &Disk) -> Result<Option<PathBuf>> {
        Ok(Some(self.group.device(&self.wiped(disk).await?)))
    }

    fn kept(&self) -> Option<&dyn Kept> {
        self.kept.as_ref().map(|kept| kept as &dyn Kept)
    }

    async fn disks(&self) -> Result<Vec<(String, u64)>> {
        let volumes = self.group.volumes().await?;
        let others = volumes.iter().filter(|volume| self.group.is_disk(volume));
        let shown = |volume: &Volume| {
            let name = volume.lv_name.strip_prefix(PREFIX).unwrap_or(&volume.lv_name);
            Ok((name.to_owned(), number(&volume.lv_size)?))
        };
        others.map(shown).collect()
    }

    async fn adopt(&self, found: &str, disk: &Disk) -> Result<u64> {
        let (group, found, name) = (self.group.clone(), found.to_owned(), name(disk));
        self.turns.alone(async move { group.adopt(&found, &name).await }).await
    }

    async fn part_with(&self, disk: &Disk, found: &str) -> Result<()> {
        let (group, found, name) = (self.group.clone(), found.to_owned(), name(disk));
        let part = async move {
            let there = group.volume(&name).await?.is_some() && group.found(&found).await?.is_none();
            if there { run("lvrename", &["-qq", &group.name, &name, &found]).await.map(drop) } else { Ok(()) }
        };
        self.turns.alone(part).await
    }

    async fn room(&self) -> Result<Room> {
        let Some(pool) = &self.group.pool else {
            let sizes = self.group.sizes().await?;
            return Ok(Room { total: number(&sizes.vg_size)?, free: number(&sizes.vg_free)? });
        };
        let pool = self.group.volume(pool).await?.ok_or_else(|| Error::internal("thin pool not found"))?;
        // `12.34`: always with two digits behind the point.
        let percent = |text: &str| number(&text.replace('.', ""));
        let total = number(&pool.lv_size)?;
        // Nothing can be written either when the pool cannot note where.
        let used = percent(&pool.data_percent)?.max(percent(&pool.metadata_percent)?);
        Ok(Room { total, free: total / 10_000 * 10_000_u64.saturating_sub(used) })
    }
}

#[cfg(test)]
mod tests {
    //! In a virtual machine with a volume group: `make guest`.

    use bytes::Bytes;

    use super::*;

    const MIB: u64 = 1 << 20;
    /// What a copy begins with, and a disk that was made does not.
    const MARK: &[u8] = b"copied whole";

    fn disk(name: &str) -> Disk {
        Disk::Volume(name.into())
    }

    async fn read(driver: &LvmDriver, name: &str, at: u64, length: usize) -> Vec<u8> {
        driver.open(&disk(name)).await.unwrap().read(at..at + length as u64).await.unwrap().concat()
    }

    async fn write(driver: &LvmDriver, name: &str, at: u64, bytes: &'static [u8]) {
        let device = driver.open(&disk(name)).await.unwrap();
        device.write(at, Bytes::from_static(bytes)).await.unwrap();
        device.flush().await.unwrap();
    }

    #[tokio::test]
    #[ignore = "needs LVM and device-mapper: make guest"]
    async fn disks_are_copied_grow_and_show_nothing_of_others() {
        for pool in [Some(USUAL_POOL), None] {
            let driver = LvmDriver::of_guest(pool).await.unwrap();
            let room = driver.room().await.unwrap();
            assert!(room.free <= room.total && room.total > 500 * MIB, "{room:?}");
            driver.create(&disk("a"), 16 * MIB).await.unwrap();
            write(&driver, "a", 5, b"first").await;
            // Again: what is there stays as it is.
            driver.create(&disk("a"), 16 * MIB).await.unwrap();
            driver.copy(&disk("a"), &disk("b"), 24 * MIB).await.unwrap();
            write(&driver, "a", 5, b"later").await;
            assert_eq!(
                (read(&driver, "a", 5, 6).await, read(&driver, "b", 5, 6).await),
                (b"later\0".into(), b"first\0".into())
            );
            write(&driver, "b", 16 * MIB, b"beyond").await;
            driver.copy(&disk("a"), &disk("b"), 16 * MIB).await.unwrap();
            assert_eq!(
                (read(&driver, "b", 5, 5).await, driver.open(&disk("b")).await.unwrap().size()),
                (b"later".into(), 16 * MIB)
            );
            driver.resize(&disk("b"), 32 * MIB).await.unwrap();
            assert_eq!(read(&driver, "b", 24 * MIB, 5).await, [0; 5]);
            write(&driver, "b", 24 * MIB, b"grown").await;
            for size in [32, 16, 32] {
                driver.resize(&disk("b"), size * MIB).await.unwrap();
                assert_eq!(driver.open(&disk("b")).await.unwrap().size(), size * MIB);
            }
            assert_eq!(read(&driver, "b", 24 * MIB, 5).await, [0; 5], "what was cut off is there again");
            for name in ["a", "b", "b"] {
                driver.delete(&disk(name)).await.unwrap();
                assert!(driver.open(&disk(name)).await.is_err());
            }
            // The same blocks, most likely.
            driver.create(&disk("c"), 16 * MIB).await.unwrap();
            assert!(read(&driver, "c", 0, 1 << 20).await.iter().all(|byte| *byte == 0));
            driver.delete(&disk("c")).await.unwrap();
        }
        assert!(LvmDriver::of_guest(Some("nowhere")).await.is_err());
        assert!(LvmDriver::open("nowhere", None).await.is_err());
    }

    #[tokio::test]
    #[ignore = "needs LVM and device-mapper: make guest"]
    async fn a_new_cloud_takes_the_usual_group_unless_another_one_has_it() {
        let (one, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let driver = LvmDriver::of_guest(Some(USUAL_POOL)).await.unwrap();
        let expected = Some((driver.group.name.clone(), driver.group.pool.clone()));
        // Twice: a first start that is killed is begun again.
        for _ in 0..2 {
            assert_eq!(take_usual_group(one.path()).await.unwrap(), expected);
        }
        let refused = take_usual_group(other.path()).await.unwrap_err().to_string();
        assert!(refused.contains(one.path().to_str().unwrap()), "{refused}");
        drop(one);
        assert_eq!(take_usual_group(other.path()).await.unwrap(), expected);

        let retry = tempfile::tempdir().unwrap();
        release_usual_group(retry.path()).await.unwrap();
        assert!(take_usual_group(retry.path()).await.is_err());
        release_usual_group(other.path()).await.unwrap();
        assert_eq!(take_usual_group(retry.path()).await.unwrap(), expected);
    }

    /// Works until the power goes, and looks first at what the last time has left.
    #[tokio::test]
    #[ignore = "needs LVM, and somebody who cuts the power: make guest"]
    async fn whatever_has_a_name_is_whole() {
        for pool in [Some(USUAL_POOL), None] {
            let driver = LvmDriver::of_guest(pool).await.unwrap();
            for volume in driver.group.volumes().await.unwrap() {
                assert!(!volume.lv_name.starts_with(PART), "{}", volume.lv_name);
                let Some(name) = volume.lv_name.strip_prefix("kodiak-volume-") else { continue };
                let begins = read(&driver, name, 0, MARK.len()).await;
                let expected = match name.split('-').next() {
                    Some("copy") => MARK.to_vec(),
                    // By iSCSI, as the tests there have left it.
                    Some("used") => vec![7; MARK.len()],
                    _ => vec![0; MARK.len()],
                };
                assert_eq!(begins, expected, "{name}");
                println!("LVM-FOUND {name}");
                driver.delete(&disk(name)).await.unwrap();
            }
        }
        println!("LVM-WHOLE");
        for round in 0..u32::MAX {
            let driver =
                LvmDriver::of_guest(if round % 4 == 0 { None } else { Some(USUAL_POOL) }).await.unwrap();
            // A snapshot is no volume: its first bytes may be either.
            let source = Disk::Snapshot("source".into());
            driver.create(&source, 8 * MIB).await.unwrap();
            let device = driver.open(&source).await.unwrap();
            device.write(0, Bytes::from_static(MARK)).await.unwrap();
            device.flush().await.unwrap();
            drop(device);
            driver.copy(&source, &disk("copy"), 8 * MIB).await.unwrap();
            driver.create(&disk("new"), 8 * MIB).await.unwrap();
            driver.resize(&disk("copy"), 12 * MIB).await.unwrap();
            driver.copy(&source, &disk("copy"), 12 * MIB).await.unwrap();
            for gone in [source, disk("copy"), disk("new")] {
                driver.delete(&gone).await.unwrap();
            }
        }
    }
}
