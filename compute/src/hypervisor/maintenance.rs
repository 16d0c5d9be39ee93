//! The hypervisor's background work, and the shutdown of all guests.

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use kodiak_service::Result;
use tokio::sync::watch;
use tokio::time::sleep;

use super::disks::Files;
use super::libvirt::Connection;
use super::migration::Transit;
use super::power::{self, Action, DomainState};
use super::records::LastPower;
use super::{Driver, Hypervisor, Inner, image_server, xen};
use crate::model::guest::ServerId;

const REPAIR_INTERVAL: Duration = Duration::from_secs(30);
const REPAIR_RETRY: Duration = Duration::from_secs(1);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

impl Hypervisor {
    /// Serves images and metadata to guests, and resumes those that an I/O error paused. When `stop` becomes true it
    /// returns and leaves the guests running.
    pub async fn run(self, mut stop: watch::Receiver<bool>) {
        let inner = &*self.0;
        let stopped = async {
            let _ = stop.wait_for(|stop| *stop).await;
        };
        if !inner.is_real() {
            return tokio::select! {
                () = stopped => {}
                never = inner.epochs.keep_pruning(&inner.records) => match never {},
                never = inner.machine_usage.run() => match never {},
            };
        }
        tokio::select! {
            () = stopped => {}
            never = image_server::serve(&inner.host, &inner.images) => match never {},
            never = inner.volumes.run() => match never {},
            never = inner.epochs.keep_pruning(&inner.records) => match never {},
            never = inner.keep_resuming() => match never {},
            never = inner.keep_sandboxes_current() => match never {},
            never = inner.keep_sampling() => match never {},
            never = inner.machine_usage.run() => match never {},
            never = inner.keep_setting_clocks() => match never {},
            never = inner.keep_thawing() => match never {},
            never = inner.keep_repairing() => match never {},
        }
        inner.networking.close_listeners().await;
    }

    /// Asks all guests to shut down, and powers off those that have not after 30 seconds. Their state is then
    /// `Unknown`, and this `Hypervisor` starts no guest again.
    ///
    /// Guests read their images while they shut down, so `run` should continue until this returns.
    pub async fn shut_down_guests(&self) -> Result<()> {
        self.0.closing.store(true, Ordering::Relaxed);
        let Some(libvirt) = self.0.connect_if_running().await? else { return Ok(()) };
        let guests = libvirt.states().await?;
        join_all(guests.keys().filter(|id| self.0.owns(id)).map(|id| self.0.interrupt(&libvirt, id)))
            .await
            .into_iter()
            .collect()
    }
}

impl Inner {
    async fn interrupt(&self, libvirt: &Connection, id: &ServerId) -> Result<()> {
        self.transfers.abort(id, None);
        // A command may take long, as a snapshot does. The guest then stops regardless, and the command fails.
        let _lock = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.records.lock(id)?.lock_owned()).await;
        if matches!(self.records.get(id).transit, Some(Transit::Incoming { .. })) {
            // The guest may still run on the source, so it must not be resumed for a shutdown.
            return power::power_off(libvirt, id).await;
        }
        self.settle_migration(libvirt, id).await?;
        self.refresh(libvirt, id).await?;
        if !libvirt.state(id).await?.is_on() {
            return Ok(());
        }
        self.records.set_power(id, LastPower::Interrupted).await?;
        // A paused guest must run to write its caches to disk.
        if libvirt.state(id).await? == DomainState::Paused {
            libvirt.act(id, Action::Resume).await?;
        }
        self.thaw(id).await?;
        power::shut_down(libvirt, id, SHUTDOWN_TIMEOUT).await?;
        if libvirt.state(id).await?.is_on() {
            tracing::warn!(server = %id, "the guest did not shut down in time; powering it off");
        }
        power::power_off(libvirt, id).await
    }

    async fn keep_repairing(&self) -> Infallible {
        loop {
            // The sender lives as long as `self.host`, so this cannot fail.
            let _ = self.host.started().wait_for(|started| *started).await;
            let pause = match self.instance() {
                None => REPAIR_RETRY,
                Some(_) => match self.repair().await {
                    Ok(()) => REPAIR_INTERVAL,
                    Err(error) => {
                        tracing::warn!(%error, "failed to repair guests' taps, metadata listeners or snapshots");
                        REPAIR_RETRY
                    }
                },
            };
            sleep(pause).await;
        }
    }

    async fn repair(&self) -> Result<()> {
        self.networking.restore(&self.records).await?;
        self.networking.remove_unused(&self.records).await?;
        // A snapshot that a killed process began keeps copying the blocks that its guest overwrites.
        for id in self.records.all().into_keys() {
            if self.driver == Driver::Xen {
                xen::trim_console_log(&Files(self.records.folder(&id)))?;
            }
            if Files(self.records.folder(&id)).snapshot_scratch().exists()
                && let Ok(_lock) = self.records.lock(&id)?.try_lock_owned()
            {
                self.end_snapshot(&self.libvirt.connect().await?, &id).await?;
            }
        }
        Ok(())
    }
}
