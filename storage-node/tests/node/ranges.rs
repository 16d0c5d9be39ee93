//! Reads of a part of an inline object.

use std::fs::File;
use std::os::unix::fs::FileExt;

use kodiak_storage_api::{DeviceIndex, NodeError, ObjectPath, StorageNode};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::rig::{Rig, locate, object_key, settings};

const LENGTH: u32 = 200_001;

#[tokio::test]
async fn a_range_has_the_stored_bytes_or_fails() {
    let folder = tempfile::tempdir().unwrap();
    let rig = Rig::open(settings(folder.path(), 1));
    let mut data = vec![0; LENGTH as usize];
    StdRng::seed_from_u64(1).fill_bytes(&mut data);
    rig.create("a/c").await;
    rig.put("a/c/o", &data).await.unwrap();
    let key = object_key(&ObjectPath::new("a", "c", "o"));
    let read = async |range| {
        Ok(rig.node.read_object_range(DeviceIndex(0), key, range).await?.unwrap().inline.unwrap())
    };

    let edges = [0, 1, 65_535, 65_536, 65_537, 140_000, LENGTH - 1, LENGTH, LENGTH + 1, u32::MAX];
    for (start, end) in edges.into_iter().flat_map(|start| edges.map(|end| (start, end))) {
        let expected = &data[start.min(end).min(LENGTH) as usize..end.min(LENGTH) as usize];
        assert!(read(start..end).await.unwrap() == expected, "{start}..{end}");
    }

    let (segment, offset) = locate(&folder.path().join("d1"), &data[..32]);
    File::options()
        .write(true)
        .open(segment)
        .unwrap()
        .write_all_at(&[!data[70_000]], offset + 70_000)
        .unwrap();
    assert!(read(140_000..140_010).await.unwrap() == data[140_000..140_010]);
    assert!(matches!(read(65_536..65_537).await, Err(NodeError::Corrupt(_))));
}
