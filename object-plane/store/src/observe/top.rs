//! The busiest buckets, objects and callers, and the slowest devices, since a reader's previous poll.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::Observer;
use super::cluster::{NodeState, Question};
use super::record::{Draft, Outcome};
use super::tally::{Order, Tally, Traffic};
use super::watches::Reader;

/// A node whose interval differs from the others' by more than this share would distort the rates.
const INTERVAL_TOLERANCE: f64 = 0.5;

/// The body of a request for a [`Top`].
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopQuery {
    reader: Reader,
    /// Rows of each table.
    limit: usize,
    #[serde(default)]
    sort: Order,
}

/// The activity in one interval.
#[derive(Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Top {
    /// Every member of the cluster.
    pub nodes: Vec<NodeState>,
    /// The length of the interval. It is 0 at a reader's first poll.
    pub seconds: f64,
    /// All requests. This is always exact.
    pub total: Traffic,
    /// Named `account/bucket`.
    pub buckets: Busy,
    /// Named `account/bucket/key`.
    pub keys: Busy,
    /// Named by the limited key or the user.
    pub callers: Busy,
    /// Failing devices, and then the slowest.
    pub disks: Vec<Disk>,
}

/// A table of names, the busiest first.
#[derive(Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Busy {
    /// Whether there were too many names to count them all, so that figures can be too low.
    pub approximate: bool,
    /// The names.
    pub rows: Vec<BusyRow>,
}

/// The traffic of one name.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BusyRow {
    /// An unknown account or caller is `-`.
    pub name: String,
    /// Its requests.
    #[serde(flatten)]
    pub traffic: Traffic,
}

impl Busy {
    fn of(tally: Tally) -> Busy {
        let approximate = tally.forgotten_rank.is_some();
        Busy {
            approximate,
            rows: tally.into_counts().map(|(name, traffic)| BusyRow { name, traffic }).collect(),
        }
    }

    fn merge<'a>(tables: impl Iterator<Item = &'a Busy>, query: &TopQuery) -> Busy {
        let mut approximate = false;
        let mut sums: BTreeMap<&str, Traffic> = BTreeMap::new();
        for table in tables {
            approximate |= table.approximate;
            table.rows.iter().for_each(|row| sums.entry(&row.name).or_default().add(row.traffic));
        }

        let mut sums = Vec::from_iter(sums);
        sums.sort_by_key(|(_, traffic)| Reverse((query.sort.weight(traffic), traffic.requests)));
        let rows = sums.into_iter().map(|(name, traffic)| BusyRow { name: name.to_owned(), traffic });
        Busy { approximate, rows: rows.take(query.limit).collect() }
    }
}

/// A device, as the proxies and its own node see it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Disk {
    /// `node/device`.
    pub name: String,
    /// Whether its node has taken it out of service.
    pub failed: bool,
    /// Calls on behalf of S3 and Swift requests.
    pub calls: u64,
    /// Those that failed.
    pub failed_calls: u64,
    /// Their durations in microseconds, with the network and the device's queue.
    pub call_us: u64,
    /// The longest of them.
    pub longest_call_us: u64,
    /// Group commits, including those of repair and volumes.
    pub syncs: u64,
    /// Their durations in microseconds.
    pub sync_us: u64,
}

impl Disk {
    fn merge<'a>(parts: impl Iterator<Item = &'a Disk>, limit: usize) -> Vec<Disk> {
        let mut sums: BTreeMap<&str, Disk> = BTreeMap::new();
        for part in parts {
            let sum = sums.entry(&part.name).or_default();
            sum.name.clone_from(&part.name);
            sum.failed |= part.failed;
            sum.calls += part.calls;
            sum.failed_calls += part.failed_calls;
            sum.call_us += part.call_us;
            sum.longest_call_us = sum.longest_call_us.max(part.longest_call_us);
            sum.syncs += part.syncs;
            sum.sync_us += part.sync_us;
        }

        let mut disks: Vec<Disk> = sums.into_values().collect();
        disks.sort_by_key(|disk| {
            let mean = disk.call_us.checked_div(disk.calls).max(disk.sync_us.checked_div(disk.syncs));
            Reverse((disk.failed, disk.failed_calls > 0, mean))
        });
        disks.truncate(limit);
        disks
    }
}

/// What one node counts for one reader.
#[derive(Default)]
pub(super) struct Counts {
    order: Order,
    total: Traffic,
    buckets: Tally,
    keys: Tally,
    callers: Tally,
    calls: HashMap<Arc<str>, Disk>,
    /// This node's devices at the start of the interval.
    disks_before: Vec<Disk>,
    /// Reused for each name.
    path: String,
}

fn or_dash(name: &str) -> &str {
    if name.is_empty() { "-" } else { name }
}

impl Counts {
    pub(super) fn add_request(&mut self, draft: &Draft) {
        let traffic = Traffic::of(draft);
        let names = &draft.names;
        self.total.add(traffic);

        let caller = if names.limited_key.is_empty() { &names.user } else { &names.limited_key };
        self.callers.add(or_dash(caller), traffic, self.order);
        if names.bucket.is_empty() {
            return;
        }

        self.path.clear();
        self.path.extend([or_dash(&names.account), "/", &*names.bucket]);
        self.buckets.add(&self.path, traffic, self.order);
        if !names.key.is_empty() {
            self.path.extend(["/", &*names.key]);
            self.keys.add(&self.path, traffic, self.order);
        }
    }

    pub(super) fn add_call(&mut self, name: &Arc<str>, took: Duration, outcome: Outcome) {
        let new = || Disk { name: name.to_string(), ..Disk::default() };
        let disk = self.calls.entry(name.clone()).or_insert_with(new);
        let micros = took.as_micros() as u64;
        disk.calls += 1;
        disk.failed_calls += u64::from(outcome == Outcome::Failed);
        disk.call_us += micros;
        disk.longest_call_us = disk.longest_call_us.max(micros);
    }
}

impl Observer {
    pub(super) fn own_top(&self, query: &TopQuery) -> Result<Top, String> {
        let mut disks = self.host.disks();
        let now = Instant::now();
        let next = Counts { order: query.sort, disks_before: disks.clone(), ..Counts::default() };
        let collected = self.sink.tops.poll(query.reader, next, now)?;
        let counts = collected.content;

        for disk in &mut disks {
            let before = counts.disks_before.iter().find(|before| before.name == disk.name);
            disk.syncs = before.map_or(0, |before| disk.syncs.saturating_sub(before.syncs));
            disk.sync_us = before.map_or(0, |before| disk.sync_us.saturating_sub(before.sync_us));
        }
        disks.extend(counts.calls.into_values());

        Ok(Top {
            nodes: Vec::new(),
            seconds: (now - collected.since).as_secs_f64(),
            total: counts.total,
            buckets: Busy::of(counts.buckets),
            keys: Busy::of(counts.keys),
            callers: Busy::of(counts.callers),
            disks,
        })
    }

    #[doc(hidden)]
    pub async fn top(&self, query: TopQuery) -> Top {
        let responses = self.gather(&Question::Top(query), self.own_top(&query)).await;
        let mut intervals: Vec<f64> =
            responses.iter().flat_map(|(_, part)| part).map(|part| part.seconds).collect();
        intervals.sort_by(f64::total_cmp);
        let seconds = intervals.get(intervals.len() / 2).copied().unwrap_or(0.0);

        let mut nodes = Vec::new();
        let mut parts = Vec::new();
        for (mut node, part) in responses {
            match part {
                Some(part) if (part.seconds - seconds).abs() > seconds * INTERVAL_TOLERANCE => {
                    node.problem = Some("it missed the start of this interval".into());
                }
                part => parts.extend(part),
            }
            nodes.push(node);
        }

        let mut total = Traffic::default();
        parts.iter().for_each(|part| total.add(part.total));
        Top {
            nodes,
            seconds,
            total,
            buckets: Busy::merge(parts.iter().map(|part| &part.buckets), &query),
            keys: Busy::merge(parts.iter().map(|part| &part.keys), &query),
            callers: Busy::merge(parts.iter().map(|part| &part.callers), &query),
            disks: Disk::merge(parts.iter().flat_map(|part| &part.disks), query.limit),
        }
    }
}
