//! The metrics of each bucket. Clients choose the names, so the number of series has a limit.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use metrics::{counter, gauge};
use parking_lot::Mutex;

use super::record::Draft;
use super::usage::UsageQuery;
use super::{Observer, Space, Traffic, Usage, UsageRow};

/// A bucket without an authorized request for this long gives up its series.
pub(super) const IDLE: Duration = Duration::from_secs(3600);
/// A measurement of the sizes is followed by a pause this many times as long, and at least [`MIN_PAUSE`].
const PAUSE_FACTOR: u32 = 20;
const MIN_PAUSE: Duration = Duration::from_secs(5);
/// Sizes that are overdue by this much are left out.
const MAX_OVERDUE: Duration = Duration::from_secs(600);

type Labels = [(&'static str, String); 2];

fn labels(account: &str, bucket: &str) -> Labels {
    [("account", label(account)), ("bucket", label(bucket))]
}

/// No real bucket has an empty account.
fn other() -> Labels {
    labels("", "other")
}

/// The exporter takes a backslash for the start of an escape, which would give two names one series.
fn label(name: &str) -> String {
    // It escapes a line break itself, but no other control character.
    name.replace('\\', r"\\").split('\n').map(super::printable).collect::<Vec<_>>().join("\n")
}

/// This node's requests by bucket.
pub(super) struct Counters {
    limit: usize,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    /// By `account/bucket`, with the time of the last authorized request.
    named: HashMap<String, (Traffic, Instant)>,
    other: Traffic,
    /// Reused for each lookup.
    path: String,
}

impl Counters {
    pub(super) fn new(limit: usize) -> Counters {
        Counters { limit, table: Mutex::default() }
    }

    pub(super) fn count(&self, draft: &Draft, now: Instant) {
        if self.limit == 0 || draft.names.bucket.is_empty() {
            return;
        }
        let traffic = Traffic::of(draft);
        let is_authorized = draft.is_authorized && !draft.is_denied();

        let Table { named, other, path } = &mut *self.table.lock();
        path.clear();
        path.extend([&*draft.names.account, "/", &*draft.names.bucket]);
        if let Some((sum, used)) = named.get_mut(path) {
            sum.add(traffic);
            if is_authorized {
                *used = now;
            }
        } else if is_authorized && named.len() < self.limit {
            named.insert(path.clone(), (traffic, now));
        } else {
            other.add(traffic);
        }
    }

    pub(super) fn series(&self, now: Instant) -> Vec<(Labels, Traffic)> {
        let mut table = self.table.lock();
        table.named.retain(|_, (_, used)| now - *used < IDLE);
        let named = table.named.iter().map(|(path, (traffic, _))| {
            let (account, bucket) = path.split_once('/').unwrap_or_default();
            (labels(account, bucket), *traffic)
        });
        named.chain([(other(), table.other)]).collect()
    }
}

/// The last measurement of the whole cluster's sizes.
#[derive(Default)]
pub(super) struct Sizes(Mutex<Measurement>);

#[derive(Default)]
struct Measurement {
    usage: Option<Usage>,
    next_due: Option<Instant>,
    is_running: bool,
}

impl Observer {
    /// Sets the metrics of buckets and accounts. Use a new recorder for each scrape, so that old series go away.
    ///
    /// It reports the sizes that an earlier scrape had measured, and never waits for the store.
    pub fn export_metrics(self: &Arc<Self>) {
        let limit = self.sink.counters.limit;
        if limit == 0 {
            return;
        }
        let now = Instant::now();
        for (labels, traffic) in self.sink.counters.series(now) {
            counter!("kodiak_bucket_requests_total", &labels).absolute(traffic.requests);
            counter!("kodiak_bucket_client_errors_total", &labels).absolute(traffic.client_errors);
            counter!("kodiak_bucket_server_errors_total", &labels).absolute(traffic.server_errors);
            counter!("kodiak_bucket_received_bytes_total", &labels).absolute(traffic.received_bytes);
            counter!("kodiak_bucket_sent_bytes_total", &labels).absolute(traffic.sent_bytes);
        }

        let mut last = self.sizes.0.lock();
        if let Some((usage, due)) = last.usage.as_ref().zip(last.next_due)
            && now - due < MAX_OVERDUE
        {
            export_sizes(usage, limit);
        }
        if !last.is_running && last.next_due.is_none_or(|due| due <= now) {
            last.is_running = true;
            tokio::spawn(self.clone().measure_sizes(limit));
        }
    }

    async fn measure_sizes(self: Arc<Self>, limit: usize) {
        let begun = Instant::now();
        let usage = self.measure(&UsageQuery { limit, ..UsageQuery::default() }).await;
        let usage = usage.inspect_err(|error| tracing::warn!(%error, "failed to measure the buckets' sizes"));

        let pause = (begun.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_OVERDUE);
        *self.sizes.0.lock() =
            Measurement { usage: usage.ok(), next_due: Some(Instant::now() + pause), is_running: false };
    }
}

fn export_sizes(usage: &Usage, limit: usize) {
    let mut named = Space::EMPTY;
    for UsageRow { account, bucket, space } in &usage.buckets {
        export_bucket(&labels(account, bucket.as_deref().unwrap_or("")), space, &Space::EMPTY);
        named = named.plus(*space);
    }
    if let Some(total) = &usage.total {
        export_bucket(&other(), total, &named);
    }

    for UsageRow { account, space, .. } in usage.accounts.iter().take(limit) {
        let labels = [("account", label(account))];
        gauge!("kodiak_account_objects", &labels).set(space.objects as f64);
        gauge!("kodiak_account_bytes", &labels).set(space.bytes as f64);
        gauge!("kodiak_account_disk_bytes", &labels).set(space.disk_bytes as f64);
    }
}

fn export_bucket(labels: &Labels, space: &Space, less: &Space) {
    gauge!("kodiak_bucket_objects", labels).set((space.objects - less.objects) as f64);
    gauge!("kodiak_bucket_bytes", labels).set((space.bytes - less.bytes) as f64);
    if let Some((count, less)) = space.old_versions.zip(less.old_versions) {
        gauge!("kodiak_bucket_old_versions", labels).set((count - less) as f64);
    }
    if let Some((bytes, less)) = space.old_version_bytes.zip(less.old_version_bytes) {
        gauge!("kodiak_bucket_old_version_bytes", labels).set((bytes - less) as f64);
    }
    gauge!("kodiak_bucket_uploads", labels).set((space.uploads - less.uploads) as f64);
    gauge!("kodiak_bucket_upload_bytes", labels).set((space.upload_bytes - less.upload_bytes) as f64);
    gauge!("kodiak_bucket_disk_bytes", labels).set((space.disk_bytes - less.disk_bytes) as f64);
}
