//! The auditor: reads everything on a device, at its own rate, again and again. An item that a read has failed on
//! does not wait for its turn.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use kodiak_storage_api::jobs::{Cursor, Job, JobKind, Jobs, LocalDevice, Pace, Tally};
use kodiak_storage_api::{DeviceIndex, Said};
use tokio::sync::watch;

use crate::engine::compact::live_bytes;
use crate::node::Node;
use crate::replica::audit::suspects::Suspects;
use crate::replica::audit::{self, AuditCursor, Audited};

/// Bytes of one step.
const STEP: u64 = 4 << 20;
/// Steps after which the position is kept.
const KEEP_EVERY: u64 = 64;
/// A round is followed by a rest this many times as long, so that a small store is not read all day.
const REST_FACTOR: u32 = 30;
const LONGEST_REST: Duration = Duration::from_secs(24 * 3600);
/// The shortest rest between two rounds, and the rest after an error.
const REST: Duration = Duration::from_secs(60);

/// Audits devices until `stop` changes, each at most at `rate` bytes a second: a task a device.
pub fn run(
    node: &Arc<Node>,
    devices: Vec<LocalDevice>,
    rate: u64,
    jobs: &Jobs,
    stop: &watch::Receiver<bool>,
) {
    for device in devices {
        let (node, mut stop) = (node.clone(), stop.clone());
        let auditor = Auditor {
            job: jobs.job(JobKind::Audit, &device.name, rate),
            pace: Pace::new(rate),
            cursor: Cursor::new(device.folder.as_deref(), "audit"),
            node,
            device,
        };
        tokio::spawn(async move {
            let Ok(slot) = auditor.node.devices.slot(auditor.device.index) else { return };
            let health = slot.health.clone();
            tokio::select! {
                _ = stop.changed() => {}
                () = auditor.keep() => {}
                _ = auditor.quarantine_damaged(&health.suspects) => {}
                _ = auditor.release_intact(&health.suspects) => {}
            }
        });
    }
}

/// The auditor of a device.
struct Auditor {
    node: Arc<Node>,
    device: LocalDevice,
    job: Arc<Job>,
    pace: Pace,
    cursor: Cursor<Position>,
}

/// Where an audit goes on, and how many bytes it has read by then.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Position {
    at: AuditCursor,
    read: u64,
}

impl Auditor {
    async fn keep(&self) {
        // A position that cannot be read costs a round, no more.
        let (mut position, said) = (self.cursor.load().unwrap_or_default(), Said::default());
        loop {
            let (begun, mut rest) = (tokio::time::Instant::now(), REST);
            if let Err(error) = self.round(&mut position).await {
                if said.is_news((), &error) {
                    tracing::warn!(device = self.device.name, %error, "audit interrupted; will resume later");
                }
                self.job.end(Some(error.to_string()));
            } else {
                said.is_over(&());
                metrics::counter!("kodiak_audit_rounds_total", "device" => self.device.name.clone())
                    .increment(1);
                self.job.end(None);
                rest = (begun.elapsed() * REST_FACTOR).clamp(REST, LONGEST_REST);
            }
            tokio::time::sleep(rest).await;
        }
    }

    async fn quarantine_damaged(&self, suspects: &Suspects) -> Infallible {
        loop {
            for key in suspects.failed.take().await {
                let audited = async { audit::suspect(&self.node.at(self.device.index)?, key).await };
                if let Err(error) = audited.await {
                    tracing::debug!(device = self.device.name, %error, "failed to audit an unreadable item");
                }
            }
        }
    }

    /// A read error can pass, and the next round may be days away.
    async fn release_intact(&self, suspects: &Suspects) -> Infallible {
        loop {
            for key in suspects.quarantined.take().await {
                let begun = tokio::time::Instant::now();
                let audited =
                    async { audit::release_if_intact(&self.node.at(self.device.index)?, key).await };
                if let Err(error) = audited.await {
                    tracing::debug!(device = self.device.name, %error, "failed to audit a quarantined item");
                }
                // Clients that keep asking for a bad sector must not occupy the disk with it.
                tokio::time::sleep(begun.elapsed() * REST_FACTOR).await;
            }
        }
    }

    /// Reads everything, from a position on.
    async fn round(&self, position: &mut Position) -> Result<(), kodiak_storage_api::NodeError> {
        // Not exact: what is written meanwhile is read as well, what is deleted is not.
        let all = self.node.at(self.device.index)?.blocking(|device| Ok(live_bytes(device))).await?;
        self.job.begin(Some(all.max(position.read)));
        self.job.advance(position.read);
        let mut steps = 0u64;
        loop {
            let audited = self.node.audit(self.device.index, position.at.clone(), STEP).await?;
            self.note(&audited);
            self.pace.take(audited.bytes as usize).await;
            let ended = audited.next.is_none();
            let read = if ended { 0 } else { position.read + audited.bytes };
            *position = Position { at: audited.next.unwrap_or_default(), read };
            steps += 1;
            if (ended || steps.is_multiple_of(KEEP_EVERY))
                && let Err(error) = self.cursor.save(position).await
            {
                tracing::warn!(device = self.device.name, %error, "failed to save the audit position");
            }
            if ended {
                return self.node.drop_strays(self.device.index).await.map(drop);
            }
        }
    }

    fn note(&self, audited: &Audited) {
        let (label, damaged) = (|| self.device.name.clone(), audited.damaged.len() as u64);
        metrics::counter!("kodiak_audit_bytes_total", "device" => label()).increment(audited.bytes);
        metrics::counter!("kodiak_audit_needles_total", "device" => label()).increment(audited.needles);
        metrics::counter!("kodiak_audit_damaged_total", "device" => label()).increment(damaged);
        self.job.advance(audited.bytes);
        self.job.count(Tally { changed: damaged, ..Tally::default() });
    }
}

impl Node {
    /// Its devices, for those who work on them in the background. A device that is out has no folder, so that no job
    /// writes to its mount point.
    pub fn local_devices(&self) -> Vec<LocalDevice> {
        let device = |index: DeviceIndex| {
            let (name, folder) = self.folder(index)?;
            Some(LocalDevice {
                index,
                name,
                folder: self.devices.slot(index).ok()?.lasting().map(|_| folder),
            })
        };
        self.device_indexes().filter_map(device).collect()
    }
}
