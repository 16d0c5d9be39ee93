//! Reads the counters of running guests, and keeps their recent usage in memory.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use kodiak_service::Result;
use kodiak_service::clock::Timestamp;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::{Hypervisor, Inner, devices};
use crate::model::guest::{Capability, Diagnostics, ServerId};
use crate::model::metrics::{Period, SAMPLE_INTERVAL, Sample};
use crate::tunnel::HostUsage;

/// How long one guest can delay the readings of the others.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// Readings that have timed out. A call to libvirt cannot be cancelled, so their guests are skipped until they end.
type Overdue = BTreeMap<ServerId, JoinHandle<Result<Diagnostics>>>;

impl Hypervisor {
    /// A guest's usage since it came to this host and this process started.
    pub(crate) fn metrics(&self, id: &ServerId, period: Period) -> Result<Vec<Sample>> {
        self.0.driver.require(Capability::Diagnostics)?;
        Ok(self
            .0
            .usage
            .lock()
            .get(id)
            .map(|usage| usage.history.samples(period, Timestamp::now()))
            .unwrap_or_default())
    }

    /// The machine's usage in a period, and the current usage of its guests.
    pub(crate) fn usage(&self, period: Period) -> HostUsage {
        let now = Timestamp::now();
        let guests = self.0.usage.lock();
        let current = guests
            .iter()
            .filter_map(|(id, usage)| Some((id.clone(), usage.history.samples(Period::Now, now).pop()?)));
        HostUsage { machine: self.0.machine_usage.usage(period), servers: current.collect() }
    }
}

impl Inner {
    pub(super) async fn keep_sampling(&self) -> Infallible {
        let (mut ticks, mut overdue) = (interval(SAMPLE_INTERVAL), Overdue::new());
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if let Err(error) = self.sample(&mut overdue).await {
                tracing::debug!(%error, "failed to read the guests' counters");
            }
        }
    }

    async fn sample(&self, overdue: &mut Overdue) -> Result<()> {
        let guests = self.records.all();
        self.usage.lock().retain(|id, _| guests.contains_key(id));
        overdue.retain(|_, reading| !reading.is_finished());
        if guests.is_empty()
            || self.instance().is_none()
            || self.driver.require(Capability::Diagnostics).is_err()
        {
            return Ok(());
        }
        // A QEMU that hangs must not take a slot of the shared connection.
        let libvirt = self.libvirt.connect_separately().await?;
        for (id, state) in libvirt.states().await? {
            if !state.is_on() || !guests.contains_key(&id) || overdue.contains_key(&id) {
                continue;
            }
            let (libvirt, guest) = (libvirt.clone(), id.clone());
            let mut reading = tokio::spawn(async move {
                libvirt.diagnostics(&guest, devices::parse(&libvirt.xml(&guest).await?)?).await
            });
            match timeout(READ_TIMEOUT, &mut reading).await {
                Ok(Ok(Ok(counters))) => {
                    self.usage.lock().entry(id).or_default().record(Timestamp::now(), counters)
                }
                Ok(error) => tracing::debug!(server = %id, ?error, "failed to read a guest's counters"),
                Err(_) => drop(overdue.insert(id, reading)),
            }
        }
        Ok(())
    }
}
