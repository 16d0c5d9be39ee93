//! Flipped bits.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use crate::until;
use crate::workload::Run;

/// Where a bit flips. Headers are too small to be hit by chance.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// Any bit of the file with this number, among those outside the log.
    File(usize),
    /// The length of the last record in RocksDB's manifest, which then looks like a torn write.
    ManifestLength,
    SegmentHeader,
    /// The header or the first metadata of any log record.
    RecordHeader,
    /// The same of an account or container, which no audit reads.
    ContainerHeader,
    /// Any bit of the log.
    Log,
}

/// The files of a folder that are not empty.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.retain(|path| path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0));
    files.sort();
    files
}

pub fn files_outside_log(device: &Path) -> Vec<PathBuf> {
    [files(device), files(&device.join("index"))].concat()
}

/// The places in a device's log that begin with these bytes, at a multiple of `step`.
pub fn find(device: &Path, bytes: &[u8], step: usize) -> Vec<(PathBuf, usize)> {
    let mut places = Vec::new();
    for path in files(&device.join("volumes")) {
        let segment = fs::read(&path).unwrap();
        let offsets = (0..segment.len()).step_by(step).filter(|at| segment[*at..].starts_with(bytes));
        places.extend(offsets.map(|at| (path.clone(), at)));
    }
    places
}

pub fn flip(path: &Path, bit: usize) {
    println!("flipping bit {} of byte {} in {}", bit % 8, bit / 8, path.display());
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, bit as u64 / 8).unwrap();
    file.write_all_at(&[byte[0] ^ (1 << (bit % 8))], bit as u64 / 8).unwrap();
}

/// A manifest is made of 32 KiB blocks. A record has four bytes of checksum, two of length and one of type.
fn last_length_field(manifest: &[u8]) -> usize {
    let mut record = (manifest.len() - 1) / 32_768 * 32_768;
    loop {
        let next = record + 7 + usize::from(u16::from_le_bytes([manifest[record + 4], manifest[record + 5]]));
        if next + 7 > manifest.len() {
            return record + 4;
        }
        record = next;
    }
}

impl Target {
    /// A file and a bit in it.
    fn choose(self, device: &Path, random: &mut StdRng) -> (PathBuf, usize) {
        let mut in_log = |prefix: &[u8], step| {
            let (path, offset) = find(device, prefix, step).choose(random).expect("a target").clone();
            (path, offset * 8 + random.random_range(0..64 * 8))
        };
        match self {
            Target::SegmentHeader => in_log(b"KODIAKV2", usize::MAX),
            Target::RecordHeader => in_log(b"KDN2", 64),
            Target::ContainerHeader => in_log(b"KDN2\x02\x04", 64),
            Target::Log => in_log(b"", 4096),
            Target::ManifestLength => {
                let name = fs::read_to_string(device.join("index/CURRENT")).unwrap();
                let path = device.join("index").join(name.trim());
                let field = last_length_field(&fs::read(&path).unwrap());
                (path, field * 8 + 14)
            }
            Target::File(number) => {
                let path = files_outside_log(device).into_iter().cycle().nth(number).unwrap();
                let bits = path.metadata().unwrap().len() as usize * 8;
                (path, random.random_range(0..bits))
            }
        }
    }
}

impl Run {
    /// Flips a bit on a stopped node, and waits for the repair.
    pub fn flip_bit(&mut self, target: Target) {
        // An object survives damage only if it has all its replicas, and a full disk may lack some.
        until(|| {
            let is_complete = self.cluster.run_jobs() || self.cluster.run_jobs();
            if !is_complete {
                self.abort_uploads();
                self.delete_percent(30);
                self.check_space();
            }
            ensure!(is_complete, "the replicas differ before the damage");
            Ok(())
        });

        let disk = self.random.random_range(0..self.cluster.mounts.len());
        let node = self.cluster.layout.disks[disk];
        self.cluster.nodes[node].shutdown();
        let mut damaged = PathBuf::new();
        self.cluster.restart(node, |cluster| {
            let (path, bit) = target.choose(&cluster.mounts[disk].device(), &mut self.random);
            flip(&path, bit);
            damaged = path;
        });

        if self.cluster.layout.copies > 1 {
            self.check_contents();
        }
        if damaged.extension().is_some_and(|extension| extension == "sst") {
            self.merge_table(node, &damaged);
        }
        self.wait_for_repair();
    }

    /// RocksDB may notice a damaged table only when it merges it. The device is then unavailable during the rebuild.
    fn merge_table(&mut self, node: usize, table: &Path) {
        self.in_outage = true;
        for _ in (0..5).take_while(|_| table.exists()) {
            self.put(1000);
            self.cluster.run_jobs();
            let _ = self.cluster.nodes[node].checkpoint();
        }
        self.in_outage = false;
    }

    pub fn wait_for_repair(&self) {
        until(|| {
            self.wait_for_devices();
            // This reads the index's tables. One that is damaged makes the node rebuild the index.
            self.cluster.nodes.iter().try_for_each(|node| node.digests_are_right().map(drop))?;
            ensure!(self.cluster.coordinator().audit() == Some(0), "the audit finds damage");
            ensure!(self.cluster.run_jobs(), "the replicas differ");
            Ok(())
        });
        self.wait_for_devices();
    }

    pub fn flip_any_bit(&mut self) {
        let file = Target::File(self.random.random_range(0..1000));
        let mut targets = vec![file, file, Target::ManifestLength, Target::SegmentHeader];
        // A damaged record needs another replica.
        if self.cluster.layout.copies > 1 {
            targets.extend([Target::RecordHeader, Target::Log].repeat(2));
        }
        let target = *targets.choose(&mut self.random).unwrap();
        self.flip_bit(target);
    }
}
