//! Repairs the writes that a device has missed. This runs beside its passes, so it never waits for a backfill.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use kodiak_storage_api::jobs::{JobKind, Pace};
use kodiak_storage_api::{DeviceIndex, NodeError, Replica, Tree};
use tokio::time::{Instant, sleep};

use super::heal::{Healed, Healer};
use super::replicator::{HEALED_AT_ONCE, Pass, is_cut, tally};
use super::survey::digests::{Suspect, sample};
use super::survey::{Scope, name_of, request_catch_up};
use super::{CurrentMap, Repairer};

/// How often requests to catch up are checked.
const POLL: Duration = Duration::from_millis(250);
const NOTIFY_EVERY: Duration = Duration::from_secs(1);
/// A catch-up that copies nothing is followed by a pause this many times as long.
const REST_FACTOR: u32 = 4;
const MAX_REST: Duration = Duration::from_secs(5);
/// How often a catch-up is attempted while peers are unreachable or copies fail. The passes take over from there.
const ATTEMPTS: u32 = 4;

impl Repairer {
    /// Catches up at the start, after each failure of the device, and on request.
    pub(super) async fn keep_caught_up(&self, index: DeviceIndex) -> Infallible {
        let slot = self.local.get().and_then(|node| node.devices.slot(index).ok());
        let Some(health) = slot.map(|slot| slot.health.clone()) else { std::future::pending::<!>().await };
        // The passes' rate limiter serves in order, and a backfill keeps hundreds of writes waiting in it.
        let pace = Arc::new(Pace::new(self.settings.rate));
        let mut attempts = 0;
        loop {
            if health.is_ok() && health.is_catching_up() {
                let causes = health.catch_up_causes();
                let begun = Instant::now();
                let healed = self.catch_up(index, &pace).await;
                super::count_repairs(&health.name, &Pass { healed, ..Pass::default() });
                attempts = if healed.away == 0 && healed.failed == 0 { 0 } else { (attempts + 1) % ATTEMPTS };
                if healed.away == 0 && healed.failed == 0 {
                    health.set_fully_caught_up(causes);
                }
                if attempts == 0 {
                    health.set_caught_up(causes);
                }
                if healed.copied == 0 {
                    sleep(MAX_REST.min(begun.elapsed() * REST_FACTOR)).await;
                }
            }
            sleep(POLL * (1 << attempts)).await;
        }
    }

    async fn catch_up(&self, device: DeviceIndex, pace: &Arc<Pace>) -> Healed {
        let healer = &self.healer(pace);
        let mut total = Healed::default();
        let Some(node) = healer.map.node(&self.node).cloned() else { return total };
        let local = &Replica { node, device };
        // A write that lacks fragments can be left with no redundancy at all.
        let mut trees = healer.map.trees();
        trees.sort_by_key(|tree| Reverse(is_cut(&healer.map, *tree) == Ok(true)));

        let mut scope = Scope::default();
        for tree in trees {
            let Some(name) = name_of(&healer.map, tree, local) else { continue };
            // The passes give a full device what it can still take.
            if self.local.get().is_some_and(|node| node.full_devices().contains(&name.1)) {
                return Healed::default();
            }
            let kind = if is_cut(&healer.map, tree) == Ok(true) { JobKind::Fragments } else { JobKind::Heal };
            let job = self.jobs.job(kind, &name.1, self.settings.rate);
            scope.only = Some(BTreeSet::from([name]));
            let mut sampled = sample(&healer.map, tree, &scope).await;
            scope.excluded.append(&mut sampled.unreachable);
            sampled.suspects.sort_by_key(|suspect| suspect.primaries().len());

            let repairs = stream::iter(sampled.suspects).map(|suspect| repair(healer, local, suspect));
            let mut repairs = repairs.buffer_unordered(HEALED_AT_ONCE);
            while let Some(healed) = repairs.next().await {
                let healed = healed.unwrap_or(Healed { failed: 1, ..Healed::default() });
                job.count(tally(&healed));
                total.add(healed);
            }
        }
        Healed { away: scope.excluded.len(), ..total }
    }
}

async fn repair(healer: &Healer, local: &Replica, suspect: Suspect) -> Result<Healed, NodeError> {
    if let Tree::Blocks(policy) = suspect.slice.tree
        && let Some(codec) = healer.map.codec(policy)?
    {
        return healer.heal_fragments(&codec, suspect.slice, local, &[], true).await;
    }
    let complete: Vec<Replica> = suspect.primaries().iter().map(|member| member.replica.clone()).collect();
    healer.heal_among(suspect.slice, Some(&complete), None).await
}

/// Tells each node that has missed a write of this process to catch up, as soon as it responds again.
pub async fn notify_returning_peers(map: CurrentMap) -> Infallible {
    // Tracked for each device, because a half-open circuit breaker lets only one request through.
    let mut waiting: HashSet<(String, DeviceIndex)> = HashSet::new();
    loop {
        sleep(NOTIFY_EVERY).await;
        let map = map();
        let mut missed = HashSet::new();
        let mut devices = Vec::new();
        // Every device of a cluster is in every ring.
        for replica in map.devices(Tree::Accounts).into_iter().flatten() {
            let Some(node) = map.node_name(replica) else { continue };
            missed.extend(replica.node.take_missed_writes().then_some(node));
            devices.push(((node.to_owned(), replica.device), replica));
        }
        devices.retain(|(id @ (node, _), _)| missed.contains(node.as_str()) || waiting.contains(id));

        let (ids, replicas): (Vec<_>, Vec<_>) = devices.into_iter().unzip();
        let responses = join_all(replicas.into_iter().map(request_catch_up)).await;
        waiting =
            ids.into_iter().zip(responses).filter(|(_, responded)| !responded).map(|(id, _)| id).collect();
    }
}
