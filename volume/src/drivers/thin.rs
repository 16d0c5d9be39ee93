//! Snapshots of thin volumes that are kept from one backup to the next. A pool knows which of its chunks two volumes share.
//!
//! What it knows changes all the time, so `thin_delta` is shown a snapshot of that, of which a pool has one at most.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kodiak_service::{Error, Result};

use super::commands::{Turns, run};
use super::lvm::{Group, Volume, name};
use super::{Disk, Kept};

/// Their names begin with it, and end with the volume's id.
pub const KEPT: &str = "kodiak-kept-";
/// … and a tag of theirs with it, which has the words.
const WORDS: &str = "kodiak:";
/// Sizes that a pool says are in these.
const SECTOR: u64 = 512;
/// What a pool is told.
const RESERVE: &str = "reserve_metadata_snap";
const RELEASE: &str = "release_metadata_snap";
/// What `thin_delta` says of chunks that two volumes do not share, …
const CHANGED: &[&str] = &["<left_only", "<right_only", "<different"];
/// … and of those that they do.
const SAME: &[&str] = &["<same"];

/// Those of a pool.
pub struct KeptSnapshots {
    pool: Arc<Pool>,
    /// Of those who change the group.
    turns: Turns,
    /// Of those who ask what a pool knows, which may take longer.
    looks: Turns,
}

struct Pool {
    group: Arc<Group>,
    name: String,
}

/// That of a volume.
pub fn kept(volume: &str) -> String {
    format!("{KEPT}{volume}")
}

impl KeptSnapshots {
    /// None: there is no pool, or nobody can say where its volumes differ.
    pub async fn open(group: &Arc<Group>, turns: &Turns) -> Option<KeptSnapshots> {
        let pool = Pool { group: group.clone(), name: group.pool.clone()? };
        let version = run("thin_delta", &["--version"]).await.ok()?;
        if !is_right(&String::from_utf8_lossy(&version)) {
            return None;
        }
        // A process that died may have left it. There is none, most likely.
        let _ = pool.tell(RELEASE).await;
        Some(KeptSnapshots { pool: Arc::new(pool), turns: turns.clone(), looks: Turns::default() })
    }
}

impl Pool {
    /// A part of it, as device-mapper calls that.
    fn device(&self, part: &str) -> String {
        let [group, pool] = [&self.group.name, &self.name].map(|name| name.replace('-', "--"));
        format!("/dev/mapper/{group}-{pool}{part}")
    }

    async fn tell(&self, message: &str) -> Result<()> {
        run("dmsetup", &["message", &self.device("-tpool"), "0", message]).await.map(drop)
    }

    /// Whether a volume is in it: one that was adopted may be elsewhere.
    fn has(&self, volume: &Volume) -> bool {
        volume.pool_lv == self.name
    }

    async fn keep(&self, copy: &str, kept: &str, tag: &str) -> Result<()> {
        // It was done already if there is none.
        let Some(volume) = self.group.volume(copy).await? else { return Ok(()) };
        if !self.has(&volume) {
            return Err(Error::invalid("The volume is in another pool."));
        }
        run("lvchange", &["-qq", "--addtag", tag, &self.group.full(copy)]).await?;
        self.group.show(copy, kept).await
    }

    async fn changes(&self, kept: &str, copy: &str) -> Result<Option<(String, Vec<Range<u64>>)>> {
        let volumes = self.group.volumes().await?;
        let find = |name: &str| volumes.iter().find(|volume| volume.lv_name == name && self.has(volume));
        let (Some(before), Some(_)) = (find(kept), find(copy)) else { return Ok(None) };
        Ok(self.compare(kept, copy, CHANGED).await?.map(|changed| (words(before), changed)))
    }

    /// Where a volume has chunks: what it has in common with itself.
    async fn data(&self, copy: &str) -> Result<Option<Vec<Range<u64>>>> {
        match self.group.volume(copy).await? {
            Some(volume) if self.has(&volume) => self.compare(copy, copy, SAME).await,
            _ => Ok(None),
        }
    }

    /// The ranges of two volumes of which `thin_delta` says one of some words.
    async fn compare(&self, one: &str, other: &str, wanted: &[&str]) -> Result<Option<Vec<Range<u64>>>> {
        if self.tell(RESERVE).await.is_err() {
            // A process that died has left one.
            self.tell(RELEASE).await?;
            self.tell(RESERVE).await?;
        }
        let found = self.ask(one, other, wanted).await;
        // Had somebody else released it, what was read may be anything.
        self.tell(RELEASE).await?;
        found
    }

    async fn ask(&self, one: &str, other: &str, wanted: &[&str]) -> Result<Option<Vec<Range<u64>>>> {
        // Asked now: numbers of those that are gone are given to others.
        let (Some(one), Some(other)) = (self.number(one).await?, self.number(other).await?) else {
            return Ok(None);
        };
        let metadata = self.device("_tmeta");
        let asked = ["--metadata-snap", "--snap1", &one, "--snap2", &other, &metadata];
        let said = run("thin_delta", &asked).await?;
        let strange = || Error::internal("failed to parse thin_delta output");
        ranges(&String::from_utf8_lossy(&said), wanted).ok_or_else(strange).map(Some)
    }

    /// By which the pool knows a volume. None: where that has nothing, one sees another device.
    async fn number(&self, name: &str) -> Result<Option<String>> {
        let table = run("dmsetup", &["table", &self.group.device(name).to_string_lossy()]).await?;
        Ok(number(&String::from_utf8_lossy(&table)).map(ToOwned::to_owned))
    }
}

#[async_trait]
impl Kept for KeptSnapshots {
    async fn keep(&self, copy: &Disk, (volume, words): (&str, &str)) -> Result<()> {
        let (pool, copy, kept) = (self.pool.clone(), name(copy), kept(volume));
        let tag = format!("{WORDS}{}", URL_SAFE_NO_PAD.encode(words));
        self.turns.alone(async move { pool.keep(&copy, &kept, &tag).await }).await
    }

    async fn changes(&self, volume: &str, copy: &Disk) -> Result<Option<(String, Vec<Range<u64>>)>> {
        let (pool, kept, copy) = (self.pool.clone(), kept(volume), name(copy));
        self.looks.alone(async move { pool.changes(&kept, &copy).await }).await
    }

    async fn data(&self, copy: &Disk) -> Result<Option<Vec<Range<u64>>>> {
        let (pool, copy) = (self.pool.clone(), name(copy));
        self.looks.alone(async move { pool.data(&copy).await }).await
    }

    async fn forget(&self, volume: &str) -> Result<()> {
        let (group, kept) = (self.pool.group.clone(), kept(volume));
        self.turns.alone(async move { group.remove_if_there(&[kept]).await }).await
    }

    async fn all(&self) -> Result<Vec<(String, String)>> {
        let volumes = self.pool.group.volumes().await?;
        let own = volumes.iter().filter(|volume| self.pool.has(volume));
        Ok(own.filter_map(|kept| Some((kept.lv_name.strip_prefix(KEPT)?.to_owned(), words(kept)))).collect())
    }
}

/// Those of one that is kept; of one without, whose backup nobody knows, none.
fn words(kept: &Volume) -> String {
    let tag = kept.lv_tags.split(',').find_map(|tag| tag.strip_prefix(WORDS));
    let words = tag.and_then(|tag| URL_SAFE_NO_PAD.decode(tag).ok());
    words.and_then(|words| String::from_utf8(words).ok()).unwrap_or_default()
}

/// Whether `thin_delta` of a version says everything that has changed. That of some takes chunks that follow each other in a
/// volume for one piece of the pool.
fn is_right(version: &str) -> bool {
    let number = version.split_whitespace().last().unwrap_or_default();
    let numbers: Vec<u32> = number.split('.').map_while(|part| part.parse().ok()).collect();
    numbers >= vec![0, 7] && !(vec![1]..vec![1, 0, 6]).contains(&numbers)
}

/// That of a thin volume, by its line in device-mapper's table: `0 32768 thin 253:2 7`. Behind it is what else one sees there.
fn number(table: &str) -> Option<&str> {
    match table.split_whitespace().collect::<Vec<_>>()[..] {
        [_, _, "thin", _, number] => Some(number),
        _ => None,
    }
}

/// The bytes of which `thin_delta` says one of some words, an element in each line. None: there is something else.
fn ranges(said: &str, wanted: &[&str]) -> Option<Vec<Range<u64>>> {
    let (mut chunk, mut found) = (None, Vec::new());
    for line in said.lines() {
        let value = |name: &str| {
            let (_, value) = line.split_once(&format!(" {name}=\""))?;
            value.split_once('"')?.0.parse::<u64>().ok()
        };
        match line.split_whitespace().next()? {
            "<superblock" => chunk = Some(value("data_block_size")? * SECTOR),
            word if CHANGED.contains(&word) || SAME.contains(&word) => {
                let (begin, length) = (value("begin")? * chunk?, value("length")? * chunk?);
                if wanted.contains(&word) {
                    found.push(begin..begin + length);
                }
            }
            "<diff" | "</diff>" => {}
            "</superblock>" => return Some(found),
            _ => return None,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    //! Some of them in a virtual machine with a volume group: `make guest`.

    use bytes::Bytes;

    use super::*;
    use crate::drivers::lvm::USUAL_POOL;
    use crate::drivers::{Driver, LvmDriver};

    const MIB: u64 = 1 << 20;
    const CHUNK: u64 = 64 << 10;

    #[test]
    fn whatever_is_not_said_to_be_the_same_has_changed() {
        let said = r#"<superblock uuid="" time="2" transaction="3" data_block_size="128" nr_data_blocks="1000">
  <diff left="1" right="2">
    <same begin="0" length="10"/>
    <right_only begin="10" length="5"/>
    <left_only begin="20" length="1"/>
    <different begin="21" length="2"/>
  </diff>
</superblock>
"#;
        let expected = [10 * CHUNK..15 * CHUNK, 20 * CHUNK..21 * CHUNK, 21 * CHUNK..23 * CHUNK];
        assert_eq!(ranges(said, CHANGED).unwrap(), expected);
        assert_eq!(ranges(said, SAME).unwrap(), [0..10 * CHUNK]);
        // Cut off, with something else in it, and without its unit.
        for strange in [&said[..said.len() - 20], &said.replace("<same", "<similar"), &said[88..], ""] {
            assert_eq!(ranges(strange, CHANGED), None, "{strange}");
        }
    }

    #[test]
    fn only_what_surely_shares_chunks_is_compared() {
        assert_eq!(number("0 32768 thin 253:2 7\n"), Some("7"));
        // Over a device elsewhere; and a thick one.
        assert_eq!(number("0 32768 thin 253:2 7 253:9\n"), None);
        assert_eq!(number("0 32768 linear 254:0 2048\n"), None);
        for right in ["0.9.0\n", "0.7.5", "1.0.6", "1.0.12", "1.1.0", "thin_delta 1.2.1"] {
            assert!(is_right(right), "{right}");
        }
        for wrong in ["0.6.1", "1.0.5", "thin_delta 1.0.0", "1.0", ""] {
            assert!(!is_right(wrong), "{wrong}");
        }
    }

    async fn open(pool: Option<&str>) -> LvmDriver {
        LvmDriver::of_guest(pool).await.unwrap()
    }

    async fn write(driver: &LvmDriver, at: u64, bytes: Vec<u8>) -> Result<()> {
        let device = driver.open(&Disk::Volume("v".into())).await?;
        device.write(at, Bytes::from(bytes)).await?;
        device.flush().await
    }

    async fn content(driver: &LvmDriver, disk: &Disk) -> Vec<u8> {
        let device = driver.open(disk).await.unwrap();
        device.read(0..device.size()).await.unwrap().concat()
    }

    /// Sixteen MiB of which the first half is written, and a copy of it that is kept.
    async fn begin(driver: &LvmDriver, copy: &Disk) {
        let volume = Disk::Volume("v".into());
        driver.create(&volume, 16 * MIB).await.unwrap();
        write(driver, 0, vec![1; 8 << 20]).await.unwrap();
        driver.copy(&volume, copy, 16 * MIB).await.unwrap();
        let kept = driver.kept().unwrap();
        assert_eq!(kept.changes("v", copy).await.unwrap(), None);
        let data = kept.data(copy).await.unwrap().unwrap();
        assert_eq!(data.iter().map(|range| range.end - range.start).sum::<u64>(), 8 * MIB, "{data:?}");
        assert_eq!(data.last().unwrap().end, 8 * MIB);
        // Twice, as after a process that died.
        for _ in 0..2 {
            kept.keep(copy, ("v", r#"a [1,{"b":null}]"#)).await.unwrap();
        }
    }

    #[tokio::test]
    #[ignore = "needs LVM and device-mapper: make guest"]
    async fn thin_volumes_say_which_chunks_have_changed() {
        let driver = open(Some(USUAL_POOL)).await;
        let (volume, copy) = (Disk::Volume("v".into()), Disk::Snapshot("backup".into()));
        begin(&driver, &copy).await;
        let (kept, mut before) = (driver.kept().unwrap(), content(&driver, &volume).await);
        let words = r#"a [1,{"b":null}]"#.to_owned();
        assert_eq!(kept.all().await.unwrap(), [("v".to_owned(), words.clone())]);
        assert_eq!(driver.disks().await.unwrap(), [("volume-v".to_owned(), 16 * MIB)]);
        assert!(driver.adopt("kodiak-kept-v", &Disk::Volume("w".into())).await.is_err());

        write(&driver, 3 * MIB + 5, vec![2; 10]).await.unwrap();
        write(&driver, 5 * MIB - 1, vec![3; 2]).await.unwrap();
        write(&driver, 12 * MIB, vec![4; 1]).await.unwrap();
        driver.copy(&volume, &copy, 16 * MIB).await.unwrap();
        let expected =
            [3 * MIB..3 * MIB + CHUNK, 5 * MIB - CHUNK..5 * MIB + CHUNK, 12 * MIB..12 * MIB + CHUNK];
        let pool = &driver.kept.as_ref().unwrap().pool;
        for _ in 0..2 {
            let (said, changed) = kept.changes("v", &copy).await.unwrap().unwrap();
            assert_eq!((said, &changed[..]), (words.clone(), &expected[..]));
            // The next time there is one that a process has left which died.
            pool.tell(RESERVE).await.unwrap();
        }
        // The next start lets go of it.
        open(Some(USUAL_POOL)).await;
        assert!(pool.tell(RELEASE).await.is_err());
        let after = content(&driver, &copy).await;
        for range in expected {
            let range = usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap();
            before[range.clone()].copy_from_slice(&after[range]);
        }
        assert!(before == after, "something else has changed");

        kept.keep(&copy, ("v", "later")).await.unwrap();
        assert_eq!(kept.all().await.unwrap(), [("v".to_owned(), "later".to_owned())]);
        driver.delete(&volume).await.unwrap();
        assert_eq!(driver.group.volumes().await.unwrap().len(), 1, "more than the pool is left");
        // One that nobody can compare any more goes by itself.
        begin(&driver, &copy).await;
        let thick = open(None).await;
        assert_eq!(kept.all().await.unwrap(), []);
        // What is not in the pool has no copy that costs nothing.
        let other = Disk::Volume("thick".into());
        thick.create(&other, 4 * MIB).await.unwrap();
        assert!(driver.copy(&other, &copy, 4 * MIB).await.is_err());
        driver.delete(&other).await.unwrap();
        driver.delete(&volume).await.unwrap();
    }

    #[tokio::test]
    #[ignore = "needs LVM and device-mapper: make guest"]
    async fn a_full_pool_has_room_again_without_what_is_kept() {
        let group = open(None).await.group.name.clone();
        run("lvcreate", &["-qq", "-y", "--type", "thin-pool", "-L", "12m", "-n", "small", &group])
            .await
            .unwrap();
        // Otherwise whoever writes waits for a minute.
        run("lvchange", &["-qq", "--errorwhenfull", "y", &format!("{group}/small")]).await.unwrap();
        let driver = open(Some("small")).await;
        let copy = Disk::Snapshot("backup".into());
        begin(&driver, &copy).await;
        assert!(write(&driver, 0, vec![2; 8 << 20]).await.is_err(), "there is room for both");
        let room = driver.room().await.unwrap();
        assert!(room.free < room.total / 10, "{room:?}");
        driver.kept().unwrap().forget("v").await.unwrap();
        write(&driver, 0, vec![2; 8 << 20]).await.unwrap();
        driver.delete(&Disk::Volume("v".into())).await.unwrap();
        run("lvremove", &["-qq", "-y", &driver.group.full("small")]).await.unwrap();
    }
}
