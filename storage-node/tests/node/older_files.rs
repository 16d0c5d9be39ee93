//! A device on which one file is an older copy, or is missing.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kodiak_storage_node::disk::SystemDisk;
use tempfile::TempDir;

use crate::rig::{Rig, Spread, copy, files, segments, settings};

fn start(folder: &Path) -> Rig {
    Rig::degraded(settings(folder, 2), &[], Arc::new(SystemDisk))
}

async fn assert_whole(folder: &Path, spread: &Spread) {
    let rig = start(folder);
    assert_eq!(rig.failed(), [""; 0]);
    assert_eq!(rig.node.lost_record_markers(), [""; 0].map(PathBuf::from));
    assert_eq!(rig.node.lacking_segments(), [""; 0].map(PathBuf::from));
    assert_eq!(spread.unavailable(&rig).await, 0);
    rig.stop();
}

/// A killed node whose first device has acknowledged writes after its checkpoint.
struct Killed {
    folder: TempDir,
    spread: Spread,
    /// The open segment before those writes.
    older: Vec<u8>,
}

impl Killed {
    async fn new() -> Killed {
        let folder = tempfile::tempdir().unwrap();
        let live = folder.path().join("live");
        let rig = Rig::open(settings(&live, 2));
        let mut spread = Spread::create(&rig).await;
        spread.put(&rig, "early", &[0, 1]).await;
        rig.node.checkpoint().unwrap();
        let older = fs::read(segments(&live.join("d1")).pop().unwrap()).unwrap();
        let checkpointed = folder.path().join("killed");
        copy(&live, &checkpointed);
        spread.put(&rig, "late", &[0, 1]).await;

        // A second checkpoint notes the log's end at once. Only that note and the log are taken from after it.
        rig.node.checkpoint().unwrap();
        for device in ["d1", "d2"] {
            copy(&live.join(device).join("volumes"), &checkpointed.join(device).join("volumes"));
            fs::copy(live.join(device).join("log-end.json"), checkpointed.join(device).join("log-end.json"))
                .unwrap();
        }
        rig.stop();
        Killed { folder, spread, older }
    }

    fn node(&self) -> PathBuf {
        self.folder.path().join("killed")
    }

    fn segment(&self) -> PathBuf {
        self.node().join("d1/volumes/00000001.vol")
    }
}

#[tokio::test]
async fn an_open_segment_without_its_last_writes_takes_the_device_out_until_it_is_back() {
    for mistake in ["older", "emptied", "missing"] {
        let killed = Killed::new().await;
        let current = fs::read(killed.segment()).unwrap();
        match mistake {
            "older" => fs::write(killed.segment(), &killed.older).unwrap(),
            "emptied" => fs::write(killed.segment(), b"").unwrap(),
            _ => fs::remove_file(killed.segment()).unwrap(),
        }
        let before = files(&killed.node().join("d1/volumes"));

        let rig = start(&killed.node());
        assert_eq!(rig.failed(), ["d1"], "{mistake}");
        let reason = rig.node.failed_devices().remove(0).reason;
        assert!(
            reason.contains("00000001.vol is missing, or lacks") && reason.contains("log-end.json"),
            "{reason}"
        );
        rig.stop();
        assert_eq!(files(&killed.node().join("d1/volumes")), before);

        fs::write(killed.segment(), current).unwrap();
        assert_whole(&killed.node(), &killed.spread).await;
    }
}

#[tokio::test]
async fn deleting_the_note_gives_the_last_writes_up() {
    let killed = Killed::new().await;
    fs::write(killed.segment(), &killed.older).unwrap();
    fs::remove_file(killed.node().join("d1/log-end.json")).unwrap();
    assert_eq!(start(&killed.node()).failed(), [""; 0]);
}

#[tokio::test]
async fn a_replicated_device_without_its_last_writes_opens_and_reports_them() {
    let killed = Killed::new().await;
    fs::write(killed.segment(), &killed.older).unwrap();
    fs::write(killed.node().join("d1/replicated"), b"").unwrap();

    let rig = start(&killed.node());
    assert_eq!(rig.failed(), [""; 0]);
    assert!(rig.node.needs_check());
    assert_eq!(rig.node.lost_record_markers(), [killed.node().join("d1/lost-records")]);
}

#[tokio::test]
async fn an_index_from_before_a_rebuild_is_rebuilt() {
    let folder = tempfile::tempdir().unwrap();
    let index = folder.path().join("d1/index");
    let saved = folder.path().join("saved");
    let rig = start(folder.path());
    let mut spread = Spread::create(&rig).await;
    // A rebuild needs fewer writes than these, so its sequence number stays lower.
    for _ in 0..50 {
        spread.put(&rig, "early", &[0]).await;
        rig.node.checkpoint().unwrap();
    }
    rig.stop();
    spread.objects.sort();
    spread.objects.dedup();

    fs::rename(&index, &saved).unwrap();
    let rig = start(folder.path());
    spread.put(&rig, "late", &[0]).await;
    rig.stop();

    fs::remove_dir_all(&index).unwrap();
    fs::rename(&saved, &index).unwrap();
    assert_whole(folder.path(), &spread).await;
}

#[tokio::test]
async fn a_checkpoint_inside_a_record_loses_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let rig = start(folder.path());
    let mut spread = Spread::create(&rig).await;
    spread.put(&rig, "object", &[0, 1]).await;
    rig.stop();

    fs::write(folder.path().join("d1/checkpoint.json"), r#"{"format":1,"volume":1,"offset":128}"#).unwrap();
    assert_whole(folder.path(), &spread).await;
}

#[tokio::test]
async fn a_start_names_a_needed_segment_that_is_missing_or_cut_short() {
    for mistake in ["missing", "cut", "zeros"] {
        let folder = tempfile::tempdir().unwrap();
        let rig = start(folder.path());
        let mut spread = Spread::create(&rig).await;
        spread.put(&rig, "object", &[0, 1]).await;
        rig.stop();
        assert_whole(folder.path(), &spread).await;

        let segment = segments(&folder.path().join("d1")).remove(0);
        let current = fs::read(&segment).unwrap();
        match mistake {
            "cut" => fs::write(&segment, &current[..64]).unwrap(),
            "zeros" => fs::write(&segment, [&current[..64], &[0; 1 << 20]].concat()).unwrap(),
            _ => fs::remove_file(&segment).unwrap(),
        }
        for _ in 0..2 {
            let rig = start(folder.path());
            assert_eq!(rig.node.lacking_segments(), std::slice::from_ref(&segment));
            rig.stop();
        }

        fs::write(&segment, current).unwrap();
        assert_whole(folder.path(), &spread).await;
    }
}

#[tokio::test]
async fn a_start_names_an_older_copy_of_the_segment_that_holds_the_checkpoint() {
    let folder = tempfile::tempdir().unwrap();
    let rig = start(folder.path());
    let mut spread = Spread::create(&rig).await;
    spread.put(&rig, "early", &[0, 1]).await;
    let segment = segments(&folder.path().join("d1")).remove(0);
    let older = fs::read(&segment).unwrap();
    spread.put(&rig, "late", &[0, 1]).await;
    rig.stop();

    let current = fs::read(&segment).unwrap();
    fs::write(&segment, older).unwrap();
    for _ in 0..2 {
        let rig = start(folder.path());
        assert_eq!(rig.node.lacking_segments(), std::slice::from_ref(&segment));
        assert!(rig.node.needs_check());
        rig.stop();
    }

    fs::write(&segment, current).unwrap();
    assert_whole(folder.path(), &spread).await;
}

#[tokio::test]
async fn a_start_names_every_missing_segment() {
    let folder = tempfile::tempdir().unwrap();
    let rig = start(folder.path());
    let mut spread = Spread::create(&rig).await;
    rig.stop();
    // Each start begins a segment.
    for round in 0..8 {
        let rig = start(folder.path());
        spread.put(&rig, &format!("round{round}-"), &[0]).await;
        rig.stop();
    }

    let missing = segments(&folder.path().join("d1")).split_off(1);
    assert_eq!(missing.len(), 8);
    missing.iter().for_each(|segment| fs::remove_file(segment).unwrap());
    assert_eq!(start(folder.path()).node.lacking_segments(), missing);
}

#[tokio::test]
async fn a_wrong_list_of_sources_hides_no_listing_entry_after_a_crash() {
    let other = tempfile::tempdir().unwrap();
    for round in 0..3 {
        let rig = start(other.path());
        rig.create(&rig.paths_on(1, &format!("a/round{round}-"), 1)[0]).await;
        rig.stop();
    }

    for mistake in ["older", "another store's"] {
        let folder = tempfile::tempdir().unwrap();
        let (live, killed) = (folder.path().join("live"), folder.path().join("killed"));
        let rig = start(&live);
        let mut spread = Spread::create(&rig).await;
        rig.node.checkpoint().unwrap();
        copy(&live.join("d1"), &killed.join("d1"));
        spread.put(&rig, "object", &[0, 1]).await;

        // The node was killed after the checkpoint of d2, and before that of d1.
        rig.node.checkpoint().unwrap();
        copy(&live.join("d1/volumes"), &killed.join("d1/volumes"));
        copy(&live.join("d2"), &killed.join("d2"));
        rig.stop();
        if mistake != "older" {
            fs::copy(other.path().join("d1/listing-sources.json"), killed.join("d1/listing-sources.json"))
                .unwrap();
        }

        assert_whole(&killed, &spread).await;
        let sources = fs::read_to_string(killed.join("d1/listing-sources.json")).unwrap();
        assert!(sources.contains(r#""flushed""#), "{mistake}: {sources}");
    }
}

#[tokio::test]
async fn a_whole_replay_of_an_older_segment_reports_lost_records() {
    // Only a start lists the length of the segment that was open.
    for has_restarted in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let rig = start(folder.path());
        let mut spread = Spread::create(&rig).await;
        let segment = segments(&folder.path().join("d1")).remove(0);
        let older = fs::read(&segment).unwrap();
        spread.put(&rig, "late", &[0]).await;
        rig.stop();
        if has_restarted {
            start(folder.path()).stop();
        }

        fs::write(&segment, older).unwrap();
        fs::remove_file(folder.path().join("d1/checkpoint.json")).unwrap();
        if !has_restarted {
            let rig = start(folder.path());
            assert_eq!(rig.failed(), ["d1"]);
            rig.stop();
            // The refusal offers this, to give the missing writes up.
            fs::remove_file(folder.path().join("d1/log-end.json")).unwrap();
        }
        let markers = start(folder.path()).node.lost_record_markers();
        assert_eq!(markers, [folder.path().join("d1/lost-records")], "has_restarted: {has_restarted}");
    }
}
