//! Keeps the back end in step with the database.
//!
//! A change is removed from the log only after the back end has it, and each connection starts with a full comparison. A
//! crash at any point therefore only repeats work.

mod builtin_ovn;
mod lease;
mod secondary;

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use kodiak_service::clock::Timestamp;
use kodiak_service::{Result, heartbeat};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use self::lease::Lease;
use crate::Networks;
use crate::drivers::netconf::{Netconf, Switch};
use crate::drivers::{self, Mechanism};
use crate::model::{Key, PortId, Status, Unit};
use crate::store::{changes, ports, units};

/// Changes in one transaction of the back end.
const BATCH: i64 = 500;
/// How often to look for changes that other processes made.
const POLL: Duration = Duration::from_secs(1);
/// The same during a live migration. A floating IP pauses from the guest's arrival until its port's new host is applied.
const MIGRATION_POLL: Duration = Duration::from_millis(100);
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LAST_RETRY: Duration = Duration::from_secs(2);
/// Each attempt is an SSH login, which switches log and may rate-limit.
const LAST_SWITCH_RETRY: Duration = Duration::from_secs(30);
/// The age at which a change that no driver took is dropped.
const CHANGE_LIFETIME: Duration = Duration::from_secs(3600);

pub async fn run(service: Networks, mut stop: watch::Receiver<bool>) {
    let expire = heartbeat::every("expire network changes", CHANGE_LIFETIME, stop.clone(), || async {
        let mut db = service.db.write().await?;
        changes::expire(&mut db, Timestamp::now().before(CHANGE_LIFETIME)).await?;
        Ok(db.commit().await?)
    });
    let stopped = async { stop.wait_for(|stop| *stop).await.map(drop) };
    let switches =
        join_all(service.settings.switches.iter().map(|(name, switch)| run_switch(&service, name, switch)));
    let drivers = async { tokio::join!(run_primary(&service), switches) };
    tokio::select! {
        _ = stopped => {}
        () = expire => {}
        _ = drivers => {}
    }
}

async fn run_primary(service: &Networks) {
    let name = service.settings.primary().name();
    let lease = Lease::new(service, name.to_owned());
    keep_trying(name, FIRST_RETRY, LAST_RETRY, || async {
        // A process that cannot reach the back end must not take the lease, so the connection comes first.
        lease.wait_until_free().await?;
        let mut driver = drivers::connect(service).await?;
        let failed = lease.hold(serve(service, &mut *driver)).await;
        if !service.host.holds_ovn_lease() {
            // The new active node cannot rebuild its OVN before it runs the driver.
            lease.release().await?;
        }
        failed
    })
    .await;
}

async fn run_switch(service: &Networks, name: &str, switch: &Switch) {
    let label = format!("netconf/{name}");
    let lease = Lease::new(service, label.clone());
    keep_trying(&label, POLL, LAST_SWITCH_RETRY, || async {
        lease.wait_until_free().await?;
        let mut driver = Netconf::new(service.db.clone(), name, switch);
        lease.hold(secondary::serve(service, &switch.physical_network, &mut driver)).await
    })
    .await;
}

/// Repeats `attempt` with exponential backoff, and logs each new error.
async fn keep_trying<F>(driver: &str, first: Duration, last: Duration, attempt: impl Fn() -> F)
where
    F: Future<Output = Result<Infallible>>,
{
    let (mut retry, mut last_failure) = (first, String::new());
    loop {
        let began = Instant::now();
        let Err(error) = attempt().await;
        if began.elapsed() > last {
            (retry, last_failure) = (first, String::new());
        }
        let failure = format!("{error:?}");
        if failure != last_failure {
            tracing::warn!(driver, error = failure, "cannot update the network back end; retrying");
        }
        last_failure = failure;
        sleep(retry).await;
        retry = last.min(retry * 2);
    }
}

async fn serve(service: &Networks, driver: &mut dyn Mechanism) -> Result<Infallible> {
    let differences = reconcile(service, driver).await?;
    tracing::info!(differences, driver = %service.settings.primary(), "connected to the network back end");
    // Ports that the back end does not mention are down.
    let active = ports::active(&mut *service.db.read().await?).await?;
    let mut states: HashMap<PortId, bool> = active.into_iter().map(|port| (port, false)).collect();
    let period = Duration::from_secs(service.settings.reconcile_every.get().into());
    let mut next_comparison = Instant::now() + period;
    let mut migrating = HashSet::new();
    loop {
        let has_more = apply_changes(service, driver, &mut migrating).await?;
        states.extend(driver.take_link_states());
        record_link_states(service, std::mem::take(&mut states)).await?;
        driver.maintain(&service.db).await?;
        if Instant::now() >= next_comparison {
            let differences = reconcile(service, driver).await?;
            if differences > 0 {
                tracing::info!(differences, "the periodic comparison updated the network back end");
            }
            next_comparison = Instant::now() + period;
            migrating.clear();
        }
        let poll = if migrating.is_empty() { POLL } else { MIGRATION_POLL };
        tokio::select! {
            () = service.changed.notified() => {}
            () = sleep(if has_more { Duration::ZERO } else { poll }) => {}
            result = driver.wait_for_link_states() => result?,
        }
    }
}

async fn reconcile(service: &Networks, driver: &mut dyn Mechanism) -> Result<usize> {
    let units = units::load(&mut *service.db.read().await?, None).await?;
    driver.replace_all(&units).await
}

/// Applies one batch. Returns whether more changes are likely to be ready.
///
/// `migrating` has the ports that were last seen with a second host.
async fn apply_changes(
    service: &Networks,
    driver: &mut dyn Mechanism,
    migrating: &mut HashSet<Key>,
) -> Result<bool> {
    let mut db = service.db.read().await?;
    let mut pending = changes::pending(&mut db, BATCH).await?;
    if pending.is_empty() {
        return Ok(false);
    }
    let mut keys: Vec<Key> = pending.iter().map(|change| change.key.clone()).collect();
    let units = units::load(&mut db, Some(&keys)).await?;
    drop(db);
    migrating.retain(|key| !keys.contains(key));
    let is_migrating = |unit: &&Unit| matches!(unit, Unit::Port(port, ..) if port.migrating_to.is_some());
    migrating.extend(units.iter().filter(is_migrating).map(Unit::key));

    let existing: HashSet<Key> = units.iter().map(Unit::key).collect();
    keys.retain(|key| !existing.contains(key));
    let deferred = driver.apply(&units, &keys).await?;
    pending.retain(|change| !deferred.contains(&change.key));
    let has_more = !pending.is_empty();
    let acknowledged = service.db.group(pending, |pending, db| {
        Box::pin(async move {
            for change in pending {
                changes::acknowledge(db, change).await?;
            }
            Ok(())
        })
    });
    acknowledged.await.map(|()| has_more)
}

async fn record_link_states(service: &Networks, states: HashMap<PortId, bool>) -> Result<()> {
    if states.is_empty() {
        return Ok(());
    }
    let mut db = service.db.write().await?;
    for is_up in [true, false] {
        let ports: Vec<&PortId> =
            states.iter().filter(|(_, up)| **up == is_up).map(|(port, _)| port).collect();
        ports::set_status(&mut db, Status::of(is_up), &ports).await?;
    }
    Ok(db.commit().await?)
}
