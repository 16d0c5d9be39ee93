//! Reopens a failed device when its own disk is back.

use std::collections::HashMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::{Devices, blocking, probe, slot};
use crate::object_plane::standalone;

const TICK: Duration = Duration::from_secs(1);
/// The pause after each attempt doubles up to this, so that a dying disk does not flap. It starts again after twice
/// this time without an attempt.
const LONGEST_PAUSE: Duration = Duration::from_secs(6 * 3600);

impl Devices<'_> {
    /// Also finishes additions and removals that had to wait.
    pub async fn supervise(&self) -> Infallible {
        let mut attempts: HashMap<String, (Instant, Duration)> = HashMap::new();
        loop {
            tokio::time::sleep(TICK).await;
            attempts.retain(|_, (at, _)| at.elapsed() < 2 * LONGEST_PAUSE);
            for name in self.node.failed_devices().into_iter().map(|device| device.name) {
                let (last, pause) = attempts.get(&name).copied().unzip();
                if last.map(|at| at.elapsed()) < pause {
                    continue;
                }
                match self.reopen(&name).await {
                    Ok(false) => continue,
                    Ok(true) => {}
                    Err(error) => tracing::warn!(device = name, "failed to reopen the device: {error:#}"),
                }
                attempts.insert(name, (Instant::now(), (pause.unwrap_or(TICK) * 2).min(LONGEST_PAUSE)));
            }
            let current = &mut *self.current.lock().await;
            if let Err(error) = self.register(current).await.and(self.release_drained().await) {
                tracing::debug!("a device change is still incomplete: {error:#}");
            }
            if let Err(error) = self.forget_finished_step(current).await {
                tracing::debug!("a finished step of the rings is still recorded: {error:#}");
            }
            if let Err(error) = self.resume_class_move(current).await {
                tracing::debug!("a move between device classes is waiting: {error:#}");
            }
        }
    }

    /// Returns false while the disk is absent.
    async fn reopen(&self, name: &str) -> Result<bool> {
        let (node, settings) = (self.node.clone(), self.current.lock().await.settings.clone());
        let Some(device) = settings.storage.devices.iter().find(|it| it.name == name).cloned() else {
            return Ok(false);
        };
        // A device that hangs while it is open returns by itself.
        if node.hung_folders().contains(&device.path) {
            return Ok(false);
        }
        // Without the lock, so that a disk that hangs here can still be replaced.
        let own = slot(&device);
        let is_back = move || {
            probe::touch(&own);
            if !own.has_data() {
                return Ok(false);
            }
            if let Some(error) = standalone::disks(&settings)?.problem(&own) {
                if !error.is_unavailable() {
                    node.explain_failure(&standalone::failed_device(&settings, &own, &error)?);
                }
                return Ok(false);
            }
            let is_writable = || rustix::fs::access(&own.path, rustix::fs::Access::WRITE_OK).is_ok();
            Ok(node.may_return(&own.device) && is_writable())
        };
        if !tokio::time::timeout(probe::TIMEOUT, blocking(is_back))
            .await
            .context("its disk does not respond")??
        {
            return Ok(false);
        }
        let current = &mut *self.current.lock().await;
        let is_unchanged = current.settings.storage.devices.iter().any(|it| slot(it) == slot(&device));
        if is_unchanged && self.has_failed(name) {
            self.attach(current, device).await?;
        }
        Ok(true)
    }
}
