//! The CPU, memory, disk and network usage of the whole machine, from the kernel's counters.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::path::Path;
use std::time::Instant;

use kodiak_service::clock::Timestamp;
use parking_lot::Mutex;
use procfs_core::net::InterfaceDeviceStatus;
use procfs_core::{
    DiskStats, ExplicitSystemInfo, FromRead, FromReadSI, KernelStats, LoadAverage, Meminfo, ProcResult,
};
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, interval};

use crate::model::metrics::{History, Period, SAMPLE_INTERVAL, Sample, unix_seconds};

/// `/proc/diskstats` counts in this unit, whatever a disk's own sector size is.
const SECTOR_BYTES: u64 = 512;
/// The parser wants these for conversions that are not used here.
const UNUSED_UNITS: ExplicitSystemInfo =
    ExplicitSystemInfo { boot_time_secs: 0, ticks_per_second: 100, page_size: 4096, is_little_endian: true };

/// A machine's size and its samples of one period. It is JSON, which the dashboard's `status::Usage` documents.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MachineUsage {
    now: i64,
    step: i64,
    cpus: u64,
    memory_total: u64,
    booted: u64,
    load: [f32; 3],
    pub(crate) samples: Vec<Sample>,
}

/// Two byte counters for each device, by name: read and written, or received and sent.
type Traffic = BTreeMap<String, [u64; 2]>;

#[derive(Default)]
struct Counters {
    cpus: u64,
    busy_ticks: u64,
    idle_ticks: u64,
    memory_total: u64,
    memory_used: u64,
    booted: u64,
    load: [f32; 3],
    disks: Traffic,
    interfaces: Traffic,
}

/// Keeps the machine's usage of the last day in memory.
#[derive(Default)]
pub struct MachineMonitor(Mutex<State>);

#[derive(Default)]
struct State {
    counters: Counters,
    history: History,
}

impl MachineMonitor {
    /// Takes a sample every 20 seconds.
    pub async fn run(&self) -> Infallible {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_read: Option<Instant> = None;
        loop {
            ticks.tick().await;
            // These files are in the kernel's memory, so reading them waits for no device.
            match Counters::read(Path::new("/")) {
                Ok(counters) => {
                    let elapsed = last_read.replace(Instant::now()).map(|then| then.elapsed());
                    let mut state = self.0.lock();
                    if let Some(elapsed) = elapsed {
                        let sample = counters.since(&state.counters, elapsed.as_secs_f32());
                        state.history.add(sample);
                    }
                    state.counters = counters;
                }
                Err(error) => tracing::debug!(%error, "failed to read the machine's counters"),
            }
        }
    }

    /// The samples since [`MachineMonitor::run`] began.
    pub fn usage(&self, period: Period) -> MachineUsage {
        let now = Timestamp::now();
        let State { counters, history } = &*self.0.lock();
        MachineUsage {
            now: unix_seconds(now),
            step: period.step(),
            cpus: counters.cpus,
            memory_total: counters.memory_total,
            booted: counters.booted,
            load: counters.load,
            samples: history.samples(period, now),
        }
    }
}

impl Counters {
    fn read(root: &Path) -> ProcResult<Counters> {
        let kernel = KernelStats::from_file(root.join("proc/stat"), &UNUSED_UNITS)?;
        let memory = Meminfo::from_file(root.join("proc/meminfo"))?;
        let load = LoadAverage::from_file(root.join("proc/loadavg"))?;

        // A sandbox can lack these two files.
        let disks = DiskStats::from_file(root.join("proc/diskstats")).into_iter().flat_map(|it| it.0);
        let disks =
            disks.map(|it| (it.name, [it.sectors_read, it.sectors_written].map(|it| it * SECTOR_BYTES)));
        let interfaces = InterfaceDeviceStatus::from_file(root.join("proc/net/dev"));
        let interfaces = interfaces.into_iter().flat_map(|it| it.0).filter(|(name, _)| name != "lo");
        let interfaces: Traffic =
            interfaces.map(|(name, it)| (name, [it.recv_bytes, it.sent_bytes])).collect();
        let cards = physical(&root.join("sys/class/net"), interfaces.clone());

        // `user` and `nice` include the time of guests.
        let cpu = &kernel.total;
        let other = [cpu.irq, cpu.softirq, cpu.steal].into_iter().flatten().sum::<u64>();
        Ok(Counters {
            cpus: kernel.cpu_time.len() as u64,
            busy_ticks: cpu.user + cpu.nice + cpu.system + other,
            idle_ticks: cpu.idle + cpu.iowait.unwrap_or(0),
            memory_total: memory.mem_total,
            memory_used: memory.mem_total.saturating_sub(memory.mem_available.unwrap_or(memory.mem_free)),
            booted: kernel.btime,
            load: [load.one, load.five, load.fifteen],
            disks: physical(&root.join("sys/block"), disks.collect()),
            // A container has only virtual interfaces.
            interfaces: if cards.is_empty() { interfaces } else { cards },
        })
    }

    fn since(&self, old: &Counters, seconds: f32) -> Sample {
        let busy = self.busy_ticks.saturating_sub(old.busy_ticks) as f32;
        let idle = self.idle_ticks.saturating_sub(old.idle_ticks) as f32;
        let [disk_read, disk_write] = rates(&old.disks, &self.disks, seconds);
        let [network_in, network_out] = rates(&old.interfaces, &self.interfaces, seconds);
        Sample {
            time: unix_seconds(Timestamp::now()),
            cpu_percent: 100.0 * busy / (busy + idle).max(1.0),
            memory_bytes: self.memory_used as f32,
            disk_read,
            disk_write,
            network_in,
            network_out,
        }
    }
}

/// Leaves out partitions, RAID, bridges, bonds and VLANs, which count the same bytes again.
fn physical(class: &Path, mut devices: Traffic) -> Traffic {
    devices.retain(|name, _| class.join(name).join("device").exists());
    devices
}

/// A device that is new, or whose counters were reset, adds nothing.
fn rates(old: &Traffic, new: &Traffic, seconds: f32) -> [f32; 2] {
    [0, 1].map(|direction| {
        let growth =
            new.iter().filter_map(|(name, now)| now[direction].checked_sub(old.get(name)?[direction]));
        growth.sum::<u64>() as f32 / seconds
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A machine on which `ticks` have passed, and each device has moved `bytes` in and twice as many out.
    fn counters(root: &Path, ticks: u64, bytes: u64, cards: &[&str]) -> Counters {
        for folder in ["proc/net", "sys/block/sda/device", "sys/block/md0"] {
            std::fs::create_dir_all(root.join(folder)).unwrap();
        }
        for card in cards {
            std::fs::create_dir_all(root.join("sys/class/net").join(card).join("device")).unwrap();
        }
        for file in ["proc/meminfo", "proc/loadavg"] {
            std::fs::write(root.join(file), std::fs::read(Path::new("/").join(file)).unwrap()).unwrap();
        }

        // A quarter is busy, all of it in a guest.
        let cpu = format!("{ticks} 0 0 {} {ticks} 0 0 0 {ticks} 0", 2 * ticks);
        let stat = format!("cpu  {cpu}\ncpu0 {cpu}\nctxt 1\nbtime 1\nprocesses 1\n");
        let sectors = bytes / SECTOR_BYTES;
        let disk = |name| format!("8 0 {name} 0 0 {sectors} 0 0 0 {} 0 0 0 0\n", 2 * sectors);
        let interface = |name| format!("{name}: {bytes} 0 0 0 0 0 0 0 {} 0 0 0 0 0 0 0\n", 2 * bytes);
        let interfaces = ["lo", "eth0", "eth1", "bond0"].map(interface).concat();
        std::fs::write(root.join("proc/stat"), stat).unwrap();
        std::fs::write(root.join("proc/diskstats"), ["sda", "sda1", "md0"].map(disk).concat()).unwrap();
        std::fs::write(root.join("proc/net/dev"), format!("Inter-\nface\n{interfaces}")).unwrap();
        Counters::read(root).unwrap()
    }

    #[test]
    fn each_tick_and_each_byte_counts_once() {
        let root = tempfile::tempdir().unwrap();
        let old = counters(root.path(), 100, 1 << 30, &["eth0"]);
        // The card eth1 is new, and the traffic of its earlier life is no part of this interval.
        let new = counters(root.path(), 600, (1 << 30) + 10_240, &["eth0", "eth1"]);

        let sample = new.since(&old, 20.0);
        assert_eq!(sample.cpu_percent, 25.0);
        assert_eq!([sample.disk_read, sample.disk_write], [512.0, 1024.0]);
        assert_eq!([sample.network_in, sample.network_out], [512.0, 1024.0]);
        assert_eq!(old.since(&new, 20.0).network_in, 0.0);
    }

    #[test]
    fn this_machine_can_be_read() {
        let counters = Counters::read(Path::new("/")).unwrap();
        assert!(counters.cpus > 0 && (1..counters.memory_total).contains(&counters.memory_used));
    }
}
