//! The source of a live migration.

use std::time::{Duration, Instant};

use kodiak_service::{Error, Result};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::super::commands::Operation;
use super::super::error::{fault, from_host, remove};
use super::super::libvirt::Connection;
use super::super::power::{self, Action, DomainState, POLL};
use super::super::records::{LastPower, Record};
use super::super::{Inner, blocking, console};
use super::cpu::HostCpu;
use super::wire::{Offer, Opening, Peer};
use super::{Channel, Signal, Transit, aborted, files, incoming};
use crate::model::guest::{Guest, PowerState, ServerId};
use crate::tunnel::{Endpoint, Tunnel, serve_socket};

/// The pause that a guest may suffer grows from the first to the last value, during the first half of the timeout.
const DOWNTIME_MILLISECONDS: [u64; 4] = [300, 500, 1000, 2000];
const STEERING_INTERVAL: Duration = Duration::from_secs(1);
/// How long libvirt may take to end a migration.
const ABORT_TIMEOUT: Duration = Duration::from_secs(120);
/// The control plane resumes the guest if the target does not confirm that it has.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

/// One try at a migration.
struct Attempt<'a> {
    target: &'a str,
    started: Instant,
    timeout: Duration,
    signal: watch::Receiver<Signal>,
    caller: watch::Receiver<()>,
}

impl Attempt<'_> {
    /// Resolves with the reason for which the attempt must end.
    async fn interruption(&mut self) -> Error {
        let (limit, signal) = (self.timeout, &mut self.signal);
        let is_aborted = async { signal.wait_for(|signal| *signal == Signal::Abort).await.map(drop) };
        tokio::select! {
            biased;
            _ = is_aborted => aborted(),
            _ = self.caller.changed() => Error::Unavailable("The command was cancelled.".into()),
            () = sleep(limit.saturating_sub(self.started.elapsed())) => fault(format!(
                "The live migration did not finish within {} seconds. Migrate the server when it is less busy, \
                 force the migration to complete, or migrate it cold.",
                limit.as_secs()
            )),
        }
    }

    fn downtime(&self) -> u64 {
        let steps = DOWNTIME_MILLISECONDS.len() - 1;
        let step = self.started.elapsed().as_millis() * 2 * steps as u128 / self.timeout.as_millis().max(1);
        DOWNTIME_MILLISECONDS[steps.min(step as usize)]
    }
}

fn still_migrating() -> Error {
    Error::Unavailable("libvirt has not ended the migration yet.".into())
}

impl Operation<'_> {
    pub async fn migrate(&self, migration: &str, target: &str, timeout: Duration) -> Result<()> {
        let (hypervisor, id) = (self.hypervisor, &self.guest.id);
        if hypervisor.has_left(id) {
            return Ok(());
        }
        if hypervisor.records.get(id).ended_migration.as_deref() == Some(migration) {
            return Err(Error::Conflict(format!("Migration {migration} has failed or was aborted.")));
        }
        if !self.state().await?.is_on() {
            return Err(Error::Conflict(
                "The server cannot be live-migrated because it is not running.".into(),
            ));
        }
        hypervisor.end_snapshot(&self.libvirt, id).await?;
        if hypervisor.is_real() {
            self.reconnect_disks().await?;
        }
        let outgoing = Transit::Outgoing { migration: migration.into(), epoch: self.guest.epoch };
        hypervisor.records.set_transit(id, Some(outgoing)).await?;
        let signal = hypervisor.transfers.begin(id, Some(migration));
        hypervisor.transfers.apply_force(self.guest);
        let attempt =
            Attempt { target, started: Instant::now(), timeout, signal, caller: self.caller.clone() };
        let error = match self.send_guest(attempt).await {
            Ok(peer) => return self.hand_over(peer).await,
            Err(error) => error,
        };
        // The steps below can fail too, and their error would replace this one.
        tracing::warn!(server = %id, migration, target, ?error, "an attempt at a live migration failed");
        hypervisor.settle_migration(&self.libvirt, id).await?;
        if hypervisor.has_left(id) {
            return Ok(());
        }
        if !matches!(error, Error::Unavailable(_)) {
            self.end_migration(migration).await?;
        }
        Err(error)
    }

    /// Keeps a migration from starting again. Nothing is in progress: the caller has settled it.
    pub async fn end_migration(&self, migration: &str) -> Result<()> {
        let (records, id) = (&self.hypervisor.records, &self.guest.id);
        self.hypervisor.transfers.forced.lock().remove(id);
        if !records.has_domain(id) && !self.hypervisor.has_left(id) {
            // A success would count as proof that the guest has not arrived, and its target's copy would be removed.
            return Err(Error::Conflict(format!("The source host has no record of server {id}.")));
        }
        records.save(id, Record { ended_migration: Some(migration.into()), ..records.get(id) }).await
    }

    /// Returns once the target has all of the guest.
    async fn send_guest(&self, mut attempt: Attempt<'_>) -> Result<Peer> {
        let target = attempt.target;
        let peer = tokio::select! {
            biased;
            reason = attempt.interruption() => return Err(reason),
            peer = self.offer(target) => peer?,
        };
        if self.hypervisor.is_real() {
            let sent = self.run_migration(&mut attempt).await;
            // As below, a failure must not hide the outcome.
            let _ = self.expose("migration", Vec::new()).await;
            for name in super::socket_names(&self.guest.id) {
                // The outcome of the migration must not be lost to this, and `Destroy` tries again.
                let _ = self.hypervisor.host.shared_socket(&name).map(|socket| remove(&socket.outside));
            }
            sent?;
        }
        Ok(peer)
    }

    async fn offer(&self, target: &str) -> Result<Peer> {
        let (hypervisor, id) = (self.hypervisor, &self.guest.id);
        let tunnel = Tunnel::Host { host: target.into(), endpoint: Endpoint::Disks(id.clone()) };
        let mut peer = Peer::new(hypervisor.dial.dial(tunnel).await?);
        let cpu = HostCpu::read()?;
        let offer = Offer {
            driver: hypervisor.driver,
            host_cpu: cpu.summary(),
            cpu: Some(cpu),
            domain_xml: match hypervisor.is_real() {
                true => self.libvirt.migratable_xml(id).await?,
                false => String::new(),
            },
            paused: matches!(hypervisor.records.get(id).power, LastPower::Paused(_)),
            console_log: self.console_log().await?,
        };
        peer.send(&Opening::Offer(offer)).await?;
        peer.receive::<()>().await?;
        for part in incoming::PARTS {
            files::send(&mut peer, &part.path(&self.files(), 0)?).await?;
        }
        peer.receive::<()>().await?;
        Ok(peer)
    }

    async fn console_log(&self) -> Result<String> {
        let files = self.files();
        blocking(move || console::export_log(&files)).await
    }

    async fn run_migration(&self, attempt: &mut Attempt<'_>) -> Result<()> {
        let (hypervisor, id) = (self.hypervisor, &self.guest.id);
        let (mut relays, mut for_qemu) = (JoinSet::new(), Vec::new());
        for channel in Channel::ALL {
            let socket = hypervisor.host.shared_socket(&channel.socket_name(id)).map_err(from_host)?;
            let tunnel = Tunnel::Host { host: attempt.target.into(), endpoint: channel.endpoint(id) };
            relays.spawn(serve_socket(&socket.outside, hypervisor.dial.clone(), tunnel)?);
            for_qemu.extend((!matches!(channel, Channel::Libvirt)).then_some(socket.inside));
        }
        self.expose("migration", for_qemu).await?;
        let libvirt = hypervisor.libvirt.connect_separately().await?;
        let mut call = std::pin::pin!(libvirt.migrate(id, self.migration_call()?));
        let reason = loop {
            tokio::select! {
                biased;
                result = &mut call => return result,
                reason = attempt.interruption() => break reason,
                () = sleep(STEERING_INTERVAL) => {}
            }
            self.steer(attempt).await;
        };
        // Cutting the tunnels also ends the phases in which libvirt waits for the target and ignores an abort.
        relays.shutdown().await;
        let started = Instant::now();
        while started.elapsed() < ABORT_TIMEOUT {
            if let Err(error) = self.libvirt.abort_job(id).await {
                tracing::debug!(server = %id, %error, "failed to abort a migration");
            }
            if let Ok(result) = timeout(STEERING_INTERVAL, &mut call).await {
                return result.map_err(|_| reason);
            }
        }
        Err(still_migrating())
    }

    /// Helps the migration converge. Both calls fail harmlessly if it has just ended.
    async fn steer(&self, attempt: &Attempt<'_>) {
        let is_forced = *attempt.signal.borrow() == Signal::Force;
        let steered = match is_forced {
            true => self.act(Action::Pause).await,
            false => self.libvirt.allow_downtime(&self.guest.id, attempt.downtime()).await,
        };
        if let Err(error) = steered {
            tracing::debug!(server = %self.guest.id, %error, "failed to adjust a migration");
        }
    }

    /// Commits the migration, and lets the target resume the guest without waiting for the control plane.
    async fn hand_over(&self, mut peer: Peer) -> Result<()> {
        let id = &self.guest.id;
        self.hypervisor.record_departure(id).await?;
        // libvirt has ended a real guest already.
        power::power_off(&self.libvirt, id).await?;
        let tell = async {
            peer.send(&self.console_log().await?).await?;
            peer.receive::<()>().await
        };
        if !matches!(timeout(HANDOVER_TIMEOUT, tell).await, Ok(Ok(()))) {
            tracing::warn!(server = %id, "the target of a live migration did not confirm that it resumed the guest");
        }
        Ok(())
    }
}

impl Inner {
    fn has_left(&self, id: &ServerId) -> bool {
        matches!(self.records.get(id).transit, Some(Transit::Left { .. }))
    }

    async fn record_departure(&self, id: &ServerId) -> Result<()> {
        let record = self.records.get(id);
        let Some(Transit::Outgoing { migration, epoch }) = record.transit.clone() else { return Ok(()) };
        let transit = Some(Transit::Left { migration, epoch });
        self.records.save(id, Record { power: LastPower::Off, transit, ..record }).await
    }

    /// Ends a migration whose outcome is not recorded, and records it. The caller holds the guest's lock.
    ///
    /// Without evidence that libvirt completed the migration, the guest stays: the target has not resumed it.
    pub(in crate::hypervisor) async fn settle_migration(
        &self,
        libvirt: &Connection,
        id: &ServerId,
    ) -> Result<()> {
        let record = self.records.get(id);
        if !matches!(record.transit, Some(Transit::Outgoing { .. })) {
            return Ok(());
        }
        let started = Instant::now();
        while self.is_real() && libvirt.state(id).await?.is_on() && libvirt.has_job(id).await? {
            if started.elapsed() > ABORT_TIMEOUT {
                return Err(still_migrating());
            }
            if let Err(error) = libvirt.abort_job(id).await {
                tracing::debug!(server = %id, %error, "failed to abort a migration");
            }
            sleep(POLL).await;
        }
        match (libvirt.state(id).await?, record.power) {
            (DomainState::Migrated, _) => return self.record_departure(id).await,
            (DomainState::Paused, LastPower::Running(_)) => {
                libvirt.act(id, Action::Resume).await?;
                self.late_clocks.add(id);
            }
            _ => {}
        }
        self.records.set_transit(id, None).await
    }

    /// It takes no lock: the migration holds it.
    pub(in crate::hypervisor) async fn force_migration(&self, guest: &Guest) -> Result<PowerState> {
        self.epochs.check(&guest.id, guest.epoch).await?;
        if !self.records.has_domain(&guest.id) || self.has_left(&guest.id) {
            return Err(Error::Conflict(format!(
                "Server {} is not being live-migrated from this host.",
                guest.id
            )));
        }
        self.transfers.force(guest, |id| self.records.has_domain(id));
        Ok(power::reported(&self.records.get(&guest.id).power))
    }
}
