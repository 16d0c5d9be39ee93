//! Background work on several devices.

use kodiak_storage_node::NodeSettings;

use crate::rig::{Rig, eventually, settings};

#[tokio::test]
async fn a_slow_compaction_delays_neither_other_devices_nor_checkpoints() {
    let folder = tempfile::tempdir().unwrap();
    let rig = Rig::open(NodeSettings { compaction_interval: u64::MAX, ..settings(folder.path(), 2) });
    rig.create("a/c").await;
    let live = rig.paths_on(0, "a/c/live", 2);
    for path in &live {
        rig.put(path, &[1; 200_000]).await.unwrap();
    }
    for path in [0, 1].iter().flat_map(|device| rig.paths_on(*device, "a/c/dead", 3)) {
        rig.put(&path, &[2; 200_000]).await.unwrap();
        rig.delete(&path).await.unwrap();
    }
    rig.stop();
    // The first device needs 400 seconds, and the second one or two.
    let rig = Rig::open(NodeSettings {
        compaction_interval: 0,
        compaction_rate: 1000,
        checkpoint_bytes: 1,
        ..settings(folder.path(), 2)
    });
    eventually("a checkpoint deletes the second device's segment", async || {
        rig.put("a/c/other", b"new").await.unwrap();
        !folder.path().join("d2/volumes/00000001.vol").exists()
    })
    .await;
    assert!(folder.path().join("d1/volumes/00000001.vol").exists());
    for path in &live {
        assert_eq!(rig.get(path).await.unwrap().unwrap(), vec![1; 200_000]);
    }
}

#[tokio::test]
async fn zeroing_ahead_of_small_writes_overwrites_no_record() {
    let folder = tempfile::tempdir().unwrap();
    let settings = NodeSettings { volume_size: 1 << 20, ..settings(folder.path(), 1) };
    let body = |number: usize| vec![number as u8 | 1; if number % 100 == 99 { 200_000 } else { 5000 }];
    let rig = Rig::open(settings.clone());
    rig.create("a/c").await;
    for number in 0..380 {
        rig.put(&format!("a/c/{number}"), &body(number)).await.unwrap();
    }
    rig.stop();
    std::fs::remove_dir_all(folder.path().join("d1/index")).unwrap();
    let rig = Rig::open(settings);
    for number in 0..380 {
        assert_eq!(rig.get(&format!("a/c/{number}")).await.unwrap().unwrap(), body(number));
    }
}
