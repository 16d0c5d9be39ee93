//! A device that gets files of another node's device of the same name.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kodiak_storage_api::Clock;
use kodiak_storage_node::Node;
use kodiak_storage_node::disk::SystemDisk;
use tempfile::TempDir;

use crate::rig::{Rig, Spread, copy, files, settings};

/// Two stopped nodes with two devices each. The other node is the younger and the busier one.
struct Pair {
    folder: TempDir,
    spread: Spread,
}

impl Pair {
    async fn new() -> Pair {
        let folder = tempfile::tempdir().unwrap();
        let spread = fill(&folder.path().join("own"), &["own"]).await;
        fill(&folder.path().join("other"), &["x", "y", "z"]).await;
        Pair { folder, spread }
    }

    fn own(&self, name: &str) -> PathBuf {
        self.folder.path().join("own/d1").join(name)
    }

    /// Exchanges a file or folder of the two first devices. A second call undoes that.
    fn exchange(&self, name: &str) {
        let other = self.folder.path().join("other/d1").join(name);
        let aside = self.folder.path().join("aside");
        fs::rename(self.own(name), &aside).unwrap();
        fs::rename(&other, self.own(name)).unwrap();
        fs::rename(aside, other).unwrap();
    }

    fn start(&self) -> Rig {
        Rig::degraded(settings(&self.folder.path().join("own"), 2), &[], Arc::new(SystemDisk))
    }

    async fn assert_whole(&self) {
        let rig = self.start();
        rig.node.begin_positions();
        assert_eq!(rig.failed(), [""; 0]);
        assert_eq!(rig.node.rolled_back_devices().len(), 0);
        assert_eq!(self.spread.unavailable(&rig).await, 0);
        rig.stop();
    }
}

async fn fill(folder: &Path, prefixes: &[&str]) -> Spread {
    let rig = Rig::open(settings(folder, 2));
    rig.node.begin_positions();
    let mut spread = Spread::create(&rig).await;
    for prefix in prefixes {
        spread.put(&rig, prefix, &[0, 1]).await;
    }
    // The second update saves the siblings' positions.
    rig.node.advance_positions().await;
    rig.node.advance_positions().await;
    rig.stop();
    spread
}

#[tokio::test]
async fn foreign_segments_take_the_device_out_and_stay_untouched() {
    for name in ["volumes", "volumes/00000001.vol", "volumes/log-id.json", "segments.json"] {
        let pair = Pair::new().await;
        pair.exchange(name);
        let before = files(&pair.own("volumes"));

        let rig = pair.start();
        let failed = rig.node.failed_devices();
        assert_eq!(rig.failed(), ["d1"], "{name}");
        assert!(failed[0].reason.contains("segments.json are from different disks"), "{}", failed[0].reason);
        assert!(pair.spread.unavailable(&rig).await > 0);
        rig.stop();
        assert_eq!(files(&pair.own("volumes")), before);

        pair.exchange(name);
        pair.assert_whole().await;
    }
}

#[tokio::test]
async fn deleting_a_foreign_list_of_segments_brings_the_device_back() {
    let pair = Pair::new().await;
    pair.exchange("segments.json");
    fs::remove_file(pair.own("segments.json")).unwrap();
    pair.assert_whole().await;
}

#[tokio::test]
async fn a_foreign_index_is_rebuilt() {
    let pair = Pair::new().await;
    pair.exchange("index");
    pair.assert_whole().await;
}

#[tokio::test]
async fn foreign_positions_do_not_make_a_disk_count_as_rolled_back() {
    let pair = Pair::new().await;
    pair.exchange("position.json");
    pair.assert_whole().await;
}

#[tokio::test]
async fn a_device_that_has_lost_its_ids_opens_and_is_protected_again() {
    let pair = Pair::new().await;
    for name in ["segments.json", "volumes/log-id.json"] {
        fs::remove_file(pair.own(name)).unwrap();
    }
    pair.assert_whole().await;

    pair.exchange("volumes");
    assert_eq!(pair.start().failed(), ["d1"]);
}

#[tokio::test]
async fn a_copy_of_a_whole_disk_opens() {
    let pair = Pair::new().await;
    let copied = pair.folder.path().join("copy");
    copy(&pair.folder.path().join("own"), &copied);
    Node::open(settings(&copied, 2), Arc::new(Clock::system(1))).unwrap().shutdown();
}
