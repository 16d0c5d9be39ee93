//! The maintenance that a machine begins by itself when it shuts down.
//!
//! Moving guests is worth it only if the cloud goes on without this node. Otherwise they are better shut down while
//! their disks still work, so the attempt ends as soon as another machine stops too.

use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use tokio::time::{sleep, timeout};

use super::{Maintenance, POLL, Progress, UNTIL_RESTART};
use crate::lifecycle::STOPPING;
use crate::report::{Phase, Report};

/// How long a node that has just rebooted is waited for.
const RETURN_TIMEOUT: Duration = Duration::from_secs(120);

impl Maintenance {
    /// Returns what has not moved. An error says why the attempt has ended early.
    pub async fn prepare_reboot(&self, limit: Duration, progress: Progress<'_>) -> Result<Vec<String>> {
        ensure!(!self.others().is_empty(), "there is no other node");
        self.exclusively(async {
            if self.recorded() != Some(Phase::Maintenance) {
                self.record(Some(UNTIL_RESTART))?;
            }
            self.set_phase(Some(Phase::Rebooting));

            let late = || anyhow!("the limit of {} has passed", humantime::format_duration(limit));
            tokio::select! {
                moved = timeout(limit, self.move_if_spared(progress)) => moved.map_err(|_| late())?,
                other = self.until_another_stops() => bail!("{other} is stopping too"),
            }
        })
        .await
    }

    async fn move_if_spared(&self, progress: Progress<'_>) -> Result<Vec<String>> {
        // Machines that are shut down together must have heard of each other.
        sleep(2 * POLL).await;
        // A node that stays unwell must not use up the time. The verdict decides then.
        let _ = timeout(RETURN_TIMEOUT, self.until_others_have_returned(progress)).await;

        let verdict = self.settled_verdict().await?;
        ensure!(verdict.may_stop, "the cluster cannot spare this node. {}", verdict.reasons.join(" "));
        let remaining = self.move_everything(progress).await;
        self.settled_verdict().await?;
        Ok(remaining)
    }

    async fn until_others_have_returned(&self, progress: Progress<'_>) {
        let is_returning = |(name, report): &(String, Report)| {
            !self.is_draining(name)
                && (report.unready.is_some() || report.maintenance.phase == Some(Phase::Ending))
        };
        let mut awaited = None;
        while let Some((name, _)) = self.reports_of_others().await.into_iter().find(is_returning) {
            if awaited.replace(name.clone()).as_ref() != Some(&name) {
                self.step(progress, format!("Waiting for {name}, which is not in service yet"));
            }
            sleep(POLL).await;
        }
    }

    async fn until_another_stops(&self) -> String {
        let is_stopping = |report: &Report| {
            matches!(report.maintenance.phase, Some(Phase::Rebooting | Phase::Shutdown))
                || report.unready.as_deref() == Some(STOPPING)
        };
        loop {
            if let Some((name, _)) =
                self.reports_of_others().await.into_iter().find(|(_, it)| is_stopping(it))
            {
                return name;
            }
            sleep(POLL).await;
        }
    }
}
