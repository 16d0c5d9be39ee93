//! Full disks and power cuts. Each function fails unless its fault has had an effect.

use anyhow::{bail, ensure};
use kodiak_storage_api::INLINE_MAX;
use rand::RngExt;

use crate::mount::Mount;
use crate::workload::Run;
use crate::{BALLAST, MIB, RESERVE, until};

impl Run {
    pub fn any_node(&mut self) -> usize {
        self.random.random_range(0..self.cluster.nodes.len())
    }

    pub fn wait_for_devices(&self) {
        until(|| {
            let failed: Vec<_> = self.cluster.nodes.iter().flat_map(|node| node.failed_devices()).collect();
            if !failed.is_empty() {
                // A device is reopened only when the workers' calls have released it.
                self.cluster.coordinator().run_workers();
                bail!("{failed:?}");
            }
            Ok(())
        });
    }

    /// Fills the store, and repeats refused writes until they amount to more than the reserve.
    pub fn overfill(&mut self) {
        self.fill();
        // Metadata and write-backs may take a quarter of the reserve.
        let floor = self.cluster.least_available().min(RESERVE) / 4 * 3;
        for len in [INLINE_MAX, 3 * INLINE_MAX] {
            let mut refusals = 0;
            while refusals < 20 {
                let name = self.name();
                let body = self.body(len);
                while refusals < 20 && !self.put_at(name.clone(), body.clone()) {
                    refusals += 1;
                }
            }
        }
        if self.cluster.layout.needed_when_moved.is_some() {
            self.move_some(40);
        }
        assert!(self.cluster.least_available() > floor, "refused writes have drained the reserve");

        self.check_contents();
        let percent = self.random.random_range(5..70);
        self.delete_percent(percent);
    }

    /// Another program fills every disk, and later takes the freed ballast too.
    pub fn take_space(&mut self) {
        let has_ballast = |mount: &Mount| mount.device().join("ballast").exists();
        for mount in &self.cluster.mounts {
            // A disk that has been full since the last such fault has no ballast to free.
            mount.leave(if has_ballast(mount) { MIB } else { MIB + BALLAST });
        }
        until(|| {
            ensure!(self.cluster.least_available() > BALLAST / 2, "a device keeps its ballast");
            Ok(())
        });
        self.fill();
        let node = self.any_node();
        self.cluster.restart(node, |_| {});
        self.delete_percent(20);
        self.check_contents();

        self.in_outage = true;
        self.cluster.mounts.iter().for_each(|mount| mount.leave(0));
        self.work_during_compaction(10);
        self.cluster.mounts.iter().for_each(Mount::return_space);
        // Only a flush shows at once whether an index has stalled.
        until(|| Ok(self.cluster.nodes.iter().try_for_each(|node| node.checkpoint())?));
        self.wait_for_devices();
        self.in_outage = false;
    }

    /// Another program takes every inode. The nodes still start, delete and compact.
    pub fn take_inodes(&mut self) {
        self.cluster.mounts.iter().for_each(Mount::take_inodes);
        for node in 0..self.cluster.nodes.len() {
            self.cluster.restart(node, |_| {});
        }
        for mount in &self.cluster.mounts {
            assert!(!mount.device().join("spare-inodes").exists(), "the device has not run out of inodes");
        }

        self.delete_percent(50);
        self.check_space();
        self.cluster.mounts.iter().for_each(Mount::return_inodes);
        until(|| {
            let has_spares = |mount: &Mount| mount.device().join("spare-inodes/127").exists();
            ensure!(self.cluster.mounts.iter().all(has_spares), "a device has not taken its inodes back");
            Ok(())
        });
    }

    /// Cuts a node's power after some writes and syncs, and restarts it. Returns false if `work` needs no more.
    pub fn cut_power(&mut self, node: usize, changes: u64, work: impl FnOnce(&mut Run)) -> bool {
        self.in_outage = true;
        self.cluster.power[node].fail_after(changes);
        work(self);
        self.in_outage = false;
        let was_cut = self.cluster.power[node].has_failed();

        let in_recovery = self.random.random_ratio(1, 3).then(|| self.random.random_range(0..12));
        self.cluster.restart(node, |cluster| {
            if let Some(changes) = in_recovery {
                cluster.interrupt_recovery(node, changes);
            }
        });
        was_cut
    }

    /// Cuts a node's power at a random point of writes, compaction, repair and collection.
    pub fn cut_power_under_load(&mut self) {
        let node = self.any_node();
        let changes = self.random.random_range(0..80);
        self.cut_power(node, changes, |run| {
            while !run.cluster.power[node].has_failed() {
                run.work_during_compaction(5);
                run.cluster.run_jobs();
            }
        });
    }
}
