//! Moves everything that the node serves to the others.
//!
//! Guests go first, because their volumes follow them. The database's primary goes after all that needs the database,
//! and the address last, so that the operator's dashboard stays connected for longest.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use kodiak_cluster::MemberState;
use kodiak_service::db::PAUSE;
use tokio::time::{Instant, sleep};

use super::{Maintenance, POLL, Progress, Question, Services, UNTIL_ENDED, describe_remaining};
use crate::health::stop::{StopVerdict, may_stop};
use crate::health::{Node, gather_in_node};
use crate::output::with_causes;
use crate::report::{DatabaseState, Phase, Report};
use crate::text::printable;

/// How long a volume's operation, such as a snapshot, is waited for.
const BUSY_VOLUMES_TIMEOUT: Duration = Duration::from_secs(60);
/// How long another node may take to serve the routers or the address.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Requests wait for the database for at most this long. They time out after a minute.
pub(super) const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long transfers on the shared address are waited for.
const TRANSFERS_TIMEOUT: Duration = Duration::from_secs(60);
/// The former primary needs some seconds to follow the new one.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
const DRAINED_CHECK: Duration = Duration::from_secs(5);

/// Sets the phase that the node's file has, also if a start is refused or cancelled.
struct RestoresPhase<'a>(&'a Maintenance);

impl Drop for RestoresPhase<'_> {
    fn drop(&mut self) {
        self.0.set_phase(self.0.recorded());
    }
}

impl Maintenance {
    /// Begins a maintenance that an operator must end. Returns what has not moved, and whether the node may stop.
    pub async fn start(&self, progress: Progress<'_>) -> Result<(Vec<String>, StopVerdict)> {
        let is_repeated = self.recorded() == Some(Phase::Maintenance);
        if !is_repeated {
            // A start that is refused must not cancel a reboot's handover or an end.
            self.refuse_a_second_node().await?;
        }
        self.exclusively(async {
            // The others must see the phase before this node reads theirs, or two could start at the same moment.
            self.set_phase(Some(Phase::Maintenance));
            let tentative = RestoresPhase(self);
            if !is_repeated {
                let collision = "another node has started its maintenance at the same moment";
                self.refuse_a_second_node().await.context(collision)?;
            }
            self.record(Some(UNTIL_ENDED))?;
            drop(tentative);

            let remaining = self.move_everything(progress).await;
            Ok((remaining, self.settled_verdict().await?))
        })
        .await
    }

    /// The operator would take two nodes in maintenance for two that may stop.
    async fn refuse_a_second_node(&self) -> Result<()> {
        let reports = self.reports_of_others().await;
        // A node in maintenance is usually powered off.
        let is_away = |name: &String| reports.get(name).is_none_or(|report| report.maintenance.is_away());
        let away: Vec<String> = self.others().into_iter().map(|member| member.name).filter(is_away).collect();
        if away.is_empty() || self.verdict_without(away.clone()).await?.may_stop {
            return Ok(());
        }
        let other = &away[0];
        let (state, cure) = match reports.contains_key(other) {
            true => ("is in maintenance", format!("run `kodiak maintenance end {other}`")),
            false => ("does not respond", "start it".to_owned()),
        };
        bail!("{other} {state}, and the cluster cannot spare {} too. First {cure}", self.name())
    }

    /// Whether the store, the database, the routers and the address go on without this node and the `others`.
    pub async fn verdict_without(&self, others: Vec<String>) -> Result<StopVerdict> {
        let settings = self.parts.settings.clone();
        let assess = move || {
            let folder = crate::destination::folder_of(settings.layers.file());
            let (placement, mut nodes) = gather_in_node(folder, &settings)?;
            nodes.iter_mut().filter(|node| others.contains(&node.name)).for_each(Node::assume_stopped);
            Ok(may_stop(&placement, &nodes, &settings.cluster.node))
        };
        tokio::task::spawn_blocking(assess).await?
    }

    /// Waits for a yes, unless a member is down.
    pub(super) async fn settled_verdict(&self) -> Result<StopVerdict> {
        let begun = Instant::now();
        loop {
            let verdict = self.verdict_without(Vec::new()).await?;
            let can_change =
                self.others().len() >= 2 && self.reports_of_others().await.len() == self.others().len();
            if verdict.may_stop || !can_change || begun.elapsed() >= SETTLE_TIMEOUT {
                return Ok(verdict);
            }
            sleep(2 * POLL).await;
        }
    }

    /// A step that fails does not keep the others from running. Returns a sentence for each thing that stays.
    pub(super) async fn move_everything(&self, progress: Progress<'_>) -> Vec<String> {
        let mut remaining = Vec::new();
        let mut note = |what: &str, result: Result<Vec<String>>| {
            let failure =
                |error| vec![printable(&format!("{what}: {}.", with_causes(&error).trim_end_matches('.')))];
            remaining.extend(result.unwrap_or_else(failure));
        };
        match self.services() {
            Ok(services) => {
                note("Servers", self.move_guests(&services, progress).await);
                note("Volumes", self.move_volumes(&services, progress).await);
                note("The routers", self.move_routers(&services, progress).await.map(|()| Vec::new()));
            }
            Err(error) => note("Servers and volumes", Err(error)),
        }
        note("The database's primary", self.move_primary(progress).await.map(|()| Vec::new()));
        note("The shared address", self.move_address(progress).await.map(|()| Vec::new()));

        self.state.lock().remaining.clone_from(&remaining);
        remaining
    }

    async fn move_guests(&self, services: &Services, progress: Progress<'_>) -> Result<Vec<String>> {
        let Some((compute, host)) = services.hypervisor() else {
            return Ok(Vec::new());
        };
        let mut tell = |event| self.step(progress, printable(&format!("Server {event}")));
        Ok(describe_remaining(&compute.begin_maintenance(host, &mut tell).await?))
    }

    async fn move_volumes(&self, services: &Services, progress: Progress<'_>) -> Result<Vec<String>> {
        let Some(volumes) = &services.volumes else { return Ok(Vec::new()) };
        self.step(progress, "Moving the volumes");
        volumes.set_maintenance(true).await?;

        let begun = Instant::now();
        let pinned = loop {
            let pinned = volumes.hand_over_volumes().await?;
            if pinned.iter().all(|volume| !volume.is_temporary) || begun.elapsed() >= BUSY_VOLUMES_TIMEOUT {
                break pinned;
            }
            sleep(2 * POLL).await;
        };
        Ok(pinned
            .iter()
            .map(|it| printable(&format!("Volume {:?} ({}): {}", it.name, it.id, it.reason)))
            .collect())
    }

    async fn move_routers(&self, services: &Services, progress: Progress<'_>) -> Result<()> {
        let own = self.report().routers.filter(|routers| routers.is_active);
        let Some((own, networks)) = own.zip(services.networks.as_ref()) else { return Ok(()) };
        ensure!(own.has_failover, "only this node runs them. Set cluster.ovn_failover on several nodes");
        let is_able = |report: &Report| {
            let routers = report.routers.as_ref();
            routers.is_some_and(|it| it.has_failover && it.obstacle.is_none() && it.lan == own.lan)
        };
        let successors = self.successors(is_able).await;
        let successor = successors.first().context("no other node can take them over")?;

        self.step(progress, format!("Moving the routers to {successor}"));
        networks.hand_routers_over(self.name(), successor).await?;
        self.until_served(|report| {
            report.routers.as_ref().is_some_and(|it| it.is_active && !it.is_rebuilding)
        })
        .await
    }

    /// A node that is being removed from the cluster would otherwise keep the routers until its process ends.
    pub(super) async fn hand_routers_over_when_drained(&self) -> Infallible {
        loop {
            sleep(DRAINED_CHECK).await;
            if self.is_draining(self.name())
                && let Ok(services) = self.services()
                && let Err(error) = self.move_routers(&services, &mut drop).await
            {
                tracing::debug!("a drained node keeps the routers: {error:#}");
            }
            self.state.lock().step.take_if(|_| self.is_draining(self.name()));
        }
    }

    pub(super) fn is_draining(&self, name: &str) -> bool {
        let map = self.parts.cluster.as_ref().map(|(membership, _)| membership.map());
        map.is_some_and(|map| map.member(name).is_some_and(|member| member.state == MemberState::Draining))
    }

    async fn move_primary(&self, progress: Progress<'_>) -> Result<()> {
        let Some(database) = &self.parts.database else { return Ok(()) };
        if let DatabaseState::External(_) = database.state() {
            ensure!(
                !self.report().has_primary(self.name()),
                "Kodiak does not run this PostgreSQL. Switch it over yourself"
            );
            return Ok(());
        }
        let successors = self.successors(|_| true).await;
        let Some(switchover) = database.prepare_switchover(&successors).await? else { return Ok(()) };

        self.step(progress, format!("Moving the database's primary to {}", switchover.successor()));
        // If this future is dropped, each pause ends by itself.
        let (is_idle, others) =
            tokio::join!(PAUSE.begin(SWITCHOVER_TIMEOUT), self.ask_others::<bool>(Question::PauseDatabase));
        if !is_idle || others.iter().any(|(_, is_idle)| !matches!(is_idle, Ok(true))) {
            tracing::warn!(
                "not every node has finished its transactions, so the switchover can fail requests"
            );
        }
        let begun = Instant::now();
        let result = switchover.run(SWITCHOVER_TIMEOUT).await;
        PAUSE.end();
        self.ask_others::<bool>(Question::ResumeDatabase).await;
        tracing::info!(paused = ?begun.elapsed(), "the database's switchover has ended");
        Ok(result?)
    }

    async fn move_address(&self, progress: Progress<'_>) -> Result<()> {
        let Some(own) = self.report().address else { return Ok(()) };
        if !own.is_holder {
            self.parts.address.stay_away();
            return Ok(());
        }
        let is_able = |report: &Report| report.address.as_ref().is_some_and(|it| it.obstacle.is_none());
        ensure!(!self.successors(is_able).await.is_empty(), "no other node can take it over");

        self.step(progress, format!("Moving the address {}", own.ip));
        self.parts.address.leave(&self.parts.lifecycle, TRANSFERS_TIMEOUT).await;
        let moved = self.until_served(|report| report.address.as_ref().is_some_and(|it| it.is_holder)).await;
        moved.inspect_err(|_| self.parts.address.come_back())
    }

    /// The other nodes that are in service and able.
    async fn successors(&self, is_able: impl Fn(&Report) -> bool) -> Vec<String> {
        let reports = self.reports_of_others().await.into_iter();
        let in_service = reports.filter(|(name, it)| {
            !it.maintenance.is_away() && it.unready.is_none() && !self.is_draining(name)
        });
        in_service.filter(|(_, report)| is_able(report)).map(|(name, _)| name).collect()
    }

    async fn until_served(&self, serves: impl Fn(&Report) -> bool) -> Result<()> {
        let begun = Instant::now();
        while !self.reports_of_others().await.values().any(&serves) {
            if begun.elapsed() >= TAKEOVER_TIMEOUT {
                return Err(anyhow!("no other node has taken over within {} s", TAKEOVER_TIMEOUT.as_secs()));
            }
            sleep(POLL).await;
        }
        Ok(())
    }
}
