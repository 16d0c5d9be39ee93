//! Direct reads of uncached blocks, and the cache of container records.

use std::fs::File;
use std::io::IoSliceMut;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kodiak_storage_api::{
    BlockWrite, Buffers, DeviceIndex, DirectoryChange, NodeError, ObjectPath, StorageNode,
};
use kodiak_storage_node::disk::{Disk, SystemDisk};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use rustix::fs::{Advice, OFlags, fadvise};
use rustix::io::{Errno, ReadWriteFlags, preadv2};

use crate::rig::{Rig, block, directory_key, eventually, locate, settings};

const DEVICE: DeviceIndex = DeviceIndex(0);
const LENGTH: u32 = 3_000_001;

/// A block that was written from aligned memory, as uploads are.
struct Stored {
    rig: Rig,
    data: Vec<u8>,
    segment: PathBuf,
    offset: u64,
}

impl Stored {
    async fn new(folder: &Path) -> Stored {
        let rig = Rig::open(settings(folder, 1));
        let mut data = vec![0; LENGTH as usize];
        StdRng::seed_from_u64(1).fill_bytes(&mut data);
        let mut buffer = Buffers::default().take().await.unwrap();
        assert!(buffer.push(&data).is_empty());
        let owner = ObjectPath::new("a", "c", "big");
        let write = BlockWrite { key: block(0), owner, digest: [0; 32], data: vec![buffer.freeze()] };
        rig.node.write_block(DEVICE, write).await.unwrap();
        let (segment, offset) = locate(&folder.join("d1"), &data[..32]);
        Stored { rig, data, segment, offset }
    }

    fn evict(&self) {
        let file = File::open(&self.segment).unwrap();
        file.sync_all().unwrap();
        fadvise(&file, 0, None, Advice::DontNeed).unwrap();
    }

    /// `None` if the file system cannot tell, or has no direct I/O.
    fn is_cached(&self, at: u64) -> Option<bool> {
        let direct = OFlags::DIRECT.bits().cast_signed();
        File::options().read(true).custom_flags(direct).open(&self.segment).ok()?;
        let file = File::open(&self.segment).unwrap();
        match preadv2(&file, &mut [IoSliceMut::new(&mut [0])], self.offset + at, ReadWriteFlags::NOWAIT) {
            Ok(_) => Some(true),
            Err(Errno::AGAIN) => Some(false),
            Err(_) => None,
        }
    }

    async fn read(&self, start: u32, end: u32) -> Result<Bytes, NodeError> {
        self.rig.node.read_block(DEVICE, block(0), start..end).await
    }
}

#[tokio::test]
async fn every_range_is_the_same_on_first_and_later_reads() {
    let folder = tempfile::tempdir().unwrap();
    let stored = Stored::new(folder.path()).await;
    for (start, end) in [(0, LENGTH), (1, 1 << 20), (70_000, 400_001), (2_700_000, LENGTH), (5, 6)] {
        stored.evict();
        for _ in 0..3 {
            let bytes = stored.read(start, end).await.unwrap();
            assert!(bytes == stored.data[start as usize..end as usize], "{start}..{end}");
        }
    }
}

#[tokio::test]
async fn a_first_read_is_verified() {
    let folder = tempfile::tempdir().unwrap();
    let stored = Stored::new(folder.path()).await;
    let file = File::options().write(true).open(&stored.segment).unwrap();
    for at in [500_000, LENGTH as usize - 1] {
        file.write_all_at(&[!stored.data[at]], stored.offset + at as u64).unwrap();
        stored.evict();
        assert!(matches!(stored.read(0, LENGTH).await, Err(NodeError::Corrupt(_))), "byte {at}");
        file.write_all_at(&[stored.data[at]], stored.offset + at as u64).unwrap();
    }
}

#[tokio::test]
async fn a_block_enters_the_page_cache_only_when_it_is_read_again() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let stored = Stored::new(folder.path()).await;
    stored.evict();
    if stored.is_cached(0).is_none() {
        let segment = SystemDisk.open(&stored.segment).unwrap();
        return assert!(!segment.is_uncached(stored.offset), "this file system must always use the cache");
    }
    // A probe can load the page that it tests, so each uses another. It can also lose the race with that load.
    let mut pages = (4..20).map(|number| number * (128 << 10)).cycle();
    let mut cached = || pages.by_ref().take(5).all(|at| stored.is_cached(at) == Some(true));
    eventually("a read leaves the block uncached", async || {
        stored.evict();
        stored.read(0, LENGTH).await.unwrap();
        !cached()
    })
    .await;
    eventually("the block is cached", async || {
        stored.read(0, LENGTH).await.unwrap();
        cached()
    })
    .await;
}

#[tokio::test]
async fn a_block_is_cached_when_written_if_the_previous_one_was_read() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let stored = Stored::new(folder.path()).await;
    stored.read(0, LENGTH).await.unwrap();
    stored.evict();

    let mut buffer = Buffers::default().take().await.unwrap();
    assert!(buffer.push(&stored.data).is_empty());
    let owner = ObjectPath::new("a", "c", "big");
    let write = BlockWrite { key: block(1), owner, digest: [0; 32], data: vec![buffer.freeze()] };
    stored.rig.node.write_block(DEVICE, write).await.unwrap();

    assert_ne!(stored.is_cached(u64::from(LENGTH) * 3 / 2), Some(false));
    stored.evict();
    assert!(stored.rig.node.read_block(DEVICE, block(1), 0..LENGTH).await.unwrap() == stored.data);
}

#[tokio::test]
async fn a_cached_record_follows_every_change() {
    let folder = tempfile::tempdir().unwrap();
    let rig = Rig::open(settings(folder.path(), 1));
    let cached = || rig.node.cached_directory(DEVICE, directory_key("a/c"));
    assert_eq!(cached(), None);
    rig.create("a/c").await;
    assert!(cached().unwrap().exists());
    for value in ["one", "two"] {
        let headers = vec![("x-container-read".to_owned(), value.to_owned())];
        rig.directory("a/c", DirectoryChange::Update { headers }).await.unwrap();
        assert_eq!(cached().unwrap().header("x-container-read"), Some(value));
    }
    rig.directory("a/c", DirectoryChange::Delete).await.unwrap();
    assert!(!cached().unwrap().exists());
}
