//! Replicas come back together by themselves, and nothing rots.
//!
//! Each local device has a task that compares what it holds with the other replicas and copies what is
//! lacking (`replicator`, `heal`, `hand_back`), and one that reads everything and finds what has rotted (`audit`). All
//! of it works through [`kodiak_storage_api::StorageNode`], so that it does the same in a simulation, and it yields to clients: it has a rate, and waits while a device's queue is full.

pub mod audit;
mod catch_up;
mod fill;
mod fragments;
mod hand_back;
pub mod heal;
pub(crate) mod on_demand;
mod own_log;
mod purge;
mod quarantined;
pub mod replicator;
mod sequential;
mod settle;
pub mod survey;
mod tombstones;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kodiak_storage_api::jobs::{Cursor, Job, JobKind, Jobs, LocalDevice, Pace};
use kodiak_storage_api::{Clock, Map, Replica, Said, checked_json};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

use crate::engine::disk::{Disk, SystemDisk};
use crate::engine::fault;
use crate::node::Node;
pub use catch_up::notify_returning_peers;
use heal::Healer;
use replicator::{Pass, PassJobs};

/// Settings of what runs in the background.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RepairSettings {
    /// Each device copies at most this many bytes a second. Default 64 MiB.
    pub rate: u64,
    /// Each device is audited at most at this many bytes a second. Default 16 MiB.
    pub audit_rate: u64,
    /// Each device drops at most this many tombstones a second. Default 10,000.
    pub reclaim_rate: u64,
    /// Each device looks at most at this many blocks a second for such that no record names. Default 20,000.
    pub garbage_rate: u64,
    /// Each device works off at most this many items a second of each of its queues: expired objects, totals of
    /// containers, replaced blocks. Default 2,000.
    pub queue_rate: u64,
    /// Seconds for which blocks of a replaced or deleted object are left to those who read it at other machines of a
    /// cluster; two seconds on devices with less room than four times [`crate::NodeSettings::reserve`]. Default 15 minutes.
    pub free_after: u64,
    /// Seconds between two passes over a device. Default 30.
    pub interval: u64,
    /// Seconds for which a version that no majority holds is left to its writer. Default 30.
    pub quiet: u64,
    /// Seconds after which tombstones go, if all replicas have them. Default 7 days.
    pub reclaim_age: u64,
}

impl Default for RepairSettings {
    fn default() -> RepairSettings {
        RepairSettings {
            rate: 64 << 20,
            audit_rate: 16 << 20,
            reclaim_rate: 10_000,
            garbage_rate: 20_000,
            queue_rate: 2_000,
            free_after: 15 * 60,
            interval: 30,
            quiet: 30,
            reclaim_age: 7 * 24 * 3600,
        }
    }
}

/// The map that is in force.
pub type CurrentMap = Arc<dyn Fn() -> Arc<Map> + Send + Sync>;

/// How often tombstones are looked for.
const RECLAIM_EVERY: Duration = Duration::from_secs(3600);
/// How often it is looked whether there is a newer map.
const LOOK_AT_MAP: Duration = Duration::from_secs(1);
/// For so many passes the same of several devices heals what differs between them.
const PASSES_OF_A_TURN: u64 = 4;
/// A pass that has left something to do is followed by another this soon.
const AGAIN: Duration = Duration::from_secs(2);

/// A device without changes skips at most this many passes in a row.
const MAX_SKIPPED: u32 = 120;

/// The background repair of this process's devices.
pub struct Repairer {
    settings: RepairSettings,
    node: String,
    map: CurrentMap,
    clock: Arc<Clock>,
    jobs: Arc<Jobs>,
    local: OnceLock<Arc<Node>>,
    is_upgraded: AtomicBool,
}

/// A device, its jobs, and what is remembered of it.
struct Device {
    device: LocalDevice,
    jobs: PassJobs,
    tombstones: Arc<Job>,
    pace: Arc<Pace>,
    contact: Contact,
    /// When tombstones were looked for: seconds since 1970.
    reclaimed: Cursor<u64>,
    said: Said<&'static str>,
    scans: tombstones::Scans,
    /// Whether all nodes have kept tombstones for this device since its last complete pass, and the file that says so.
    protected: (bool, Cursor<bool>),
    idle: Option<Idle>,
}

/// The state in which a pass found nothing to do.
struct Idle {
    map: Arc<Map>,
    changes: [u64; 3],
    skipped: u32,
}

impl Repairer {
    /// For the devices of the node in this process that the rings call `node`.
    pub fn new(
        settings: RepairSettings,
        node: &str,
        map: CurrentMap,
        clock: Arc<Clock>,
        jobs: Arc<Jobs>,
    ) -> Arc<Repairer> {
        Arc::new(Repairer {
            settings,
            node: node.to_owned(),
            map,
            clock,
            jobs,
            local: OnceLock::new(),
            is_upgraded: false.into(),
        })
    }

    /// Lets the node's devices skip passes while nothing changes, and report possible losses to it. Call it before
    /// [`Repairer::run`].
    pub fn observe(&self, node: &Arc<Node>) {
        let _ = self.local.set(node.clone());
    }

    /// Declares that no member runs a release that reclaims tombstones by their age alone.
    pub fn all_nodes_upgraded(&self) {
        self.is_upgraded.store(true, Ordering::Release);
    }

    /// Changes with every write to a device, every failure, and whenever another replica has found a difference.
    fn changes(&self, local: &Replica) -> Option<[u64; 3]> {
        let device = self.local.get()?.at(local.device).ok()?;
        let inquiries = device.inquiries.load(Ordering::Relaxed);
        Some([device.shared.applier.index.sequence(), device.shared.health.failures(), inquiries])
    }

    /// Replicas come to differ only when one of them changes. That one makes a pass, and wakes the others.
    async fn pass_unless_idle(&self, device: &mut Device, healer: &Healer, local: &Replica) -> Option<Pass> {
        self.purge(&healer.map, local).await;
        let changes = self.changes(local);
        if let Some(idle) = &mut device.idle
            && Arc::ptr_eq(&idle.map, &healer.map)
            && Some(idle.changes) == changes
            && idle.skipped < MAX_SKIPPED
        {
            idle.skipped += 1;
            device.jobs.end(device.jobs.begin(&healer.map).err().map(|error| error.to_string()));
            return Some(Pass::default());
        }
        let pass = self.pass(device, healer, local).await;
        let is_clean = pass.is_some_and(|pass| {
            pass == Pass { partitions: pass.partitions, complete: true, ..Pass::default() }
        });
        let changes = changes.filter(|_| is_clean && device.protected.0);
        device.idle = changes.map(|changes| Idle { map: healer.map.clone(), changes, skipped: 0 });
        pass
    }

    /// Repairs until `stop` changes: a task a device.
    pub fn run(self: &Arc<Self>, devices: Vec<LocalDevice>, stop: &watch::Receiver<bool>) {
        for device in devices {
            let (repairer, mut stop) = (self.clone(), stop.clone());
            tokio::spawn(async move {
                tokio::select! {
                    _ = stop.changed() => {}
                    _ = repairer.keep_caught_up(device.index) => {}
                    () = repairer.keep(device) => {}
                }
            });
        }
    }

    fn device(&self, device: LocalDevice) -> Device {
        let folder = device.folder.as_deref();
        let mut jobs = PassJobs::of(&self.jobs, &device.name, self.settings.rate);
        jobs.node = self.local.get().cloned();
        let protected = Cursor::new(folder, "tombstones-kept");
        Device {
            jobs,
            scans: tombstones::Scans::new(),
            protected: (protected.load() == Some(true), protected),
            idle: None,
            tombstones: self.jobs.job(JobKind::Tombstones, &device.name, self.settings.reclaim_rate),
            pace: Arc::new(Pace::new(self.settings.rate)),
            contact: Contact::load(folder, self.clock.wall_micros()),
            reclaimed: Cursor::new(folder, "tombstones"),
            said: Said::default(),
            device,
        }
    }

    fn healer(&self, pace: &Arc<Pace>) -> Healer {
        let now = self.clock.wall_micros() / 1_000_000;
        Healer {
            map: (self.map)(),
            clock: self.clock.clone(),
            pace: pace.clone(),
            quiet: Duration::from_secs(self.settings.quiet),
            turn: Some(now / (PASSES_OF_A_TURN * self.settings.interval.max(1))),
            many: Mutex::default(),
        }
    }

    /// Passes over a device for ever.
    async fn keep(&self, device: LocalDevice) {
        let mut device = self.device(device);
        let now = || self.clock.wall_micros() / 1_000_000;
        // A process that is often started again reclaims all the same.
        let mut reclaimed = device.reclaimed.load().unwrap_or(0);
        let (interval, mut rest) = (Duration::from_secs(self.settings.interval), Duration::ZERO);
        loop {
            let healer = self.healer(&device.pace);
            // As the map names it: a replica is known by that.
            let Some(node) = healer.map.node(&self.node).cloned() else {
                tokio::time::sleep(interval).await;
                continue;
            };
            let local = Replica { node, device: device.device.index };
            let pass = self.pass_unless_idle(&mut device, &healer, &local).await;
            if pass.is_some()
                && now().abs_diff(reclaimed) >= RECLAIM_EVERY.as_secs().min(self.settings.reclaim_age)
            {
                reclaimed = now();
                self.reclaim(&mut device, &healer, &local).await;
                if let Err(error) = device.reclaimed.save(&reclaimed).await {
                    tracing::warn!(device = device.device.name, %error, "failed to save the time of the last tombstone scan");
                }
            }
            rest = next_rest(pass.as_ref(), rest, interval);
            tokio::select! {
                () = tokio::time::sleep(rest) => {}
                () = self.newer_map(&healer.map) => rest = Duration::ZERO,
            }
        }
    }

    /// Waits for another map: what it gives to a device should be there soon, and nothing more is moved before.
    async fn newer_map(&self, known: &Arc<Map>) {
        while Arc::ptr_eq(&(self.map)(), known) {
            tokio::time::sleep(LOOK_AT_MAP).await;
        }
    }

    /// One pass; none if it ended early.
    async fn pass(&self, device: &mut Device, healer: &Healer, local: &Replica) -> Option<Pass> {
        let begun = self.clock.wall_micros();
        let in_ring = |tree| healer.map.devices(tree).is_ok_and(|mut all| all.any(|other| other.is(local)));
        let is_protected = device.protected.0 && healer.map.trees().into_iter().any(in_ring);
        let was_away = begun.saturating_sub(device.contact.micros) > self.settings.reclaim_age * 1_000_000;
        let (may_be_stale, is_upgraded) =
            (was_away && !is_protected, self.is_upgraded.load(Ordering::Acquire));
        let name = &device.device.name;
        if let Some(node) = self.local.get().filter(|_| healer.map.listings_need_own_log())
            && let Err(error) = own_log::copy_listings(node, local.device, &healer.pace).await
        {
            tracing::warn!(device = name, %error, "failed to copy listings to the device's log; a restart retries");
        }
        let pass = replicator::pass(healer, local, !may_be_stale, &device.jobs).await;
        if pass.as_ref().is_ok_and(|pass| pass.complete) {
            device.contact.note(begun).await;
        }
        if is_upgraded && !was_away && !device.protected.0 {
            device.protected.0 = device.protected.1.save(&true).await.is_ok();
        }
        let lost = may_be_stale && pass.as_ref().is_ok_and(|pass| pass.waiting > 0 && pass.healed.away == 0);
        if lost && device.said.is_news("lost", &"") {
            tracing::error!(device = name, "{LOST}");
        }
        let error = pass.as_ref().err().map(ToString::to_string);
        device.jobs.end(error.or_else(|| lost.then(|| LOST.to_owned())));
        match pass {
            Ok(pass) => {
                if device.said.is_over(&"pass") {
                    tracing::info!(device = name, "repair resumed");
                }
                note(name, &pass);
                Some(pass)
            }
            Err(error) => {
                if device.said.is_news("pass", &error) {
                    tracing::warn!(device = name, %error, "repair pass interrupted; will retry");
                }
                None
            }
        }
    }

    async fn reclaim(&self, device: &mut Device, healer: &Healer, local: &Replica) {
        let age = Duration::from_secs(self.settings.reclaim_age);
        let job = &device.tombstones;
        let pace = Pace::new(self.settings.reclaim_rate);
        match tombstones::reclaim_changed(
            &healer.map,
            &self.clock,
            local,
            age,
            (job, &pace),
            &mut device.scans,
        )
        .await
        {
            Ok(dropped) => {
                metrics::counter!("kodiak_repair_reclaimed_total", "device" => device.device.name.clone())
                    .increment(dropped);
                job.end(None);
            }
            Err(error) => {
                tracing::debug!(device = device.device.name, %error, "failed to reclaim tombstones");
                job.end(Some(error.to_string()));
            }
        }
    }
}

/// How long to rest after a pass, where the `last` rest was so long. A device that could not be filled tries again soon and
/// then less often: as a rule another one has taken up the new map a moment later.
fn next_rest(pass: Option<&Pass>, last: Duration, interval: Duration) -> Duration {
    match pass {
        Some(pass) if pass.filled > 0 || pass.healed.copied > 0 => AGAIN,
        Some(pass) if pass.missing == 0 && pass.waiting == 0 => interval,
        Some(_) | None => (last * 2).max(AGAIN).min(interval),
    }
}

/// What is to be done with a device that was away for too long.
const LOST: &str = "it keeps handoffs that may be deleted objects, because tombstones may have been reclaimed while it was away. \
    To hand them back anyway, delete contact.json in its folder and restart the node";

fn note(device: &str, pass: &Pass) {
    let label = || device.to_owned();
    metrics::gauge!("kodiak_repair_differing", "device" => label()).set(pass.differing as f64);
    metrics::gauge!("kodiak_repair_failed", "device" => label())
        .set((pass.healed.failed + pass.healed.short) as f64);
    metrics::gauge!("kodiak_repair_waiting", "device" => label()).set(pass.waiting as f64);
    count_repairs(device, pass);
}

fn count_repairs(device: &str, pass: &Pass) {
    let label = || device.to_owned();
    metrics::counter!("kodiak_repair_items_total", "device" => label()).increment(pass.healed.copied);
    metrics::counter!("kodiak_repair_bytes_total", "device" => label()).increment(pass.healed.bytes);
    metrics::counter!("kodiak_repair_settled_total", "device" => label()).increment(pass.healed.settled);
    metrics::counter!("kodiak_repair_handed_back_total", "device" => label()).increment(pass.handed_back);
    if pass.healed.copied > 0 || pass.handed_back > 0 || pass.filled > 0 {
        tracing::info!(
            device,
            copied = pass.healed.copied,
            bytes = pass.healed.bytes,
            handed_back = pass.handed_back,
            filled = pass.filled,
            failed = pass.healed.failed,
            "repaired"
        );
    }
}

/// When the last pass began in which everything a device holds for others was compared with them.
struct Contact {
    micros: u64,
    file: Option<PathBuf>,
}

const CONTACT: &str = "contact.json";

/// Forgets when repair last ran on devices that hold no handoffs. Call it when repair is left off, or the devices
/// would later count as offline for all that time.
///
/// # Errors
/// When the file cannot be removed.
pub fn forget_last_pass(devices: &[LocalDevice]) -> std::io::Result<()> {
    for folder in devices.iter().filter_map(|device| device.folder.as_ref()) {
        match std::fs::remove_file(folder.join(CONTACT)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredContact {
    micros: u64,
}

impl Contact {
    /// A device without a file holds nothing for others yet.
    fn load(folder: Option<&Path>, now: u64) -> Contact {
        let file = folder.map(|folder| folder.join(CONTACT));
        let micros = match file.as_ref().map(|file| fault::retry(|| SystemDisk.read(file))) {
            None => now,
            Some(Err(error)) if error.kind() == std::io::ErrorKind::NotFound => now,
            // Unreadable or damaged: as if it had been away for ever.
            Some(Err(_)) => 0,
            Some(Ok(bytes)) => {
                checked_json::from_slice(&bytes).map_or(0, |contact: StoredContact| contact.micros)
            }
        };
        Contact { micros, file }
    }

    async fn note(&mut self, micros: u64) {
        self.micros = micros;
        let Some(file) = self.file.clone() else { return };
        let save = move || {
            let bytes = checked_json::to_vec(&StoredContact { micros }).map_err(std::io::Error::other)?;
            SystemDisk.replace(&file, &bytes)
        };
        match tokio::task::spawn_blocking(save).await {
            Ok(Ok(())) => {}
            failed => {
                tracing::warn!(file = ?self.file, ?failed, "failed to save the time of the last repair pass")
            }
        }
    }
}
