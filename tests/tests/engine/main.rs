//! Seeded S3 workloads through the real coordinator on real storage nodes, compared with a model.
//!
//! See docs/design/fault-testing.md. `ENGINE_SEEDS=A..B` chooses the seeds, and `RUST_LOG` shows the nodes' logs.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test that cannot go on fails")]

mod checks;
mod cluster;
mod coordinator;
mod damage;
mod faults;
#[path = "../../../storage-node/tests/node/lossy.rs"]
mod lossy;
mod model;
mod mount;
mod moves;
#[path = "../../../storage-node/tests/node/small.rs"]
#[expect(dead_code, reason = "the file systems limit the space here")]
mod small;
mod workload;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use kodiak_storage_api::{Clock, INLINE_MAX, checked_json};
use kodiak_storage_node::{DeviceSettings, Node, NodeSettings};
use rand::seq::SliceRandom;

use crate::cluster::Layout;
use crate::damage::Target;
use crate::mount::{Mount, in_namespace};
use crate::workload::Run;

const MIB: u64 = 1 << 20;
/// The default reserve of a small disk.
const RESERVE: u64 = 16 * MIB;
/// What a move leaves to clients on a small disk.
const HEADROOM: u64 = 16 * MIB;
const BALLAST: u64 = 4 * MIB;
/// Smaller objects are replicated with their records, also under erasure coding.
const ERASURE_INLINE_MAX: usize = 16 << 10;

const PLAIN: &str = "plain";
const VERSIONED: &str = "versioned";
const ENCRYPTED: &str = "encrypted";
/// Its default retention is in governance mode, which [`Run::delete`] bypasses.
const LOCKED: &str = "locked";

fn is_versioned(bucket: &str) -> bool {
    bucket == VERSIONED || bucket == LOCKED
}

fn is_long() -> bool {
    std::env::var("KODIAK_LONG_TESTS").is_ok_and(|value| value == "1")
}

/// Runs a scenario and the final checks for each seed. The seed also selects the layout.
fn for_seeds(gate: Range<u64>, long: Range<u64>, scenario: impl Fn(&mut Run)) {
    for_seeds_in(&Layout::ALL, gate, long, scenario);
}

fn for_seeds_in(layouts: &[Layout], gate: Range<u64>, long: Range<u64>, scenario: impl Fn(&mut Run)) {
    let chosen = std::env::var("ENGINE_SEEDS").ok().map(|range| {
        let (first, end) = range.split_once("..").expect("ENGINE_SEEDS=A..B");
        first.parse().unwrap()..end.parse().unwrap()
    });
    in_namespace(|| {
        for seed in chosen.unwrap_or(if is_long() { long } else { gate }) {
            let mut run = Run::new(layouts[seed as usize % layouts.len()], seed);
            scenario(&mut run);
            run.finish();
        }
    });
}

/// Repeats a step until it succeeds. The pauses grow, and add up to about a minute.
#[track_caller]
fn until(mut step: impl FnMut() -> anyhow::Result<()>) {
    for attempt in 0..26 {
        if step().is_ok() {
            return;
        }
        std::thread::sleep(Duration::from_millis(10 * attempt * attempt));
    }
    step().unwrap();
}

/// Every point in a long run, and a sample in the gate.
fn points(stride: usize) -> impl Iterator<Item = u64> {
    (0..).step_by(if is_long() { 1 } else { stride })
}

fn inject_every_fault(run: &mut Run) {
    let mut faults = [
        ("overfill", Run::overfill as fn(&mut Run)),
        ("take_space", Run::take_space),
        ("take_inodes", Run::take_inodes),
        ("cut_power_under_load", Run::cut_power_under_load),
        ("flip_any_bit", Run::flip_any_bit),
    ]
    .repeat(if is_long() { 2 } else { 1 });
    faults.shuffle(&mut run.random);

    for (name, fault) in faults {
        println!("{name}");
        run.work(12);
        fault(run);
        run.wait_for_devices();
        run.check_contents();
    }
}

#[test]
fn every_fault_in_random_order_matches_the_model() {
    for_seeds(2..3, 0..18, inject_every_fault);
}

#[test]
fn every_fault_during_moves_matches_the_model() {
    for_seeds_in(&Layout::MOVING, 0..1, 0..9, |run| {
        inject_every_fault(run);
        println!("moves: {:?}", run.moves);
        assert_eq!(run.moves.len(), run.buckets().len(), "nothing has moved in some bucket");
    });
}

#[test]
fn a_power_cut_at_each_write_and_sync_of_a_move_loses_nothing() {
    for_seeds_in(&Layout::MOVING, 1..2, 0..3, |run| {
        for bucket in run.buckets() {
            let name = run.name_in(bucket);
            let body = run.body(INLINE_MAX + 1);
            assert!(run.put_at(name, body));
        }
        assert!(run.put_multipart(20_000));
        let names = run.model.names(|_| true);

        let cuts = points(11).take_while(|changes| {
            let was_cut = run.cut_power(0, *changes, |run| {
                for name in &names {
                    run.move_version(name);
                }
            });
            // The collector and the free queue act on whatever the cut has left.
            run.check_space();
            run.check_contents();
            was_cut
        });
        assert!(cuts.last() > Some(10));
        assert!(run.moves.values().sum::<usize>() >= names.len());
        assert!(run.moves.contains_key(LOCKED));
    });
}

#[test]
fn a_power_cut_at_each_write_and_sync_of_requests_loses_nothing() {
    for_seeds(0..1, 0..3, |run| {
        let cuts = points(13).take_while(|changes| {
            let was_cut = run.cut_power(0, *changes, |run| {
                run.put(1000);
                run.put(INLINE_MAX + 1);
                run.put_multipart(20_000);
                run.put_delete_marker();
                run.delete_percent(50);
            });
            run.check_contents();
            was_cut
        });
        assert!(cuts.last() > Some(20));
    });
}

#[test]
fn a_power_cut_at_each_write_and_sync_of_a_compaction_loses_nothing() {
    for_seeds(0..1, 0..3, |run| {
        let cuts = points(7).take_while(|changes| {
            run.check_space();
            for len in [1000, INLINE_MAX - 1000, INLINE_MAX - 1000, 2 * INLINE_MAX] {
                assert!(run.put(len));
            }
            run.delete_percent(25);
            let overwritten = run.name_in(PLAIN);
            for _ in 0..12 {
                let body = run.body(ERASURE_INLINE_MAX);
                assert!(run.put_at(overwritten.clone(), body));
            }

            // So little space makes compaction work in steps.
            run.cluster.mounts.iter().for_each(|mount| mount.leave(6 * MIB));
            let was_cut = run.cut_power(0, *changes, |run| run.work_during_compaction(0));
            run.check_contents();
            run.cluster.mounts.iter().for_each(Mount::return_space);
            was_cut
        });
        assert!(cuts.last() > Some(6));
    });
}

#[test]
fn a_power_cut_at_each_write_and_sync_of_a_recovery_loses_nothing() {
    for_seeds(0..1, 0..3, |run| {
        for has_index in [true, false] {
            run.work(15);
            run.cluster.run_jobs();
            run.cluster.restart(0, |cluster| {
                if !has_index {
                    std::fs::remove_dir_all(cluster.mounts[0].device().join("index")).unwrap();
                }
                let cuts = points(3).take_while(|changes| cluster.interrupt_recovery(0, *changes));
                assert!(cuts.last() > Some(2));
            });
            run.check_contents();
        }
    });
}

#[test]
fn a_flipped_bit_outside_the_log_records_loses_nothing() {
    for_seeds(0..1, 0..3, |run| {
        let damage = |run: &mut Run, target| {
            run.work(3);
            run.flip_bit(target);
            run.check_contents();
        };
        damage(run, Target::ManifestLength);
        damage(run, Target::SegmentHeader);

        let files = damage::files_outside_log(&run.cluster.mounts[0].device()).len() as u64;
        for number in points(11).take_while(|number| *number < files) {
            damage(run, Target::File(number as usize));
        }
    });
}

#[test]
fn a_segment_with_a_damaged_record_header_returns_its_space() {
    in_namespace(|| {
        let mut run = Run::new(Layout::REPLICATED, 1);
        (0..30).for_each(|_| assert!(run.put(INLINE_MAX - 1000)));
        run.flip_bit(Target::RecordHeader);
        run.flip_bit(Target::ContainerHeader);
        run.delete_percent(90);
        run.check_space();

        // The damage is gone from the log, but a new index must still not be taken for complete.
        for node in 0..3 {
            run.cluster.restart(node, |cluster| {
                std::fs::remove_dir_all(cluster.mounts[node].device().join("index")).unwrap();
            });
            run.wait_for_repair();
        }
        assert!(run.cluster.nodes.iter().any(|node| node.needs_check()));
        run.finish();
    });
}

#[test]
fn a_full_disk_repairs_its_damaged_records() {
    in_namespace(|| {
        let mut run = Run::new(Layout::REPLICATED, 2);
        let bodies = [run.body(INLINE_MAX), run.body(INLINE_MAX + 1)];
        for body in &bodies {
            let name = run.name_in(PLAIN);
            assert!(run.put_at(name, body.clone()));
        }
        run.wait_for_repair();

        run.cluster.nodes[0].shutdown();
        run.cluster.restart(0, |cluster| {
            cluster.mounts[0].leave(RESERVE - MIB);
            for body in &bodies {
                let (segment, offset) = damage::find(&cluster.mounts[0].device(), &body[..16], 1).remove(0);
                damage::flip(&segment, offset * 8);
            }
        });

        assert_eq!(run.cluster.coordinator().audit(), Some(2));
        run.wait_for_repair();
        run.check_contents();
    });
}

#[test]
fn the_version_that_filled_the_disk_blocks_no_delete_of_its_key() {
    in_namespace(|| {
        let mut run = Run::new(Layout::SINGLE, 4);
        let key = run.name_in(VERSIONED);
        let body = run.body(INLINE_MAX);
        assert!(run.put_at(key.clone(), body.slice(..1000)));
        let older = run.model.names(|_| true);

        // The journal record fits, and the version's own record does not.
        run.cluster.restart(0, |_| {});
        run.cluster.nodes[0].checkpoint().unwrap();
        run.cluster.mounts[0].leave(RESERVE + INLINE_MAX as u64 * 3 / 2);
        assert!(run.put_at(key.clone(), body.clone()));
        assert!(!run.put_at(key, body.slice(..1)));

        run.delete(&older);
        run.check_contents();
        run.finish();
    });
}

#[test]
fn deletes_work_while_another_program_takes_even_the_spare_inodes() {
    in_namespace(|| {
        let mut run = Run::new(Layout::SINGLE, 3);
        (0..10).for_each(|_| assert!(run.put(1000)));
        let mount = &run.cluster.mounts[0];
        until(|| {
            mount.take_inodes();
            ensure!(!mount.device().join("spare-inodes").exists() && mount.free_inodes() == 0);
            Ok(())
        });

        // The deletes are above the ceiling that the device has saved.
        run.cluster.skip_seconds(10);
        run.delete_percent(100);
        let reached = run.cluster.nodes[0].reached();

        run.cluster.restart(0, |cluster| {
            let file = std::fs::read(cluster.mounts[0].device().join("ceiling.json")).unwrap();
            checked_json::from_slice::<serde_json::Value>(&file).unwrap();
            cluster.mounts[0].return_inodes();
        });
        let saved = run.cluster.nodes[0].reached();
        assert!(saved >= reached, "the ceiling fell from {reached} to {saved}");
        run.check_contents();
    });
}

#[test]
fn devices_that_share_a_file_system_all_free_their_ballast_and_take_it_back() {
    in_namespace(|| {
        let mount = Mount::new(48 * MIB);
        let devices = ["d1", "d2", "d3"]
            .map(|name| DeviceSettings { name: name.into(), path: mount.path().join(name) });
        let settings = NodeSettings { devices: devices.to_vec(), ..NodeSettings::default() };
        let open = || Node::open(settings.clone(), Arc::new(Clock::system(1))).unwrap();
        let holders = || {
            ["ballast", "spare-inodes"]
                .map(|name| devices.iter().filter(|it| it.path.join(name).exists()).count())
        };
        drop(open());
        assert_eq!(holders(), [3, 3]);

        // A start opens the devices in turn, so only the first finds the file system full.
        mount.leave(0);
        mount.take_inodes();
        let _node = open();
        assert_eq!(holders(), [0, 0]);

        mount.return_space();
        mount.return_inodes();
        until(|| {
            ensure!(holders() == [3, 3]);
            Ok(())
        });
    });
}
