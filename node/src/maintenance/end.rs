//! Puts the node back into service. The routers, the primary and the address stay where they are.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep};

use super::{Maintenance, POLL, Progress, Services, UNTIL_RESTART, describe_remaining};
use crate::report::Phase;
use crate::text::printable;

/// How long the command waits for a node that has just started. The catch-up has the same default limit.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
const RETRY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
enum EndedBy {
    Operator,
    /// A host that the operator has drained stays disabled.
    Node,
}

impl Maintenance {
    /// Returns a sentence for each server that has not returned.
    pub async fn end(&self, progress: Progress<'_>) -> Result<Vec<String>> {
        self.exclusively(async {
            if self.file().is_some() {
                // The next start continues, if this process stops first.
                self.record(Some(UNTIL_RESTART))?;
            }
            self.set_phase(Some(Phase::Ending));
            self.bring_back(EndedBy::Operator, progress).await
        })
        .await
    }

    /// Finishes the end of a maintenance after a reboot, and after a command that has failed or was cancelled.
    pub(super) async fn keep_ending(&self) -> Infallible {
        loop {
            let is_idle = self.operations.receiver_count() == 0;
            if is_idle
                && self.state().phase == Some(Phase::Ending)
                && let Err(error) = self.exclusively(self.bring_back(EndedBy::Node, &mut drop)).await
            {
                tracing::warn!("failed to end the maintenance: {error:#}");
            }
            sleep(RETRY).await;
        }
    }

    async fn bring_back(&self, ended_by: EndedBy, progress: Progress<'_>) -> Result<Vec<String>> {
        self.parts.address.come_back();
        let services = self.until_ready(progress).await?;
        if let Some(volumes) = &services.volumes {
            volumes.set_maintenance(false).await?;
        }

        let mut remaining = Vec::new();
        if let Some((compute, host)) = services.hypervisor() {
            if ended_by == EndedBy::Operator {
                compute.end_drain(host).await?;
            }
            let mut tell = |event| self.step(progress, printable(&format!("Server {event}")));
            remaining = describe_remaining(&compute.end_maintenance(host, &mut tell).await?);
        }

        if self.file().is_some() {
            self.record(None)?;
        }
        self.set_phase(None);
        self.state.lock().remaining.clone_from(&remaining);
        Ok(remaining)
    }

    async fn until_ready(&self, progress: Progress<'_>) -> Result<Services> {
        let begun = Instant::now();
        let mut shown = String::new();
        while let Some(obstacle) = self.obstacle().await {
            if begun.elapsed() >= READY_TIMEOUT {
                bail!("{} is not ready: {obstacle}", self.name());
            }
            if obstacle != shown {
                self.step(progress, format!("Waiting, because {obstacle}"));
                shown = obstacle;
            }
            sleep(POLL).await;
        }
        self.services()
    }

    /// Why guests would not run well here yet.
    async fn obstacle(&self) -> Option<String> {
        let report = self.report();
        if let Some(reason) = report.unready.or(report.routers.and_then(|routers| routers.obstacle)) {
            return Some(reason);
        }
        let Ok(services) = self.services() else { return Some("the control plane is not running".into()) };
        let (compute, host) = services.hypervisor()?;
        let is_up = compute.is_host_up(host).await;
        (!matches!(is_up, Ok(true))).then(|| "the hypervisor is not up".into())
    }
}
