//! Wires the audit trail and bucket logging, and records operators' changes.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use kodiak_cluster::{Membership, Operation};
pub use kodiak_dashboard::audit_sentence as sentence;
use kodiak_listener::audit::{self, Entry, Pending};
use kodiak_proxy::audit::Trail;
use kodiak_proxy::store::Store;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::config::data;
use crate::config::settings::{AuditSettings, Settings};
use crate::local::{self, DeviceChange, Request};
use crate::output::complain;
use crate::output::redirect::{self, Caller};
use crate::placement::key_bytes;

/// How long a stop waits for the last bucket logs.
const LAST_DELIVERY: Duration = Duration::from_secs(5);

/// Gives a converted node the entries that it had spooled while it was standalone.
fn move_spool(from: &Path, to: &Path) -> Result<()> {
    if !from.is_dir() || data::resolve(from) == data::resolve(to) {
        return Ok(());
    }
    data::make_folder(to)?;

    // Segments have random names, so none replaces another.
    for segment in std::fs::read_dir(from)? {
        let segment = segment?;
        if segment.path().extension().is_some_and(|extension| extension == "jsonl") {
            std::fs::rename(segment.path(), to.join(segment.file_name()))?;
        }
    }
    for folder in [to, &to.join("..")] {
        std::fs::File::open(folder)?.sync_all()?;
    }

    // The folder stays if the operator keeps other files in it.
    let _ = std::fs::remove_dir(from);
    Ok(())
}

/// The background tasks of both.
pub struct Auditing {
    trail: Option<Arc<Trail>>,
    stop: oneshot::Sender<()>,
    delivery: JoinHandle<()>,
}

impl Auditing {
    /// Call it before any listener accepts requests.
    pub fn start(
        settings: &Settings,
        store: &Arc<Store>,
        is_serving: Arc<AtomicBool>,
        membership: Option<&Membership>,
    ) -> Result<Auditing> {
        let AuditSettings { enabled, retention, bucket_log_interval } = settings.audit;
        audit::browser::set_secret(&key_bytes(settings)?);
        let (node, spool) = (settings.cluster.node.clone(), settings.state_file("audit"));
        let standalone_spool = settings.cluster.placement_key.with_file_name("audit");
        if let Err(error) = move_spool(&standalone_spool, &spool) {
            tracing::warn!("cannot move the audit entries in {}: {error:#}", standalone_spool.display());
        }
        let trail = enabled.then(|| Trail::start(store.clone(), node, spool, Duration::from_secs(retention)));
        if let Some(trail) = trail.clone() {
            tokio::spawn(async move {
                // A cluster that is still forming does not have its final storage policies.
                while !is_serving.load(Ordering::Relaxed) {
                    sleep(Duration::from_millis(200)).await;
                }
                trail.run().await;
            });
        }
        if let Some(membership) = membership {
            membership.on_operation(record_operation);
        }
        let ((stop, stopped), interval) = (oneshot::channel(), Duration::from_secs(bucket_log_interval));
        let delivery = store.clone().deliver_bucket_logs(settings.proxy.s3.region.clone(), interval, stopped);
        Ok(Auditing { trail, stop, delivery: tokio::spawn(delivery) })
    }

    /// Call it after the last request has ended.
    pub async fn stop(self) {
        drop(self.stop);
        if let Some(trail) = self.trail {
            trail.stop().await;
        }
        if timeout(LAST_DELIVERY, self.delivery).await.is_err() {
            tracing::warn!("timed out delivering the last bucket logs");
        }
    }
}

fn entry(action: &str, resource: String, error: Option<String>) -> Entry {
    let mut entry = Entry::default();
    (entry.service, entry.action, entry.resource) = ("cluster".into(), action.into(), resource);
    entry.status = if error.is_some() { 409 } else { 200 };
    entry.details.extend(error.map(|error| ("error".into(), error)));
    entry
}

async fn submit(entry: Entry) {
    if let Some(sink) = audit::sink() {
        sink.submit(entry).await;
    }
}

fn record_operation(Operation { member, action, resource, error, .. }: Operation) -> Pending {
    let mut entry = entry(action, resource, error);
    if let Some((name, address)) = member {
        (entry.user, entry.address) = (format!("operator@{name}"), address.to_string());
    }
    Box::pin(submit(entry))
}

/// The action and resource of a request on the command socket.
pub fn describe_device_change(change: &DeviceChange) -> (&'static str, String) {
    match change {
        DeviceChange::Add(device) => ("AddDevice", format!("{} path={}", device.name, device.path.display())),
        DeviceChange::Replace { device, force } => {
            ("ReplaceDevice", format!("{} force={force}", device.name))
        }
        DeviceChange::Remove { name, force } => ("RemoveDevice", format!("{name} force={force}")),
        DeviceChange::Accept(name) => ("AcceptDevice", name.clone()),
        DeviceChange::Undo => ("UndoRingChange", String::new()),
        DeviceChange::AddPolicy(policy) => ("AddPolicy", policy.name.clone()),
        DeviceChange::SetClasses(change) => ("SetClasses", change.to_string()),
        DeviceChange::RaiseRecords(count) => {
            ("RaiseRecords", format!("replicas={} {}", count.replicas, count.policies.join(" ")))
        }
        DeviceChange::SetReplicas(count) => {
            ("SetReplicas", format!("replicas={} {}", count.replicas, count.policies.join(" ")))
        }
    }
}

/// Records a request on the command socket. A command repeats its request until `is_done`, and only the first and
/// the last are recorded.
pub async fn record_command(
    user: &str,
    (action, resource): (&str, String),
    is_done: Result<bool, &anyhow::Error>,
) {
    static UNFINISHED: Mutex<Option<Entry>> = Mutex::new(None);
    let mut entry = entry(action, resource, is_done.err().map(ToString::to_string));
    entry.user = user.to_owned();
    let is_unfinished = matches!(is_done, Ok(false));
    if is_unfinished {
        entry.status = 202;
    }
    let previous = std::mem::replace(&mut *UNFINISHED.lock(), is_unfinished.then(|| entry.clone()));
    if previous.as_ref() != Some(&entry) {
        submit(entry).await;
    }
}

/// Records a change that a caller has made over the network. The entries of its steps may name only this node.
pub(crate) async fn record_remote_command(caller: &Caller, command: String, is_done: Result<bool, ()>) {
    let mut entry = entry("RunCommand", command, is_done.is_err().then(|| "the command failed".into()));
    if is_done == Ok(false) {
        entry.status = 202;
    }
    entry.user.clone_from(&caller.user);
    entry.address = caller.address.map(|address| address.to_string()).unwrap_or_default();
    submit(entry).await;
}

/// Has the node, if it runs, record a command that bypasses it. The error is left out, because it can quote a secret.
pub fn report<T, E>(settings: &Settings, action: &str, resource: &str, result: Result<T, E>) -> Result<T, E> {
    let request =
        Request::Record { action: action.into(), resource: resource.into(), has_failed: result.is_err() };
    // `ask` starts a runtime, and this thread may already be in one.
    let caller = redirect::caller();
    let send = || {
        redirect::set_caller(caller);
        local::ask::<()>(settings, &request)
    };
    let sent = std::thread::scope(|scope| scope.spawn(send).join());
    if let Ok(Err(error)) = sent {
        complain(format_args!("Warning: the node did not add this command to the audit trail: {error:#}"));
    }
    result
}
