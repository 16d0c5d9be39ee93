//! Stops the whole cloud in stages. No node begins a stage before all have finished the one before.
//!
//! So guests keep their disks while they shut down, volumes are stored while the store and the database still work, and
//! no standby outlives its primary. A node that hears no more from the command goes on by itself.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::{OptionFuture, join_all};
use kodiak_cluster::Member;
use kodiak_compute::Compute;
use kodiak_host::Host;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{Maintenance, POLL, Progress, Question};
use crate::output::with_causes;
use crate::report::Phase;

/// How long the command waits for a node to finish a stage.
const STAGE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a node waits for the command to begin the next stage.
const ABANDONED: Duration = Duration::from_secs(180);
/// How long a node with guests waits for its control plane to start.
const CONTROL_PLANE_TIMEOUT: Duration = Duration::from_secs(45);
/// A node that has responded to none of so many questions in a row is left behind.
const ATTEMPTS: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// Nothing is recovered or reported from now on.
    Quiet,
    Guests,
    Services,
    Daemons,
    Exit,
}

/// How far a node is.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Reached {
    stage: Option<Stage>,
    problems: Vec<String>,
}

/// Whether a node will shut the joined hosts down.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum HostsResponse {
    Taken,
    NoCompute,
    Unavailable,
}

#[derive(Default)]
pub(super) struct Shutdown {
    /// Set on the one node that shuts the joined hosts down.
    for_joined_hosts: parking_lot::Mutex<Option<Compute>>,
    /// Outlasts the control plane, whose daemons it stops.
    host: OnceLock<Host>,
    wanted: watch::Sender<Option<Stage>>,
    reached: parking_lot::Mutex<Reached>,
    stop_services: watch::Sender<bool>,
    have_services_ended: watch::Sender<bool>,
}

impl Maintenance {
    pub fn is_shutting_down(&self) -> bool {
        self.shutdown.wanted.borrow().is_some()
    }

    /// Returns once the whole cloud is shutting down.
    pub async fn shutdown_begun(&self) {
        // The sender is in `self`, so the channel cannot close.
        let _ = self.shutdown.wanted.subscribe().wait_for(Option::is_some).await;
    }

    /// Runs the control plane, which stops with the node, or earlier in a shutdown of the cloud.
    pub async fn run_services<F: Future<Output = ()>>(
        &self,
        mut stopped: watch::Receiver<bool>,
        run: impl FnOnce(watch::Receiver<bool>) -> F,
    ) {
        let Shutdown { stop_services, have_services_ended, .. } = &self.shutdown;
        let services = run(stop_services.subscribe());
        let serve = async {
            services.await;
            self.set_services(None);
            have_services_ended.send_replace(true);
        };
        let pass_stop_on = async {
            let _ = stopped.wait_for(|stop| *stop).await;
            stop_services.send_replace(true);
        };
        tokio::join!(serve, pass_stop_on);
    }

    /// Takes all nodes and joined hosts through the stages. Returns a sentence for each thing that may still run.
    pub async fn shut_down_cloud(self: &Arc<Self>, progress: Progress<'_>) -> Vec<String> {
        let mut members = self.others();
        let mut problems = self.complete(Stage::Quiet, &mut members).await;

        progress("Shutting the guests down".into());
        problems.extend(self.assign_joined_hosts(&members).await.err().map(|error| error.to_string()));
        problems.extend(self.complete(Stage::Guests, &mut members).await);
        progress("Stopping the services, and storing the volumes".into());
        problems.extend(self.complete(Stage::Services, &mut members).await);
        progress("Stopping the database, libvirt and OVN".into());
        problems.extend(self.complete(Stage::Daemons, &mut members).await);

        let exit = |member| self.ask::<Reached>(member, Question::Shutdown(Stage::Exit).query());
        let reached = join_all(members.iter().map(exit)).await.into_iter().flatten();
        problems
            .extend(reached.chain([self.advance_shutdown(Stage::Exit)]).flat_map(|reached| reached.problems));
        problems
    }

    /// Has one node with a running compute service shut the joined hosts down. A host responds only to the first request.
    async fn assign_joined_hosts(&self, members: &[Member]) -> Result<()> {
        let mut responses = vec![self.take_joined_hosts()];
        for member in members {
            if !responses.contains(&HostsResponse::Taken) {
                let response = self.ask(member, Question::TakeJoinedHosts.query()).await;
                responses.push(response.unwrap_or(HostsResponse::Unavailable));
            }
        }
        ensure!(
            responses.contains(&HostsResponse::Taken) || !responses.contains(&HostsResponse::Unavailable),
            "No control plane is running. If there are joined hosts, they still run their guests."
        );
        Ok(())
    }

    pub(super) fn take_joined_hosts(&self) -> HostsResponse {
        match self.services().map(|services| services.compute) {
            Ok(Some(compute)) => {
                *self.shutdown.for_joined_hosts.lock() = Some(compute);
                HostsResponse::Taken
            }
            Err(_) if self.parts.settings.compute.is_some() => HostsResponse::Unavailable,
            _ => HostsResponse::NoCompute,
        }
    }

    /// Waits until this node and the `members` have finished a stage. Those that fail to are removed, and named.
    async fn complete(self: &Arc<Self>, stage: Stage, members: &mut Vec<Member>) -> Vec<String> {
        let own = async {
            while self.advance_shutdown(stage).stage < Some(stage) {
                sleep(POLL / 5).await;
            }
        };
        let others = join_all(members.iter().map(|member| self.until_reached(member, stage)));
        let (own, results) = tokio::join!(timeout(STAGE_TIMEOUT, own), others);

        let mut problems =
            Vec::from_iter(own.err().map(|_| format!("Node {} has not finished in time.", self.name())));
        for (member, result) in std::mem::take(members).into_iter().zip(results) {
            match result {
                Ok(()) => members.push(member),
                Err(error) => problems.push(format!("Node {} was not shut down: {error}.", member.name)),
            }
        }
        problems
    }

    async fn until_reached(&self, member: &Member, stage: Stage) -> Result<()> {
        let begun = Instant::now();
        let mut failures = 0;
        loop {
            match self.ask::<Reached>(member, Question::Shutdown(stage).query()).await {
                Ok(reached) if reached.stage >= Some(stage) => return Ok(()),
                Ok(_) => failures = 0,
                Err(error) if failures + 1 == ATTEMPTS => return Err(error),
                Err(_) => failures += 1,
            }
            ensure!(begun.elapsed() < STAGE_TIMEOUT, "it has not finished in time");
            sleep(POLL / 5).await;
        }
    }

    pub(super) fn advance_shutdown(&self, stage: Stage) -> Reached {
        self.shutdown.wanted.send_modify(|wanted| *wanted = Some(stage).max(*wanted));
        self.shutdown.reached.lock().clone()
    }

    /// This node's own part.
    pub(super) async fn follow_shutdown(self: &Arc<Self>) -> Infallible {
        self.shutdown_begun().await;
        crate::process::cancel_restart();
        self.operations.send_replace(());
        self.set_phase(Some(Phase::Shutdown));

        let mut wanted = self.shutdown.wanted.subscribe();
        for stage in [Stage::Quiet, Stage::Guests, Stage::Services, Stage::Daemons, Stage::Exit] {
            let _ = timeout(ABANDONED, wanted.wait_for(|wanted| *wanted >= Some(stage))).await;
            tracing::info!(?stage, "shutting down with the cloud");
            let problems = self.carry_out(stage).await;

            let mut reached = self.shutdown.reached.lock();
            reached.stage = Some(stage);
            reached.problems.extend(problems);
        }
        std::future::pending().await
    }

    /// Returns a sentence for each problem.
    async fn carry_out(self: &Arc<Self>, stage: Stage) -> Vec<String> {
        let mut problems = Vec::new();
        let result = match stage {
            Stage::Quiet => {
                self.compute().iter().for_each(Compute::stop_recovering);
                Ok(())
            }
            Stage::Guests => {
                let own;
                (own, problems) = tokio::join!(self.shut_down_guests(), self.shut_down_joined_hosts());
                own
            }
            Stage::Services => {
                if let Some(host) = self.services().ok().and_then(|services| services.host) {
                    self.shutdown.host.get_or_init(|| host);
                }
                self.shutdown.stop_services.send_replace(true);
                let _ = self.shutdown.have_services_ended.subscribe().wait_for(|ended| *ended).await;
                Ok(())
            }
            Stage::Daemons => self.stop_daemons().await,
            Stage::Exit => {
                self.stop_soon();
                Ok(())
            }
        };
        problems.extend(result.err().map(|error| format!("Node {}: {}.", self.name(), with_causes(&error))));
        problems
    }

    fn compute(&self) -> Option<Compute> {
        self.services().ok()?.compute
    }

    /// The control plane's own handle, if it has started.
    fn host(&self) -> Host {
        self.shutdown.host.get().cloned().unwrap_or_else(|| Host::new(self.parts.settings.host.clone()))
    }

    async fn shut_down_guests(&self) -> Result<()> {
        // Guests outlive a restart of the node, and only the control plane can shut them down.
        let begun = Instant::now();
        while self.services().is_err() && self.host().has_guests() && begun.elapsed() < CONTROL_PLANE_TIMEOUT
        {
            sleep(POLL).await;
        }
        let Some(compute) = self.compute() else {
            ensure!(
                !self.host().has_guests(),
                "its control plane is not running, so its guests are powered off without a shutdown"
            );
            return Ok(());
        };
        compute.stop_recovering();
        compute.shut_down_guests().await.context("not every guest has shut down")
    }

    async fn shut_down_joined_hosts(&self) -> Vec<String> {
        let Some(compute) = self.shutdown.for_joined_hosts.lock().take() else { return Vec::new() };
        let unknown = |error| vec![format!("Joined hosts may still run guests. {error}")];
        compute.shut_down_joined_hosts().await.unwrap_or_else(unknown)
    }

    async fn stop_daemons(&self) -> Result<()> {
        let host = self.host();
        let database = OptionFuture::from(self.parts.database.as_ref().map(|database| database.stop()));
        let (database, host) = tokio::join!(database, host.stop());
        database.transpose()?;
        host.context("cannot stop libvirt and OVN")
    }
}
